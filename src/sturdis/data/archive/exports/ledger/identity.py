"""Decides whether an event belongs to the job that had its ID so far, or to a new one."""

from typing import NamedTuple

from sturdis.access.bullmq.export_format import JobLine
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.model.bullmq.changes import Change
from sturdis.model.bullmq.events import order
from sturdis.model.bullmq.queues import DELAY_UNIT
from sturdis.model.bullmq.text import to_bytes

CERTAINLY = 1
PRESUMABLY = 2
"""Values of `is_displaced`. It is certain if the other job's timestamp was read."""


class IdOwner(NamedTuple):
    """The job that currently owns an ID."""

    serial: int
    timestamp: bytes | None
    event: str
    step: int
    is_exported: bool
    state: str


class Restart(NamedTuple):
    """What is known about a server process that has replaced the exported one."""

    earliest_ms: int = 0
    """It was not running before this time."""
    is_empty: bool = False
    """Whether it is known to have started without any key."""

    def find_step(self, entry: QueueEntry) -> int:
        """Return the step of the gap that it has left in a queue; 0 if there is none yet."""
        return next((gap.step for gap in entry.gaps if gap.time_ms >= self.earliest_ms), 0)


def is_new_job(entry: QueueEntry, change: Change, owner: IdOwner) -> bool:
    """Return whether a change belongs to a new job that reuses the ID of `owner`."""
    if not change.added:
        return False
    if change.fields and owner.timestamp:
        return to_bytes(change.fields["timestamp"]) != owner.timestamp
    if entry.is_bull:  # Bull also publishes promoted and retried jobs as added
        return any(gap.took_jobs and gap.step > owner.step for gap in entry.gaps)
    last = owner.event
    if owner.is_exported and entry.exported:  # it may have been added while the export ran
        last = max(last, entry.exported.progress.last_event, key=order)
    return order(change.added) > order(last)


def contradicts(change: Change, job: JobLine, restart: Restart) -> bool:
    """Return whether a message of Bull cannot be about a job from before a restart."""
    if change.fields:
        return change.fields["timestamp"] != job.fields["timestamp"]
    if restart.is_empty and restart.earliest_ms:
        return True
    if job.state == "delayed":
        return float(job.place) / DELAY_UNIT > order(change.event)[0]
    return bool(change.added) and job.state in ("waiting", "paused")
