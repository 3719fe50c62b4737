"""Finds the next jobs of schedulers on a server, even if their IDs cannot be derived."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice

from sturdis.access.redis.client import Connection, execute_pipeline
from sturdis.model.bullmq import identity, layout
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_text
from sturdis.model.replies import Command, as_byte_strings, as_int

PAGE_SIZE = 1_000

MAX_DELAYED_JOBS = 50_000
"""The number of delayed jobs to search for one batch of schedulers."""


class NextJobFinder:
    """Looks up jobs in a queue whose database is selected. Methods raise `RefusedError`."""

    def __init__(
        self, conn: Connection, queue: Queue, index: identity.NextJobIndex | None = None
    ) -> None:
        self._conn = conn
        self._queue = queue
        self.index = index or identity.NextJobIndex()
        self._read_prefixes: set[bytes] = set()
        self._has_read_ends = False

    def find_ids(self, due_times: Mapping[bytes, int]) -> dict[bytes, list[bytes]]:
        """Return the possible IDs of each scheduler's job for its time. They need not exist."""
        hashed = {name: due for name, due in due_times.items() if identity.may_hash_job_ids(name)}
        for search in (self._iter_ids_by_name, self._iter_delayed_ids, self._iter_end_ids):
            if hashed := self._select_jobless(hashed):
                self.read_jobs(search(hashed))
        return {name: self.index.get_ids(name, due) for name, due in due_times.items()}

    def read_jobs(self, ids: Iterable[bytes]) -> None:
        """Add these jobs to the index."""
        unread = (
            job
            for job in ids
            if job.startswith(layout.SCHEDULED_JOB_PREFIX)
            and job.rpartition(b":")[0] not in self._read_prefixes
        )
        while page := [*islice(unread, PAGE_SIZE)]:
            reads = [("HGET", self._queue.key(job), "rjk") for job in page]
            for job, scheduler in zip(page, execute_pipeline(self._conn, reads), strict=True):
                if isinstance(scheduler, bytes):
                    self._read_prefixes.add(job.rpartition(b":")[0])
                    self.index.add(to_text(job), {"rjk": to_text(scheduler)})

    def _select_jobless(self, due_times: Mapping[bytes, int]) -> dict[bytes, int]:
        reads: list[Command] = [
            ("EXISTS", *(self._queue.key(job) for job in self.index.get_ids(name, due)))
            for name, due in due_times.items()
        ]
        counts = execute_pipeline(self._conn, reads) if reads else ()
        return dict(
            pair for pair, count in zip(due_times.items(), counts, strict=True) if not count
        )

    def _read_field(self, schedulers: Iterable[bytes], field: str) -> list[bytes]:
        keys = (self._queue.key(layout.SCHEDULED_JOB_PREFIX + name) for name in schedulers)
        replies = execute_pipeline(self._conn, [("HGET", key, field) for key in keys])
        return [reply if isinstance(reply, bytes) else b"" for reply in replies]

    def _iter_ids_by_name(self, due_times: Mapping[bytes, int]) -> Iterator[bytes]:
        names = self._read_field(due_times, "name")
        return map(layout.build_hashed_job_id, due_times, names, due_times.values())

    def _iter_delayed_ids(self, due_times: Mapping[bytes, int]) -> Iterator[bytes]:
        # The option `immediately` shifts every run by up to one interval.
        intervals = map(as_int, self._read_field(due_times, "every"))
        ranges = [
            (due * DELAY_SCORE_MULTIPLIER, (due + every + 1) * DELAY_SCORE_MULTIPLIER)
            for due, every in set(zip(due_times.values(), intervals, strict=True))
        ]
        key = self._queue.key("delayed")
        size = min(PAGE_SIZE, MAX_DELAYED_JOBS // len(ranges) + 1)
        for start in range(0, MAX_DELAYED_JOBS // len(ranges) + 1, size):
            reads = [("ZRANGEBYSCORE", key, *scores, "LIMIT", start, size) for scores in ranges]
            pages = [*map(as_byte_strings, execute_pipeline(self._conn, reads))]
            yield from {job for page in pages for job in page}
            ranges = [pair for pair, page in zip(ranges, pages, strict=True) if len(page) == size]
            if not ranges:
                return

    def _iter_end_ids(self, _due_times: Mapping[bytes, int]) -> Iterator[bytes]:
        """Yield the jobs at the ends of the other states, in the order in which jobs move."""
        if self._has_read_ends:
            return
        self._has_read_ends = True
        key = self._queue.key
        ends = ((0, PAGE_SIZE - 1), (-PAGE_SIZE, -1))
        reads: list[Command] = [("ZRANGE", key("prioritized"), *end) for end in ends]
        reads += [
            ("LRANGE", key(part), *end) for part in ("paused", "wait", "active") for end in ends
        ]
        reads += [("ZRANGE", key(part), *ends[1]) for part in FINISHED_STATES]
        replies = execute_pipeline(self._conn, reads)
        yield from {job for reply in replies for job in as_byte_strings(reply)}
