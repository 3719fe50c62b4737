"""Estimate memory usage by queue and state, and for keys outside any queue."""

import math
import random
from collections.abc import Sequence

from msgspec import Struct

from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline, info
from sturdis.access.redis.fallbacks import key_sizes
from sturdis.access.redis.masters import Masters
from sturdis.model import providers
from sturdis.model.bullmq import keys
from sturdis.model.bullmq.keys import JobStateInfo
from sturdis.model.bullmq.queues import MemoryShare, Queue
from sturdis.model.facts import Unavailable
from sturdis.model.replies import (
    as_int,
    decode_strings,
    get_effective_memory_usage,
    get_int_field,
)
from sturdis.text.units import human_bytes

TARGET_USAGE_PERCENT = 70
"""Cleanup target as a percentage of maxmemory. The `memory.used` check warns above 80%."""


class MemoryUsage(Struct, frozen=True):
    """The memory that counts towards maxmemory."""

    used: int
    limit: int
    """maxmemory in bytes, or 0 if there is no limit."""

    @property
    def is_below_target(self) -> bool:
        """Whether usage is at most `TARGET_USAGE_PERCENT` of maxmemory, or there is no limit."""
        return 100 * self.used <= TARGET_USAGE_PERCENT * self.limit or not self.limit

    def __str__(self) -> str:
        limit = f"of {human_bytes(self.limit)}" if self.limit else "(no limit set)"
        return f"{human_bytes(self.used)} {limit}"


def get_memory_usage(conn: RedisConnection) -> MemoryUsage:
    """Return the server's current memory usage.

    Raises:
        RefusedError: The user lacks permission to run INFO.
    """
    fields = info(conn, "memory")
    if isinstance(fields, Unavailable):
        raise RefusedError(fields.reason)
    return MemoryUsage(get_effective_memory_usage(fields), get_int_field(fields, "maxmemory"))


def get_total_usage(masters: Masters) -> MemoryUsage:
    """Return the combined memory usage of all reachable masters.

    The total has no limit if any master has no limit.
    """
    usages = []
    for name in tuple(masters.conns):
        with masters.use_master(name) as conn:
            usages.append(get_memory_usage(conn))
    limits = [usage.limit for usage in usages]
    return MemoryUsage(sum(usage.used for usage in usages), sum(limits) if all(limits) else 0)


SAMPLE_SIZE = 200
"""Number of jobs to sample per state. In a test with 112,000 keys, the estimate was within 6% of
the true size and took 22 ms of server time."""

SAMPLE_ALL_FIELDS = 0
"""SAMPLES value that makes MEMORY USAGE measure every hash field.

The default of 5 samples either misses or overweights `data`, the largest field."""

AUXILIARY_KEY_SUFFIXES = tuple(part for part in keys.JOB_KEY_SUFFIXES if part not in {"", ":lock"})
"""Suffixes of a job's keys other than its hash and its lock."""


Z_SCORE_95 = 1.96
"""Half the width of a 95% confidence interval, in standard errors."""


def estimate_job_memory(
    conn: RedisConnection, queue: Queue, state: JobStateInfo, size: int
) -> MemoryShare:
    """Estimate the memory usage of a state with `size` jobs by sampling."""
    ids = _sample_ids(conn, queue, state, size)
    key = queue.key
    hashes = key_sizes(conn, [key(job) for job in ids], SAMPLE_ALL_FIELDS)
    others = [key_sizes(conn, [key(job + part) for job in ids]) for part in AUXILIARY_KEY_SUFFIXES]
    (state_key_size,) = key_sizes(conn, [key(state.part)])
    children = execute_pipeline(conn, [("HEXISTS", key(job), "parentKey") for job in ids])
    total, error = _estimate_total(
        [sum(sizes) for sizes in zip(hashes, *others, strict=True)], size
    )
    return MemoryShare(
        what=f"{state.name} jobs in {queue}",
        queue=queue,
        kind=state.name,
        count=size,
        size=total + state_key_size,
        error=error,
        children=sum(map(as_int, children)),
    )


def _sample_ids(
    conn: RedisConnection, queue: Queue, state: JobStateInfo, size: int
) -> Sequence[str]:
    """Return a random sample of job IDs in a state, or all of them if there are few."""
    key = queue.key(state.part)
    sample_size = providers.sample_size(conn.address, SAMPLE_SIZE)
    if size <= sample_size:
        read = "LRANGE" if state.count == "LLEN" else "ZRANGE"
        (reply,) = execute_pipeline(conn, [(read, key, 0, -1)])
        return decode_strings(reply)
    indexes = random.sample(range(size), sample_size)
    if state.count == "LLEN":
        return decode_strings(
            tuple(execute_pipeline(conn, [("LINDEX", key, index) for index in indexes]))
        )
    # Redis 6.0 has no ZRANDMEMBER.
    members = execute_pipeline(conn, [("ZRANGE", key, index, index) for index in indexes])
    return [job for member in members for job in decode_strings(member)]


def _estimate_total(sizes: Sequence[int], total: int) -> tuple[int, int]:
    """Estimate the total size from a sample, and return it with its 95% margin of error."""
    sampled = len(sizes)
    if not sampled:
        return 0, 0
    mean = sum(sizes) / sampled
    if sampled >= total or sampled == 1:
        return round(mean * total), 0
    variance = sum((size - mean) ** 2 for size in sizes) / (sampled - 1)
    correction = (total - sampled) / max(1, total - 1)  # the sample itself has no error
    return round(mean * total), round(
        Z_SCORE_95 * total * math.sqrt(correction * variance / sampled)
    )
