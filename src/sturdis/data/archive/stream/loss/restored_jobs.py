"""Checks on the live server whether the jobs of a restored loss are still intact."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from sturdis.access.bullmq import events, reader
from sturdis.access.redis.client import RedisConnection, execute_batches, execute_pipeline
from sturdis.data.archive.records.losses import EventId, EventStreamSummary, summarize_events_since
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Command, Reply, as_int

_SCAN_PASSES = 2
"""A job that moves against the direction of a scan is missed by it."""

_HASH_FIELDS = ("timestamp", "finishedOn", "processedOn", "attemptsMade", "atm", "delay")


class RestoredJob(NamedTuple):
    """What identifies a restored job on the server."""

    id: str
    new_id: str
    """The ID that it has if its own was in use."""
    timestamp: str
    major: int | None
    due_ms: int
    """The time until which it is delayed, or 0."""

    @property
    def identity(self) -> tuple[bytes, int]:
        """Its ID and timestamp, as in its marker."""
        return to_bytes(self.id), as_int(to_bytes(self.timestamp))

    @property
    def ids(self) -> tuple[bytes, bytes]:
        """Its old and its new ID."""
        return to_bytes(self.id), to_bytes(self.new_id)


class JobHashes(NamedTuple):
    """What is stored under a restored job's two IDs."""

    own_id: bytes | None = None
    """The ID under which the job has its hash, if it has one."""
    is_finished: bool = False
    progress: Sequence[Reply] = ()
    """The fields of that hash that change when the job moves."""
    empty_ids: tuple[bytes, ...] = ()
    """The IDs that have no job and that the application cannot reuse, if this job has no hash."""
    has_successor: bool = False
    """Whether a newer job has this job's custom ID, and so does its work."""

    @property
    def unfinished_id(self) -> bytes | None:
        """`own_id`, unless the job has finished."""
        return None if self.is_finished else self.own_id

    @property
    def is_missing(self) -> bool:
        """Whether neither the job nor a successor has a hash."""
        return self.own_id is None and not self.has_successor


def locate_jobs(
    conn: RedisConnection, queue: Queue, jobs: Sequence[RestoredJob]
) -> Mapping[RestoredJob, JobHashes]:
    """Read what is stored under each job's two IDs."""
    reads: Iterator[list[Command]] = (
        [("HMGET", queue.key(name), *_HASH_FIELDS) for name in job.ids] for job in jobs
    )
    replies = zip(jobs, execute_batches(conn, reads), strict=True)
    return {job: _classify_hashes(job, hashes) for job, hashes in replies}


def find_dangling_ids(conn: RedisConnection, queue: Queue, ids: set[bytes]) -> frozenset[bytes]:
    """Return the given IDs that a state lists, although they have no job."""
    for _pass in range(_SCAN_PASSES):  # a job can end, and be removed, between the two reads
        pages = reader.scan_state_ids(conn, queue, ()) if ids else ()
        listed = [job for page in pages for job in page if job in ids]
        reads = ([("HEXISTS", queue.key(job), "timestamp")] for job in listed)
        replies = zip(listed, execute_batches(conn, reads), strict=True)
        ids = {job for job, (exists,) in replies if exists == 0}
    return frozenset(ids)


def has_counter_fallen(conn: RedisConnection, queue: Queue, restored_counter: int) -> bool:
    """Return whether a queue's ID counter is below the value that a restore has written."""
    (counter,) = execute_pipeline(conn, [("GET", queue.key("id"))])
    return as_int(counter) < restored_counter


def summarize_live_events(
    conn: RedisConnection, queue: Queue, since: EventId
) -> EventStreamSummary:
    """Summarize a queue's events after `since`. Read its jobs first, so that no run is missed."""
    last = events.read_extent(conn, queue).last
    if event_sort_key(last) <= since:
        return EventStreamSummary(has_entry=bool(since) and event_sort_key(last) == since)
    first = "-".join(map(str, since)) or "-"
    new_events = events.read_range(conn, queue, verb="XRANGE", first=first, last=last)
    entries = [(event_sort_key(event.id), event.fields) for event in new_events]
    # Read again, because the stream can be trimmed concurrently.
    extent = events.read_extent(conn, queue)
    summary = summarize_events_since(since, entries, is_untrimmed=True)
    if extent.is_untrimmed or (extent.first and event_sort_key(extent.first) <= since):
        return summary
    return EventStreamSummary(is_complete=False, ends=summary.ends)


def find_damaged_jobs(
    conn: RedisConnection, queue: Queue, jobs: Sequence[RestoredJob], *, has_evictions: bool
) -> set[str]:
    """Return the unfinished jobs that have no state, or whose hash was evicted from under it."""
    suspects = locate_jobs(conn, queue, jobs)
    for _pass in range(_SCAN_PASSES):
        unlisted = {hashes.unfinished_id for hashes in suspects.values()} - {None}
        empty_ids = {*chain.from_iterable(hashes.empty_ids for hashes in suspects.values())}
        dangling = set()
        for page in reader.scan_state_ids(conn, queue, ("completed",)) if suspects else ():
            unlisted.difference_update(page)
            dangling |= empty_ids.intersection(page if has_evictions else ())
        damaged = [
            job
            for job, hashes in suspects.items()
            if hashes.unfinished_id in unlisted or not dangling.isdisjoint(hashes.empty_ids)
        ]
        # A job that has moved during the scan is not damaged.
        after = locate_jobs(conn, queue, damaged)
        suspects = {job: after[job] for job in damaged if after[job] == suspects[job]}
    return {job.id for job in suspects}


def _classify_hashes(job: RestoredJob, replies: Iterable[Reply]) -> JobHashes:
    empty_ids = []
    has_successor = False
    for name, reply in zip(job.ids, replies, strict=True):
        is_custom = not (name.isdigit() or to_text(name) == job.new_id)
        match reply:
            case (bytes(timestamp), finished, *progress) if to_text(timestamp) == job.timestamp:
                return JobHashes(name, is_finished=finished is not None, progress=progress)
            case (None, *_) if not is_custom:
                empty_ids.append(name)
            case (bytes(), *_):
                has_successor |= is_custom
    return JobHashes(empty_ids=tuple(empty_ids), has_successor=has_successor)
