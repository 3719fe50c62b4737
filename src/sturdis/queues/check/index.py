"""Store intermediate check results in a temporary database to limit memory usage.

A suspect is a job id or key that looked wrong in the first pass. Suspects are inspected in rounds,
numbered from 0, and each round records its findings.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue

SCHEMA = """
CREATE TABLE listed (
    queue INTEGER, id BLOB, state TEXT, times INTEGER DEFAULT 1, PRIMARY KEY (queue, id, state)
) WITHOUT ROWID;
CREATE TABLE scheduled (queue INTEGER, due INTEGER, id BLOB, PRIMARY KEY (queue, due, id))
    WITHOUT ROWID;
CREATE TABLE named (queue INTEGER, id BLOB, PRIMARY KEY (queue, id)) WITHOUT ROWID;
CREATE TABLE suspects (
    queue INTEGER, topic INTEGER, name BLOB, size INTEGER, PRIMARY KEY (queue, topic, name)
) WITHOUT ROWID;
CREATE TABLE findings (
    round INTEGER, queue INTEGER, kind TEXT, name BLOB, stamp BLOB, evidence TEXT, label TEXT,
    related BLOB, count INTEGER, child BLOB, topic INTEGER, subject BLOB,
    PRIMARY KEY (round, queue, kind, name)
) WITHOUT ROWID;
CREATE INDEX by_subject ON findings (round, queue, topic, subject);
"""

BATCH_SIZE = 100
"""Number of suspects to read per batch."""

_MAX_SQL_VARIABLES = 900
"""Maximum number of parameters per statement. Older SQLite versions only allow 999."""


class SuspectKind(IntEnum):
    """The kinds of suspects, in order of inspection.

    Jobs come first, since they reveal whether the queue uses ioredis's `keyPrefix`.
    """

    JOB = 0
    HIGH_ID = 1
    PARENT = 2
    DEDUPLICATION = 3
    OWN_KEY = 4
    SCHEDULERS = 5
    """A queue's schedulers are treated as a single suspect with an empty name."""


class QueueFinding(NamedTuple):
    """One instance of a problem.

    `stamp` is a fingerprint of the data. A finding is confirmed if a later read produces the same
    fingerprint.
    """

    kind: ProblemKind
    name: bytes
    stamp: bytes = b""
    evidence: str = ""
    label: str = ""
    """Optional text to display instead of `name`."""
    related: bytes = b""
    """The `prefix:name` of a related queue, if any."""
    cases: int = 1
    child: bytes = b""
    """The ID of a failed child job in the related queue."""


