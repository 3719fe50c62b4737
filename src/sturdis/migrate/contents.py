"""What a server has: its queues, a digest of their jobs, and the counters of job ids."""

import hashlib
import importlib.util
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby, islice
from pathlib import Path
from typing import NamedTuple

from sturdis import replies
from sturdis.bullmq.keys import STATES
from sturdis.bullmq.queues import SPARE_IDS, Queue, QueueSnapshot
from sturdis.redis import queues as redis_queues
from sturdis.redis.client import Link, RefusedError, ask, ask_each, info
from sturdis.redis.search import search_queues
from sturdis.replies import Command, ErrorReply, Reply, count, texts

AT_ONCE = 200
"""Queues that one script reads, since a script blocks all clients."""

ENDS = 1_000
"""Jobs at each end of a state that are part of its digest, besides their number."""

DIGEST = """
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
"""Returns the number of jobs in each state, and a hash of their ids in order."""

RAISE = """
for _, key in ipairs(KEYS) do
  if redis.call('EXISTS', key) == 1 then redis.call('INCRBY', key, ARGV[1]) end
end
"""


def find_queues(link: Link) -> tuple[QueueSnapshot, ...]:
    """Return a snapshot of each queue in all databases.

    Raises:
        RefusedError: The user may not run a command; so do the other functions here.
    """
    found = search_queues(link, one_node=True)
    if not found.coverage.is_complete:
        raise RefusedError(str(found.coverage))
    return found.queues


def names(link: Link) -> tuple[Queue, ...]:
    """Return the names of all queues in all databases."""
    return tuple(snapshot.queue for snapshot in find_queues(link))


class Question(NamedTuple):
    """A command that reads several queues of one database."""

    db: int | None
    queues: tuple[Queue, ...]
    command: Command


def questions(queues: Sequence[Queue]) -> tuple[Question, ...]:
    """Return what `difference` asks, which takes a moment to write for thousands of queues."""
    found = []
    for db, some in _grouped(queues):
        keys = [queue.key(state.part) for queue in some for state in STATES]
        found.append(Question(db, some, ("EVAL_RO", DIGEST, len(keys), *keys, ENDS)))
    return tuple(found)


def difference(one: Link, other: Link, asked: Sequence[Question]) -> str:
    """Return what differs between two servers that nobody writes to; empty: nothing.

    Both are asked at once.
    """
    for question in asked:
        with redis_queues.selected(one, question.db), redis_queues.selected(other, question.db):
            one.send(question.command)
            other.send(question.command)
            answers = one.receive(), other.receive()
            mine, theirs = (
                _digest_without_script(link, question.queues) if _is_unknown(reply) else reply
                for link, reply in zip((one, other), answers, strict=True)
            )
        for reply in (mine, theirs):
            if isinstance(reply, ErrorReply):
                raise RefusedError(f"EVAL_RO is refused: {reply.text}")
        if mine != theirs:
            return _first_difference(question.queues, texts(mine), texts(theirs))
    keys, others = (lasting_keys(_fields(link)) for link in (one, other))
    return "" if keys == others else f"there are {dict(keys)} and {dict(others)} keys"


def _is_unknown(reply: Reply) -> bool:
    return isinstance(reply, ErrorReply) and reply.text.startswith("ERR unknown command")


def _digest_without_script(link: Link, queues: Sequence[Queue]) -> Reply:
    """Return what `DIGEST` would: Redis 6.2 has no EVAL_RO, and a pause of writes holds EVAL."""
    states = [queue.key(state.part) for queue in queues for state in STATES]
    kinds = dict(zip(states, ask(link, (("TYPE", key) for key in states)), strict=True))
    reads = {b"list": ("LLEN", "LRANGE"), b"zset": ("ZCARD", "ZRANGE")}
    used = {key: reads[kind] for key, kind in kinds.items() if kind in (b"list", b"zset")}
    batches = (
        [(size, key), (read, key, 0, ENDS - 1), (read, key, -ENDS, -1)]
        for key, (size, read) in used.items()
    )
    digests = dict.fromkeys(states, b"0:")
    for key, (size, *ends) in zip(used, ask_each(link, batches), strict=True):
        ids = b"\n".join(b" ".join(end) for end in ends if isinstance(end, tuple))
        sha1 = hashlib.sha1(ids, usedforsecurity=False).hexdigest()
        digests[key] = f"{count(size)}:{sha1}".encode()
    return tuple(digests.values())


def _first_difference(queues: Sequence[Queue], mine: Sequence[str], theirs: Sequence[str]) -> str:
    states = ((queue, state) for queue in queues for state in STATES)
    for (queue, state), here, there in zip(states, mine, theirs, strict=True):
        if here != there:
            sizes = (text.partition(":")[0] for text in (here, there))
            return f"{queue} has {' and '.join(sizes)} jobs in {state.name}, or other ones"
    return ""


def lasting_keys(fields: Mapping[str, str]) -> Mapping[str, int]:
    """Return by database how many keys never expire, from the fields of INFO."""
    databases = {name: replies.parts(text) for name, text in fields.items() if name[:2] == "db"}
    sizes = {
        name: replies.number(parts, "keys") - replies.number(parts, "expires")
        for name, parts in databases.items()
    }
    return {name: size for name, size in sizes.items() if size}


def keys(link: Link) -> Mapping[str, int]:
    """Return the number of keys by database."""
    databases = {name: text for name, text in _fields(link).items() if name[:2] == "db"}
    return {name: replies.number(replies.parts(text), "keys") for name, text in databases.items()}


def _fields(link: Link) -> Mapping[str, str]:
    answer = info(link, "keyspace")
    if isinstance(answer, Mapping):
        return answer
    raise RefusedError(answer.reason)


def added(link: Link, queues: Sequence[Queue]) -> int:
    """Return how many jobs were ever added to some queues."""
    total = 0
    for db, some in _grouped(queues):
        with redis_queues.selected(link, db):
            (counters,) = ask(link, [("MGET", *(queue.key("id") for queue in some))])
            total += sum(map(count, counters if isinstance(counters, tuple) else ()))
    return total


def raise_ids(link: Link, queues: Sequence[Queue]) -> None:
    """Raise the counters of job ids, so that the next ones differ from the other server's."""
    for db, some in _grouped(queues):
        with redis_queues.selected(link, db):
            keys = [queue.key("id") for queue in some]
            ask(link, [("EVAL", RAISE, len(keys), *keys, SPARE_IDS)])


def load_scripts(link: Link) -> None:
    """Load BullMQ's scripts, which a client that was cut off in a transaction expects."""
    package = importlib.util.find_spec("bullmq")
    if package is not None and package.origin is not None:
        scripts = sorted(Path(package.origin).parent.joinpath("commands").glob("*.lua"))
        ask(link, (("SCRIPT", "LOAD", script.read_bytes()) for script in scripts))


def _grouped(queues: Iterable[Queue]) -> Iterator[tuple[int | None, tuple[Queue, ...]]]:
    """Yield the queues of each database in groups."""
    for db, group in groupby(queues, lambda queue: queue.db):
        while some := tuple(islice(group, AT_ONCE)):
            yield db, some
