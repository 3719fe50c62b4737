"""Shared output helpers for the `sturdis doctor` options that make changes."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.errors import OK
from sturdis.text.pasteable import with_period

if TYPE_CHECKING:
    from sturdis.health.doctor.outline import Outline


def show(output: Output, plan: "Outline") -> None:
    """Print a plan to stderr, followed by a blank line."""
    steps = [(f"{number}.", step) for number, step in enumerate(plan.steps, 1)]
    text = screen.sections(
        screen.headline(plan.title),
        screen.fields(steps, screen.INDENT),
        screen.table(("data", "delete", "size"), plan.rows, right={"size"}),
        plan.evidence and screen.paragraph(f"Observed: {with_period(plan.evidence)}"),
        screen.lines(*map(screen.advice, plan.notes)),
    )
    output.text(f"{text}\n", err=True)


def show_done(output: Output, step: str) -> None:
    output.info(f"Done: {step}")


def report_dry_run(output: Output, target: str, plans: Sequence[str]) -> int:
    """Print the result of a dry run and return the exit code."""
    output.print_result(
        {"target": target, "dry_run": True, "changed": False, "plans": list(plans)}, screen.DRY_RUN
    )
    return OK
