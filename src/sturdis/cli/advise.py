"""`sturdis advise`: headroom, tuning tips, and ways to scale."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.coverage import gap_list, reading_status
from sturdis.cli.queues.options import Place, place_options
from sturdis.cli.shared import screen
from sturdis.cli.shared.durations import Seconds
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import spinner
from sturdis.cli.shared.targets import TargetCommand
from sturdis.text.units import counted

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sturdis.health.advise.run import Advice
    from sturdis.health.advise.scaling import Move


@click.command(cls=TargetCommand)
@click.option(
    "--seconds",
    type=Seconds(min=1),
    default=10,
    metavar="SECONDS",
    help="How long to measure the load (default: 10s).",
)
@click.option(
    "--downtime",
    type=Seconds(min=1),
    default=60,
    metavar="SECONDS",
    help="The longest downtime that you can accept during a restart (default: 60s).",
)
@click.option(
    "--measure",
    is_flag=True,
    help="Also benchmark a temporary server on this machine with the same settings.",
)
@click.option("--server", metavar="PATH", help="Server binary to benchmark. Implies --measure.")
@click.option(
    "-v",
    "--verbose",
    is_flag=True,
    help="List all scaling options with their benefits, risks and effort.",
)
@place_options
@json_option
@click.pass_obj
def command(
    output: Output,
    seconds: float,
    downtime: float,
    measure: bool,
    server: str | None,
    verbose: bool,
    target: str | None,
    place: Place,
) -> int:
    """Estimate spare capacity and suggest how to scale.

    Measures the server's current load, and reports how many times that load each resource could
    handle at most. Run it under typical load. It does not change anything on the server.
    """
    from sturdis.health.advise import run

    spec = place.spec
    request = place.resolve_target(output, target, "advise")
    with spinner(f"measuring the load for {seconds:.0f}s"):
        advice = run.advise(
            request,
            spec,
            seconds=seconds,
            downtime=downtime,
            measure=measure or server is not None,
            server=server,
        )
    if output.json:
        import msgspec

        output.print_json(msgspec.to_builtins(advice) | {"coverage": advice.coverage.to_dict()})
    else:
        output.text(_text(advice, verbose=verbose))
    return reading_status(advice.coverage)


def _text(advice: "Advice", *, verbose: bool) -> str:
    from sturdis.health.advise import scaling

    is_cluster = advice.coverage.nodes > 1
    scaling_options = (
        scaling.helping(advice.rooms, is_cluster=is_cluster) if advice.verdict.stay is False else ()
    )
    headline, _period, next_step = advice.verdict.text.partition(". ")
    color = {True: "green", False: "red", None: "yellow"}[advice.verdict.stay]
    capacity_rows = (
        (
            resource.name,
            "unknown" if resource.times is None else scaling.shown(resource.times),
            resource.seen,
        )
        for resource in advice.rooms
    )
    return screen.sections(
        screen.lines(
            screen.headline(headline.removesuffix("."), color), screen.paragraph(next_step)
        ),
        screen.fields(_measured(advice)),
        screen.table(("resource", "capacity", "details"), capacity_rows, right={"capacity"}),
        *(screen.problem("tune", tip.about, tip.seen, fix=tip.do) for tip in advice.tips),
        *map(_move, scaling.MOVES if verbose else scaling_options),
        gap_list("There may be more queues and jobs:", advice.coverage.gaps),
    )


def _measured(advice: "Advice") -> "Iterator[tuple[str, str]]":
    load = advice.load
    yield "Server", advice.target
    if advice.coverage.nodes > 1:
        masters = counted(advice.coverage.nodes_searched, "master")
        yield "Cluster", f"total load of {masters}, and the lowest capacity among them"
    yield "Measured", f"{counted(load.queues, 'queue')} for {load.seconds:.0f}s"
    yield "Jobs", f"{load.added:.1f}/s added, {load.finished:.1f}/s finished"
    yield "Commands", f"{load.commands:.0f}/s"
    if load.mix and not load.counts_waiting:
        shares = (
            (usage.name, usage.microseconds / load.seconds / 10_000) for usage in load.mix[:3]
        )
        yield "CPU by command", ", ".join(f"{name} {share:.1f}%" for name, share in shares)


def _move(move: "Move") -> str:
    details = (("Benefit", move.gain), ("Risk to jobs", move.jobs), ("Effort", move.work))
    return screen.lines(
        screen.headline(f"Option: {move.to}"), screen.fields(details, screen.INDENT)
    )
