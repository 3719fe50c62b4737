"""`sturdis probe`: check that workers are picking up a queue's jobs."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.options import ServerOptions, add_server_options
from sturdis.cli.shared import screen
from sturdis.cli.shared.durations import Seconds
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.terminal import colorize

if TYPE_CHECKING:
    from sturdis.health.probe.evaluation import QueueProbeResult

STATE_COLORS = {"ok": "green", "stuck": "red", "unknown": "yellow"}


@click.command(cls=TargetCommand)
@click.option(
    "--seconds",
    type=Seconds(min=1),
    default=30,
    metavar="SECONDS",
    help="How long to wait for a worker to pick up a job (default: 30s).",
)
@click.option(
    "--strict",
    is_flag=True,
    help="Exit with code 3 if a queue does not exist or cannot be checked.",
)
@add_server_options
@json_option
@click.argument("queues", nargs=-1, required=True, metavar="QUEUE…")
@click.pass_obj
def command(
    output: Output,
    target: str | None,
    seconds: float,
    strict: bool,
    queues: tuple[str, ...],
    server_options: ServerOptions,
) -> int:
    """Check that workers are processing a queue.

    Fails if jobs are waiting and no worker picks them up. The check is read-only, and is designed
    for a worker's liveness probe or a cron job. QUEUE is a queue name, or PREFIX:NAME if the
    prefix is not `bull`.

    Exit code: 1 if a queue is stuck. Otherwise 0, even if the server is unreachable.
    """
    from sturdis.health.probe import run

    request, spec = server_options.resolve_target_and_spec(output, target, "probe", *queues)
    result = run.probe(queues, request, seconds=seconds, spec=spec)
    if result.replica_of:
        output.warning(
            f"{result.target} is a replica of {result.replica_of}, so its data may be out of date"
        )
    if output.json:
        verdicts = [_verdict_to_dict(verdict) for verdict in result.queues]
        coverage = result.coverage.to_dict()
        output.print_json({"target": result.target, "queues": verdicts, "coverage": coverage})
    else:
        output.text(
            screen.format_fields(
                (
                    colorize(verdict.state.value, STATE_COLORS[verdict.state.value]),
                    f"{verdict.queue}: {verdict.why}",
                )
                for verdict in result.queues
            )
        )
        lacks_hint = any(
            verdict.exists is False and not verdict.nearest for verdict in result.queues
        )
        if lacks_hint and not result.coverage.is_complete:
            gaps = f"The search for a similar queue name was incomplete: {result.coverage}"
            output.text(screen.wrap_paragraph(gaps))
    return result.exit_status(strict=strict)


def _verdict_to_dict(verdict: "QueueProbeResult") -> dict[str, object]:
    from sturdis.model.bullmq.queues import parse_queue_name

    queue = parse_queue_name(verdict.queue)
    nearest = verdict.nearest
    return {
        "queue": verdict.queue,  # as typed, so it may include the prefix
        "prefix": queue.prefix,
        "name": queue.name,
        "state": verdict.state.value,
        "why": verdict.why,
        "exists": verdict.exists,
        "nearest": nearest and {"queue": nearest.base, "db": nearest.db},
    }
