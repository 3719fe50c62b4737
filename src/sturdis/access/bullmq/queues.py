"""Reads BullMQ's queues on one server. A snapshot of a queue takes about 20 short commands."""

import time
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from itertools import chain, islice
from types import MappingProxyType
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import events
from sturdis.access.redis.client import (
    DEFAULT_SCAN_COUNT,
    Connection,
    RedisConnection,
    RefusedError,
    execute_batches,
    execute_pipeline,
    scan_batches,
)
from sturdis.access.redis.fallbacks import key_sizes
from sturdis.access.redis.keyspace import list_databases, using_database
from sturdis.model.bullmq import layout, queues
from sturdis.model.bullmq.keys import JOB_FIELDS, STATES, KeyRole, common_prefix
from sturdis.model.bullmq.queues import (
    WORKER_BLOCKING_COMMANDS,
    Queue,
    QueueSnapshot,
    may_wait_for_jobs,
)
from sturdis.model.replies import (
    CLIENT_NAME,
    Command,
    Reply,
    as_byte_strings,
    as_int,
    as_text,
    get_int_field,
    parse_subfields,
)

SNAPSHOT_BATCH_SIZE = 500
"""Number of queues that are read in one batch, between checks of the time limit."""

MAX_JOBS_PROBED = 1_000
"""Maximum number of known job hashes read to decide whether a name is a queue."""


class QueueCandidates(NamedTuple):
    """Candidate queue names found in a database, with a sample of its keys."""

    names: tuple[Queue, ...]
    """Sorted by prefix, then by name."""
    sample: tuple[bytes, ...]
    total: int
    """Total number of keys in the database."""
    searched: int
    """Number of keys searched before the time limit."""
    guessed: frozenset[Queue] = frozenset()
    """Names inferred only from sampled keys. Most belong to other applications."""


class FoundQueues(Struct, frozen=True):
    """The queues of a database, and a sample of its keys."""

    db: int | None
    """The database number, or None for the connection's default database."""
    queues: tuple[QueueSnapshot, ...]
    """Sorted by name."""
    sample: tuple[bytes, ...]
    """Sampled keys in SCAN order, which is effectively random."""
    total: int
    """Total number of keys in the database."""
    searched: int
    """Number of keys searched for queues before the time limit."""
    left_out: frozenset[Queue] = frozenset()
    """Candidate queues that were skipped because of the time limit."""

    def get_non_queue_keys(self) -> list[bytes]:
        """Return the sampled keys that do not belong to any queue."""
        known = {snapshot.queue for snapshot in self.queues} | self.left_out
        return [
            key
            for key in self.sample
            if known.isdisjoint(queues.iter_candidate_queues(key, self.db))
        ]


def scan_queue_names(conn: Connection, db: int | None = None) -> Iterator[set[Queue]]:
    """Scan all keys and yield the candidate queues from each batch.

    Raises:
        RefusedError: The user lacks permission to run a command. This also applies
            to the other functions in this module.
    """
    cursor = b"0"
    while True:
        (step,) = execute_pipeline(
            conn,
            [("SCAN", cursor, "MATCH", queues.QUEUE_SCAN_PATTERN, "COUNT", DEFAULT_SCAN_COUNT)],
        )
        candidates = (queues.queue_from_key(key, db) for key in _parse_scan_keys(step))
        yield {queue for queue in candidates if queue is not None}
        cursor = step[0] if isinstance(step, tuple) and step else b"0"
        if cursor == b"0":
            return


def _list_names_blocking(conn: Connection, db: int | None) -> Iterator[set[Queue]]:
    (keys,) = execute_pipeline(conn, [("KEYS", queues.QUEUE_SCAN_PATTERN)])
    candidates = (queues.queue_from_key(key, db) for key in as_byte_strings(keys))
    yield {queue for queue in candidates if queue is not None}


def iter_queues_by_db(
    conn: RedisConnection, *, is_alone: bool = False
) -> Iterator[tuple[int, list[Queue]]]:
    """Select each database in turn and yield its number and candidate queues.

    A queue's `db` is None in database 0, regardless of the connection's own database.

    Args:
        conn: The connection.
        is_alone: Whether the server has no other clients. KEYS is then used, which blocks the
            server but takes half the time of SCAN.
    """
    for db in list_databases(conn):
        with using_database(conn, db):
            number = conn.db if db is None else db
            steps = _list_names_blocking if is_alone else scan_queue_names
            candidates = {queue for step in steps(conn, number or None) for queue in step}
            yield number, sorted(candidates, key=lambda queue: queue.base)


def _parse_scan_keys(step: Reply) -> tuple[bytes, ...]:
    """Extract the keys from a SCAN reply."""
    match step:
        case (_cursor, [*keys]):
            return tuple(key for key in keys if isinstance(key, bytes))
    return ()


