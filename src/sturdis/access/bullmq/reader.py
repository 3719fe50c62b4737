"""Reads jobs with all their keys and their state, using plain read commands.

Scripts or MULTI would be simpler, but a read-only user cannot run them, and a server that is out of
memory rejects MULTI. Instead, the state is read before and after each job, and jobs that moved are
re-read.
"""

import time
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain, compress, groupby
from operator import attrgetter
from typing import Any, TypeVar
from weakref import WeakSet

from msgspec import Struct

from sturdis.access.bullmq.export_format import SORTED_SET_STATES
from sturdis.access.bullmq.lists import ListScanner
from sturdis.access.redis import budget, ranges, reply_limits
from sturdis.access.redis.client import (
    RedisConnection,
    ReplyTooLargeError,
    check_reply,
    execute_pipeline,
)
from sturdis.access.redis.cluster import ClusterLink
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.keys import PART_TYPES, STATES, RedisType
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Command, ErrorReply, Reply, as_array, as_byte_strings, as_int
from sturdis.text.logs import Logger

logger = Logger(__name__)

BATCH_SIZE = 250
"""Number of jobs read per batch. This blocks other clients for about 1 ms."""

MAX_READ_BYTES = 1 << 20
"""Size limit per read, to avoid blocking other clients. A single job may exceed it."""

PAGE_SIZE = 500
"""Number of log lines or child entries read per command."""

PAGES_PER_PIPELINE = 25

MAX_READ_RETRIES = 4

EXTRA_KEY_SUFFIXES = {name: b":" + name.encode() for name in PART_TYPES}
"""The suffixes of a job's extra keys: its logs, and a flow parent's child records."""

DEDUPLICATION = "deduplication"
"""The name of the job part that holds its deduplication key.

The values are the deduplication id, the expiry in Unix ms (-1 for none), and then the fields of the
job that is stored to run next.
"""

_SCAN_COMMANDS = {"hash": "HSCAN", "set": "SSCAN", "zset": "ZSCAN"}

_STEPWISE_LINKS: WeakSet[RedisConnection] = WeakSet()
"""Connections on which states and hashes could not be read in one pipeline."""


class RawJob(Struct, frozen=True):
    """A job and all its Redis keys. Values are bytes, as they might not be valid text."""

    id: bytes
    fields: Mapping[bytes, bytes]
    more: Mapping[str, Sequence[bytes]] = {}
    """The contents of the job's extra keys, keyed by the names in `EXTRA_KEY_SUFFIXES`."""
    place: bytes = b""
    """The job's score in a sorted set, or the ID of the job ahead of it in a list."""

    @property
    def is_genuine(self) -> bool:
        """Whether this is a real job. A state can also refer to `meta` or an unrelated key."""
        return b"timestamp" in self.fields and self.id != b"meta"


class DecodedJob(Struct, gc=False):
    """A snapshot of a job and its state, decoded to text for export."""

    id: bytes
    fields: dict[str, str]
    parts: dict[str, Any]
    """The contents of the job's extra keys, keyed by `JobLine` field name."""
    state: str = ""
    """The sorted set containing the job, or empty if the job is in a list or has no state."""
    score: str = ""
    has_moved: bool = False
    """Whether the job changed state during the read, which proves it is not orphaned."""
    base: bytes = b""
    """The `PREFIX:QUEUE:` key prefix, used while reading the job."""

    @property
    def key(self) -> bytes:
        """The Redis key of the job's hash."""
        return self.base + self.id


_Job = TypeVar("_Job", RawJob, DecodedJob)


def read_raw_jobs(
    conn: RedisConnection, queue: Queue, places: Mapping[bytes, bytes]
) -> Iterator[list[RawJob]]:
    """Yield batches of existing jobs, including their extra keys.

    Args:
        conn: The connection.
        queue: The queue.
        places: A mapping from job ID to position.

    Raises:
        RefusedError: The user lacks permission to read the jobs.
    """
    for batch in _batch_by_size(conn, [*places], queue.key):
        jobs = _read_contents(conn, dict.fromkeys(map(queue.key, batch), queue.key(b"")))
        _add_expiries(conn, queue, jobs)
        yield [
            RawJob(
                job.id,
                {to_bytes(name): to_bytes(value) for name, value in job.fields.items()},
                {name: tuple(map(to_bytes, values)) for name, values in job.parts.items()},
                places[job.id],
            )
            for job in jobs
        ]


