"""Reads jobs together with their state, by plain read commands.

Scripts and MULTI would be simpler, but a read-only user may run neither, and a full server refuses
MULTI. So the state is read before and after each job, and a job that moved is read again.
"""

import time
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

from msgspec import Struct

from sturdis.bullmq import layout
from sturdis.bullmq.layout import RedisType
from sturdis.bullmq.queues import FINISHED, Queue
from sturdis.jobs.export_format import SCORED, to_text
from sturdis.redis.client import Link, ask
from sturdis.replies import Command, Reply, count, strings

BATCH = 250
"""Jobs that are read together: other clients wait about 1 ms."""

BATCH_BYTES = 1 << 20
"""Most job data that is read together, unless one job has more: the server buffers its replies."""

PAGE = 500
"""Entries of a log or of a parent's children that one command reads."""

PAGES_AT_ONCE = 25

ATTEMPTS = 4

_SUFFIXES = tuple(b":" + name.encode() for name in layout.JOB_PARTS)
_SCANS = {"hash": "HSCAN", "set": "SSCAN", "zset": "ZSCAN"}


class ReadJob(Struct, gc=False):
    """A job as it was at one moment."""

    id: bytes
    fields: dict[str, str]
    parts: dict[str, Any]
    """Its other keys, by the names of `JobLine`."""
    state: str = ""
    """The sorted set that has it; empty: it is in a list, or in no state."""
    score: str = ""
    has_moved: bool = False
    """Whether it was seen to change its state, so that it is no orphan."""


def read_jobs(link: Link, queue: Queue, ids: Sequence[bytes]) -> Iterator[list[ReadJob]]:
    """Yield the jobs that exist, in the order of `ids`, some at a time.

    Raises:
        RefusedError: The user may not read them.
    """
    for some in _portions(link, queue, ids):
        found, unsettled = _read(link, queue, some)
        for _attempt in range(ATTEMPTS):
            if not unsettled:
                break
            moved = {job for job in unsettled if found[job].has_moved}
            again, still = _read(link, queue, unsettled)
            for job in unsettled:
                if job in again:
                    found[job] = again[job]
                    found[job].has_moved |= job in moved
                else:
                    del found[job]
            unsettled = still
        for job in unsettled:
            _derive_state(found[job])
        yield [*found.values()]