class CheckIndex:
    """Stores the list entries, suspects and findings of all checked queues in SQLite."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._queue_ids: dict[Queue, int] = {}

    def _get_queue_id(self, queue: Queue) -> int:
        return self._queue_ids.setdefault(queue, len(self._queue_ids))

    def clear_list_entries(self, queue: Queue) -> None:
        """Clear a queue's indexed list entries before rescanning."""
        self._database.execute("DELETE FROM listed WHERE queue = ?", (self._get_queue_id(queue),))

    def add_list_entries(self, queue: Queue, state: str, ids: Iterable[bytes]) -> None:
        number = self._get_queue_id(queue)
        self._database.executemany(
            "INSERT INTO listed (queue, id, state) VALUES (?, ?, ?)"
            " ON CONFLICT (queue, id, state) DO UPDATE SET times = times + 1",
            [(number, job, state) for job in ids],
        )

    def get_list_states(self, queue: Queue, ids: Sequence[bytes]) -> dict[bytes, list[str]]:
        """Map each ID to the lists that contain it, with one item per occurrence."""
        states: dict[bytes, list[str]] = defaultdict(list)
        for start in range(0, len(ids), _MAX_SQL_VARIABLES):
            batch = ids[start : start + _MAX_SQL_VARIABLES]
            rows = self._database.execute(
                "SELECT id, state, times FROM listed"  # noqa: S608  only placeholders are added
                f" WHERE queue = ? AND id IN ({','.join('?' * len(batch))})",
                (self._get_queue_id(queue), *batch),
            )
            for job, state, times in rows:
                states[job] += [state] * times
        return states

    def add_scheduled(self, queue: Queue, jobs: Iterable[tuple[int, bytes]]) -> None:
        """Record unfinished scheduler jobs with the due times from their IDs."""
        rows = [(self._get_queue_id(queue), *job) for job in jobs]
        self._database.executemany("INSERT OR IGNORE INTO scheduled VALUES (?, ?, ?)", rows)

    def iter_scheduled_jobs(
        self, queue: Queue, first_ms: int, last_ms: int = 1 << 62
    ) -> Iterator[bytes]:
        """Yield the recorded scheduler jobs that are due within the given range."""
        query = "SELECT id FROM scheduled WHERE queue = ? AND due BETWEEN ? AND ?"
        rows = self._database.execute(query, (self._get_queue_id(queue), first_ms, last_ms))
        return (job for (job,) in rows)

    def add_event_job_ids(self, queue: Queue, ids: Iterable[bytes]) -> None:
        """Record job IDs that appear in the queue's events."""
        rows = [(self._get_queue_id(queue), job) for job in ids]
        self._database.executemany("INSERT OR IGNORE INTO named VALUES (?, ?)", rows)

    def find_event_job_ids(self, queue: Queue, ids: Iterable[bytes]) -> set[bytes]:
        """Return the subset of `ids` recorded by `add_event_job_ids`."""
        query = "SELECT 1 FROM named WHERE queue = ? AND id = ?"
        number = self._get_queue_id(queue)
        return {job for job in ids if self._database.execute(query, (number, job)).fetchone()}

    def add_suspects(
        self, queue: Queue, topic: SuspectKind, sizes: Iterable[tuple[bytes, int]]
    ) -> int:
        """Record suspects, each with its unattributed memory usage in bytes.

        Return the number of suspects passed in.
        """
        rows = [(self._get_queue_id(queue), topic, name, size) for name, size in sizes]
        self._database.executemany(
            "INSERT INTO suspects VALUES (?, ?, ?, ?)"
            " ON CONFLICT (queue, topic, name) DO UPDATE SET size = size + excluded.size",
            rows,
        )
        return len(rows)

    def get_suspect_kinds(self, queue: Queue, found_in: int | None) -> list[SuspectKind]:
        """Return the suspect kinds with findings in round `found_in`.

        If `found_in` is None, return every kind that has suspects.
        """
        table, values = self._build_from_clause(queue, found_in)
        rows = self._database.execute(f"SELECT DISTINCT topic FROM {table}", values)  # noqa: S608
        return sorted(SuspectKind(topic) for (topic,) in rows)

    def iter_suspect_batches(
        self, queue: Queue, topic: SuspectKind, found_in: int | None
    ) -> Iterator[list[bytes]]:
        """Yield batches of suspects of one kind.

        If `found_in` is set, only include suspects with findings in that round.
        """
        table, values = self._build_from_clause(queue, found_in)
        column = "name" if found_in is None else "subject"
        query = f"SELECT DISTINCT {column} FROM {table} AND topic = ? AND {column} >= ?"  # noqa: S608
        start = b""
        while rows := self._database.execute(
            f"{query} ORDER BY {column} LIMIT {BATCH_SIZE}", (*values, topic, start)
        ).fetchall():
            yield [suspect for (suspect,) in rows]
            start = rows[-1][0] + b"\0"

    def _build_from_clause(self, queue: Queue, found_in: int | None) -> tuple[str, tuple[int, ...]]:
        if found_in is None:
            return "suspects WHERE queue = ?", (self._get_queue_id(queue),)
        table = "findings INDEXED BY by_subject WHERE round = ? AND queue = ?"
        return table, (found_in, self._get_queue_id(queue))

    def record(
        self, round_: int, queue: Queue, topic: SuspectKind, found: Iterable[QueueFinding]
    ) -> int:
        """Record findings and return the number passed in.

        After round 0, a finding is only stored if it also appeared in the previous round.
        """
        number = self._get_queue_id(queue)
        rows = []
        for finding in found:
            subject = b"" if topic is SuspectKind.SCHEDULERS else finding.name
            rows.append((round_, number, finding.kind.value, *finding[1:], topic, subject))
        self._database.executemany(
            "INSERT OR IGNORE INTO findings"
            " SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12"
            " WHERE ?1 = 0 OR EXISTS (SELECT 1 FROM findings"
            " WHERE round = ?1 - 1 AND queue = ?2 AND kind = ?3 AND name = ?4 AND stamp = ?5)",
            rows,
        )
        return len(rows)

    def iter_totals(self, round_: int, queue: Queue) -> Iterator[tuple[ProblemKind, int, int, int]]:
        """Yield (kind, count, total bytes, sum of squared sizes) for each problem kind."""
        rows = self._database.execute(
            "SELECT kind, SUM(count), TOTAL(size), TOTAL(1.0 * size * size) FROM findings AS f"
            " LEFT JOIN suspects AS s ON (s.queue, s.topic, s.name) = (f.queue, f.topic, f.subject)"
            " WHERE round = ? AND f.queue = ? GROUP BY kind",
            (round_, self._get_queue_id(queue)),
        )
        return (
            (ProblemKind(kind), cases, int(size), int(square)) for kind, cases, size, square in rows
        )

    def get_suspect_totals(self, queue: Queue) -> tuple[int, int]:
        """Return the count and total size in bytes of suspects with unattributed memory."""
        query = "SELECT COUNT(*), TOTAL(size) FROM suspects WHERE queue = ? AND size > 0"
        number, size = self._database.execute(query, (self._get_queue_id(queue),)).fetchone()
        return number, int(size)

    def findings(self, round_: int, queue: Queue, kind: ProblemKind) -> Iterator[QueueFinding]:
        """Yield the findings of one kind, sorting numeric IDs by value."""
        rows = self._database.execute(
            "SELECT name, stamp, evidence, label, related, count, child FROM findings"
            " WHERE round = ? AND queue = ? AND kind = ? ORDER BY length(name), name",
            (round_, self._get_queue_id(queue), kind.value),
        )
        return (QueueFinding(kind, *row) for row in rows)

    def get_finding(
        self, round_: int, queue: Queue, kind: ProblemKind, name: bytes
    ) -> QueueFinding | None:
        row = self._database.execute(
            "SELECT name, stamp, evidence, label, related, count, child FROM findings"
            " WHERE round = ? AND queue = ? AND kind = ? AND name = ?",
            (round_, self._get_queue_id(queue), kind.value, name),
        ).fetchone()
        return QueueFinding(kind, *row) if row else None
