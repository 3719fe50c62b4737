"""Measures job fields in the queues that hold the most memory, if their size matters."""

from collections import Counter
from contextlib import suppress

from msgspec.structs import replace

from sturdis.access.bullmq.job_sizes import measure_jobs
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.errors import TargetError
from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.doctor.rules.redis.memory import MIN_CLEANUP_BYTES, MIN_RETENTION_ADVICE_BYTES
from sturdis.health.verify.checks.memory import MEMORY_WARN_PERCENT
from sturdis.model.bullmq.job_sizes import JobSizes
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.facts import Unavailable
from sturdis.model.replies import get_effective_memory_usage

MAX_QUEUES_MEASURED = 3

LARGE_MEAN_JOB_BYTES = 20 << 10
"""Mean memory per job at which even a short queue is unusually large."""


def add_job_sizes(conn: RedisConnection, activity: ServerActivity) -> ServerActivity:
    """Add field sizes to the largest queues. Sends no command to an ordinary server."""
    sizes = _measure_queues(conn, _choose_queues(activity))
    if not sizes:
        return activity
    queues = (replace(queue, sizes=sizes.get(queue.queue)) for queue in activity.visible_queues)
    return replace(activity, queues=tuple(queues))


def _measure_queues(conn: RedisConnection, snapshots: list[QueueSnapshot]) -> dict[Queue, JobSizes]:
    sizes: dict[Queue, JobSizes] = {}
    with suppress(RefusedError, TargetError):  # the findings stand without this detail
        for db in dict.fromkeys(snapshot.queue.db for snapshot in snapshots):
            with keyspace.using_database(conn, db):
                sizes |= measure_jobs(
                    conn, [snapshot for snapshot in snapshots if snapshot.queue.db == db]
                )
    return sizes


def _choose_queues(activity: ServerActivity) -> list[QueueSnapshot]:
    limit = activity.get_info_number("maxmemory")
    used_bytes = get_effective_memory_usage(activity.after)
    is_memory_low = 0 < MEMORY_WARN_PERCENT * limit <= 100 * used_bytes
    if activity.repeats and not is_memory_low:  # `watch` would pay for a large queue every time
        return []
    snapshots = {queue.queue: queue.after for queue in activity.visible_queues if queue.is_examined}
    job_counts = Counter(
        {queue: sum(sample.counts.values()) for queue, sample in snapshots.items()}
    )
    if isinstance(activity.memory, Unavailable):
        longest = job_counts.most_common(MAX_QUEUES_MEASURED) if is_memory_low else []
        return [snapshots[queue] for queue, _count in longest]
    queue_bytes: Counter[Queue] = Counter()
    for share in activity.memory:
        if share.queue in snapshots and share.kind != "events":
            queue_bytes[share.queue] += share.size
    return [
        snapshots[queue]
        for queue, size in queue_bytes.most_common(MAX_QUEUES_MEASURED)
        if size >= MIN_CLEANUP_BYTES
        and (
            is_memory_low
            or size >= min(MIN_RETENTION_ADVICE_BYTES, LARGE_MEAN_JOB_BYTES * job_counts[queue])
        )
    ]
