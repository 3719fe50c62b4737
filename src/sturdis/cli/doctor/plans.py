"""Shared output helpers for the `sturdis doctor` options that make changes."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.errors import OK
from sturdis.text.pasteable import ensure_period

if TYPE_CHECKING:
    from sturdis.health.doctor.outline import PlanSummary


def print_plan(output: Output, plan: "PlanSummary") -> None:
    """Print a plan to stderr, followed by a blank line."""
    steps = [(f"{number}.", step) for number, step in enumerate(plan.steps, 1)]
    text = screen.join_sections(
        screen.format_headline(plan.title),
        screen.format_fields(steps, screen.INDENT),
        screen.format_table(("data", "delete", "size"), plan.rows, right={"size"}),
        plan.evidence and screen.wrap_paragraph(f"Observed: {ensure_period(plan.evidence)}"),
        screen.join_lines(*map(screen.format_advice, plan.notes)),
    )
    output.text(f"{text}\n", err=True)


def print_completed_step(output: Output, step: str) -> None:
    output.info(f"Done: {step}")


def report_dry_run(output: Output, target: str, plans: Sequence[str]) -> int:
    """Print the result of a dry run and return the exit code."""
    output.print_result(
        {"target": target, "dry_run": True, "changed": False, "plans": list(plans)},
        screen.DRY_RUN_MESSAGE,
    )
    return OK
