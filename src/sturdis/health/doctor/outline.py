"""The wording of a change that `doctor` is about to make, without its layout."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Outline:
    """What a plan tells the user before it is confirmed."""

    title: str
    steps: Sequence[str] = ()
    """Sentences, in the order in which they are carried out."""
    rows: Sequence[tuple[str, str, str]] = ()
    """The data that is deleted: what it is, which part of it, and its size."""
    evidence: str = ""
    notes: Sequence[str] = ()
    """Warnings and remarks, in the form that `pasteable.advice_lines` describes."""

    def __str__(self) -> str:
        """Return the plan as plain text, as JSON has it."""
        return "\n".join(
            (
                self.title,
                *(f"  {number}. {step}" for number, step in enumerate(self.steps, 1)),
                *(f"  {data}: {part} ({size})" for data, part, size in self.rows),
                *([f"Observed: {self.evidence}"] if self.evidence else ()),
                *self.notes,
            )
        )
