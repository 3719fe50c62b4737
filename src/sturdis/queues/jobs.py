"""Reads jobs with all that is kept of them, and where they are."""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain

from msgspec import Struct
from msgspec.structs import replace

from sturdis.bullmq import dialects, suggest
from sturdis.bullmq.keys import STATES, is_marker
from sturdis.bullmq.queues import FINISHED, Queue, QueueSnapshot
from sturdis.errors import UsageError
from sturdis.redis import queues, search
from sturdis.redis.client import Link, RefusedError, ask, ask_each
from sturdis.replies import Reply, count, strings


class Job(Struct, frozen=True):
    """A job with all that Redis keeps of it. Strings are bytes, since they may not be text."""

    id: bytes
    fields: Mapping[bytes, bytes]
    more: Mapping[str, Sequence[bytes]] = {}
    """What its other keys hold, by the names in `MORE`."""
    place: bytes = b""
    """Where it is in its state: its score, or in a list the id of the job ahead of it."""

    @property
    def is_genuine(self) -> bool:
        """Whether it is one: a state may name the queue's settings, or another program's key."""
        return b"timestamp" in self.fields and self.id != b"meta"


LONG = (b"data", b"failedReason", b"opts", b"progress", b"returnvalue", b"stacktrace")
"""Fields that can be long, since they hold what the application wrote."""

READ_BYTES = 1 << 20
"""Most that is read of `LONG` at once, unless one job has more: other clients wait for it, and the
server keeps replies in memory, which may be full."""


def read(link: Link, queue: Queue, places: Mapping[bytes, bytes]) -> Iterator[list[Job]]:
    """Yield the jobs that exist with all that is kept of them, some at a time.

    Args:
        link: The connection.
        queue: The queue.
        places: The jobs with their places.

    Raises:
        RefusedError: The user may not read them.
    """
    for found in read_fields(link, queue, [*places]):
        some = [job for job in found if job.is_genuine]
        more = _with_more(link, queue, [job.id for job in some])
        yield [
            replace(
                job,
                more=(_more(link, queue.key(job.id)) if job.id in more else {})
                | _deduplication(link, queue, job),
                place=places[job.id],
            )
            for job in some
        ]


def read_fields(
    link: Link, queue: Queue, ids: Sequence[bytes], names: Sequence[bytes] = ()
) -> Iterator[list[Job]]:
    """Yield the jobs that exist without their other keys, some at a time.

    Args:
        link: The connection.
        queue: The queue.
        ids: The jobs.
        names: The fields that are read; none: all.

    Raises:
        RefusedError: The user may not read them.
    """
    for some in _portions(link, queue, ids, names):
        verb = "HMGET" if names else "HGETALL"
        replies = ask(link, ((verb, queue.key(job), *names) for job in some))
        found = (_fields(reply, names) for reply in replies)
        yield [Job(job, fields) for job, fields in zip(some, found, strict=True) if fields]


def _fields(reply: Reply, names: Sequence[bytes]) -> dict[bytes, bytes]:
    """Return the fields in a reply to HMGET, or without names to HGETALL; none: it is no hash."""
    values = reply if isinstance(reply, tuple) else ()
    pairs = (
        zip(names, values, strict=False) if names else zip(values[::2], values[1::2], strict=True)
    )
    return {name: value for name, value in pairs if isinstance(value, bytes)}


def _portions(
    link: Link, queue: Queue, ids: Sequence[bytes], names: Sequence[bytes]
) -> Iterator[list[bytes]]:
    """Yield the ids in portions of `READ_BYTES`, by the lengths of the fields that are read."""
    portion: list[bytes] = []
    total = 0
    for job, size in zip(ids, _sizes(link, queue, ids, names), strict=True):
        if portion and total + size > READ_BYTES:
            yield portion
            portion, total = [], 0
        portion.append(job)
        total += size
    yield portion


