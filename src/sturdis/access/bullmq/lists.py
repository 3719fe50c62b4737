"""Pages through the job IDs in a queue state while it is being modified concurrently."""

from collections import deque
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import islice, pairwise
from typing import NamedTuple

from sturdis.access.redis import budget
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.errors import TargetError
from sturdis.model.bullmq.keys import STATES, is_marker
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import Reply, as_byte_strings, as_mapping

STATES_BY_NAME = {state.name: state for state in STATES}
"""Job states by their user-facing names."""

PAGE_SIZE = 2_000
PAGE_OVERLAP = 100
"""Number of entries re-read to locate the end of the previous page if the list shifts."""

WATCH_PAGE_SIZE = 200
"""The page size of a `ListWatcher`, not counting the overlap with the previous page."""

MAX_SEARCHES = 10
"""Maximum number of times a scan searches from the head after losing its position."""

MAX_SCAN_ATTEMPTS = 5
"""Number of times `iter_job_positions` tries to scan a list before giving up."""

MAX_WINDOW_SIZE = 4_000
"""Maximum number of entries that a `ListCursor` reads at once."""

MIN_WINDOW_SIZE = 500
"""Minimum number of entries that a `ListCursor` reads, used when nearly all match."""

WINDOW_OVERLAP = 32
"""Number of entries re-read to verify that none were skipped."""


def iter_job_positions(
    conn: RedisConnection, queue: Queue, state: str, at_once: int
) -> Iterator[Mapping[bytes, bytes]]:
    """Yield pages that map a state's job IDs to their positions. An ID may appear twice.

    A position is the score in a sorted set, or the ID of the job ahead in a list.

    Raises:
        RefusedError: The user lacks permission to read the state key.
        TargetError: `target.refused` if a list changes too fast to be read in full.
    """
    spec = STATES_BY_NAME[state]
    key = queue.key(spec.part)
    if spec.count == "ZCARD":
        cursor = b"0"
        while True:
            (step,) = execute_pipeline(
                conn, [("ZSCAN", key, cursor, "COUNT", budget.clamp_page_size(conn, at_once))]
            )
            cursor, entries = step if isinstance(step, tuple) else (b"0", ())
            yield parse_scores(entries)
            if cursor == b"0":
                return
    for _walk in range(MAX_SCAN_ATTEMPTS):
        walk = ListScanner(conn, key)
        pairs = pairwise(_iter_job_ids(conn, queue, walk))
        while page := dict(islice(pairs, at_once)):
            yield page
        if walk.is_complete:
            return
    raise TargetError(
        "target.refused",
        f"cannot read all {state} jobs in {queue}",
        why=f"the list changed too quickly during all {MAX_SCAN_ATTEMPTS} attempts",
        do="run the command again when the queue is less busy",
    )


def strip_markers(conn: RedisConnection, queue: Queue, entries: Sequence[bytes]) -> list[bytes]:
    """Filter out BullMQ marker entries, keeping any entry that has a job hash.

    Raises:
        RefusedError: The user lacks permission to read the jobs.
    """
    candidates = [entry for entry in entries if is_marker(entry)]
    if not candidates:
        return list(entries)
    replies = execute_pipeline(conn, [("EXISTS", queue.key(entry)) for entry in candidates])
    markers = {entry for entry, exists in zip(candidates, replies, strict=True) if exists != 1}
    return [entry for entry in entries if entry not in markers]


def _iter_job_ids(conn: RedisConnection, queue: Queue, walk: "ListScanner") -> Iterator[bytes]:
    """Yield a list's job IDs, followed by an empty ID that marks the tail."""
    for page in walk:
        yield from strip_markers(conn, queue, page)
    if walk.is_complete:
        yield b""


def parse_scores(reply: Reply) -> dict[bytes, bytes]:
    """Parse a WITHSCORES reply into a map from job id to score."""
    return as_mapping(reply)


def format_finished_on(score: bytes) -> bytes:
    """Convert a `failed` score to `finishedOn`, for a restored child that has no such field."""
    return b"%.0f" % float(score)


class _Page(NamedTuple):
    start: int
    entries: Sequence[bytes]
    known: int
    """The number of leading entries that the previous page already covered."""


