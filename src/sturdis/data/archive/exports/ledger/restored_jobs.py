"""Checks on the live server whether the jobs of a restored loss are still intact."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from sturdis.access.bullmq import events, history, reader
from sturdis.access.bullmq.export_format import JobLine, QueueRecord
from sturdis.access.bullmq.restore.conflicts import Conflict
from sturdis.access.redis.client import RedisConnection, execute_batches
from sturdis.data.archive.losses import RestoreMarkers, get_scheduler_prefix
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Command, Reply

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
    def ids(self) -> tuple[bytes, bytes]:
        """Its old and its new ID."""
        return to_bytes(self.id), to_bytes(self.new_id)


class _Hashes(NamedTuple):
    """What is stored under a restored job's two IDs."""

    unfinished_id: bytes | None = None
    """The ID under which the job has its hash, unless it has finished or has none."""
    progress: Sequence[Reply] = ()
    """The fields of that hash that change when the job moves."""
    empty_ids: tuple[bytes, ...] = ()
    """The IDs that have no job and that the application cannot reuse, if this job has no hash."""


def list_restored_jobs(
    conn: RedisConnection, queue: Queue, file: str, lines: Iterator[QueueRecord]
) -> list[RestoredJob]:
    """Return the jobs of a loss that have a restore's marker."""
    if not (fields := history.read_restore_markers(conn, queue, file)):
        return []
    marked = {job for job, _timestamp in RestoreMarkers().read(fields.items())}
    jobs = []
    for line in (line for line in lines if isinstance(line, JobLine)):
        if line.state == "active" or get_scheduler_prefix(to_bytes(line.id), line.fields):
            continue
        new_id = Conflict.from_job(line).new_id
        due_ms = int(float(line.place)) // DELAY_SCORE_MULTIPLIER if line.state == "delayed" else 0
        job = RestoredJob(line.id, new_id, line.fields["timestamp"], line.major, due_ms)
        is_replaced = fields.get(to_bytes(f"{job.id}@{job.timestamp}@{file}")) == b"replaced"
        if to_bytes(job.id) in marked and not is_replaced:
            jobs.append(job)
    return jobs


def list_missing_jobs(
    conn: RedisConnection, queue: Queue, jobs: Sequence[RestoredJob]
) -> list[RestoredJob]:
    """Return the jobs that have no hash under either ID."""
    reads = ([("EXISTS", queue.key(job.ids[0]), queue.key(job.ids[1]))] for job in jobs)
    replies = zip(jobs, execute_batches(conn, reads), strict=True)
    return [job for job, (hashes,) in replies if not hashes]


def find_drained_jobs(conn: RedisConnection, queue: Queue, jobs: Sequence[RestoredJob]) -> set[str]:
    """Return the jobs that have neither a hash nor a later event. Only BullMQ has events."""
    missing = {job.id for job in list_missing_jobs(conn, queue, jobs)}
    for event in events.read(conn, queue) if missing else ():
        if event.kind == "cleaned" and event.fields.get(b"count") != b"0":
            return set()
        # A restore emits no event, so these are from before the loss, or belong to a new job.
        if event.kind not in ("added", "waiting", "delayed"):
            job_id = to_text(event.job or b"")
            missing -= {job_id, job_id.rpartition("-")[0]}
    return missing


def find_damaged_jobs(
    conn: RedisConnection, queue: Queue, jobs: Sequence[RestoredJob], *, has_evictions: bool
) -> set[str]:
    """Return the unfinished jobs that have no state, or whose hash was evicted from under it."""
    suspects = _read_hashes(conn, queue, jobs)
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
        after = _read_hashes(conn, queue, damaged)
        suspects = {job: after[job] for job in damaged if after[job] == suspects[job]}
    return {job.id for job in suspects}


def _read_hashes(
    conn: RedisConnection, queue: Queue, jobs: Sequence[RestoredJob]
) -> Mapping[RestoredJob, _Hashes]:
    reads: Iterator[list[Command]] = (
        [("HMGET", queue.key(name), *_HASH_FIELDS) for name in job.ids] for job in jobs
    )
    replies = zip(jobs, execute_batches(conn, reads), strict=True)
    return {job: _classify_hashes(job, hashes) for job, hashes in replies}


def _classify_hashes(job: RestoredJob, replies: Iterable[Reply]) -> _Hashes:
    empty_ids = []
    for name, reply in zip(job.ids, replies, strict=True):
        match reply:
            case (bytes(timestamp), finished, *progress) if to_text(timestamp) == job.timestamp:
                return _Hashes(name, progress) if finished is None else _Hashes()
            case (None, *_) if name.isdigit() or to_text(name) == job.new_id:
                empty_ids.append(name)
    return _Hashes(empty_ids=tuple(empty_ids))
