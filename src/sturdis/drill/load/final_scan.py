"""Read every job hash and its state from Redis at the end of a drill."""

from collections.abc import Iterator, Sequence
from itertools import chain

import msgspec

from sturdis.access.bullmq.queues import JobIds, read_jobs
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.drill.events import JobScan, JobState, ScannedJob
from sturdis.errors import TargetError
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue, count_unfinished, parse_job_counts
from sturdis.model.replies import as_text

JOB_HASH_FIELDS = ("data", "failedReason", "ats", "stc")
"""The fields read from a job's hash. The UUID is inside `data`."""


class _JobData(msgspec.Struct):
    uuid: str = ""


def count_pending_jobs(conn: RedisConnection, prefix: str, names: Sequence[str]) -> int:
    """Return the number of unfinished jobs in the queues, not counting orphans.

    One transaction counts all states, so a job that is changing state cannot be missed.

    Raises:
        TargetError: The server is not responding or rejected the commands.
    """
    count_commands = [Queue(prefix, name).build_count_commands() for name in names]
    *_queued, results = conn.call_all([("MULTI",), *chain(*count_commands), ("EXEC",)])
    if not isinstance(results, tuple):
        raise _read_denied_error(as_text(results))
    sizes = iter(results)
    counts = (parse_job_counts([next(sizes) for _ in commands])[0] for commands in count_commands)
    return sum(map(count_unfinished, counts))


def scan_jobs(address: Address, prefix: str, names: Sequence[str]) -> JobScan:
    """Read every job with a UUID in its data. The queues must be idle during the scan.

    Raises:
        TargetError: The server does not respond, or rejects the commands.
        AccessError: Authentication failed.
    """
    started_at = clock.now_ms()
    queues = [Queue(prefix, name) for name in names]
    try:
        with RedisConnection(address) as conn:
            jobs = [
                job
                for queue, ids in zip(queues, read_jobs(conn, queues), strict=True)
                for job in _read_queue_jobs(conn, queue, ids)
            ]
    except RefusedError as error:
        raise _read_denied_error(str(error)) from error
    return JobScan(started_at, tuple(jobs))


def _read_queue_jobs(conn: RedisConnection, queue: Queue, ids: JobIds) -> Iterator[ScannedJob]:
    state_by_id = {job: state for state in JobState for job in ids.states.get(state.value, ())}
    job_ids = sorted(job for job in ids.hashes if b":" not in job)
    hashes = execute_pipeline(
        conn, (("HMGET", queue.key(job), *JOB_HASH_FIELDS) for job in job_ids)
    )
    for job, fields in zip(job_ids, hashes, strict=True):
        if not isinstance(fields, tuple):
            continue
        data, reason, starts, stalls = ("" if field is None else as_text(field) for field in fields)
        if uuid := _parse_uuid(data):
            state = state_by_id.get(job, JobState.ORPHAN)
            yield ScannedJob(
                uuid=uuid,
                job_id=as_text(job),
                state=state,
                failed_reason=reason,
                starts=int(starts or 0),
                stalls=int(stalls or 0),
            )


def _parse_uuid(data: str) -> str:
    """Return the UUID from a job's data, or an empty string if it is not a drill job."""
    try:
        return msgspec.json.decode(data or "{}", type=_JobData).uuid
    except (msgspec.DecodeError, msgspec.ValidationError):
        return ""


def _read_denied_error(why: str) -> TargetError:
    return TargetError(
        "target.refused",
        "the server did not allow the drill to read its jobs",
        why=why,
        do="give the Redis user permission to run SCAN and to read the queues' keys",
    )
