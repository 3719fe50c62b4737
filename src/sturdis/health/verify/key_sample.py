"""Finds a server's queues and estimates the memory used by keys outside any queue."""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.access.bullmq import queues
from sturdis.access.bullmq.known_queues import KnownQueues
from sturdis.access.bullmq.queues import FoundQueues
from sturdis.access.bullmq.search import search_queues
from sturdis.access.redis import budget, client, keyspace
from sturdis.access.redis.client import Link, ask
from sturdis.model import providers, replies
from sturdis.model.bullmq.coverage import Coverage
from sturdis.model.bullmq.queues import QueueSnapshot
from sturdis.model.facts import KeySample, Unseen, not_searched
from sturdis.text.units import printable

SAMPLE = 500
"""The number of random keys that are sampled in each database."""

SEARCH_SECONDS = 5.0
"""Time limit for the queue search. Covers about 10 million keys at low latency, or 1.5 million at
30ms RTT."""

KEYS_PER_SCAN = 5_000
"""SCAN's COUNT, if the server has room for the reply. Such a call blocks for about 2 ms."""

LOOK_SECONDS = 15.0
"""Time limit for reading the queues that were found."""

EXAMPLES = 3

NEVER = -1
"""The reply of PTTL for a key that never expires."""


class Keys(NamedTuple):
    """The result of a key search. The fields correspond to `ServerFacts` fields."""

    sample: KeySample | Unseen
    queues: Sequence[QueueSnapshot] | Unseen
    coverage: Coverage


def read_keys(
    link: Link, seconds: float = SEARCH_SECONDS, known: KnownQueues | None = None
) -> Keys:
    """Find queues and sample keys, searching for at most `seconds` and building on `known`.

    In a Redis Cluster, only the node of `link` is searched.
    """
    sample = providers.sample_size(link.address, SAMPLE)
    search = client.seen(
        lambda: search_queues(
            link,
            sample=sample,
            seconds=seconds,
            look_seconds=LOOK_SECONDS,
            one_node=True,
            known=known,
            least_step=0 if known else budget.page(link, KEYS_PER_SCAN),
        )
    )
    if isinstance(search, Unseen):
        return Keys(search, search, not_searched(search))
    cache = known.get_node_cache(link) if known else None
    if search.is_glance and cache and cache.key_sample is not None:
        estimated = [
            replace(queue, events_bytes=round(queue.events * cache.event_bytes.get(queue.queue, 0)))
            for queue in search.queues
        ]
        return Keys(cache.key_sample, estimated, search.coverage)
    keys = Keys(
        client.seen(
            lambda: _sum_samples([_sample(link, database) for database in search.databases])
        ),
        client.seen(
            lambda: [queue for database in search.databases for queue in _queues(link, database)]
        ),
        search.coverage,
    )
    if cache and not isinstance(keys.queues, Unseen):
        cache.key_sample = _with_dataset_size(link, keys.sample)
        streams = (queue for queue in keys.queues if queue.events)
        cache.event_bytes = {queue.queue: queue.events_bytes / queue.events for queue in streams}
    return keys


def _with_dataset_size(link: Link, sample: KeySample | Unseen) -> KeySample | Unseen:
    """Record the dataset size, so that later growth is not mistaken for unsampled keys."""
    memory = client.info(link, "memory")
    if isinstance(sample, Unseen) or isinstance(memory, Unseen):
        return sample
    return replace(sample, dataset_bytes=replies.number(memory, "used_memory_dataset") or None)


def _queues(link: Link, database: FoundQueues) -> Sequence[QueueSnapshot]:
    with keyspace.selected(link, database.db):
        return queues.measure_events(link, database.queues)


def _sample(link: Link, database: FoundQueues) -> KeySample:
    """Measure the sampled keys of a database; stray ones belong to no queue and never expire."""
    non_queue_keys = database.get_non_queue_keys()
    with keyspace.selected(link, database.db):
        expiries = ask(link, [("PTTL", key) for key in non_queue_keys])
        sizes = dict(zip(database.sample, queues.measure_keys(link, database.sample), strict=True))
    stray_keys = [
        key for key, expiry in zip(non_queue_keys, expiries, strict=True) if expiry == NEVER
    ]
    stray_bytes = sum(sizes[key] for key in stray_keys)
    scale = database.total / max(1, len(database.sample))
    return KeySample(
        looked_at=len(database.sample),
        total=database.total,
        stray=len(stray_keys),
        stray_bytes=round(scale * stray_bytes),
        examples=[
            printable(key.decode(errors="backslashreplace")) for key in stray_keys[:EXAMPLES]
        ],
        other_bytes=round(scale * (sum(sizes.values()) - stray_bytes)),
    )


def _sum_samples(samples: Sequence[KeySample]) -> KeySample:
    return KeySample(
        looked_at=sum(sample.looked_at for sample in samples),
        total=sum(sample.total for sample in samples),
        stray=sum(sample.stray for sample in samples),
        stray_bytes=sum(sample.stray_bytes for sample in samples),
        examples=[name for sample in samples for name in sample.examples][:EXAMPLES],
        other_bytes=sum(sample.other_bytes for sample in samples),
    )