def snapshot_queues(
    conn: Connection,
    names: Sequence[Queue],
    *,
    late_ms: int = 0,
    jobs: Mapping[Queue, Collection[bytes]] = MappingProxyType({}),
    are_likely: bool = False,
    known: Container[Queue] = (),
) -> list[QueueSnapshot]:
    """Return a snapshot of each queue, omitting names that turn out not to be queues.

    Args:
        conn: The connection.
        names: The candidate queues.
        late_ms: How long a delayed job must be overdue to count as due.
        jobs: Known job IDs by queue. An otherwise unconfirmed candidate is kept if
            a job hash exists for one of these IDs or for the first ID in any state.
        are_likely: Whether most candidates are known to have keys. This saves the round trip
            that rules out the others cheaply, and gives the same result.
        known: The names that were queues before. Any entry in a state confirms them, since an
            eviction can take their settings and their first jobs.
    """
    if not are_likely:
        pairs = zip(names, _count_queue_keys(conn, names), strict=True)
        names = [name for name, keys in pairs if keys or jobs.get(name)]
    due_ms = time.time_ns() // 1_000_000 - late_ms
    replies = execute_batches(
        conn, (queues.build_snapshot_commands(name, due_ms) for name in names)
    )
    snapshots = list(map(queues.parse_snapshot, names, replies))
    doubtful = [
        snapshot
        for snapshot in snapshots
        if not (
            snapshot.has_settings or (snapshot.queue in known and any(snapshot.counts.values()))
        )
    ]
    unconfirmed = _find_unconfirmed_queues(conn, doubtful)
    not_queues = set(unconfirmed) - _find_queues_with_jobs(conn, unconfirmed, jobs)
    confirmed = [
        _clear_stale_pause_note(conn, snapshot)
        for snapshot in snapshots
        if snapshot.queue not in not_queues
    ]
    return add_next_job_timestamps(conn, confirmed)


def _count_queue_keys(conn: Connection, names: Sequence[Queue]) -> Sequence[Reply]:
    parts = ("meta", "id", "meta-paused", "stalled-check", *(state.part for state in STATES))
    try:
        return execute_pipeline(conn, (("EXISTS", *map(name.key, parts)) for name in names))
    except RefusedError as error:
        if "TRYAGAIN" not in error.server_text:
            raise
        return [1] * len(names)  # a migrating slot only accepts single-key commands


def add_next_job_timestamps(
    conn: Connection, found: Sequence[QueueSnapshot]
) -> list[QueueSnapshot]:
    """Add the creation time of each queue's next job to its snapshot."""
    first = (snapshot.queue.key(job) for snapshot in found for job in snapshot.next_jobs[:1])
    added = iter(execute_pipeline(conn, (("HGET", job, "timestamp") for job in first)))
    return [
        replace(snapshot, added_ms=as_int(next(added)) or None) if snapshot.next_jobs else snapshot
        for snapshot in found
    ]


def _find_unconfirmed_queues(conn: Connection, snapshots: Sequence[QueueSnapshot]) -> list[Queue]:
    """Return the candidates with no Bull pause flag, ID counter or stalled check."""
    checked = execute_pipeline(
        conn, (("GET", snapshot.queue.key("stalled-check")) for snapshot in snapshots)
    )
    unconfirmed = []
    for snapshot, check in zip(snapshots, checked, strict=True):
        # Keys under `bull:mails:de` are deduplication IDs belonging to `bull:mails`.
        is_deduplication = "de" in snapshot.queue.base.split(":")[2:]
        if is_deduplication or not (snapshot.is_idle_bull or isinstance(check, bytes)):
            unconfirmed.append(snapshot.queue)
    return unconfirmed


def _clear_stale_pause_note(conn: Connection, snapshot: QueueSnapshot) -> QueueSnapshot:
    if snapshot.pause_note and has_pause_ended(conn, snapshot.queue, snapshot.pause_note):
        return replace(snapshot, paused_by="", pause_note=b"")
    return snapshot


# Limits the search for a resume event to twice BullMQ's default stream length.
EVENT_PAGE_SIZE = 500
MAX_EVENT_PAGES = 40


def has_pause_ended(conn: Connection, queue: Queue, note: Reply) -> bool:
    """Return whether the events show that a queue was resumed after its pause note.

    BullMQ's own `resume` leaves the note, which would then seem to explain a later pause.
    """
    pause = queues.parse_pause(note)
    if pause is None or not (start := pause.first_event):
        return False
    later_events = islice(
        events.read_range(conn, queue, verb="XRANGE", first=start, last="+"),
        EVENT_PAGE_SIZE * MAX_EVENT_PAGES,
    )
    try:
        return any(event.kind == "resumed" for event in later_events)
    except RefusedError:  # the note stays as it is
        return False


def _find_queues_with_jobs(
    conn: Connection, names: Sequence[Queue], jobs: Mapping[Queue, Collection[bytes]]
) -> set[Queue]:
    """Return the candidates that contain a job, identified by its hash fields."""
    first_entries = execute_batches(conn, (_build_state_reads(name, last=0) for name in names))
    ids = [
        (name, job)
        for name, entries in zip(names, first_entries, strict=True)
        for job in (
            *chain(*map(as_byte_strings, entries)),
            *islice(jobs.get(name, ()), MAX_JOBS_PROBED),
        )
    ]
    hashes = execute_pipeline(conn, (("HMGET", name.key(job), *JOB_FIELDS) for name, job in ids))
    pairs = zip(ids, hashes, strict=True)
    return {
        name for (name, _job), fields in pairs if len(as_byte_strings(fields)) == len(JOB_FIELDS)
    }