def read_by_key(
    conn: RedisConnection,
    keys: Sequence[bytes],
    bases: Mapping[bytes, bytes],
    new: Container[bytes],
) -> Iterator[list[DecodedJob]]:
    """Yield batches of jobs from any queue, without reading their states.

    `bases` maps each key to its `DecodedJob.base`. Jobs in `new` have no logs or children yet.

    Raises:
        RefusedError: The user lacks permission to read the jobs.
    """
    for batch in _batch_by_size(conn, keys, bytes):
        yield _read_contents(conn, {key: bases[key] for key in batch}, new=new)


def read_skipping_oversized(
    read_batches: Callable[[Sequence[bytes]], Iterable[list[_Job]]],
    ids: Sequence[bytes],
    skipped: Callable[[bytes], object] = lambda _job: None,
    id_of: Callable[[_Job], bytes] = attrgetter("id"),
) -> Iterator[list[_Job]]:
    """Yield batches of jobs, skipping any job too large for the server's free memory."""
    last = None
    try:
        for jobs in read_batches(ids):
            last = id_of(jobs[-1]) if jobs else last
            yield jobs
    except ReplyTooLargeError:
        for job in ids if last is None else ids[ids.index(last) + 1 :]:
            try:
                yield from read_batches([job])
            except ReplyTooLargeError:
                skipped(job)


def read_fields(
    conn: RedisConnection, queue: Queue, ids: Sequence[bytes], names: Sequence[bytes] = ()
) -> Iterator[list[RawJob]]:
    """Yield batches of existing jobs, without their extra keys.

    Args:
        conn: The connection.
        queue: The queue.
        ids: The job IDs.
        names: The fields to read. If empty, all fields are read.

    Raises:
        RefusedError: The user lacks permission to read the jobs.
    """
    for batch, reply_bytes in _measure_batches(conn, ids, queue.key, names):
        command_name = "HMGET" if names else "HGETALL"
        commands: list[Command] = [(command_name, queue.key(job), *names) for job in batch]
        replies = map(check_reply, commands, budget.send(conn, commands, reply_bytes))
        hashes = (_parse_fields(reply, names) for reply in replies)
        yield [RawJob(job, fields) for job, fields in zip(batch, hashes, strict=True) if fields]


def _parse_fields(reply: Reply, names: Sequence[bytes]) -> dict[bytes, bytes]:
    """Parse a reply to HMGET, or to HGETALL if `names` is empty. A non-hash gives {}."""
    values = reply if isinstance(reply, tuple) else ()
    pairs = (
        zip(names, values, strict=False) if names else zip(values[::2], values[1::2], strict=True)
    )
    return {name: value for name, value in pairs if isinstance(value, bytes)}


def read_jobs(
    conn: RedisConnection, queue: Queue, ids: Sequence[bytes]
) -> Iterator[list[DecodedJob]]:
    """Yield batches of existing jobs and their states, in the order of `ids`.

    Raises:
        RefusedError: The user lacks permission to read the jobs.
    """
    batches = (
        page[start : start + BATCH_SIZE]
        for page in _batch_by_size(conn, ids, queue.key)
        for start in range(0, len(page), BATCH_SIZE)
    )
    for batch in batches:
        jobs, unsettled = _read_with_states(conn, queue, batch)
        for _attempt in range(MAX_READ_RETRIES):
            if not unsettled:
                break
            logger.debug("%s: retrying %d jobs that changed while read", queue, len(unsettled))
            moved = {job for job in unsettled if jobs[job].has_moved}
            reread, still_unsettled = _read_with_states(
                conn, queue, unsettled, measure=True
            )  # it may have grown
            for job in unsettled:
                if job in reread:
                    jobs[job] = reread[job]
                    jobs[job].has_moved |= job in moved
                else:
                    del jobs[job]
            unsettled = still_unsettled
        for job in unsettled:
            _derive_state(jobs[job])
        yield [*jobs.values()]


