"""Find the bulk deletions in a replication backup that are restorable but need no alert.

These removed only failed jobs, came from `clean`, or emptied a queue that is drained intentionally.
"""

from collections.abc import Iterable, Iterator

from sturdis.access.bullmq import history
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.records import losses
from sturdis.data.archive.records.losses import QuietLoss
from sturdis.data.archive.stream.loss.deletions import DeletionEvent
from sturdis.model.bullmq.expectations import Expectations
from sturdis.model.bullmq.queues import Queue, queue_from_base


def is_quiet(event: DeletionEvent, queue: Queue, expected: Expectations) -> bool:
    """Return whether an event deleted uncompleted jobs without counting as data loss."""
    if event.kind == "del":  # only the name of the failed set shows the state of its jobs
        return event.took_failed
    if not event.took_unfinished:
        return event.took_failed
    return event.kind == "clean" or expected.allows_deletion(event.kind, queue)


def find_quiet_losses(
    events: Iterable[DeletionEvent], expected: Expectations
) -> Iterator[QuietLoss]:
    """Yield the single-queue deletions that are restorable but need no alert."""
    for event in events:
        queue = queue_from_base(event.base, event.db or None) if event.base else None
        if queue and is_quiet(event, queue, expected):
            file = losses.compute_file_id(event.history, event.end)
            yield QuietLoss(
                cause=event.kind,
                position=event.position,
                time_ms=event.time_ms,
                file=file,
                queues=[queue],
                jobs=event.jobs,
            )


def is_restored(conn: RedisConnection, loss: QuietLoss) -> bool:
    """Return whether the server has recorded this loss as restored.

    Raises:
        RefusedError: The user lacks permission to read the queues.
    """
    for queue in loss.queues:
        with keyspace.using_database(conn, queue.db or 0):
            if not history.is_file_restored(conn, queue, loss.file):
                return False
    return True
