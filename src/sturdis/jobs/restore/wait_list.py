"""Puts saved jobs back into their places in a wait list, in time linear in its length.

Each job names the one that was ahead of it. Jobs that name one another form a run, and the id that
its first job names is the run's anchor. If the list no longer has the anchor, the run is next.
"""

import secrets
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence

from sturdis.jobs.export_format import to_bytes
from sturdis.jobs.lists import ListWalk
from sturdis.jobs.restore.destination import Action, Destination, Entry, batches
from sturdis.redis import queues
from sturdis.redis.client import ask
from sturdis.replies import count, strings

SCHEMA = """
CREATE TABLE saved (queue, id, ahead, mark, offset, PRIMARY KEY (queue, id)) WITHOUT ROWID;
CREATE INDEX followers ON saved (queue, ahead);
CREATE TABLE runs (offset INTEGER PRIMARY KEY, id, mark, anchor, run, step, position, token);
CREATE INDEX anchors ON runs (anchor, run, step);
"""
"""`runs` has the jobs of the current queue. `position` is the anchor's, counted from the head, and
`token` names the merge that has taken the job."""

_RESOLVE = """
WITH RECURSIVE chain (offset, id, mark, anchor, run, step) AS (
  SELECT offset, id, mark, ahead, offset, 0 FROM saved AS job WHERE queue = ?1
    AND NOT EXISTS (SELECT 1 FROM saved WHERE queue = ?1 AND id = job.ahead)
  UNION ALL
  SELECT job.offset, job.id, job.mark, anchor, run, step + 1
    FROM chain JOIN saved AS job INDEXED BY followers ON job.queue = ?1 AND job.ahead = chain.id
) INSERT INTO runs SELECT *, NULL, NULL FROM chain
"""
_ADD_CYCLES = """
INSERT OR IGNORE INTO runs SELECT offset, id, mark, x'', offset, 0, NULL, NULL
  FROM saved WHERE queue = ?
"""
_LAST_FIRST = "ORDER BY position IS NULL, position, run DESC, step DESC"

NEAR_TAIL = 1_500
"""Anchors within this distance of the tail stay within the window that restore.lua rewrites."""

COMPARISONS = 100_000
"""Entries that one run of the script may search twice: about 3 ms. More work is done by a merge."""

MERGES = 3
"""Attempts at a merge, before each job is inserted by a search."""

STAGED_AT_ONCE, ENTRIES_AT_ONCE = 120, 1_500

Tell = Callable[[Sequence[Entry], Sequence[str]], None]
"""Is given each batch with its verdicts."""


def record(database: sqlite3.Connection, queue: int, jobs: Iterable[tuple[int, Entry]]) -> int:
    """Record jobs for `WaitList.restore` with their offsets; return how many were not known yet."""
    rows = [
        (queue, to_bytes(entry.line.id), to_bytes(entry.line.place), entry.mark, offset)
        for offset, entry in jobs
    ]
    return database.executemany("INSERT OR IGNORE INTO saved VALUES (?, ?, ?, ?, ?)", rows).rowcount