def _batch_by_size(
    conn: RedisConnection, ids: Sequence[bytes], key_of: Callable[[bytes], bytes]
) -> Iterator[list[bytes]]:
    return (batch for batch, _reply_bytes in _measure_batches(conn, ids, key_of))


def _measure_batches(
    conn: RedisConnection,
    ids: Sequence[bytes],
    key_of: Callable[[bytes], bytes],
    names: Sequence[bytes] = (),
) -> Iterator[tuple[list[bytes], float]]:
    """Split IDs into batches that fit in server memory, and yield each with its size.

    Raises `ReplyTooLargeError` if a single job is too large.
    """
    command_name = "HMGET" if names else "HGETALL"
    for start in range(0, len(ids), PAGE_SIZE):
        page = ids[start : start + PAGE_SIZE]
        commands: list[Command] = [(command_name, key_of(job), *names) for job in page]
        sizes = budget.estimate_reply_sizes(conn, commands)
        limits = budget.reply_limits(conn)
        for batch in reply_limits.split_by_size(sizes, min(MAX_READ_BYTES, limits.batch)):
            if sizes[batch.start] > limits.item:
                raise ReplyTooLargeError(commands[batch.start])
            yield [*page[batch]], sum(sizes[batch])


class _ContentReader:
    """Reads jobs and their extra keys, but not their states. The caller sends `commands`."""

    def __init__(self, bases: Mapping[bytes, bytes], new: Container[bytes] = ()) -> None:
        self._jobs = [
            DecodedJob(key.removeprefix(base), {}, {}, base=base) for key, base in bases.items()
        ]
        self._groups = _group_by_queue(job for job in self._jobs if job.key not in new)
        self.commands = [_build_exists_command(group, EXTRA_KEY_SUFFIXES) for group in self._groups]
        self.commands += [(b"HGETALL", key) for key in bases]
        self.has_read_extra_keys = False

    def finish(self, conn: RedisConnection, replies: Sequence[Reply]) -> list[DecodedJob]:
        """Parse the replies to `commands`, read any extra keys, and return the existing jobs."""
        jobs = self._jobs
        for job, reply in zip(jobs, replies[len(self._groups) :], strict=True):
            job.fields = to_fields(reply)
        # Most jobs have no other keys.
        extended = [
            group for group, parts in zip(self._groups, replies, strict=False) if parts != 0
        ]
        deduplicated = [job for job in jobs if "deid" in job.fields]
        _add_parts(conn, extended)
        _add_deduplication(conn, deduplicated)
        # A job that was deleted after its hash was read would seem to have no other keys.
        checked = [job.key for job in chain(*extended, deduplicated)]
        self.has_read_extra_keys = bool(checked)
        exists = dict(
            zip(checked, execute_pipeline(conn, [("EXISTS", key) for key in checked]), strict=True)
        )
        genuine = (job for job in jobs if "timestamp" in job.fields and job.id != b"meta")
        return [job for job in genuine if exists.get(job.key, True)]


def _read_contents(
    conn: RedisConnection, bases: Mapping[bytes, bytes], *, new: Container[bytes] = ()
) -> list[DecodedJob]:
    contents = _ContentReader(bases, new)
    return contents.finish(conn, execute_pipeline(conn, contents.commands, measure=False))


