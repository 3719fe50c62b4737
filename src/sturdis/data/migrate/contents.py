"""Read and compare job digests, key counts and job ID counters."""

import hashlib
import importlib.util
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import cycle, groupby, islice
from pathlib import Path
from typing import NamedTuple

from sturdis.access.bullmq.search import search_queues
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import (
    RedisConnection,
    RefusedError,
    execute_batches,
    execute_pipeline,
    info,
)
from sturdis.model import replies
from sturdis.model.bullmq.keys import STATES
from sturdis.model.bullmq.queues import FINISHED_STATES, ID_COUNTER_MARGIN, Queue, QueueSnapshot
from sturdis.model.replies import Command, ErrorReply, Reply, as_int, decode_strings

BATCH_SIZE = 200
"""Maximum queues per script call, since a script blocks all clients."""

DIGEST_SAMPLE_SIZE = 1_000
"""Number of job IDs to hash from the head and from the tail of each job list."""

DIGEST_SCRIPT = """
local found = {}
for at, key in ipairs(KEYS) do
  local kind = redis.call('TYPE', key).ok
  local size, read = 'LLEN', 'LRANGE'
  if kind == 'zset' then size, read = 'ZCARD', 'ZRANGE' end
  if kind == 'list' or kind == 'zset' then
    local first = redis.call(read, key, 0, ARGV[1] - 1)
    local last = redis.call(read, key, -ARGV[1], -1)
    local ids = table.concat(first, ' ') .. '\\n' .. table.concat(last, ' ')
    found[at] = redis.call(size, key) .. ':' .. redis.sha1hex(ids)
  else
    found[at] = '0:'
  end
end
return found
"""
"""Lua script that returns `count:sha1` for each state key, hashing the IDs at both ends."""

INCREMENT_IDS_SCRIPT = """
for _, key in ipairs(KEYS) do
  if redis.call('EXISTS', key) == 1 then redis.call('INCRBY', key, ARGV[1]) end
end
"""


def find_queues(conn: RedisConnection) -> tuple[QueueSnapshot, ...]:
    """Return a snapshot of each queue in all databases.

    Raises:
        RefusedError: A command was denied. The other functions in this module also raise this.
    """
    search = search_queues(conn, one_node=True)
    if not search.coverage.is_complete:
        raise RefusedError(str(search.coverage))
    return search.queues


def list_queue_names(conn: RedisConnection) -> tuple[Queue, ...]:
    """Return the names of all queues in all databases."""
    return tuple(snapshot.queue for snapshot in find_queues(conn))


class DigestQuery(NamedTuple):
    """A prepared digest command for several queues of one database."""

    db: int | None
    queues: tuple[Queue, ...]
    command: Command


def build_digest_queries(queues: Sequence[Queue]) -> tuple[DigestQuery, ...]:
    """Build the commands for `find_difference` up front, as this is slow with many queues."""
    queries = []
    for db, batch in _batch_by_database(queues):
        keys = [queue.key(state.part) for queue in batch for state in STATES]
        queries.append(
            DigestQuery(db, batch, ("EVAL_RO", DIGEST_SCRIPT, len(keys), *keys, DIGEST_SAMPLE_SIZE))
        )
    return tuple(queries)


def find_difference(
    one: RedisConnection,
    other: RedisConnection,
    asked: Sequence[DigestQuery],
    on_unfinished: Callable[[int], None] = lambda _count: None,
) -> str:
    """Describe the first difference between two idle servers, or return an empty string.

    Both servers are queried concurrently. `on_unfinished` gets the number of unfinished jobs in
    each batch of queues that is the same on both.
    """
    for query in asked:
        with keyspace.using_database(one, query.db), keyspace.using_database(other, query.db):
            one.send(query.command)
            other.send(query.command)
            responses = one.receive(), other.receive()
            digests, other_digests = (
                _digest_without_script(conn, query.queues) if _is_unknown_command(reply) else reply
                for conn, reply in zip((one, other), responses, strict=True)
            )
        for reply in (digests, other_digests):
            if isinstance(reply, ErrorReply):
                raise RefusedError(
                    f"the server rejected EVAL_RO: {reply.text}", server_text=reply.text
                )
        if digests != other_digests:
            return _describe_first_difference(
                query.queues, decode_strings(digests), decode_strings(other_digests)
            )
        on_unfinished(_sum_unfinished(decode_strings(digests)))
    keys, other_keys = (count_persistent_keys(_read_keyspace_info(conn)) for conn in (one, other))
    return (
        ""
        if keys == other_keys
        else f"the key counts per database differ: {dict(keys)} and {dict(other_keys)}"
    )


def _sum_unfinished(digests: Sequence[str]) -> int:
    return sum(
        int(digest.partition(":")[0])
        for digest, state in zip(digests, cycle(STATES))
        if state.name not in FINISHED_STATES
    )


def _is_unknown_command(reply: Reply) -> bool:
    return isinstance(reply, ErrorReply) and reply.text.startswith("ERR unknown command")


