"""Reads from a queue's events stream what became of its jobs after an export."""

import sqlite3
from collections.abc import Iterator

from sturdis.bullmq.queues import Queue
from sturdis.exports import live, retention
from sturdis.exports.fates import Evidence, LastEvent
from sturdis.exports.records import QueueState, event_order
from sturdis.jobs.export_format import to_bytes, to_text
from sturdis.local import clock
from sturdis.redis.client import Link, ask
from sturdis.replies import Reply, strings

SCHEMA = """
CREATE TABLE events (
    queue INTEGER, id BLOB, kind TEXT, detail BLOB, time_ms INTEGER, is_reused INTEGER DEFAULT 0,
    PRIMARY KEY (queue, id)
) WITHOUT ROWID;
"""

PAGE = 500

_CHANGES = ("active", "completed", "delayed", "failed", "removed", "waiting", "waiting-children")

_NOTE = """
INSERT INTO events VALUES (?1, ?2, ?3, ?4, ?5, 0) ON CONFLICT (queue, id)
DO UPDATE SET kind = ?3, detail = ?4, time_ms = ?5
WHERE NOT is_reused AND NOT (kind = 'completed' AND ?3 = 'removed')
"""

_NOTE_REUSE = """
INSERT INTO events VALUES (?, ?, '', x'', 0, 1) ON CONFLICT (queue, id) DO UPDATE SET is_reused = 1
"""


class Events:
    """The events of one queue since an export. They are read at construction.

    Args:
        link: The connection to the queue's master, with its database selected.
        queue: The queue on the live server.
        exported: Its state in the export.
        database: Has `SCHEMA`.
        number: Tells it from other queues in the database.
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
        now, key = live.progress(link, queue), queue.key("events")
        self.was_deleted = retention.was_deleted(exported.progress, now)
        self._was_cleaned = False
        # A new queue reuses ids, and only the `added` events tell its jobs from the exported ones.
        if now.last_event and (now.is_untrimmed or not self.was_deleted):
            for event, fields in _entries(link, key, exported.before.last_event, now.last_event):
                self._note(event, fields)
        ends = (exported.before.last_event, exported.progress.last_event)
        # Checked last, since the stream is trimmed while it is read.
        is_complete = all(ends) and all(ask(link, [("XRANGE", key, at, at) for at in ends]))
        self.covers_restores = is_complete or now.is_untrimmed
        """Whether the stream has every event since jobs of the export were first restored."""
        self.evidence = Evidence(is_complete, self._was_cleaned, clock.now_ms())

    def last(self, job: str) -> LastEvent:
        """Return the last event of an exported job."""
        query = "SELECT kind, detail, time_ms, is_reused FROM events WHERE queue = ? AND id = ?"
        row = self._database.execute(query, (self._number, to_bytes(job))).fetchone()
        return LastEvent(row[0], to_text(row[1]), row[2], bool(row[3])) if row else LastEvent()

    def _note(self, event: str, fields: dict[bytes, bytes]) -> None:
        kind, job = to_text(fields.get(b"event", b"")), fields.get(b"jobId")
        self._was_cleaned |= kind == "cleaned" and fields.get(b"count") != b"0"
        if job is None:
            return
        if kind == "added" and event_order(event) > self._exported_up_to:
            self._database.execute(_NOTE_REUSE, (self._number, job))
        elif kind in _CHANGES:
            detail = fields.get(b"returnvalue") or fields.get(b"failedReason") or b""
            self._database.execute(_NOTE, (self._number, job, kind, detail, event_order(event)[0]))


def _entries(
    link: Link, key: str, after: str, last: str
) -> Iterator[tuple[str, dict[bytes, bytes]]]:
    while event_order(after) < event_order(last):
        start = f"({after}" if after else "-"
        (reply,) = ask(link, [("XRANGE", key, start, last, "COUNT", PAGE)])
        page: tuple[Reply, ...] = reply if isinstance(reply, tuple) else ()
        for entry in page:
            match entry:
                case (bytes(event), fields):
                    after, words = event.decode(), strings(fields)
                    yield after, dict(zip(words[::2], words[1::2], strict=True))
        if len(page) < PAGE:
            return