def _try_read_in_order(conn: RedisConnection, commands: Sequence[Command]) -> list[Reply] | None:
    """Run the reads in one pipeline, or return None if they have to be sent step by step."""
    if conn in _STEPWISE_LINKS or budget.reply_limits(conn).batch < 2 * MAX_READ_BYTES:
        return None  # with little memory, the hashes alone may fill a batch
    replies = budget.send(conn, commands)
    # A command that is redirected or emulated (ZMSCORE in Redis 6.0) runs after all the others.
    if (isinstance(conn, ClusterLink) and conn.other_nodes) or any(
        isinstance(reply, ErrorReply) and reply.is_command_unavailable for reply in replies
    ):
        _STEPWISE_LINKS.add(conn)
        return None
    return [*map(check_reply, commands, replies)]


def _group_by_queue(jobs: Iterable[DecodedJob]) -> list[list[DecodedJob]]:
    """Group jobs by queue, so that multi-key commands stay within one cluster slot."""
    return [[*group] for _base, group in groupby(jobs, attrgetter("base"))]


def _build_exists_command(jobs: Iterable[DecodedJob], parts: Iterable[str]) -> Command:
    keys = [job.key for job in jobs]
    suffixes = [EXTRA_KEY_SUFFIXES[part] for part in parts]
    return ("EXISTS", *[key + suffix for key in keys for suffix in suffixes])


def _read_with_states(
    conn: RedisConnection, queue: Queue, ids: Sequence[bytes], *, measure: bool = False
) -> tuple[dict[bytes, DecodedJob], list[bytes]]:
    """Return the existing jobs, and the IDs of jobs whose state and fields disagree."""
    states: list[Command] = [("ZMSCORE", queue.key(state), *ids) for state in SORTED_SET_STATES]
    contents = _ContentReader(dict.fromkeys(map(queue.key, ids), queue.key(b"")))
    replies = None if measure else _try_read_in_order(conn, [*states, *contents.commands, *states])
    if replies:
        scores_before, hashes = replies[: len(states)], replies[len(states) : -len(states)]
    else:
        scores_before = execute_pipeline(conn, states)
        hashes = execute_pipeline(conn, contents.commands, measure=measure)
    jobs = {job.id: job for job in contents.finish(conn, hashes)}
    if replies and not contents.has_read_extra_keys:
        scores_after = replies[-len(states) :]
    else:
        scores_after = execute_pipeline(conn, states)
    for state, before, after in zip(SORTED_SET_STATES, scores_before, scores_after, strict=True):
        if isinstance(before, tuple) and isinstance(after, tuple) and (any(before) or any(after)):
            for name, first, second in zip(ids, before, after, strict=True):
                if (first or second) and (job := jobs.get(name)):
                    job.has_moved |= first != second
                    # A delayed job is also listed as failed if it has overwritten a failed job.
                    is_inherited = job.state == "delayed" and state == "failed" and first == second
                    if isinstance(second, bytes) and not is_inherited:
                        job.state, job.score = state, second.decode()
    return jobs, [
        job.id
        for job in jobs.values()
        if job.has_moved or ("finishedOn" in job.fields) != (job.state in FINISHED_STATES)
    ]


def _derive_state(job: DecodedJob) -> None:
    """Infer the state of a job that kept moving from its `finishedOn` and `returnvalue`."""
    if not job.has_moved:
        return
    if (finished := job.fields.get("finishedOn", "")).isdecimal():
        job.state = "completed" if "returnvalue" in job.fields else "failed"
        job.score = finished
    elif job.state in FINISHED_STATES:
        job.state = job.score = ""


def to_fields(reply: Reply) -> dict[str, str]:
    """Decode an HGETALL reply. Return an empty dict if the key is not a hash."""
    if not isinstance(reply, tuple):
        return {}
    try:
        texts = map(bytes.decode, reply)
        return dict(zip(texts, texts, strict=True))
    except UnicodeDecodeError:
        escaped = map(to_text, as_byte_strings(reply))
        return dict(zip(escaped, escaped, strict=True))


