"""Restores saved jobs to their original wait list positions in linear time.

Each job names the job that was ahead of it. Consecutive saved jobs form a run, and the id ahead of
its first job is the run's anchor. If the anchor has left the list, the run goes to the front.

Many jobs are merged instead of inserted one by one: their keys are written first ("staged"), and
then the list is replaced by a copy that includes their ids.
"""

import secrets
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence

from sturdis.access.bullmq.lists import ListScanner
from sturdis.access.bullmq.restore.destination import (
    Action,
    DestinationQueue,
    RestoreEntry,
    batch_entries,
)
from sturdis.access.bullmq.restore.pipelines import run_batches
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import execute_pipeline
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Reply, as_byte_strings, as_int

SCHEMA = """
CREATE TABLE saved (queue, id, ahead, mark, offset, PRIMARY KEY (queue, id)) WITHOUT ROWID;
CREATE INDEX followers ON saved (queue, ahead);
CREATE TABLE runs (offset INTEGER PRIMARY KEY, id, mark, anchor, run, step, position, token);
CREATE INDEX anchors ON runs (anchor, run, step);
CREATE TABLE copied (at INTEGER PRIMARY KEY, id);
"""
"""`runs` holds the current queue's jobs, and `copied` the live entries in a merge's copy.

`position` is the anchor's index from the head, `token` names the merge that took the job, and `at`
is an entry's index in the copy.
"""

_RESOLVE_RUNS_SQL = """
WITH RECURSIVE chain (offset, id, mark, anchor, run, step) AS (
  SELECT offset, id, mark, ahead, offset, 0 FROM saved AS job WHERE queue = ?1
    AND NOT EXISTS (SELECT 1 FROM saved WHERE queue = ?1 AND id = job.ahead)
  UNION ALL
  SELECT job.offset, job.id, job.mark, anchor, run, step + 1
    FROM chain JOIN saved AS job INDEXED BY followers ON job.queue = ?1 AND job.ahead = chain.id
) INSERT INTO runs SELECT *, NULL, NULL FROM chain
"""
_ADD_CYCLES_SQL = """
INSERT OR IGNORE INTO runs SELECT offset, id, mark, x'', offset, 0, NULL, NULL
  FROM saved WHERE queue = ?
"""
_ORDER_BY_RUN_DESC = "ORDER BY run DESC, step DESC"
_ORDER_HEAD_TO_TAIL = "ORDER BY position IS NULL, position, run DESC, step DESC"

MAX_COMPARISONS = 100_000
"""Maximum list entries searched per script call (about 3 ms). Larger restores use a merge."""

MAX_MERGE_ATTEMPTS = 3
"""Number of merge attempts before falling back to inserting jobs individually."""

STAGED_BATCH_SIZE = 120
ENTRY_BATCH_SIZE = 1_500

TAIL_CHECK_SIZE = 400
"""Number of tail entries checked per merge step to see whether workers consumed them."""

BatchCallback = Callable[[Sequence[RestoreEntry], Sequence[str]], None]
"""A progress callback that receives each batch with its verdicts."""


def record_jobs(
    database: sqlite3.Connection, queue: int, jobs: Iterable[tuple[int, RestoreEntry]]
) -> int:
    """Record jobs and their offsets for `WaitListRestorer.restore`. Return how many were new."""
    rows = [
        (queue, to_bytes(entry.line.id), to_bytes(entry.line.place), entry.mark, offset)
        for offset, entry in jobs
    ]
    return database.executemany("INSERT OR IGNORE INTO saved VALUES (?, ?, ?, ?, ?)", rows).rowcount


def record_unchanged(database: sqlite3.Connection, condition: str) -> int:
    """Like `record_jobs`, but without reading the file, for unchanged IDs and positions."""
    jobs = f"SELECT queue, id, place, mark, offset FROM jobs WHERE {condition}"  # noqa: S608
    return database.execute(f"INSERT OR IGNORE INTO saved {jobs}").rowcount


