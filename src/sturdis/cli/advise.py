"""`sturdis advise`: headroom, tuning tips, and ways to scale."""

import sys
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.coverage import reading_status
from sturdis.cli.queues.options import Place, place_options
from sturdis.cli.shared.durations import Seconds
from sturdis.cli.shared.findings import Entry, report
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import spinner
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.terminal import columns
from sturdis.text.pasteable import wrapped

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from sturdis.health.advise.moves import Move
    from sturdis.health.advise.run import Advice


@click.command(cls=TargetCommand)
@click.option(
    "--seconds",
    type=Seconds(min=1),
    default=10,
    metavar="SECONDS",
    help="How long to measure (default: 10s).",
)
@click.option(
    "--downtime",
    type=Seconds(min=1),
    default=60,
    metavar="SECONDS",
    help="Longest acceptable restart (default: 60s).",
)
@click.option(
    "--measure",
    is_flag=True,
    help="Also benchmark a local server with the same settings.",
)
@click.option("--server", metavar="PATH", help="Server binary for --measure.")
@click.option("-v", "--verbose", is_flag=True, help="List every way to scale, with its cost.")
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
    """Estimate headroom, and suggest how to scale.

    Read-only. Run it under typical load: headroom is a multiple of the load that it measures.
    """
    from sturdis.health.advise import run

    spec = place.spec
    request = place.anywhere(output, target, "advise")
    with spinner(f"measuring for {seconds:.0f}s"):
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

        output.value(msgspec.to_builtins(advice) | {"coverage": advice.coverage.values()})
    else:
        output.text(_text(advice, verbose=verbose))
    return reading_status(advice.coverage)


def _text(advice: "Advice", *, verbose: bool) -> str:
    from sturdis.health.advise import moves

    width = columns(sys.stdout)
    tips = (Entry("tune", tip.about, tip.seen, "", do=tip.do) for tip in advice.tips)
    is_cluster = advice.coverage.nodes > 1
    ways = (
        moves.helping(advice.rooms, is_cluster=is_cluster) if advice.verdict.stay is False else ()
    )
    parts = (
        report(advice.target, _summary(advice), [], tips),
        "\n".join(_headroom_lines(advice, width)),
        "\n".join(_moves(moves.MOVES if verbose else ways, width)),
        "\n".join(wrapped(advice.verdict.text, width, "  ")),
    )
    return "\n\n".join(part for part in parts if part)


def _summary(advice: "Advice") -> str:
    load = advice.load
    summary = (
        f"in {load.seconds:.0f}s: {load.added:.1f} jobs/s added, {load.finished:.1f} finished, in "
        f"{load.queues} queues; {load.commands:.0f} commands/s"
    )
    if load.mix and not load.counts_waiting:
        shares = (
            (usage.name, usage.microseconds / load.seconds / 10_000) for usage in load.mix[:3]
        )
        top_commands = ", ".join(f"{name} {share:.1f}%" for name, share in shares)
        summary += f"\nCPU by command: {top_commands}"
    if advice.coverage.nodes > 1:
        summary += f"\n{advice.coverage.nodes_searched} masters together; each limit is that of the"
        summary += " master that reaches it first"
    if not advice.complete:
        summary += f"\nthere may be more queues and jobs: {advice.coverage}"
    return summary


def _headroom_lines(advice: "Advice", width: int) -> "Iterator[str]":
    from sturdis.health.advise.moves import shown

    yield "headroom, as a multiple of this load"
    for room in advice.rooms:
        times = "unknown" if room.times is None else shown(room.times)
        yield from _row(f"  {room.name:<12}{times:<16}", room.seen, width)


def _moves(ways: "Sequence[Move]", width: int) -> "Iterator[str]":
    for move in ways:
        yield move.to
        for name, text in (("gain", move.gain), ("jobs", move.jobs), ("work", move.work)):
            yield from _row(f"  {name}  ", text, width)


def _row(label: str, text: str, width: int) -> "Iterator[str]":
    """Yield a label and its wrapped text, with continuation lines aligned under the text."""
    lines = wrapped(text, width - len(label))
    yield label + lines[0]
    yield from (" " * len(label) + line for line in lines[1:])
