"""Collects the facts about a server and this machine that `restorability` decides on."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.access.bullmq import search
from sturdis.access.local import binaries, memory_guard
from sturdis.access.redis import client, keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.data.archive.process import restore_memory
from sturdis.data.archive.stream.restorability import DatasetFacts, predict_restores
from sturdis.errors import AccessError, ArchiveError, ServerError, TargetError
from sturdis.model import servers
from sturdis.model.address import Address
from sturdis.model.replies import as_array, as_int, as_text

SAMPLE_KEYS = 300

MAX_DUMP_BYTES = 4 << 20
"""DUMP blocks the server, so larger keys are not examined."""


class _SampledKey(NamedTuple):
    name: bytes
    type: str
    encoding: str
    size: int


def find_restore_obstacle(address: Address, binary: str | None) -> ArchiveError | None:
    """Return why a new backup in replication mode could not restore even the jobs here, if so."""
    # The mode is permanent, so it depends on the container's limit, and not on today's usage.
    budget = memory_guard.make_budget_reader(with_host=False)()
    budget = budget._replace(used=0) if budget else None
    try:
        installed = binaries.list_usable(binary)
    except ServerError:
        if binary:  # a mistyped path is no reason for another mode. Restore tests report it
            return None
        installed = []
    facts = read_dataset(address, with_sample=False)
    if _is_newer(facts) or predict_restores(facts, installed, budget).scope == "queues":
        facts = read_dataset(address)
    forecast = predict_restores(facts, installed, budget)
    if forecast.scope != "nothing":
        return None
    what = "a backup in replication mode could not be restored here"
    return ArchiveError("archive.not_restorable", what, why=forecast.why, do=forecast.fix)


def read_dataset(address: Address, *, with_sample: bool = True) -> DatasetFacts:
    """Read INFO and a sample of each database, as far as the server allows."""
    facts = DatasetFacts()
    with suppress(AccessError, RefusedError, TargetError), RedisConnection(address) as conn:
        if isinstance(info := client.info(conn), Mapping):
            version = servers.parse_product_version(*servers.get_reported_version(info))
            facts = DatasetFacts(version=version, total_bytes=restore_memory.get_data_size(info))
        for db in keyspace.list_databases(conn) if with_sample else ():
            with keyspace.using_database(conn, db):
                facts = _add_sample(conn, facts)
        # Streams get a new encoding most often, and are too few to be in the sample.
        queues = search.quick_search(conn).queues if with_sample and _is_newer(facts) else ()
        for snapshot in queues[:3]:
            with keyspace.using_database(conn, snapshot.queue.db):
                events = _describe_keys(conn, [snapshot.queue.key(b"events")])
                facts = replace(facts, dumps=(*facts.dumps, *_iter_dumps(conn, events)))
    return facts


def _is_newer(facts: DatasetFacts) -> bool:
    return facts.version is not None and facts.version.is_newer_than_known


def _add_sample(conn: RedisConnection, facts: DatasetFacts) -> DatasetFacts:
    total, step = execute_pipeline(conn, [("DBSIZE",), ("SCAN", 0, "COUNT", SAMPLE_KEYS)])
    names = [name for name in as_array(as_array(step)[-1]) if isinstance(name, bytes)]
    keys = _describe_keys(conn, names)
    hashes = [key for key in keys if key.type == "hash"]
    are_jobs = conn.call_all([("HEXISTS", key.name, "opts") for key in hashes])
    sizes = sorted(key.size for key, is_job in zip(hashes, are_jobs, strict=True) if is_job == 1)
    # One unusually large job must not be extrapolated.
    job_bytes = sum(sizes[:-1]) * (as_int(total) or 0) // max(1, len(names)) + sum(sizes[-1:])
    return replace(
        facts,
        job_bytes=min(facts.job_bytes + job_bytes, facts.total_bytes),
        types=facts.types | {key.type for key in keys},
        dumps=(*facts.dumps, *_iter_dumps(conn, keys if _is_newer(facts) else ())),
    )


def _describe_keys(conn: RedisConnection, names: Sequence[bytes]) -> list[_SampledKey]:
    types = conn.call_all([("TYPE", name) for name in names])
    encodings = conn.call_all([("OBJECT", "ENCODING", name) for name in names])
    sizes = conn.call_all([("MEMORY", "USAGE", name) for name in names])
    return [
        _SampledKey(name, as_text(kind), as_text(encoding), as_int(size) or 0)
        for name, kind, encoding, size in zip(names, types, encodings, sizes, strict=True)
        if isinstance(kind, bytes) and kind != b"none"
    ]


def _iter_dumps(conn: RedisConnection, keys: Sequence[_SampledKey]) -> Iterator[tuple[str, bytes]]:
    """Yield the type and payload of the smallest key of each encoding."""
    smallest = {(key.type, key.encoding): key for key in sorted(keys, key=lambda key: -key.size)}
    for key in smallest.values():
        if 0 < key.size <= MAX_DUMP_BYTES and isinstance(
            dump := conn.call("DUMP", key.name), bytes
        ):
            yield key.type, dump
