"""Prints the results of `protect --check`."""

from collections.abc import Sequence

import msgspec

from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import colorize
from sturdis.errors import CHECK_FAILED, OK
from sturdis.protect.check import PartResult
from sturdis.text.units import pluralize

STATUS_COLORS = {"ok": "green", "off": "bold", "unknown": "yellow", "warn": "yellow", "fail": "red"}
"""In display order, so that failures stay on the screen."""


def print_results(output: Output, results: Sequence[PartResult], queue_count: int | None) -> int:
    """Print the results, and return the exit code."""
    failed_parts = [*dict.fromkeys(result.part for result in results if result.status == "fail")]
    if failed_parts:
        headline = f"Not ready. These checks failed: {', '.join(failed_parts)}"
    else:
        headline = "Ready"
        if queue_count:
            headline += f" to protect {pluralize(queue_count, 'queue')}"
        if warnings := sum(result.status == "warn" for result in results):
            headline += f", with {pluralize(warnings, 'warning')}"
    headline_text = screen.format_headline(headline, "red" if failed_parts else "green")
    values = {
        "ready": not failed_parts,
        "queues": queue_count,
        "checks": msgspec.to_builtins(results),
    }
    output.print_result(
        values, screen.join_sections(headline_text, _format_rows(results), headline_text)
    )
    return CHECK_FAILED if failed_parts else OK


def _format_rows(results: Sequence[PartResult]) -> str:
    part_width = max(len(result.part) for result in results)
    status_width = max(len(result.status) for result in results)
    indent = " " * (part_width + status_width + 4)
    rows = []
    for result in sorted(results, key=lambda result: [*STATUS_COLORS].index(result.status)):
        status = colorize(result.status.ljust(status_width), STATUS_COLORS[result.status])
        rows.append(
            screen.format_fields([(f"{result.part.ljust(part_width)}  {status}", result.detail)])
        )
        if result.fix:
            rows.append(screen.format_advice(result.fix, "Fix:", indent))
    return screen.join_lines(*rows)