def _portions(link: Link, queue: Queue, ids: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    base = queue.key(b"")
    asked = [(b"HSTRLEN", base + job, name) for job in ids for name in (b"data", b"returnvalue")]
    sizes = [size if isinstance(size, int) else 0 for size in ask(link, asked)]
    start = total = 0
    if sum(sizes) > BATCH_BYTES:
        for at, size in enumerate(map(sum, zip(sizes[::2], sizes[1::2], strict=True))):
            if at > start and total + size > BATCH_BYTES:
                yield ids[start:at]
                start, total = at, 0
            total += size
    if ids:
        yield ids[start:]


def _read(
    link: Link, queue: Queue, ids: Sequence[bytes]
) -> tuple[dict[bytes, ReadJob], list[bytes]]:
    """Return the jobs that exist, and the ids of those whose state does not fit their fields."""
    base = queue.key(b"")
    keys = [base + job for job in ids]
    states: list[Command] = [("ZMSCORE", queue.key(state), *ids) for state in SCORED]
    any_part: Command = ("EXISTS", *[key + suffix for key in keys for suffix in _SUFFIXES])
    replies = ask(link, [*states, *[(b"HGETALL", key) for key in keys], any_part])
    found = {
        job: ReadJob(job, fields, {})
        for job, fields in zip(ids, map(to_fields, replies[len(states) : -1]), strict=True)
        if "timestamp" in fields
    }
    if count(replies[-1]):
        _add_parts(link, base, [*found.values()])
    _add_deduplication(link, base, [job for job in found.values() if "deid" in job.fields])
    for state, before, after in zip(SCORED, replies, ask(link, states), strict=False):
        if isinstance(before, tuple) and isinstance(after, tuple) and (any(before) or any(after)):
            for name, first, second in zip(ids, before, after, strict=True):
                if (first or second) and (job := found.get(name)):
                    job.has_moved |= first != second
                    if isinstance(second, bytes):
                        job.state, job.score = state, second.decode()
    return found, [
        job.id
        for job in found.values()
        if job.has_moved or ("finishedOn" in job.fields) != (job.state in FINISHED)
    ]


def _derive_state(job: ReadJob) -> None:
    """Give a job that never stood still the state that its fields imply."""
    if not job.has_moved:
        return
    if (finished := job.fields.get("finishedOn", "")).isdecimal():
        job.state, job.score = "completed" if "returnvalue" in job.fields else "failed", finished
    elif job.state in FINISHED:
        job.state = job.score = ""


def to_fields(reply: Reply) -> dict[str, str]:
    """Return a reply to HGETALL as text; empty: the key is no hash."""
    if not isinstance(reply, tuple):
        return {}
    try:
        texts = map(bytes.decode, reply)
        return dict(zip(texts, texts, strict=True))
    except UnicodeDecodeError:
        escaped = map(to_text, strings(reply))
        return dict(zip(escaped, escaped, strict=True))


def _add_parts(link: Link, base: bytes, jobs: Sequence[ReadJob]) -> None:
    """Add logs and children. `dependencies` is read first, so no child is missed as it ends."""
    for (name, kind), suffix in zip(layout.JOB_PARTS.items(), _SUFFIXES, strict=True):
        kinds = ask(link, [("TYPE", base + job.id + suffix) for job in jobs])
        owners = [job for job, one in zip(jobs, kinds, strict=True) if one == kind.encode()]
        contents = read_keys(link, kind, [base + job.id + suffix for job in owners])
        for job, values in zip(owners, contents, strict=True):
            # A hash with options is a job whose id ends like a part.
            if values and not (kind == "hash" and "opts" in values[::2]):
                job.parts[name] = values
    for job in jobs:
        if children := job.parts.get("dependencies"):
            ended = {*chain(*(job.parts.get(name, ())[::2] for name in layout.ENDED_CHILDREN))}
            job.parts["dependencies"] = [child for child in children if child not in ended]


def _add_deduplication(link: Link, base: bytes, jobs: Sequence[ReadJob]) -> None:
    names = [job.fields["deid"].encode(errors="surrogateescape") for job in jobs]
    reads = (("GET", b"de:"), ("PTTL", b"de:"), ("HGETALL", b"dn:"))
    replies = iter(
        ask(link, ((verb, base + part + name) for name in names for verb, part in reads))
    )
    for job, owner, left, following in zip(jobs, replies, replies, replies, strict=True):
        if owner == job.id and left != -2:  # noqa: PLR2004  PTTL: the key has just expired
            ends = str(expiry(left) or -1)
            job.parts["deduplication"] = [
                job.fields["deid"],
                ends,
                *map(to_text, strings(following)),
            ]


def expiry(left: Reply) -> int | None:
    """Return the Unix time in ms for a reply to PTTL; None: the key does not expire."""
    return time.time_ns() // 1_000_000 + left if isinstance(left, int) and left >= 0 else None


def read_keys(link: Link, kind: RedisType, keys: Sequence[bytes]) -> Iterator[list[str]]:
    """Yield the content of each list, set, hash or sorted set, which is read in pages."""
    for start in range(0, len(keys), PAGES_AT_ONCE):
        some = keys[start : start + PAGES_AT_ONCE]
        for key, first in zip(some, ask(link, [_page(kind, key, 0) for key in some]), strict=True):
            values = [*map(to_text, chain.from_iterable(_pages(link, kind, key, first)))]
            if kind == "set":  # SSCAN and its like may repeat entries
                values = [*dict.fromkeys(values)]
            elif kind != "list":
                values = [*chain(*dict(zip(values[::2], values[1::2], strict=True)).items())]
            yield values


def _page(kind: RedisType, key: bytes, cursor: int) -> Command:
    if kind == "list":
        return ("LRANGE", key, cursor, cursor + PAGE - 1)
    return (_SCANS[kind], key, str(cursor), "COUNT", PAGE)


def _pages(link: Link, kind: RedisType, key: bytes, reply: Reply) -> Iterator[Sequence[bytes]]:
    cursor = 0
    while isinstance(reply, tuple):
        if kind == "list":
            yield strings(reply)
            cursor = cursor + PAGE if len(reply) == PAGE else 0
        else:
            yield strings(reply[1])
            cursor = int(strings(reply[:1])[0])
        if not cursor:
            return
        (reply,) = ask(link, [_page(kind, key, cursor)])


def scan_members(link: Link, key: bytes) -> Iterator[Sequence[bytes]]:
    """Yield the members of a sorted set in pages, some perhaps twice."""
    (first,) = ask(link, [_page("zset", key, 0)])
    return (page[::2] for page in _pages(link, "zset", key, first))