def _add_parts(conn: RedisConnection, groups: Sequence[Sequence[DecodedJob]]) -> None:
    """Add logs and children to the jobs.

    `dependencies` is read first so that a child finishing concurrently is not missed.
    """
    for names in (("dependencies",), ("logs", *layout.FINISHED_CHILD_SUFFIXES)):
        searches = [(name, group) for name in names for group in groups]
        counts = execute_pipeline(
            conn, [_build_exists_command(group, [name]) for name, group in searches]
        )
        candidates = [(name, job) for name, group in compress(searches, counts) for job in group]
        kinds = execute_pipeline(
            conn, [("TYPE", job.key + EXTRA_KEY_SUFFIXES[name]) for name, job in candidates]
        )
        owners: dict[str, list[DecodedJob]] = {name: [] for name in names}
        for (name, job), kind in zip(candidates, kinds, strict=True):
            if kind == PART_TYPES[name].encode():
                owners[name].append(job)
        for name, jobs in owners.items():
            _add_part(conn, name, jobs)
    for job in chain(*groups):
        if children := job.parts.get("dependencies"):
            ended = {
                *chain(*(job.parts.get(name, ())[::2] for name in layout.FINISHED_CHILD_SUFFIXES))
            }
            job.parts["dependencies"] = [child for child in children if child not in ended]


def _add_part(conn: RedisConnection, name: str, jobs: Sequence[DecodedJob]) -> None:
    kind = PART_TYPES[name]
    contents = read_keys(conn, kind, [job.key + EXTRA_KEY_SUFFIXES[name] for job in jobs])
    for job, values in zip(jobs, contents, strict=True):
        # A hash with `opts` is another job, whose id happens to end in this suffix.
        if values and not (kind == "hash" and "opts" in values[::2]):
            job.parts[name] = values


def _add_deduplication(conn: RedisConnection, jobs: Sequence[DecodedJob]) -> None:
    reads = (("GET", b"de:"), ("PTTL", b"de:"), ("HGETALL", b"dn:"))
    names = [(job.base, to_bytes(job.fields["deid"])) for job in jobs]
    replies = iter(
        execute_pipeline(
            conn,
            (
                (command_name, base + part + name)
                for base, name in names
                for command_name, part in reads
            ),
        )
    )
    for job, owner, ttl, next_job in zip(jobs, replies, replies, replies, strict=True):
        if owner == job.id and ttl != -2:  # noqa: PLR2004  PTTL: the key has just expired
            expires = str(ttl_to_expiry_ms(ttl) or -1)
            job.parts[DEDUPLICATION] = [
                job.fields["deid"],
                expires,
                *map(to_text, as_byte_strings(next_job)),
            ]


def read_locks(
    conn: RedisConnection, ids: Mapping[Queue, Collection[str]]
) -> Iterator[tuple[Queue, str, str]]:
    """Yield the queue, ID and lock token of each job whose lock can be read."""
    commands: dict[Queue, Command] = {
        queue: ("MGET", *(queue.key(to_bytes(f"{job}:lock")) for job in jobs))
        for queue, jobs in ids.items()
        if jobs
    }
    replies = budget.call_all(conn, [*commands.values()]) if commands else ()
    for queue, reply in zip(commands, replies, strict=True):
        for job, token in zip(ids[queue], as_array(reply), strict=False):
            if isinstance(token, bytes):
                yield queue, job, to_text(token)


def _add_expiries(conn: RedisConnection, queue: Queue, jobs: Sequence[DecodedJob]) -> None:
    """Add the expiry times of job keys. BullMQ sets none, but some applications do."""
    keys = [
        (job, suffix)
        for job in jobs
        for suffix in (
            b"",
            *(EXTRA_KEY_SUFFIXES[name] for name in job.parts if name in EXTRA_KEY_SUFFIXES),
        )
    ]
    replies = execute_pipeline(conn, [("PTTL", queue.key(job.id + suffix)) for job, suffix in keys])
    for (job, suffix), ttl in zip(keys, replies, strict=True):
        if expires := ttl_to_expiry_ms(ttl):
            job.parts.setdefault("expiries", []).extend((to_text(suffix), str(expires)))


