"""Reads from a queue's events stream what became of its jobs after an export."""

import sqlite3

from msgspec import Struct

from sturdis.bullmq.events import MOVES, Event
from sturdis.bullmq.queues import DELAY_UNIT, FINISHED, Queue
from sturdis.exports import live, retention
from sturdis.exports.records import QueueState, event_order
from sturdis.jobs import rules
from sturdis.jobs.export_format import ORPHANED, JobLine, to_bytes, to_text
from sturdis.local import clock
from sturdis.redis import events as streams
from sturdis.redis.client import Link

SCHEMA = """
CREATE TABLE events (
    queue INTEGER, id BLOB, kind TEXT, detail BLOB, time_ms INTEGER, is_reused INTEGER DEFAULT 0,
    PRIMARY KEY (queue, id)
) WITHOUT ROWID;
"""

_NOTE = """
INSERT INTO events VALUES (?1, ?2, ?3, ?4, ?5, 0) ON CONFLICT (queue, id)
DO UPDATE SET kind = ?3, detail = ?4, time_ms = ?5
WHERE NOT is_reused AND NOT (kind = 'completed' AND ?3 = 'removed')
"""

_NOTE_REUSE = """
INSERT INTO events VALUES (?, ?, '', x'', 0, 1) ON CONFLICT (queue, id) DO UPDATE SET is_reused = 1
"""


class LastEvent(Struct, frozen=True):
    """The last change of a job's state."""

    kind: str = ""
    """The event's kind; empty if the stream has no event for the job."""
    detail: str = ""
    """The return value, or the reason of the failure."""
    time_ms: int = 0
    is_reused: bool = False
    """Whether a new job has taken its id since. The new job's events are ignored."""


class Evidence(Struct, frozen=True):
    """How much a queue's events stream shows of the time since the export."""

    is_complete: bool
    was_cleaned: bool
    """Whether `Queue.clean` has removed jobs; its event does not say which."""
    now_ms: int


def interpret(job: JobLine, last: LastEvent, seen: Evidence) -> tuple[rules.Knowledge, JobLine]:
    """Explain a missing job from its last event. Also return the job in its last state."""
    had_ended = job.state in FINISHED or job.state == ORPHANED
    has_ended = had_ended or last.kind == "failed"
    explained: rules.Fate | None = None
    if last.kind == "removed":
        explained = "removed"
    elif last.kind == "completed" and job.state != "completed":
        explained = "ran"
    elif has_ended and seen.is_complete and not seen.was_cleaned:
        is_retried = last.kind in ("waiting", "delayed")
        explained = None if is_retried else "expired" if had_ended else "ran"
    elif has_ended and not had_ended:
        job = rules.as_failed(job, last.detail, last.time_ms)
    is_not_due = job.state == "delayed" and float(job.place) / DELAY_UNIT > seen.now_ms
    known = rules.Knowledge(
        explained,
        is_added_again=last.is_reused and rules.names_its_work(job.id),
        was_running=not has_ended and (last.kind or job.state) == "active",
        may_have_run=not (has_ended or seen.is_complete or is_not_due),
    )
    return known, job


class Events:
    """The events of one queue since an export, read when the object is created.

    Args:
        link: The connection to the queue's master, with its database selected.
        queue: The queue on the live server.
        exported: Its state in the export.
        database: An SQLite database with `SCHEMA`.
        number: The queue's unique number in that database.
    """

    def __init__(
        self,
        link: Link,
        queue: Queue,
        exported: QueueState,
        database: sqlite3.Connection,
        number: int,
    ) -> None:
        self._database, self._number = database, number
        self._exported_up_to = event_order(exported.progress.last_event)
        now = live.progress(link, queue)
        self.was_deleted = retention.was_deleted(exported.progress, now)
        self._was_cleaned = False
        # A new queue reuses ids, and only the `added` events tell its jobs from the exported ones.
        if now.last_event and (now.is_untrimmed or not self.was_deleted):
            for event in streams.read(link, queue, exported.before.last_event, now.last_event):
                self._note(event)
        ends = (exported.before.last_event, exported.progress.last_event)
        # Checked last, since the stream is trimmed while it is read.
        is_complete = streams.holds(link, queue, *ends)
        self.covers_restores = is_complete or now.is_untrimmed
        """Whether the stream has every event since jobs of the export were first restored."""
        self.evidence = Evidence(is_complete, self._was_cleaned, clock.now_ms())

    def last(self, job: str) -> LastEvent:
        """Return the last event of an exported job."""
        query = "SELECT kind, detail, time_ms, is_reused FROM events WHERE queue = ? AND id = ?"
        row = self._database.execute(query, (self._number, to_bytes(job))).fetchone()
        return LastEvent(row[0], to_text(row[1]), row[2], bool(row[3])) if row else LastEvent()

    def _note(self, event: Event) -> None:
        kind, job = event.kind, event.job
        self._was_cleaned |= kind == "cleaned" and event.fields.get(b"count") != b"0"
        if job is None:
            return
        if kind == "added" and event_order(event.id) > self._exported_up_to:
            self._database.execute(_NOTE_REUSE, (self._number, job))
        elif kind in MOVES:
            self._database.execute(_NOTE, (self._number, job, kind, event.detail, event.time_ms))
