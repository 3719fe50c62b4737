"""Estimate memory usage by queue and state, and for keys outside any queue."""

import math
import random
from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec import Struct

from sturdis.access.bullmq import queues
from sturdis.access.bullmq.queues import FoundQueues
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link, RefusedError, ask, info
from sturdis.access.redis.fallbacks import key_sizes
from sturdis.access.redis.masters import Masters
from sturdis.model import providers
from sturdis.model.bullmq import keys
from sturdis.model.bullmq.keys import STATES, State
from sturdis.model.bullmq.queues import MemoryShare, Queue, QueueSnapshot
from sturdis.model.facts import Unseen
from sturdis.model.replies import count, counted_memory, number, text, texts
from sturdis.text.units import human_bytes, printable

ENOUGH_PERCENT = 70
"""Cleaning may stop at this percentage of maxmemory; the check `memory.used` warns above 80."""


class MemoryUse(Struct, frozen=True):
    """The memory that counts towards maxmemory."""

    used: int
    limit: int
    """maxmemory in bytes, or 0 if there is no limit."""

    @property
    def is_below_target(self) -> bool:
        """Whether usage is at most `ENOUGH_PERCENT` of maxmemory, or there is no limit."""
        return 100 * self.used <= ENOUGH_PERCENT * self.limit or not self.limit

    def __str__(self) -> str:
        limit = f"of {human_bytes(self.limit)}" if self.limit else "(no limit set)"
        return f"{human_bytes(self.used)} {limit}"


def memory_use(link: Link) -> MemoryUse:
    """Return how much memory the server uses now.

    Raises:
        RefusedError: The user may not ask for INFO.
    """
    fields = info(link, "memory")
    if isinstance(fields, Unseen):
        raise RefusedError(fields.reason)
    return MemoryUse(counted_memory(fields), number(fields, "maxmemory"))


def total_use(masters: Masters) -> MemoryUse:
    """Return the combined memory usage of all reachable masters.

    The total has no limit if any master has no limit.
    """
    usages = []
    for name in tuple(masters.links):
        with masters.use_master(name) as link:
            usages.append(memory_use(link))
    limits = [usage.limit for usage in usages]
    return MemoryUse(sum(usage.used for usage in usages), sum(limits) if all(limits) else 0)


SAMPLE = 200
"""Number of jobs to sample per state. In a test with 112,000 keys, the estimate was within 6% of
the true size and took 22 ms of server time."""

WHOLE = 0
"""Makes MEMORY USAGE measure every field of a job's hash. By default it samples 5, and misses or
overrates `data`, the largest."""

OTHER_KEYS = tuple(part for part in keys.JOB_PARTS if part not in {"", ":lock"})
"""Suffixes of a job's keys other than its hash and its lock."""

MEASURED = 30
"""Maximum number of (queue, state) pairs to measure per database, starting with the most jobs."""

NORMAL = 1.96
"""Half the width of a 95% confidence interval, in standard errors."""


def measure(
    link: Link, databases: Sequence[FoundQueues], *, most: int = MEASURED, by_prefix: bool = False
) -> tuple[MemoryShare, ...]:
    """Return the memory of jobs by queue and state, of events, and of keys outside queues.

    Args:
        link: The connection.
        databases: The queues.
        most: Maximum number of (queue, state) pairs measured per database.
        by_prefix: Whether to group keys outside queues by the prefix of their names.
    """
    shares: list[MemoryShare] = []
    for database in databases:
        with keyspace.selected(link, database.db):
            counts = [
                (snapshot.queue, state, snapshot.counts.get(state.name, 0))
                for snapshot in database.queues
                for state in STATES
            ]
            largest = sorted(counts, key=lambda entry: -entry[2])[:most]
            shares += [of_jobs(link, *entry) for entry in largest if entry[2]]
            shares += _events(link, database.queues)
            shares += _outside_queues(link, database, by_prefix=by_prefix)
    return tuple(shares)


def of_jobs(link: Link, queue: Queue, state: State, size: int) -> MemoryShare:
    """Estimate the memory of the `size` jobs in a state from a sample."""
    ids, key = _sample_ids(link, queue, state, size), queue.key
    hashes = key_sizes(link, [key(job) for job in ids], WHOLE)
    others = [key_sizes(link, [key(job + part) for job in ids]) for part in OTHER_KEYS]
    (state_key_size,) = key_sizes(link, [key(state.part)])
    children = ask(link, [("HEXISTS", key(job), "parentKey") for job in ids])
    total, error = _estimated([sum(sizes) for sizes in zip(hashes, *others, strict=True)], size)
    return MemoryShare(
        what=f"{state.name} jobs in {queue}",
        queue=queue,
        kind=state.name,
        count=size,
        size=total + state_key_size,
        error=error,
        children=sum(map(count, children)),
    )


def _sample_ids(link: Link, queue: Queue, state: State, size: int) -> Sequence[str]:
    """Return the ids of jobs in a state: all, or a random sample."""
    key, sample_size = queue.key(state.part), providers.sample_size(link.address, SAMPLE)
    if size <= sample_size:
        read = "LRANGE" if state.count == "LLEN" else "ZRANGE"
        (reply,) = ask(link, [(read, key, 0, -1)])
        return texts(reply)
    indexes = random.sample(range(size), sample_size)
    if state.count == "LLEN":
        return texts(tuple(ask(link, [("LINDEX", key, index) for index in indexes])))
    # Redis 6.0 has no ZRANDMEMBER.
    members = ask(link, [("ZRANGE", key, index, index) for index in indexes])
    return [job for member in members for job in texts(member)]


def _events(link: Link, snapshots: Sequence[QueueSnapshot]) -> Iterator[MemoryShare]:
    for snapshot in queues.measure_events(link, snapshots):
        if snapshot.events:
            what = f"events in {snapshot.queue}"
            yield MemoryShare(
                what=what,
                queue=snapshot.queue,
                kind="events",
                count=snapshot.events,
                size=snapshot.events_bytes,
            )


def _outside_queues(link: Link, database: FoundQueues, *, by_prefix: bool) -> Iterator[MemoryShare]:
    """Estimate the memory of keys that belong to no known queue."""
    names = database.get_non_queue_keys()
    if not names:
        return
    sample = random.sample(names, min(SAMPLE, len(names)))
    sizes = queues.measure_keys(link, sample)
    total = max(round(database.total * len(names) / len(database.sample)), len(names))
    if not by_prefix:
        yield MemoryShare("keys outside queues", None, "keys", total, *_estimated(sizes, total))
        return
    prefixes = [name.partition(b":")[0] if b":" in name else b"" for name in sample]
    for prefix, times in Counter(prefixes).items():
        prefix_sizes = [
            size if other == prefix else 0 for other, size in zip(prefixes, sizes, strict=True)
        ]
        what = f"{printable(text(prefix))}:*" if prefix else "without a colon"
        share = round(total * times / len(sample))
        yield MemoryShare(
            f"other keys {what}", None, "keys", share, *_estimated(prefix_sizes, total)
        )


def _estimated(sizes: Sequence[int], total: int) -> tuple[int, int]:
    """Estimate the total size from a sample, and return it with its 95% margin of error."""
    sampled = len(sizes)
    if not sampled:
        return 0, 0
    mean = sum(sizes) / sampled
    if sampled >= total or sampled == 1:
        return round(mean * total), 0
    variance = sum((size - mean) ** 2 for size in sizes) / (sampled - 1)
    correction = (total - sampled) / max(1, total - 1)  # the sample itself has no error
    return round(mean * total), round(NORMAL * total * math.sqrt(correction * variance / sampled))