def _build_state_reads(name: Queue, last: int) -> list[Command]:
    """Build the commands that read each state's entries up to index `last`."""
    reads = {"LLEN": "LRANGE", "ZCARD": "ZRANGE"}
    return [(reads[state.count], name.key(state.part), 0, last) for state in STATES]


class WorkerConnection(NamedTuple):
    """A connection that may be a worker because it is named or, in Bull 3, blocks on jobs."""

    name: str
    """The connection name without BullMQ's `:w:` suffix, or empty if unnamed."""
    own_name: str
    db: int
    address: str
    age: int
    """The connection age in seconds."""
    library: str


def list_worker_connections(conn: Connection) -> list[WorkerConnection]:
    """Return worker connections and any other named connections."""
    (clients,) = execute_pipeline(conn, [("CLIENT", "LIST")])
    connections = [parse_subfields(line, between=" ") for line in as_text(clients).splitlines()]
    # Python workers and some versions of Bull also set the name on their other connections.
    with_reader = {
        (fields.get("name"), fields.get("db"))
        for fields in connections
        if fields.get("cmd", "").lower() in (*WORKER_BLOCKING_COMMANDS, "client|setname", "client")
    }
    connections = [
        fields
        for fields in connections
        if (fields.get("name"), fields.get("db")) not in with_reader
        or may_wait_for_jobs(fields.get("cmd", "").lower())
    ]
    return [
        WorkerConnection(
            *fields.get("name", "").partition(":w:")[::2],
            get_int_field(fields, "db"),
            fields.get("addr", ""),
            get_int_field(fields, "age"),
            " ".join(filter(None, (fields.get("lib-name"), fields.get("lib-ver")))),
        )
        for fields in connections
        if fields.get("name", "") not in ("", CLIENT_NAME)
        or fields.get("cmd", "").lower() in WORKER_BLOCKING_COMMANDS
    ]


def measure_events(conn: Connection, found: Sequence[QueueSnapshot]) -> tuple[QueueSnapshot, ...]:
    """Add each queue's event stream size to its snapshot."""
    sizes = key_sizes(conn, [snapshot.queue.key("events") for snapshot in found])
    pairs = zip(found, sizes, strict=True)
    return tuple(replace(snapshot, events_bytes=size) for snapshot, size in pairs)


MEMORY_USAGE_SAMPLES = 50
"""SAMPLES for MEMORY USAGE. The default of 5 misses or overrates a single large field."""


def measure_keys(conn: Connection, keys: Sequence[bytes]) -> list[int]:
    """Return the size of each key in bytes, estimated for large keys."""
    return key_sizes(conn, keys, MEMORY_USAGE_SAMPLES)


class JobIds(NamedTuple):
    """All job IDs in a queue, as bytes because corrupt IDs might not be valid text."""

    states: Mapping[str, tuple[bytes, ...]]
    """Ordered job IDs for each state, such as `wait`."""
    hashes: frozenset[bytes]
    """IDs of the jobs that have a hash."""


def read_jobs(conn: Connection, names: Sequence[Queue]) -> list[JobIds]:
    """Return all job IDs for each queue. The queues must not change during the read."""
    hashes: dict[Queue, set[bytes]] = {name: set() for name in names}
    owners = layout.KeyOwnerIndex(names)
    prefix = common_prefix([name.base for name in names])
    for keys in scan_batches(conn, "MATCH", f"{_escape_glob(prefix)}*", "TYPE", "hash"):
        ambiguous = []
        for name, suffix in filter(None, map(owners.locate, keys)):
            if layout.classify(suffix).role is KeyRole.JOB:
                hashes[name].add(suffix)
            else:  # only its fields distinguish a job from a scheduler or a parent's results
                ambiguous.append((name, suffix))
        reads = (("HMGET", name.key(suffix), *JOB_FIELDS) for name, suffix in ambiguous)
        for (name, suffix), fields in zip(ambiguous, execute_pipeline(conn, reads), strict=True):
            if len(as_byte_strings(fields)) == len(JOB_FIELDS):
                hashes[name].add(suffix)
    job_ids = []
    replies = execute_batches(conn, (_build_state_reads(name, last=-1) for name in names))
    for name, entries in zip(names, replies, strict=True):
        states = {
            state.part: as_byte_strings(ids) for state, ids in zip(STATES, entries, strict=True)
        }
        with_hash = hashes[name]
        # The scan misses a partial hash whose ID has a colon.
        unmatched = sorted(set().union(*states.values()) - with_hash)
        existing = execute_pipeline(conn, (("EXISTS", name.key(job)) for job in unmatched))
        with_hash.update(job for job, exists in zip(unmatched, existing, strict=True) if exists)
        job_ids.append(JobIds(states, frozenset(with_hash)))
    return job_ids


def _escape_glob(text: str) -> str:
    r"""Escape a name for use in a pattern: `[a]*` becomes `\[a\]\*`."""
    return "".join(f"\\{char}" if char in "*?[]\\" else char for char in text)
