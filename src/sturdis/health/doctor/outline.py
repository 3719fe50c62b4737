"""A layout-independent description of a change that `doctor` is about to make."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class PlanSummary:
    """The summary of a plan, shown before asking for confirmation."""

    title: str
    steps: Sequence[str] = ()
    """The step descriptions, in execution order."""
    rows: Sequence[tuple[str, str, str]] = ()
    """The data to delete, as (description, portion, size) tuples."""
    evidence: str = ""
    notes: Sequence[str] = ()
    """Warnings and notes, in the format expected by `pasteable.format_advice_lines`."""

    def __str__(self) -> str:
        """Return the plan as plain text, as used in JSON output."""
        return "\n".join(
            (
                self.title,
                *(f"  {number}. {step}" for number, step in enumerate(self.steps, 1)),
                *(f"  {data}: {part} ({size})" for data, part, size in self.rows),
                *([f"Observed: {self.evidence}"] if self.evidence else ()),
                *self.notes,
            )
        )
