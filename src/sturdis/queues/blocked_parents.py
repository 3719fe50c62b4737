"""Finds failed parent jobs that a retry would run before their children have completed.

BullMQ runs the processor of such a parent, and then refuses to complete the job.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from sturdis.access.redis.client import RedisConnection, execute_batches, execute_pipeline
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import as_array, as_int
from sturdis.queues.changes import BATCH_SIZE
from sturdis.queues.find import JobMatch

SKIP_REASON = "has a failed or unfinished child"

_CHILD_SETS = (b":unsuccessful", b":dependencies")


def record_blocked_parents(
    link: RedisConnection, queue: Queue, matches: Iterable[JobMatch], blocked: set[bytes]
) -> Iterator[JobMatch]:
    """Yield all matches. A blocked parent is added to `blocked` before it is yielded."""
    remaining = iter(matches)
    while batch := [*islice(remaining, BATCH_SIZE)]:
        failed = [match for match in batch if match.state == "failed"]
        keys = [queue.key(match.job.id + suffix) for match in failed for suffix in _CHILD_SETS]
        if keys and execute_pipeline(link, [("EXISTS", *keys)])[0]:  # most jobs have no children
            blocked.update(_find_blocked_ids(link, queue, failed))
        yield from batch


def _find_blocked_ids(
    link: RedisConnection, queue: Queue, matches: Sequence[JobMatch]
) -> Iterator[bytes]:
    reads = (
        [
            *(("EXISTS", queue.key(match.job.id + suffix)) for suffix in _CHILD_SETS),
            ("HMGET", queue.key(match.job.id), "ats", "atm", "stc"),
        ]
        for match in matches
    )
    for match, replies in zip(matches, execute_batches(link, reads), strict=True):
        has_failed_child, has_pending_child, counters = replies
        starts, *endings = map(as_int, as_array(counters) or (0,))
        # A processor that calls moveToWaitingChildren() waits again, so its retry is safe.
        has_waited_itself = starts > sum(endings)
        error = match.job.fields.get(b"failedReason", b"")
        was_failed_by_child = error.startswith(b"child ") and error.endswith(b" failed")
        if has_failed_child or (
            has_pending_child and was_failed_by_child and not has_waited_itself
        ):
            yield match.job.id