class ListScanner:
    """Yields pages from the head (the newest job) to the tail, without skipping or repeating.

    Indexes shift with every push and removal, so each page resumes after an ID from the previous
    page.
    """

    def __init__(self, conn: RedisConnection, key: str, page: int = PAGE_SIZE) -> None:
        self._conn = conn
        self._key = key
        self._page = budget.clamp_page_size(conn, page)
        self.is_complete = False
        """Whether the scan reached the tail. False if the list was renamed or emptied."""

    def __iter__(self) -> Iterator[Sequence[bytes]]:
        size = self._page + PAGE_OVERLAP
        start = 0
        searches = 0
        previous: Sequence[bytes] = ()
        while True:
            # Try where the previous page should end, then one page earlier, in case jobs were
            # removed.
            page = self._find(previous, start) or self._find(previous, start - self._page)
            if not page and searches < MAX_SEARCHES:
                page = self._search(previous)
                searches = searches + 1
            if not page:
                return
            start, entries, known = page
            self.is_complete = len(entries) < size
            yield entries[known:]
            if self.is_complete:
                return
            if known < len(entries):  # else the end of the previous page is still to come
                previous = entries
            start += self._page

    def _find(self, previous: Sequence[bytes], start: int) -> _Page | None:
        """Read the page at `start`, or return None if it does not overlap `previous`."""
        page = self._read(previous, start)
        return page if page.known or not previous else None

    def _search(self, previous: Sequence[bytes]) -> _Page | None:
        """Search from the head for the first page where the scan can resume."""
        page = self._read(previous, 0)
        while not page.known and len(page.entries) == self._page + PAGE_OVERLAP:
            page = self._read(previous, page.start + self._page)
        return page if page.known else None

    def _read(self, previous: Sequence[bytes], start: int) -> _Page:
        (reply,) = execute_pipeline(
            self._conn, [("LRANGE", self._key, start, start + self._page + PAGE_OVERLAP - 1)]
        )
        entries = as_byte_strings(reply)
        # A damaged list can have an ID twice, so prefer the whole overlap to a single ID.
        for end in (PAGE_OVERLAP, *range(1, len(entries) + 1)) if start else ():
            if entries[max(0, end - PAGE_OVERLAP) : end] == previous[-min(end, PAGE_OVERLAP) :]:
                return _Page(start, entries, end)
        previous_ids = set(previous)
        ends = (end for end in range(len(entries), 0, -1) if entries[end - 1] in previous_ids)
        return _Page(start, entries, next(ends, 0) if previous else 0)


class ListCursor:
    """A position in a list, counted from the tail, where workers take the next job.

    Each job that a worker takes shifts all others towards the tail, so reading from the saved index
    could skip entries. A window (one LRANGE) is only used if it begins with an entry seen before.
    """

    def __init__(self, conn: RedisConnection, key: str) -> None:
        self._conn = conn
        self._key = key
        self._start = 0
        self._window: list[bytes] = []
        self._size = MAX_WINDOW_SIZE
        self._offset = 0
        self._passed: deque[bytes] = deque(maxlen=4 * MAX_WINDOW_SIZE)
        self.is_at_end = False

    def read(self, wanted: Container[bytes], limit: int) -> dict[bytes, int]:
        """Peek at the next entries in `wanted`, returning up to `limit` with their offsets.

        Raises:
            RefusedError: The user lacks permission to read the list.
        """
        overlap = WINDOW_OVERLAP
        while True:
            start = max(0, self._offset - overlap)
            size = min(MAX_WINDOW_SIZE, self._size + overlap)
            (reply,) = execute_pipeline(
                self._conn, [("LRANGE", self._key, -start - size, -start - 1)]
            )
            window = [*reversed(as_byte_strings(reply))]
            if not start or (window and window[0] in reversed(self._passed)):
                break
            self._offset, overlap = start, min(2 * overlap, MAX_WINDOW_SIZE // 2)
        matches = [*islice((index for index, entry in enumerate(window) if entry in wanted), limit)]
        self.is_at_end = len(window) < size and len(matches) < limit
        self._start = start
        self._window = window[: matches[-1] + 1] if len(matches) == limit else window
        self._size = max(MIN_WINDOW_SIZE, len(self._window) * 5 // 4)
        return {window[index]: start + index for index in matches}

    def advance(self, removed: Container[bytes]) -> None:
        """Advance past the last window read, accounting for the `removed` entries."""
        remaining = [entry for entry in self._window if entry not in removed]
        self._passed.extend(remaining)
        self._offset = self._start + len(remaining)


class ListWatcher:
    """Tracks whether given job IDs appear in lists, without re-reading them in full.

    Jobs are only added at the ends of a list, so each end is read up to a previously seen entry.
    """

    def __init__(
        self, conn: RedisConnection, keys: Sequence[str], wanted: Container[object]
    ) -> None:
        self._conn = conn
        self._wanted = wanted
        self._ends: dict[tuple[str, bool], set[bytes]] = {
            (key, is_head): set() for key in keys for is_head in (True, False)
        }
        self._seen: set[bytes] = set()

    def poll_seen_ids(self) -> set[bytes]:
        """Read new list entries and return all tracked IDs seen so far."""
        for (key, is_head), before in [*self._ends.items()]:
            for number, page in enumerate(self._iter_pages(key, is_head=is_head)):
                if not number:
                    self._ends[key, is_head] = set(page)
                self._seen.update(job for job in page if job not in before and job in self._wanted)
                if page and page[-1] in before:
                    break
        return self._seen

    def _iter_pages(self, key: str, *, is_head: bool) -> Iterator[Sequence[bytes]]:
        """Yield overlapping pages from one end inwards."""
        size = WATCH_PAGE_SIZE + PAGE_OVERLAP
        start = 0
        while True:
            span = (start, start + size - 1) if is_head else (-start - size, -start - 1)
            entries = as_byte_strings(execute_pipeline(self._conn, [("LRANGE", key, *span)])[0])
            yield entries if is_head else entries[::-1]
            if len(entries) < size:
                return
            start += WATCH_PAGE_SIZE
