"""Build the AOF entries that BullMQ's scripts write for the queue `bull:mails`."""

from tests.support.append_only import EXEC, MULTI, command

BASE = b"bull:mails"
SELECT = command(b"SELECT", b"0")
JOB = (b"name", b"a", b"opts", b"{}", b"timestamp", b"1")
"""Fields that every job has beside its data."""


def unit(*commands: bytes) -> bytes:
    return MULTI + b"".join(commands) + EXEC


def add(number: int, data: bytes = b"{}") -> bytes:
    """Return the transaction that adds a waiting job."""
    name = b"%d" % number
    return unit(
        command(b"INCR", BASE + b":id"),
        command(b"HMSET", BASE + b":" + name, *JOB, b"data", data),
        command(b"LPUSH", BASE + b":wait", name),
        event(number, 0),
    )


def fetch(number: int) -> bytes:
    """Return the transaction that moves a job from `wait` to `active`."""
    key = BASE + b":%d" % number
    return unit(
        command(b"RPOPLPUSH", BASE + b":wait", BASE + b":active"),
        command(b"SET", key + b":lock", b"token"),
        event(number, 1),
        command(b"HMSET", key, b"processedOn", b"1"),
        command(b"HINCRBY", key, b"ats", b"1"),
    )


def complete(number: int) -> bytes:
    """Return the transaction that completes a job."""
    name = b"%d" % number
    return unit(
        command(b"DEL", BASE + b":" + name + b":lock"),
        command(b"LREM", BASE + b":active", b"-1", name),
        command(b"ZADD", BASE + b":completed", b"1795626789482", name),
        command(b"HSET", BASE + b":" + name, b"returnvalue", b"1", b"finishedOn", b"2"),
        event(number, 2),
    )


def event(number: int, step: int) -> bytes:
    stamp = b"%d-%d" % (1_795_626_789_000 + number, step)
    return command(b"XADD", BASE + b":events", stamp, b"jobId", b"%d" % number)


def flip_bit(text: bytes, at: int) -> bytes:
    """Flip a bit of one byte."""
    return text[:at] + bytes((text[at] ^ 0x80,)) + text[at + 1 :]
