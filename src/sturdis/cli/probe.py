"""`sturdis probe`: does anybody take the jobs of a queue?"""

from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.options import Place, place_options
from sturdis.cli.shared import completion
from sturdis.cli.shared.durations import Seconds
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.terminal import paint

if TYPE_CHECKING:
    from sturdis.health.probe.judge import Verdict

COLOURS = {"ok": "green", "stuck": "red", "unknown": "yellow"}


@click.command(cls=TargetCommand)
@click.option(
    "--seconds",
    type=Seconds(min=1),
    default=30,
    metavar="SECONDS",
    help="How long jobs may wait untaken (default: 30s).",
)
@click.option(
    "--strict", is_flag=True, help="Exit with 3 if a queue is missing or its state unknown."
)
@place_options
@json_option
@click.argument(
    "queues",
    nargs=-1,
    required=True,
    metavar="QUEUE…",
    shell_complete=completion.queue_names,
)
@click.pass_obj
def command(
    output: Output,
    target: str | None,
    seconds: float,
    strict: bool,
    queues: tuple[str, ...],
    place: Place,
) -> int:
    """Fail if jobs wait and no worker takes them.

    A read-only check for a worker's liveness probe, or for cron. QUEUE is a name, or PREFIX:NAME
    if the prefix is not `bull`.

    Exit status: 1 if a queue is stuck, else 0, even if the server does not answer.
    """
    from sturdis.health.probe import run

    request, spec = place.request(output, target, "probe", *queues)
    result = run.probe(queues, request, seconds=seconds, spec=spec)
    if result.replica_of:
        output.warning(f"{result.target} is a replica of {result.replica_of}: its data may lag")
    if output.json:
        verdicts = [_values(verdict) for verdict in result.queues]
        coverage = result.coverage.values()
        output.value({"target": result.target, "queues": verdicts, "coverage": coverage})
    else:
        for verdict in result.queues:
            state = paint(f"{verdict.state.value:<9}", COLOURS[verdict.state.value])
            output.text(f"{state}{verdict.queue}: {verdict.why}")
        lacks_hint = any(
            verdict.exists is False and not verdict.nearest for verdict in result.queues
        )
        if lacks_hint and not result.coverage.is_complete:
            output.text(f"a queue with a similar name may exist: {result.coverage}")
    return result.exit_status(strict=strict)


def _values(verdict: "Verdict") -> dict[str, object]:
    from sturdis.model.bullmq.queues import named

    queue, nearest = named(verdict.queue), verdict.nearest
    return {
        "queue": verdict.queue,  # for compatibility this may include the prefix; `name` does not
        "prefix": queue.prefix,
        "name": queue.name,
        "state": verdict.state.value,
        "why": verdict.why,
        "exists": verdict.exists,
        "nearest": nearest and {"queue": nearest.base, "db": nearest.db},
    }
