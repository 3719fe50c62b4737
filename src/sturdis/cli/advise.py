"""`sturdis advise`: headroom, tuning tips, and ways to scale."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.coverage import exit_code_for_read, format_gaps
from sturdis.cli.queues.options import ServerOptions, add_server_options
from sturdis.cli.shared import screen
from sturdis.cli.shared.durations import Seconds
from sturdis.cli.shared.live import spinner
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.text.units import pluralize

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sturdis.health.advise.run import CapacityReport
    from sturdis.health.advise.scaling import ScalingOption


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
@add_server_options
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
    server_options: ServerOptions,
) -> int:
    """Estimate spare capacity and suggest how to scale.

    Measures the server's current load, and reports how many times that load each resource could
    handle at most. Run it under typical load. It does not change anything on the server.
    """
    from sturdis.health.advise import run

    spec = server_options.spec
    request = server_options.resolve_target(output, target, "advise")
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
        output.text(_format_advice(advice, verbose=verbose))
    return exit_code_for_read(advice.coverage)


def _format_advice(advice: "CapacityReport", *, verbose: bool) -> str:
    from sturdis.health.advise import scaling

    is_cluster = advice.coverage.nodes > 1
    scaling_options = (
        scaling.find_scaling_options(advice.rooms, is_cluster=is_cluster)
        if advice.verdict.stay is False
        else ()
    )
    color = {True: "green", False: "red", None: "yellow"}[advice.verdict.stay]
    capacity_rows = (
        (
            resource.name,
            "unknown" if resource.times is None else scaling.format_headroom(resource.times),
            resource.seen,
        )
        for resource in advice.rooms
    )
    return screen.join_sections(
        screen.join_lines(
            screen.format_headline(advice.verdict.headline, color),
            screen.wrap_paragraph(advice.verdict.next_step),
        ),
        screen.format_fields(_iter_load_fields(advice)),
        screen.format_table(("resource", "capacity", "details"), capacity_rows, right={"capacity"}),
        *(screen.format_problem("tune", tip.about, tip.seen, fix=tip.do) for tip in advice.tips),
        *map(_format_scaling_option, scaling.SCALING_OPTIONS if verbose else scaling_options),
        format_gaps("There may be more queues and jobs:", advice.coverage.gaps),
    )


def _iter_load_fields(advice: "CapacityReport") -> "Iterator[tuple[str, str]]":
    load = advice.load
    yield "Server", advice.target
    if advice.coverage.nodes > 1:
        masters = pluralize(advice.coverage.nodes_searched, "master")
        yield "Cluster", f"total load of {masters}, and the lowest capacity among them"
    yield "Measured", f"{pluralize(load.queues, 'queue')} for {load.seconds:.0f}s"
    yield "Jobs", f"{load.added:.1f}/s added, {load.finished:.1f}/s finished"
    yield "Commands", f"{load.commands:.0f}/s"
    if load.mix and not load.counts_waiting:
        shares = (
            (usage.name, usage.microseconds / load.seconds / 10_000) for usage in load.mix[:3]
        )
        yield "CPU by command", ", ".join(f"{name} {share:.1f}%" for name, share in shares)


def _format_scaling_option(move: "ScalingOption") -> str:
    details = (("Benefit", move.gain), ("Risk to jobs", move.jobs), ("Effort", move.work))
    return screen.join_lines(
        screen.format_headline(f"Option: {move.to}"), screen.format_fields(details, screen.INDENT)
    )