def _sizes(link: Link, queue: Queue, ids: Sequence[bytes], names: Sequence[bytes]) -> Iterable[int]:
    """Return about how many bytes reading each job takes."""
    if not names:  # one command in place of one for each field, but some servers withhold it
        with suppress(RefusedError):
            usage = (("MEMORY", "USAGE", queue.key(job), "SAMPLES", 0) for job in ids)
            return map(count, ask(link, usage))
    long = [name for name in LONG if name in (names or LONG)]
    lengths = ask_each(link, ([("HSTRLEN", queue.key(job), name) for name in long] for job in ids))
    return (sum(map(count, one)) for one in lengths)


def _with_more(link: Link, queue: Queue, ids: Sequence[bytes]) -> set[bytes]:
    """Return the jobs that have any of the keys in `MORE`."""
    keys = [[queue.key(job + part) for part in MORE.values()] for job in ids]
    if not ids or ask(link, [("EXISTS", *chain(*keys))]) == [0]:  # as for most jobs
        return set()
    found = ask(link, (("EXISTS", *own) for own in keys))
    return {job for job, exists in zip(ids, found, strict=True) if exists}


MORE = {
    "logs": b":logs",
    "processed": b":processed",
    "failed": b":failed",
    "unsuccessful": b":unsuccessful",
    "dependencies": b":dependencies",
}
"""Other keys of a job; all but the first are those of a parent in a flow."""

DEDUPLICATION = "deduplication"
"""Name of what is kept of the key by which further jobs are recognised as the same: its name; the
Unix time in milliseconds at which it ends, -1 for none; the fields of the job that is to follow."""


def _more(link: Link, key: bytes) -> dict[str, Sequence[bytes]]:
    commands = (
        ("LRANGE", key + MORE["logs"], 0, -1),
        ("HGETALL", key + MORE["processed"]),
        ("HGETALL", key + MORE["failed"]),
        ("ZRANGE", key + MORE["unsuccessful"], 0, -1, "WITHSCORES"),
        ("SMEMBERS", key + MORE["dependencies"]),
    )
    named = zip(MORE, map(strings, ask(link, commands)), strict=True)
    # a hash with options is a job of a queue whose prefix is ours with a name behind it
    return {name: values for name, values in named if values and b"opts" not in values[::2]}


def _deduplication(link: Link, queue: Queue, job: Job) -> dict[str, Sequence[bytes]]:
    if not (name := job.fields.get(b"deid")):
        return {}
    key, following = (queue.key(part + name) for part in (b"de:", b"dn:"))
    owner, left, more = ask(link, [("GET", key), ("PTTL", key), ("HGETALL", following)])
    if owner != job.id:
        return {}
    ends = time.time_ns() // 1_000_000 + left if isinstance(left, int) and left >= 0 else -1
    return {DEDUPLICATION: (name, b"%d" % ends, *strings(more))}


NEWEST = 6
"""The newest major release of BullMQ whose way of changing jobs is known."""

BULL = 2
"""Stands for Bull 3 among them, which BullMQ 3 resembles most."""


def existing(link: Link, queue: Queue) -> QueueSnapshot:
    """Return a queue as it is now.

    Raises:
        UsageError: `usage`: there is no such queue.
        RefusedError: The user may not read it.
    """
    found = queues.look(link, [queue])
    if not found:
        raise UsageError(
            "usage",
            f"there is no queue {queue}",
            why="none of its keys exists, or they are not those of a queue",
            do=f"{_suggestion(link, queue)}`sturdis queues` with the same options lists all; "
            "name the prefix if it is not bull: PREFIX:QUEUE",
        )
    return found[0]


def _suggestion(link: Link, queue: Queue) -> str:
    try:
        others = search.search_briefly(link).queues
    except RefusedError:
        return ""
    nearest = suggest.nearest(queue, (one.queue for one in others))
    return f"{suggest.question(nearest)} " if nearest else ""