class WaitListRestorer:
    """Restores the recorded jobs of one queue. After each step the list is valid and in order.

    Args:
        database: An SQLite database initialized with `SCHEMA`.
        to: The destination queue.
        load: Loads the job at a given file offset.
        on_progress: Called with each batch after it is added to the list.
        batch: The maximum number of jobs per batch.
    """

    def __init__(
        self,
        database: sqlite3.Connection,
        to: DestinationQueue,
        load: Callable[[int], RestoreEntry],
        on_progress: BatchCallback,
        batch: int,
    ) -> None:
        self._database = database
        self._destination = to
        self._load = load
        self._on_batch = on_progress
        self._batch_size = batch

    def select_queue(self, queue: int) -> None:
        """Put the jobs that are recorded under a queue number in order."""
        self._database.execute("DELETE FROM runs")
        self._database.execute(_RESOLVE_RUNS_SQL, (queue,))
        self._database.execute(_ADD_CYCLES_SQL, (queue,))

    def read_front_batch(self) -> list[RestoreEntry]:
        """Return the jobs for the action `search`, if they fit one batch and have no anchor."""
        is_simple = self._count("1") <= self._batch_size and not self._count("anchor != x''")
        return [*self._read_entries(f"1 {_ORDER_HEAD_TO_TAIL}")] if is_simple else []

    def restore(self, *, may_merge: bool) -> None:
        """Restore the selected jobs."""
        length = self._locate_anchors()
        if not length:  # workers can begin at once, in the right order
            self._write("head", "1 ORDER BY run, step", self._batch_size)
            return
        searches = self._count("position IS NOT NULL")
        # Workers take whatever is at the tail, so the jobs have to arrive in a single step.
        is_one_step = self._count("1") <= self._batch_size and searches * length <= MAX_COMPARISONS
        if is_one_step or not (may_merge and self._stage_and_merge()):
            batch_size = (
                max(1, min(self._batch_size, MAX_COMPARISONS // length))
                if searches
                else self._batch_size
            )
            self._write(
                "search",
                f"1 {_ORDER_HEAD_TO_TAIL}",
                self._batch_size if is_one_step else batch_size,
            )

    def _locate_anchors(self) -> int:
        """Record where the anchors are, and return the length of the list."""
        conn = self._destination.conn
        key = self._destination.get_wait_list_key()
        position = 0
        with keyspace.using_database(conn, self._destination.queue.db):
            if not self._count("anchor != x''"):
                return as_int(execute_pipeline(conn, [("LLEN", key)])[0])
            for page in ListScanner(conn, key):
                rows = enumerate(page, start=position)
                self._database.executemany("UPDATE runs SET position = ? WHERE anchor = ?", rows)
                position += len(page)
        return position

    def _count(self, condition: str) -> int:
        query = f"SELECT count(*) FROM runs WHERE {condition}"  # noqa: S608  our own conditions
        return int(self._database.execute(query).fetchone()[0])

    def _read_entries(self, condition: str) -> Iterator[RestoreEntry]:
        query = f"SELECT offset, anchor, position FROM runs WHERE {condition}"  # noqa: S608
        for offset, anchor, position in self._database.execute(query):
            entry = self._load(offset)
            entry.line.place = "" if position is None else to_text(anchor)
            yield entry

    def _write(self, action: Action, condition: str, batch_size: int) -> None:
        group = self._destination, self._read_entries(condition)
        for batch, verdicts in run_batches(action, [group], batch_size):
            self._on_batch(batch.entries, verdicts)

    def _stage_and_merge(self) -> bool:
        """Stage the jobs, merge them into the list, and return whether that succeeded."""
        rejected_ids = []
        group = self._destination, self._read_entries("1")
        for staged, verdicts in run_batches("stage", [group], self._batch_size):
            for entry, verdict in zip(staged.entries, verdicts, strict=True):
                if verdict != "back":
                    self._on_batch([entry], [verdict])
                    rejected_ids.append((to_bytes(entry.line.id),))
            self._on_batch((), ())
        self._database.executemany("DELETE FROM runs WHERE id = ?", rejected_ids)
        for _attempt in range(MAX_MERGE_ATTEMPTS):
            merge = _WaitListMerge(self._database, self._destination)
            if merge.run():
                for batch in batch_entries(self._read_entries("1"), self._batch_size):
                    verdicts = [
                        "before" if to_bytes(entry.line.id) in merge.dropped_ids else "back"
                        for entry in batch
                    ]
                    self._on_batch(batch, verdicts)
                return True
        return False


class _WaitListMerge:
    """One attempt to swap the wait list for a copy with the staged jobs. See merge.lua."""

    def __init__(self, database: sqlite3.Connection, to: DestinationQueue) -> None:
        self._database = database
        self._destination = to
        self._token = secrets.token_hex(6)
        self._head = self._end = 0
        """The indexes of the copy's ends. The head goes negative as entries are prepended."""
        self._live = self._tombstones = 0
        """How many entries of the copy come from the live list, and how many are tombstones."""
        self.dropped_ids: set[bytes] = set()
        """Staged jobs that were deleted in the meantime, or that another restore has placed."""

    def run(self) -> bool:
        """Run the merge and return whether the list was replaced."""
        self._database.execute("DELETE FROM copied")
        return self._copy() and self._replace()

    def _copy(self) -> bool:
        staged: list[bytes] = []
        entries: list[bytes] = []
        live: list[tuple[int, bytes]] = []
        for job, mark in self._iter_merged_entries():
            if mark is None:
                live.append((self._end + len(entries), job))
            else:
                staged += (job, mark)
            entries.append(job)
            if len(staged) >= 2 * STAGED_BATCH_SIZE or len(entries) >= ENTRY_BATCH_SIZE:
                if not self._append(staged, entries, live):
                    return False
                staged = []
                entries = []
                live = []
        return self._append(staged, entries, live)

    def _iter_merged_entries(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the new list's IDs from head to tail, each with its mark if it is staged."""
        execute = self._database.execute
        token = self._token
        untaken = "SELECT id, mark FROM runs WHERE token IS NOT ?"
        key = self._destination.get_wait_list_key()
        pages = iter(ListScanner(self._destination.conn, key))
        while (page := self._next_page(pages)) is not None:
            for anchor in page:
                has_followers = False
                for row in execute(
                    f"{untaken} AND anchor = ? {_ORDER_BY_RUN_DESC}", (token, anchor)
                ):
                    has_followers = True
                    yield row
                if has_followers:
                    execute("UPDATE runs SET token = ? WHERE anchor = ?", (token, anchor))
                yield anchor, None
        yield from execute(f"{untaken} {_ORDER_HEAD_TO_TAIL}", (token,))

    def _next_page(self, pages: Iterator[Sequence[bytes]]) -> Sequence[bytes] | None:
        with keyspace.using_database(
            self._destination.conn, self._destination.queue.db
        ):  # each script selects anew
            return next(pages, None)

    def _append(
        self, staged: Sequence[bytes], entries: Sequence[bytes], live: Sequence[tuple[int, bytes]]
    ) -> bool:
        match self._run_step("append", len(staged) // 2, *staged, *entries):
            case (b"more", int(dropped), ids):
                self.dropped_ids.update(as_byte_strings(ids))
                self._end += len(entries)
                self._tombstones += dropped
                self._record_copied(live)
                return True
        return False

    def _replace(self) -> bool:
        execute = self._database.execute
        last = "SELECT id, at FROM copied ORDER BY at DESC LIMIT ?"
        # Limit the iterations, or fast producers could keep this loop running forever.
        for _step in range(100 + self._live // TAIL_CHECK_SIZE):
            (first,) = execute("SELECT id FROM copied ORDER BY at LIMIT 1").fetchone() or (b"",)
            tail = execute(last, (TAIL_CHECK_SIZE,)).fetchall()
            pairs = [value for job, index in reversed(tail) for value in (job, index - self._head)]
            match self._run_step("replace", self._tombstones, self._live, first, *pairs):
                case (b"more", int(taken), pushed):
                    consumed_rows = [(index,) for _job, index in tail[:taken]]
                    self._database.executemany("DELETE FROM copied WHERE at = ?", consumed_rows)
                    self._live -= taken
                    self._tombstones += taken
                    pushed_entries = [
                        (self._head - distance, job)
                        for distance, job in enumerate(as_byte_strings(pushed), start=1)
                    ]
                    self._head -= len(pushed_entries)
                    self._record_copied(pushed_entries)
                case reply:
                    return reply == (b"done",)
        return False

    def _record_copied(self, live: Sequence[tuple[int, bytes]]) -> None:
        self._database.executemany("INSERT INTO copied VALUES (?, ?)", live)
        self._live += len(live)

    def _run_step(self, action: str, *arguments: bytes | int) -> Reply:
        return self._destination.run(
            "restore_merge", action, self._token, self._end - self._head, *arguments
        )
