"""Derives job state changes from a queue's events."""

from collections.abc import Iterable
from typing import NamedTuple

from msgspec import Struct

from sturdis.model.bullmq import identity
from sturdis.model.bullmq.events import STATE_CHANGE_EVENTS, TERMINAL_EVENTS, Event, event_sort_key
from sturdis.model.bullmq.queues import FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes, to_text

IDENTIFYING_FIELDS = ("timestamp", "finishedOn", "parentKey", "priority")
"""An edit has only these fields if none has changed since the job's last edit."""


class JobChange(Struct, omit_defaults=True, gc=False):
    """The net effect of a sequence of events on a job, and the job data read afterward."""

    id: str
    event: str
    """The ID of the last event."""
    state: str
    """The last event's kind (one of `events.STATE_CHANGE_EVENTS`), or `prioritized` if the job was
    found in that state."""
    added: str = ""
    """ID of the event that added the job, if included. In Bull, this can also be a retry."""
    detail: str = ""
    fields: dict[str, str] | None = None
    """The job hash, or None if it was not read or had been deleted."""
    parts: dict[str, list[str]] | None = None
    """The job's auxiliary keys, such as logs, keyed by export field name."""
    place: str | None = None
    """The job's score: empty for a list, or None if the job was not found in its state."""
    ended_without_start: bool = False
    """Whether the job completed or failed before any `active` event in this sequence."""

    @property
    def may_have_generated_id(self) -> bool:
        """Whether the ID came from the counter. If the job was not read, any number may have."""
        return identity.is_generated(self.id, self.fields.get("opts") if self.fields else None)


def merge_events(
    events: Iterable[Event], *, is_bull: bool = False, details: bool = True
) -> list[JobChange]:
    """Merge events into one change per job, in the order of their last events.

    A new job that reuses an ID gets a separate change. With `details`, the result can be as large
    as the stream.
    """
    changes: list[JobChange] = []
    by_id: dict[bytes, JobChange] = {}
    started: set[bytes] = set()
    for event in events:
        if event.job is None or not (
            event.kind in STATE_CHANGE_EVENTS or event.kind in ("added", "stalled")
        ):
            continue
        change = by_id.get(event.job)
        is_added = event.kind == "added"
        if is_bull and event.kind in ("waiting", "delayed"):
            # An automatic retry publishes nothing, so a running job's ID may have been reused.
            is_running = change is not None and change.state == "active" and event.kind == "waiting"
            is_added = change is None or change.state in TERMINAL_EVENTS or is_running
        # A restore emits no `added` event and can reuse the ID of a job that just completed.
        has_completed = change is not None and change.state == "completed"
        # The earlier result may be another job's, which must not cast doubt on this run.
        is_new_run = change is not None and change.ended_without_start and event.kind == "active"
        if change is None or is_added or is_new_run or (has_completed and event.kind != "removed"):
            change = JobChange(
                to_text(event.job), event.id, "waiting", event.id if is_added else ""
            )
            by_id[event.job] = change
            changes.append(change)
            started.discard(event.job)
        if event.kind == "active":
            started.add(event.job)
        elif event.kind in FINISHED_STATES and event.job not in started:
            change.ended_without_start = True
        change.event = event.id
        if event.kind == "removed" and change.state == "completed":
            continue  # record that it ran, not that it was removed
        change.state = event.kind if event.kind in STATE_CHANGE_EVENTS else "waiting"
        change.detail = to_text(event.detail) if details else ""
    return sorted(changes, key=lambda change: event_sort_key(change.event))


def get_existing_job_changes(
    changes: Iterable[JobChange], until: str = ""
) -> tuple[dict[str, JobChange], set[str]]:
    """Return the last change to each job that existed at event `until`, and any reused IDs."""
    last: dict[str, JobChange] = {}
    reused: set[str] = set()
    for change in changes:
        if event_sort_key(change.added) > event_sort_key(until):
            reused.add(change.id)
        elif change.id not in reused:
            last[change.id] = change
    return last, reused


class JobEnd(NamedTuple):
    """The positions of an event that ended a job, and of the last one that generated its ID."""

    added: tuple[int, ...]
    """Empty if there is none. A new job with a custom ID does the same work, and does not count."""
    ended: tuple[int, ...]


def collect_job_ends(events: Iterable[Event]) -> dict[bytes, list[JobEnd]]:
    """Return where jobs finished or were removed, by ID. A restore adds jobs without an event."""
    added: dict[bytes, tuple[int, ...]] = {}
    ends: dict[bytes, list[JobEnd]] = {}
    for event in events:
        if event.job and event.kind == "added" and identity.may_be_generated(event.job):
            added[event.job] = event_sort_key(event.id)
        elif event.job and event.kind in TERMINAL_EVENTS:
            end = JobEnd(added.get(event.job, ()), event_sort_key(event.id))
            ends.setdefault(event.job, []).append(end)
    return ends


def find_finished_jobs(events: Iterable[Event]) -> frozenset[bytes]:
    """Return the IDs of pre-existing jobs that finished or were removed in these events."""
    last, _reused = get_existing_job_changes(merge_events(events, details=False))
    return frozenset(
        to_bytes(job) for job, change in last.items() if change.state in TERMINAL_EVENTS
    )


class ChildStatus(Struct, omit_defaults=True):
    """A child job's status as recorded in its parent. Both jobs are identified by key."""

    parent: str
    key: str
    parent_fields: dict[str, str]
    """The parent's `timestamp`, and the fields that can be set when a child finishes."""
    is_awaited: bool = False
    outcomes: dict[str, str] = {}
    """The child's entries in the parent's `layout.FINISHED_CHILD_SUFFIXES` keys."""