def release_of(link: Link, queue: Queue, asked: int | None = None) -> int:
    """Return the major release of BullMQ that works on a queue, or `BULL`; 0: not known.

    The queue tells which one last opened it, and its keys which ones have worked on it. Of 5 and 6
    the result is 6 where both can work with what that writes. `asked` is what the user says.

    Raises:
        UsageError: `usage`: there is no such queue, or its jobs are changed in another way.
        RefusedError: The user may not read it.
    """
    found, possible = _releases(link, queue)
    return asked or dialects.for_jobs(possible, is_paused=found.is_paused)


def release_for_pausing(link: Link, queue: Queue, asked: int | None = None) -> int:
    """Return the release as `release_of` does, but 0 unless it is certain how that pauses."""
    _found, possible = _releases(link, queue)
    return asked or dialects.for_pausing(possible)


def _releases(link: Link, queue: Queue) -> tuple[QueueSnapshot, tuple[int, ...]]:
    """Return a queue with the major releases whose scripts may be working on it."""
    found = existing(link, queue)
    if found.major > NEWEST:
        raise UsageError(
            "usage",
            f"{queue} is a queue of BullMQ {found.release}, whose jobs Sturdis does not change",
            why=f"this is known for Bull 3 and BullMQ 3 to {NEWEST}",
            do="call the method of the same name in your application",
        )
    if found.is_of_bull:
        return found, (BULL,)
    return found, dialects.possible_releases(found.release, _traces(link, found))


def _traces(link: Link, found: QueueSnapshot) -> dialects.Traces:
    key = found.queue.key
    marker, priority, counter, *newest = ask(
        link,
        [
            *(("TYPE", key(part)) for part in ("marker", "priority", "pc")),
            *(("ZRANGE", key(state), -1, -1) for state in FINISHED),
        ],
    )
    ids = chain(*map(strings, newest))
    attempts = ask(link, (("HMGET", key(job), "atm", "attemptsMade") for job in ids))
    counted = [one for one in attempts if isinstance(one, tuple)]
    return dialects.Traces(
        has_marker=marker == b"zset",
        has_priority=priority == b"zset",
        has_priority_counter=counter == b"string",
        has_short_fields=any(short for short, _long in counted),
        has_long_fields=any(long and not short for short, long in counted),
        has_paused_list=bool(found.counts.get("paused")),
        waits_while_paused=found.is_paused and bool(found.counts.get("waiting")),
    )


def unknown_release(queue: Queue, why: str) -> UsageError:
    """Return the error that it matters which release works on a queue, and is not known."""
    return UsageError(
        "usage",
        f"it is not known which release of BullMQ works on {queue}",
        why=f"neither its version nor its keys tell, and {why}",
        do="add --release with the major release of your BullMQ; for a port, that of its scripts: "
        "6 for the Python BullMQ 3 and for .NET",
    )


BY_NAME = {state.name: state for state in STATES}
"""States of jobs by the names that people use."""


def places(link: Link, queue: Queue, state: str, at_once: int) -> Iterator[Mapping[bytes, bytes]]:
    """Yield all jobs that stay in a state meanwhile with their places, some of them twice."""
    one = BY_NAME[state]
    key = queue.key(one.part)
    if one.count == "ZCARD":
        cursor = b"0"
        while True:
            (step,) = ask(link, [("ZSCAN", key, cursor, "COUNT", at_once)])
            cursor, entries = step if isinstance(step, tuple) else (b"0", ())
            yield scores(entries)
            if cursor == b"0":
                return
    start = 0
    while True:  # jobs are added at the beginning and leave at the end
        (step,) = ask(link, [("LRANGE", key, start, start + at_once + 1)])
        if not (entries := strings(step)):
            return
        ids = [job for job in entries if not is_marker(job)]
        ahead = dict(zip(ids, (*ids[1:], b""), strict=False))
        yield {job: ahead[job] for job in entries[:at_once] if job in ahead}
        start += at_once


def scores(reply: Reply) -> dict[bytes, bytes]:
    """Return the jobs in a reply with scores."""
    entries = strings(reply)
    return dict(zip(entries[::2], entries[1::2], strict=True))
