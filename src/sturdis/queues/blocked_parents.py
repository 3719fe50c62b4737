"""Finds failed parent jobs that a retry would run before their children have completed.

BullMQ runs the processor of such a parent, and then refuses to complete the job. If the failed
child was removed, older versions complete the parent without that child's result.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from sturdis.access.redis.client import RedisConnection, execute_batches, execute_pipeline
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import as_array, as_int
from sturdis.queues.changes import BATCH_SIZE
from sturdis.queues.find import JobMatch

SKIP_REASON = "has a failed or unfinished child"

_CHILD_SETS = (b":unsuccessful", b":dependencies")
_CHILD_ERROR_PATTERN = re.compile(rb"child ([^\s:]+:.+:.+) failed")


def record_blocked_parents(
    conn: RedisConnection, queue: Queue, matches: Iterable[JobMatch], blocked: set[bytes]
) -> Iterator[JobMatch]:
    """Yield all matches. A blocked parent is added to `blocked` before it is yielded."""
    remaining = iter(matches)
    while batch := [*islice(remaining, BATCH_SIZE)]:
        failed = [match for match in batch if match.state == "failed"]
        keys = [queue.key(match.job.id + suffix) for match in failed for suffix in _CHILD_SETS]
        # Most jobs have no children.
        if any(map(_get_failed_child, failed)) or (
            keys and execute_pipeline(conn, [("EXISTS", *keys)])[0]
        ):
            blocked.update(_find_blocked_ids(conn, queue, failed))
        yield from batch


def _get_failed_child(match: JobMatch) -> bytes:
    """Return the key of the child that failed a job, or empty if the job failed by itself."""
    error = _CHILD_ERROR_PATTERN.fullmatch(match.job.fields.get(b"failedReason", b""))
    return error[1] if error else b""


def _find_blocked_ids(
    conn: RedisConnection, queue: Queue, matches: Sequence[JobMatch]
) -> Iterator[bytes]:
    reads = (
        [
            *(("EXISTS", queue.key(match.job.id + suffix)) for suffix in _CHILD_SETS),
            ("HMGET", queue.key(match.job.id), "ats", "atm", "stc"),
            ("SISMEMBER", queue.key(match.job.id + b":dependencies"), _get_failed_child(match)),
            ("HEXISTS", queue.key(match.job.id + b":processed"), _get_failed_child(match)),
        ]
        for match in matches
    )
    for match, replies in zip(matches, execute_batches(conn, reads), strict=True):
        has_failed_child, has_pending_child, counters, is_awaited, has_result = replies
        starts, *endings = map(as_int, as_array(counters) or (0,))
        # A processor that calls moveToWaitingChildren() waits again, so its retry is safe.
        has_waited_itself = starts > sum(endings)
        would_run_early = has_pending_child and not has_waited_itself
        is_child_removed = not (is_awaited or has_result)
        if has_failed_child or (_get_failed_child(match) and (would_run_early or is_child_removed)):
            yield match.job.id
