"""Determine whether an event belongs to an existing job or a new job reusing its ID."""

from collections.abc import Mapping
from typing import NamedTuple

from sturdis.access.bullmq.export_format import JobLine
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.model.bullmq.changes import JobChange
from sturdis.model.bullmq.events import STARTED_STATES, event_sort_key
from sturdis.model.bullmq.identity import has_inherited
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER
from sturdis.model.bullmq.text import to_bytes

ID_REUSE_CONFIRMED = 1
ID_REUSE_ASSUMED = 2
ID_OF_OUTDATED_JOB = 3
"""Values of `is_displaced`. ID reuse is confirmed if the new job's timestamp was read.

After a restart, the ID can also belong to an older job from the snapshot."""


class IdOwner(NamedTuple):
    """The job that currently owns an ID."""

    serial: int
    timestamp: bytes | None
    event: str
    step: int
    is_exported: bool
    state: str


class StateBeforeGap(NamedTuple):
    """Locates a job's last state before a gap in which a new job may have taken its ID."""

    row: int
    serial: int
    step: int
    next_step: int

    def spans(self, step: int) -> bool:
        """Return whether a step lies between this state and the job's next change."""
        return self.step < step < self.next_step


class ServerRestart(NamedTuple):
    """Details of a server restart or failover since the last export."""

    earliest_ms: int = 0
    """The earliest time at which the new server process could have started."""
    is_empty: bool = False
    """Whether the server is known to have started with no keys."""

    def find_step(self, entry: QueueEntry) -> int:
        """Return the step of the event gap caused by the restart, or 0 if there is none yet."""
        return next((gap.step for gap in entry.gaps if gap.time_ms >= self.earliest_ms), 0)


def is_new_job(entry: QueueEntry, change: JobChange, owner: IdOwner) -> bool:
    """Return whether a change belongs to a new job that reuses the ID of `owner`."""
    may_lack_add = entry.was_trimmed_after(owner.step) and change.may_have_generated_id
    if change.fields and owner.timestamp and (change.added or may_lack_add):
        return to_bytes(change.fields["timestamp"]) != owner.timestamp
    if not change.added:
        return False
    if entry.is_bull:  # Bull also publishes promoted and retried jobs as added
        return any(gap.is_data_loss and gap.step > owner.step for gap in entry.gaps)
    last = owner.event
    if owner.is_exported and entry.exported:  # it may have been added while the export ran
        last = max(last, entry.exported.progress.last_event, key=event_sort_key)
    return event_sort_key(change.added) > event_sort_key(last)


def is_completed_before_read(entry: QueueEntry, change: JobChange, owner: IdOwner) -> bool:
    """Return whether an older job's worker completed an ID before the ID's new job was read."""
    if entry.is_bull or change.state != "completed" or not change.ended_without_start:
        return False
    if change.added:
        return owner.state in STARTED_STATES
    return owner.timestamp is None and not may_have_started(entry, owner)


def may_have_started(entry: QueueEntry, owner: IdOwner) -> bool:
    """Return whether a job has started, or its start may be among the missed events."""
    return owner.state in STARTED_STATES or any(gap.step > owner.step for gap in entry.gaps)


def has_finished_predecessor(state: str, fields: Mapping[str, str]) -> bool:
    """Return whether a job that has not started has overwritten a finished job."""
    return state not in STARTED_STATES and has_inherited(fields, "finishedOn")


def is_different_job(change: JobChange, job: JobLine, restart: ServerRestart) -> bool:
    """Return whether a Bull event is inconsistent with a job from before a restart."""
    if change.fields:
        return change.fields["timestamp"] != job.fields["timestamp"]
    if restart.is_empty and restart.earliest_ms:
        return True
    if job.state == "delayed":
        return float(job.place) / DELAY_SCORE_MULTIPLIER > event_sort_key(change.event)[0]
    return bool(change.added) and job.state in ("waiting", "paused")