class WaitList:
    """Restores the recorded jobs of one queue. After each step the list is whole and in order.

    Args:
        database: With `SCHEMA`.
        to: The queue.
        load: Returns the job at an offset of the file.
        tell: Is given each batch once it is in the list.
        batch: Most jobs in one step.
    """

    def __init__(
        self,
        database: sqlite3.Connection,
        to: Destination,
        load: Callable[[int], Entry],
        tell: Tell,
        batch: int,
    ) -> None:
        self._database, self._to, self._load, self._tell = database, to, load, tell
        self._batch = batch

    def restore(self, queue: int, *, may_merge: bool) -> None:
        """Restore the jobs that were recorded for a queue's number."""
        self._database.execute("DELETE FROM runs")
        self._database.execute(_RESOLVE, (queue,))
        if not self._database.execute(_ADD_CYCLES, (queue,)).rowcount and not self._count("1"):
            return
        length = self._locate_anchors()
        if not length:  # workers can begin at once, in the right order
            self._write("head", "1 ORDER BY run, step", self._batch)
            return
        deep = f"position < {length - NEAR_TAIL}"
        is_worth_merging = self._count(deep) * length > COMPARISONS
        if not (may_merge and is_worth_merging and self._stage_and_merge(deep)):
            at_once = max(1, min(self._batch, COMPARISONS // length))
            self._write("search", f"{deep} {_LAST_FIRST}", at_once)
            self._database.execute(f"DELETE FROM runs WHERE {deep}")  # noqa: S608  our numbers
        self._write("tail", f"1 {_LAST_FIRST}", self._batch)

    def _locate_anchors(self) -> int:
        """Record where the anchors are, and return the length of the list."""
        link, key, position = self._to.link, self._to.wait_list(), 0
        with queues.selected(link, self._to.queue.db):
            if not self._count("anchor != x''"):
                return count(ask(link, [("LLEN", key)])[0])
            for page in ListWalk(link, key):
                rows = enumerate(page, start=position)
                self._database.executemany("UPDATE runs SET position = ? WHERE anchor = ?", rows)
                position += len(page)
        return position

    def _count(self, condition: str) -> int:
        query = f"SELECT count(*) FROM runs WHERE {condition}"  # noqa: S608  our own conditions
        return int(self._database.execute(query).fetchone()[0])

    def _batches(self, condition: str, most: int) -> Iterator[list[Entry]]:
        query = f"SELECT offset, anchor FROM runs WHERE {condition}"  # noqa: S608  as above

        def entries() -> Iterator[Entry]:
            for offset, anchor in self._database.execute(query):
                entry = self._load(offset)
                entry.line.place = anchor.decode(errors="surrogateescape")
                yield entry

        return batches(entries(), most)

    def _write(self, action: Action, condition: str, most: int) -> None:
        for batch in self._batches(condition, most):
            self._tell(batch, self._to.write(action, batch))

    def _stage_and_merge(self, deep: str) -> bool:
        """Return whether the merge succeeded. Jobs that it did not take are near the tail now."""
        refused = []
        for batch in self._batches(deep, self._batch):
            for entry, verdict in zip(batch, self._to.write("stage", batch), strict=True):
                if verdict != "back":
                    self._tell([entry], [verdict])
                    refused.append((to_bytes(entry.line.id),))
            self._tell((), ())
        self._database.executemany("DELETE FROM runs WHERE id = ?", refused)
        for _attempt in range(MERGES):
            token = secrets.token_hex(6)
            if self._merge(token, deep):
                for batch in self._batches(f"token = '{token}'", self._batch):
                    self._tell(batch, ["back"] * len(batch))
                self._database.execute("DELETE FROM runs WHERE token = ?", (token,))
                return True
        return False

    def _merge(self, token: str, deep: str) -> bool:
        copied, first, last, read = 0, b"", b"", 0
        page: Sequence[bytes] = ()
        while True:
            for action, staged, entries in self._steps(token, deep, page):
                marks = [value for pair in staged for value in pair]
                state = (token, copied, first, last, read, len(staged))
                match self._to.run("restore_merge", action, *state, *marks, *entries):
                    case (b"more", int(copied), bytes(first), int(read), following):
                        page = strings(following)
                    case reply:
                        return reply == (b"done",)
            first, last, read = first if read else page[0], page[-1], read + len(page)

    def _steps(
        self, token: str, deep: str, page: Sequence[bytes]
    ) -> Iterator[tuple[str, list[tuple[bytes, bytes]], list[bytes]]]:
        """Yield a page with the jobs that belong in it, in parts of a bounded size."""
        staged: list[tuple[bytes, bytes]] = []
        entries: list[bytes] = []
        query = (
            f"SELECT id, mark FROM runs WHERE anchor = ? AND {deep} AND token IS NOT ?"  # noqa: S608
            " ORDER BY run DESC, step DESC"
        )
        for anchor in page:
            has_followers = False
            for job, mark in self._database.execute(query, (anchor, token)):
                has_followers = True
                staged.append((job, mark))
                entries.append(job)
                if len(staged) >= STAGED_AT_ONCE or len(entries) >= ENTRIES_AT_ONCE:
                    yield "append", staged, entries
                    staged, entries = [], []
            if has_followers:
                update = f"UPDATE runs SET token = ? WHERE anchor = ? AND {deep}"  # noqa: S608
                self._database.execute(update, (token, anchor))
            entries.append(anchor)
        yield "advance", staged, entries
