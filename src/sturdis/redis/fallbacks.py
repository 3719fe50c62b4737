"""Substitutes for commands that providers often deny: MEMORY USAGE and CLIENT LIST."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

from sturdis.facts import Unseen
from sturdis.redis.client import Connection, Link, RefusedError, ask, info
from sturdis.replies import Command, ErrorReply, Reply, count, number, strings

Key = str | bytes

ELEMENTS = 20
"""Number of elements sampled to estimate a key's size; enough for all fields of a job."""

KEYS_AT_ONCE = 50
"""Keys whose contents are in memory together."""

KEY_BYTES, ELEMENT_BYTES = 64, 4
"""Approximate overhead in bytes of a key and of an element."""


def key_sizes(link: Connection, keys: Sequence[Key], samples: int = 5) -> list[int]:
    """Return the bytes of each key, estimated from its contents where MEMORY USAGE is refused.

    Args:
        link: The connection.
        keys: The keys; one that does not exist has no bytes.
        samples: Elements of a key that the server measures; 0: all.

    Raises:
        RefusedError: The user may not read a key, or the server serves nobody now.
    """
    usage = (("MEMORY", "USAGE", key, "SAMPLES", samples) for key in keys)
    try:
        return [count(size) for size in ask(link, usage)]
    except RefusedError as error:
        if not lacks_command(ErrorReply(str(error))):
            raise
    return estimated_sizes(link, keys)


def lacks_command(reply: Reply) -> bool:
    """Return whether a reply refuses the command itself, whatever its keys."""
    return (
        isinstance(reply, ErrorReply)
        and reply.withheld
        and "permissions to access" not in reply.text
    )


def estimated_sizes(link: Connection, keys: Sequence[Key]) -> list[int]:
    """Return the bytes of each key by a sample of its elements; 0 if it cannot be read."""
    sizes: list[int] = []
    for start in range(0, len(keys), KEYS_AT_ONCE):
        batch = keys[start : start + KEYS_AT_ONCE]
        kinds = link.call_all([("TYPE", key) for key in batch])
        commands_by_key = [_questions(key, kind) for key, kind in zip(batch, kinds, strict=True)]
        replies = iter(
            link.call_all([command for commands in commands_by_key for command in commands])
        )
        for key, kind, commands in zip(batch, kinds, commands_by_key, strict=True):
            sizes.append(
                KEY_BYTES + len(key) + _bytes(kind, *islice(replies, 2)) if commands else 0
            )
    return sizes


QUESTIONS: Mapping[Reply, tuple[str, Command]] = {
    b"string": ("STRLEN", ("GETRANGE", 0, 0)),
    b"hash": ("HLEN", ("HSCAN", 0, "COUNT", ELEMENTS)),
    b"list": ("LLEN", ("LRANGE", 0, ELEMENTS - 1)),
    b"set": ("SCARD", ("SRANDMEMBER", ELEMENTS)),
    b"zset": ("ZCARD", ("ZRANGE", 0, ELEMENTS - 1)),
    b"stream": ("XLEN", ("XREVRANGE", "+", "-", "COUNT", ELEMENTS)),
}
"""For each type, the commands for a key's length and for some of its elements, without the key."""


def _questions(key: Key, kind: Reply) -> tuple[Command, ...]:
    if kind not in QUESTIONS:
        return ()
    length, (read, *arguments) = QUESTIONS[kind]
    return (length, key), (read, key, *arguments)


def _bytes(kind: Reply, length: Reply, sample: Reply) -> int:
    if not isinstance(sample, tuple):
        return count(length)
    elements: Sequence[Reply] = sample
    if kind == b"hash":  # a cursor, then names and values in turn
        words = strings(sample[1])
        elements = [*zip(words[::2], words[1::2], strict=True)]
    sampled = sum(ELEMENT_BYTES + len(string) for string in _strings(elements))
    return sampled * count(length) // max(1, len(elements))


def _strings(reply: Reply) -> Iterator[bytes]:
    if isinstance(reply, bytes):
        yield reply
    elif isinstance(reply, Sequence):
        for item in reply:
            yield from _strings(item)


def other_connections(link: Link) -> int | None:
    """Return how many connections INFO counts besides `link`; None: it does not say."""
    fields = info(link, "clients")
    if isinstance(fields, Unseen) or "connected_clients" not in fields:
        return None
    return max(0, number(fields, "connected_clients") - 1)
