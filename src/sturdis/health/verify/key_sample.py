"""Finds a server's queues and estimates the memory used by keys outside any queue."""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.access.bullmq import queues
from sturdis.access.bullmq.known_queues import KnownQueues
from sturdis.access.bullmq.queues import FoundQueues
from sturdis.access.bullmq.search import KEYS_PER_SCAN, search_queues
from sturdis.access.redis import budget, client, keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.model import providers, replies
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import QueueSnapshot
from sturdis.model.facts import KeySample, Unavailable, failed_search_coverage
from sturdis.text.units import make_printable

SAMPLE_SIZE = 500
"""The number of random keys that are sampled in each database."""

SEARCH_SECONDS = 5.0
"""Time limit for the queue search. Covers about 10 million keys at low latency, or 1.5 million at
30ms RTT."""

READ_TIMEOUT_SECONDS = 15.0
"""Time limit for reading the queues that were found."""

MAX_EXAMPLES = 3

PTTL_NO_EXPIRY = -1
"""PTTL reply for a key without a TTL."""


class KeySearchResult(NamedTuple):
    """The result of a key search. The fields correspond to `ServerFacts` fields."""

    sample: KeySample | Unavailable
    queues: Sequence[QueueSnapshot] | Unavailable
    coverage: SearchCoverage


def read_keys(
    conn: RedisConnection, seconds: float = SEARCH_SECONDS, known: KnownQueues | None = None
) -> KeySearchResult:
    """Find queues and sample keys, searching for at most `seconds` and building on `known`.

    In a Redis Cluster, only the connected node is searched.
    """
    sample = providers.sample_size(conn.address, SAMPLE_SIZE)
    search = client.call_or_unavailable(
        lambda: search_queues(
            conn,
            sample=sample,
            seconds=seconds,
            look_seconds=READ_TIMEOUT_SECONDS,
            one_node=True,
            known=known,
            least_step=0 if known else budget.clamp_page_size(conn, KEYS_PER_SCAN),
        )
    )
    if isinstance(search, Unavailable):
        return KeySearchResult(search, search, failed_search_coverage(search))
    cache = known.get_node_cache(conn) if known else None
    if search.is_glance and cache and cache.key_sample is not None:
        estimated = [
            replace(queue, events_bytes=round(queue.events * cache.event_bytes.get(queue.queue, 0)))
            for queue in search.queues
        ]
        return KeySearchResult(cache.key_sample, estimated, search.coverage)
    keys = KeySearchResult(
        client.call_or_unavailable(
            lambda: _sum_samples([_measure_sample(conn, database) for database in search.databases])
        ),
        client.call_or_unavailable(
            lambda: [
                queue for database in search.databases for queue in _measure_queues(conn, database)
            ]
        ),
        search.coverage,
    )
    if cache and not isinstance(keys.queues, Unavailable):
        cache.key_sample = _add_dataset_size(conn, keys.sample)
        streams = (queue for queue in keys.queues if queue.events)
        cache.event_bytes = {queue.queue: queue.events_bytes / queue.events for queue in streams}
    return keys


def _add_dataset_size(
    conn: RedisConnection, sample: KeySample | Unavailable
) -> KeySample | Unavailable:
    """Record the dataset size, so that later growth is not mistaken for unsampled keys."""
    memory = client.info(conn, "memory")
    if isinstance(sample, Unavailable) or isinstance(memory, Unavailable):
        return sample
    return replace(
        sample, dataset_bytes=replies.get_int_field(memory, "used_memory_dataset") or None
    )


def _measure_queues(conn: RedisConnection, database: FoundQueues) -> Sequence[QueueSnapshot]:
    with keyspace.using_database(conn, database.db):
        return queues.measure_events(conn, database.queues)


def _measure_sample(conn: RedisConnection, database: FoundQueues) -> KeySample:
    """Measure a database's sampled keys. Non-queue keys without a TTL count as stray."""
    non_queue_keys = database.get_non_queue_keys()
    with keyspace.using_database(conn, database.db):
        expiries = execute_pipeline(conn, [("PTTL", key) for key in non_queue_keys])
        sizes = dict(zip(database.sample, queues.measure_keys(conn, database.sample), strict=True))
    stray_keys = [
        key
        for key, expiry in zip(non_queue_keys, expiries, strict=True)
        if expiry == PTTL_NO_EXPIRY
    ]
    stray_bytes = sum(sizes[key] for key in stray_keys)
    scale = database.total / max(1, len(database.sample))
    return KeySample(
        looked_at=len(database.sample),
        total=database.total,
        stray=len(stray_keys),
        stray_bytes=round(scale * stray_bytes),
        examples=[
            make_printable(key.decode(errors="backslashreplace"))
            for key in stray_keys[:MAX_EXAMPLES]
        ],
        other_bytes=round(scale * (sum(sizes.values()) - stray_bytes)),
    )


def _sum_samples(samples: Sequence[KeySample]) -> KeySample:
    return KeySample(
        looked_at=sum(sample.looked_at for sample in samples),
        total=sum(sample.total for sample in samples),
        stray=sum(sample.stray for sample in samples),
        stray_bytes=sum(sample.stray_bytes for sample in samples),
        examples=[name for sample in samples for name in sample.examples][:MAX_EXAMPLES],
        other_bytes=sum(sample.other_bytes for sample in samples),
    )
