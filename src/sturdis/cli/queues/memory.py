"""`sturdis queues memory`: break down the server's memory usage."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.coverage import exit_code_for_read, format_gaps, step_progress
from sturdis.cli.queues.options import ServerOptions, add_server_options
from sturdis.cli.shared import screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.text.units import human_bytes, pluralize

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from sturdis.model.bullmq.queues import MemoryShare
    from sturdis.model.commands import Commands
    from sturdis.queues.check.run import QueueCheckReport


SCAN_TIMEOUT_SECONDS = 20.0
"""Scan time limit, unless `--all` is given."""

MAX_ROWS_SHOWN = 30
"""Maximum number of rows in the text output, largest first."""


@click.command("memory", cls=TargetCommand)
@click.option(
    "--all",
    "reads_all",
    is_flag=True,
    help="Measure every key instead of a sample, without a time limit.",
)
@add_server_options
@json_option
@click.pass_obj
def memory(
    output: Output, target: str | None, server_options: ServerOptions, *, reads_all: bool = False
) -> int:
    """Show what is using the server's memory.

    Breaks memory usage down by queue and job state, and includes leaked keys and keys that do not
    belong to a queue. Large servers are sampled for about 20 seconds. The sizes are then estimates,
    shown with a 95% confidence interval.
    """
    from sturdis.access.redis.masters import Masters
    from sturdis.queues import memory as measuring
    from sturdis.queues.check import run as checking
    from sturdis.queues.check.database import CheckBudget

    budget = CheckBudget() if reads_all else CheckBudget(SCAN_TIMEOUT_SECONDS)
    with server_options.open_connection(output, target, "queues memory", reads_only=True) as (
        conn,
        name,
        commands,
    ):
        with step_progress(output, "Measuring memory") as progress:
            report = checking.check(conn, budget, measure=True, progress=progress)
        if not checking.can_measure_memory(conn):
            output.warning(
                "the server rejected MEMORY USAGE, so sizes are estimated from the contents of "
                "the keys"
            )
        with Masters(conn) as masters:
            usage = measuring.get_total_usage(masters)
    coverage = report.coverage
    shares = report.shares
    if output.json:
        totals = {"used": usage.used, "maxmemory": usage.limit, "attributed": _sum_sizes(shares)}
        scan_fields = {"keys": report.keys, "keys_measured": report.keys_checked}
        values = {
            "shares": [_share_to_dict(share) for share in shares],
            "coverage": coverage.to_dict(),
        }
        output.print_json({"target": name, **totals, **scan_fields, **values})
        return exit_code_for_read(coverage)
    rows = [
        (_format_size(share), f"{share.count:,}", share.what) for share in shares[:MAX_ROWS_SHOWN]
    ]
    if hidden_shares := shares[MAX_ROWS_SHOWN:]:
        rest = pluralize(len(hidden_shares), "smaller category", "smaller categories")
        rows.append(
            (
                human_bytes(_sum_sizes(hidden_shares)),
                f"{sum(share.count for share in hidden_shares):,}",
                rest,
            )
        )
    if coverage.nodes > 1:
        name += f" (total of {pluralize(coverage.nodes_searched, 'master')})"
    output.text(
        screen.join_sections(
            screen.format_headline(f"{name} is using {usage}"),
            screen.format_table(("size", "count", "content"), rows, right={"size", "count"}),
            screen.wrap_paragraph(
                f"Keys account for {human_bytes(_sum_sizes(shares))} of the used memory."
            ),
            *_iter_notes(report, commands),
        )
    )
    return exit_code_for_read(coverage)


def _sum_sizes(shares: "Sequence[MemoryShare]") -> int:
    return sum(share.size for share in shares)


def _iter_notes(report: "QueueCheckReport", commands: "Commands") -> "Iterator[str]":
    yield format_gaps("Some queues may be missing, or counted as other keys:", report.coverage.gaps)
    if report.keys_checked < report.keys:
        yield screen.wrap_paragraph(
            f"Sizes are estimated from {report.keys_checked:,} of {report.keys:,} keys. "
            "Use --all to measure every key."
        )
    if leaked := [share for share in report.shares if share.kind.startswith("leak.")]:
        purpose = f"Leaked keys use {human_bytes(_sum_sizes(leaked))}. For details, run:"
        yield screen.format_suggestion(purpose, commands.sturdis("queues check"))


def _format_size(share: "MemoryShare") -> str:
    error = f" ± {human_bytes(share.error)}" if share.error else ""
    return human_bytes(share.size) + error


def _share_to_dict(share: "MemoryShare") -> dict[str, object]:
    queue = share.queue
    return {
        "what": share.what,
        "prefix": queue and queue.prefix,
        "name": queue and queue.name,
        "queue": queue and queue.base,
        "db": queue and queue.db,
        "kind": share.kind,
        "count": share.count,
        "bytes": share.size,
        "error": share.error,
    }
