"""Notes: observations that are not findings, because they may be intentional or harmless."""

from typing import Unpack

from msgspec import Struct

from sturdis.model.explanation import Explanation, ExplanationParts
from sturdis.text.units import capitalize


class Note(Struct, frozen=True):
    """An observation. Reports always show its evidence, and its causes and steps when needed."""

    kind: str
    """Identifies the rule, so that the same note on many queues can be listed once."""
    explanation: Explanation
    is_urgent: bool = False
    """Whether the steps are always shown: data is at risk, or a problem may have been missed."""
    is_routine: bool = False
    """Whether healthy servers often get the note, so that its steps need `--verbose`."""

    @classmethod
    def create(
        cls,
        kind: str,
        *,
        is_urgent: bool = False,
        is_routine: bool = False,
        **parts: Unpack[ExplanationParts],
    ) -> "Note":
        """Create a note. The `subject` is the queue, named as in `Diagnosis.queue_label`."""
        return cls(kind, Explanation().revise(**parts), is_urgent, is_routine)

    @property
    def queue_label(self) -> str:
        """The queue's display name, or an empty string for the server."""
        return self.explanation.subject

    @property
    def text(self) -> str:
        """The whole note without its queue."""
        explanation = self.explanation.revise(subject="")
        parts = (explanation.seen, explanation.why, capitalize(explanation.do))
        return "\n".join(filter(None, parts))

    def __str__(self) -> str:
        """Return the note as it appears in `Diagnoses.notes`."""
        return f"{self.queue_label}: {self.text}" if self.queue_label else self.text