def _digest_without_script(conn: RedisConnection, queues: Sequence[Queue]) -> Reply:
    """Compute the digest without Lua: Redis 6.2 has no EVAL_RO, and a write pause blocks EVAL."""
    states = [queue.key(state.part) for queue in queues for state in STATES]
    kinds = dict(
        zip(states, execute_pipeline(conn, (("TYPE", key) for key in states)), strict=True)
    )
    reads = {b"list": ("LLEN", "LRANGE"), b"zset": ("ZCARD", "ZRANGE")}
    commands_by_key = {
        key: reads[kind] for key, kind in kinds.items() if kind in (b"list", b"zset")
    }
    batches = (
        [(size, key), (read, key, 0, DIGEST_SAMPLE_SIZE - 1), (read, key, -DIGEST_SAMPLE_SIZE, -1)]
        for key, (size, read) in commands_by_key.items()
    )
    digests = dict.fromkeys(states, b"0:")
    for key, (size, *ends) in zip(commands_by_key, execute_batches(conn, batches), strict=True):
        ids = b"\n".join(b" ".join(end) for end in ends if isinstance(end, tuple))
        sha1 = hashlib.sha1(ids, usedforsecurity=False).hexdigest()
        digests[key] = f"{as_int(size)}:{sha1}".encode()
    return tuple(digests.values())


def _describe_first_difference(
    queues: Sequence[Queue], digests: Sequence[str], other_digests: Sequence[str]
) -> str:
    states = ((queue, state) for queue in queues for state in STATES)
    for (queue, state), digest, other_digest in zip(states, digests, other_digests, strict=True):
        if digest != other_digest:
            sizes = (text.partition(":")[0] for text in (digest, other_digest))
            return (
                f"the {state.name} jobs of {queue} differ in number or ID (counts: "
                f"{' and '.join(sizes)})"
            )
    return ""


def count_persistent_keys(fields: Mapping[str, str]) -> Mapping[str, int]:
    """Return the number of keys without a TTL in each database, based on INFO."""
    databases = {
        name: replies.parse_subfields(text) for name, text in fields.items() if name[:2] == "db"
    }
    sizes = {
        name: replies.get_int_field(parts, "keys") - replies.get_int_field(parts, "expires")
        for name, parts in databases.items()
    }
    return {name: size for name, size in sizes.items() if size}


def count_keys(conn: RedisConnection) -> Mapping[str, int]:
    """Return the number of keys by database."""
    databases = {name: text for name, text in _read_keyspace_info(conn).items() if name[:2] == "db"}
    return {
        name: replies.get_int_field(replies.parse_subfields(text), "keys")
        for name, text in databases.items()
    }


def _read_keyspace_info(conn: RedisConnection) -> Mapping[str, str]:
    reply = info(conn, "keyspace")
    if isinstance(reply, Mapping):
        return reply
    raise RefusedError(reply.reason)


def count_added_jobs(conn: RedisConnection, queues: Sequence[Queue]) -> int:
    """Return the total number of jobs ever added, by summing the queues' ID counters."""
    total = 0
    for db, batch in _batch_by_database(queues):
        with keyspace.using_database(conn, db):
            (counters,) = execute_pipeline(conn, [("MGET", *(queue.key("id") for queue in batch))])
            total += sum(map(as_int, counters if isinstance(counters, tuple) else ()))
    return total


def count_unfinished_jobs(conn: RedisConnection, queues: Sequence[Queue]) -> int:
    """Return the number of jobs that have not completed or failed yet."""
    states = [state for state in STATES if state.name not in FINISHED_STATES]
    total = 0
    for db, group in groupby(queues, lambda queue: queue.db):
        commands = [(state.count, queue.key(state.part)) for queue in group for state in states]
        with keyspace.using_database(conn, db):
            total += sum(map(as_int, execute_pipeline(conn, commands, measure=False)))
    return total


def advance_job_ids(conn: RedisConnection, queues: Sequence[Queue]) -> None:
    """Advance the job ID counters so that new IDs cannot clash with the other server's."""
    for db, batch in _batch_by_database(queues):
        with keyspace.using_database(conn, db):
            keys = [queue.key("id") for queue in batch]
            execute_pipeline(
                conn, [("EVAL", INCREMENT_IDS_SCRIPT, len(keys), *keys, ID_COUNTER_MARGIN)]
            )


def load_scripts(conn: RedisConnection) -> None:
    """Preload BullMQ's scripts, for clients that retry a transaction with EVALSHA."""
    package = importlib.util.find_spec("bullmq")
    if package is not None and package.origin is not None:
        scripts = sorted(Path(package.origin).parent.joinpath("commands").glob("*.lua"))
        execute_pipeline(conn, (("SCRIPT", "LOAD", script.read_bytes()) for script in scripts))


def _batch_by_database(queues: Iterable[Queue]) -> Iterator[tuple[int | None, tuple[Queue, ...]]]:
    """Yield the queues of each database in batches of `BATCH_SIZE`."""
    for db, group in groupby(queues, lambda queue: queue.db):
        while batch := tuple(islice(group, BATCH_SIZE)):
            yield db, batch
