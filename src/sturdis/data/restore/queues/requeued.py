"""Skips the orphans that a repair requeued while nothing was backed up, and that have since run."""

from sturdis.access.bullmq import history
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_batches
from sturdis.data.restore.queues.history import QueueReplayState
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_text


def exclude_requeued_jobs(conn: RedisConnection, queue: Queue, state: QueueReplayState) -> None:
    """Mark those orphans as no longer lost. The restore checks the ones that still have a hash.

    Raises:
        RefusedError: The user lacks permission to read the queue.
    """
    orphans = [loss for loss in state.losses if loss.fate == "lost" and loss.has_hash]
    if not orphans:
        return
    marks = history.read_requeue_marks(conn, queue)
    requeued = []
    for loss in orphans:
        mark = marks.get((to_text(loss.job.id), to_text(loss.job.timestamp)))
        if mark and mark.time_ms >= loss.time_ms:
            requeued.append(loss)
    reads = ([("HGET", queue.key(loss.job.id), "timestamp")] for loss in requeued)
    with keyspace.using_database(conn, queue.db):
        for loss, (timestamp,) in zip(requeued, execute_batches(conn, reads), strict=True):
            if timestamp != loss.job.timestamp:
                loss.fate = "back"
