"""The marks that `queues repair` leaves on jobs, and in a queue's record of removed jobs."""

from collections.abc import Iterable
from typing import NamedTuple

REPAIRED_FIELD = b"repairedOn"
"""The field that a repair adds to a job's hash, and that its undo deletes."""

_REQUEUED_PREFIX = "requeued "
"""Must match `requeue_mark` in `queue.lua`."""


class RequeueMark(NamedTuple):
    """The record that `queues repair` has put an orphan back into its queue."""

    time_ms: int
    due_ms: int | None
    """0 if the job was not delayed, or None if it waits for children."""


def parse_requeue_marks(fields: Iterable[tuple[str, str]]) -> dict[tuple[str, str], RequeueMark]:
    """Return the marks of requeued orphans among the record's fields, by ID and timestamp."""
    marks = {}
    for name, value in fields:
        repaired, _space, due = value.partition(" ")
        if (job := _parse_requeued_job(name)) and repaired.isdecimal():
            marks[job] = RequeueMark(int(repaired), int(due) if due.isdecimal() else None)
    return marks


def _parse_requeued_job(field: str) -> tuple[str, str] | None:
    """Return the ID and timestamp in the name of a requeue mark, or None for any other field."""
    if not field.startswith(_REQUEUED_PREFIX):
        return None
    job, _space, timestamp = field.removeprefix(_REQUEUED_PREFIX).rpartition(" ")
    return job, timestamp