def ttl_to_expiry_ms(left: Reply) -> int | None:
    """Convert a PTTL reply to Unix milliseconds, or None if the key does not expire."""
    return time.time_ns() // 1_000_000 + left if isinstance(left, int) and left >= 0 else None


def read_keys(conn: RedisConnection, kind: RedisType, keys: Sequence[bytes]) -> Iterator[list[str]]:
    """Yield the content of each list, set, hash or sorted set, which is read in pages."""
    for start in range(0, len(keys), PAGES_PER_PIPELINE):
        batch = keys[start : start + PAGES_PER_PIPELINE]
        commands = [_build_page_command(kind, key, 0) for key in batch]
        replies = budget.call_all(conn, commands, is_divisible=True)
        for key, command, first in zip(batch, commands, replies, strict=True):
            if first is budget.REPLY_TOO_LARGE and kind in ("list", "hash"):
                pages = (
                    _read_large_log(conn, key) if kind == "list" else _read_large_hash(conn, key)
                )
            else:
                pages = _iter_pages(conn, kind, key, check_reply(command, first))
            values = [*map(to_text, chain.from_iterable(pages))]
            if kind == "set":  # the SCAN commands may return duplicates
                values = [*dict.fromkeys(values)]
            elif kind != "list":
                values = [*chain(*dict(zip(values[::2], values[1::2], strict=True)).items())]
            yield values


def _read_large_log(conn: RedisConnection, key: bytes) -> Iterator[Sequence[bytes]]:
    position = 0
    has_more = True
    while has_more:
        lines, has_more = ranges.read_first_page(conn, _build_page_command("list", key, position))
        position += len(lines)
        yield as_byte_strings(lines)


def _read_large_hash(conn: RedisConnection, key: bytes) -> Iterator[Sequence[bytes]]:
    if (
        as_int(execute_pipeline(conn, [("HLEN", key)])[0]) * budget.ENTRY_BYTES
        > budget.reply_limits(conn).item
    ):
        raise ReplyTooLargeError(("HKEYS", key))
    names = as_byte_strings(execute_pipeline(conn, [("HKEYS", key)])[0])
    for name, value in zip(
        names, execute_pipeline(conn, [("HGET", key, name) for name in names]), strict=True
    ):
        if isinstance(value, bytes):
            yield name, value


def _build_page_command(kind: RedisType, key: bytes, cursor: int) -> Command:
    if kind == "list":
        return ("LRANGE", key, cursor, cursor + PAGE_SIZE - 1)
    return (_SCAN_COMMANDS[kind], key, str(cursor), "COUNT", PAGE_SIZE)


def _iter_pages(
    conn: RedisConnection, kind: RedisType, key: bytes, reply: Reply
) -> Iterator[Sequence[bytes]]:
    cursor = 0
    while isinstance(reply, tuple):
        if kind == "list":
            yield as_byte_strings(reply)
            cursor = cursor + PAGE_SIZE if len(reply) == PAGE_SIZE else 0
        else:
            yield as_byte_strings(reply[1])
            cursor = int(as_byte_strings(reply[:1])[0])
        if not cursor:
            return
        (reply,) = execute_pipeline(
            conn, [_build_page_command(kind, key, cursor)], measure=False
        )  # the whole key fits


def scan_state_ids(
    conn: RedisConnection, queue: Queue, skipped_states: Container[str]
) -> Iterator[Sequence[bytes]]:
    """Yield the IDs in a queue's lists and sets in pages, possibly with duplicates."""
    for state in reversed(STATES):  # follow the direction in which jobs move
        if state.name in skipped_states:
            continue
        if state.count == "LLEN":
            yield from ListScanner(conn, queue.key(state.part))
        else:
            yield from scan_members(conn, queue.key(state.part.encode()))


def scan_members(conn: RedisConnection, key: bytes) -> Iterator[Sequence[bytes]]:
    """Yield the members of a sorted set in pages, possibly with duplicates."""
    (first,) = execute_pipeline(conn, [_build_page_command("zset", key, 0)])
    return (page[::2] for page in _iter_pages(conn, "zset", key, first))
