"""Searches all databases and masters for queues, and reports the search coverage.

Sampling keys finds the queues with many jobs. SCAN then iterates over all keys until the time
limit. If it does not finish, active queues are added based on worker connection names.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, groupby

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import known_queues, queues
from sturdis.access.bullmq.known_queues import KnownQueues, NodeQueueCache
from sturdis.access.bullmq.queues import (
    SNAPSHOT_BATCH_SIZE,
    FoundQueues,
    QueueCandidates,
    WorkerConnection,
)
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import (
    DEFAULT_SCAN_COUNT,
    RedisConnection,
    RefusedError,
    info,
    parse_info_reply,
)
from sturdis.access.redis.masters import Masters
from sturdis.errors import TargetError
from sturdis.model.bullmq import queues as bullmq
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.facts import Unavailable
from sturdis.model.replies import (
    Command,
    ErrorReply,
    Reply,
    as_byte_strings,
    as_int,
    as_text,
    get_int_field,
    parse_subfields,
)

SAMPLE_SIZE = 500
"""Size of a database's initial key sample, which reveals the queues with many jobs."""

MAX_SCAN_COUNT = 10_000
"""Maximum SCAN COUNT. One call blocks for about 4 ms, under the default slow log threshold."""

KEYS_PER_SCAN = 5_000
"""SCAN COUNT for a one-time search, if the reply fits in memory. One call blocks for about 2 ms."""

SCAN_KEYS_PER_SECOND = 2_000_000
"""Approximate throughput of SCAN with a MATCH pattern."""

DATABASE_BATCH_SIZE = 16
"""Number of databases scanned per round trip."""

QUICK_SEARCH_SECONDS = 1.5
"""Time limit for each phase (scan and read) of a search used for name suggestions."""

Progress = Callable[[SearchCoverage], None]
"""Called after each SCAN step with the coverage so far."""


class NameSearchResult(Struct, frozen=True):
    """The candidate queue names found on a server."""

    databases: Mapping[int | None, QueueCandidates]
    """Candidates by database, merged across cluster masters.

    The connection's default database comes first, with the key None."""
    coverage: SearchCoverage


class QueueSearchResult(Struct, frozen=True):
    """The queues found on a server."""

    databases: tuple[FoundQueues, ...]
    """Per-database results, merged across cluster masters, with the default database first."""
    coverage: SearchCoverage
    is_glance: bool = False
    """Whether this is a quick refresh of an earlier search, with no key sampling."""

    @property
    def queues(self) -> tuple[QueueSnapshot, ...]:
        """The queues of all databases."""
        return tuple(snapshot for database in self.databases for snapshot in database.queues)


def search_queues(
    conn: RedisConnection,
    *,
    sample: int = 1,
    seconds: float = math.inf,
    look_seconds: float = math.inf,
    late_ms: int = 0,
    one_node: bool = False,
    progress: Progress | None = None,
    known: KnownQueues | None = None,
    least_step: int = 0,
) -> QueueSearchResult:
    """Find and read the queues in all databases, and on all masters if `conn` is in a cluster.

    Args:
        conn: The connection, with its default database selected.
        sample: The number of keys to sample per database.
        seconds: Total time limit for scanning all databases and masters.
        look_seconds: Approximate time limit for reading the discovered queues.
        late_ms: Same as in `queues.snapshot_queues`.
        one_node: Search only this cluster node.
        progress: Called with the coverage after each scan step.
        known: Cached results of earlier searches. Only used with `one_node`.
        least_step: The minimum number of keys per SCAN call. Ignored with `known`.

    Raises:
        RefusedError: The user lacks permission to list or read keys.
        TargetError: The server does not respond. With multiple masters, an
            unresponsive master is reported as a coverage gap instead.
    """
    cache = known.get_node_cache(conn) if known and one_node else None
    if (
        known
        and cache
        and not known.is_survey
        and (quick_result := _refresh_known_queues(conn, cache, known.late_ms))
    ):
        return quick_result
    with Masters(conn, one_node=one_node) as masters:
        if cache:
            name_search = _search_incrementally(
                masters, cache, min(sample, known_queues.SAMPLE_SIZE), seconds
            )
        else:
            name_search = search_names(
                masters, sample=sample, seconds=seconds, progress=progress, least_step=least_step
            )
        result = _read_databases(masters, name_search, look_seconds, late_ms)
        if cache:
            cache.update_queues(result.databases)
            cache.is_complete = result.coverage.is_complete
        return result


def _read_databases(
    masters: Masters, name_search: NameSearchResult, seconds: float, late_ms: int
) -> QueueSearchResult:
    """Read the discovered queues, stopping after roughly `seconds`."""
    deadline = time.monotonic() + seconds
    databases = tuple(
        _read_database(masters, db, found_names, deadline=deadline, late_ms=late_ms)
        for db, found_names in name_search.databases.items()
    )
    unread = sum(len(database.left_out) for database in databases)
    return QueueSearchResult(
        databases, update_coverage(name_search.coverage, masters, unread=unread)
    )


def _refresh_known_queues(
    conn: RedisConnection, known: NodeQueueCache, late_ms: int
) -> QueueSearchResult | None:
    """Cheaply re-read the known queues, or return None if a full search is needed."""
    if not known.is_complete:
        return None
    if known.latest is None:
        known.is_complete = False  # until the quick scan succeeds
        if isinstance(keyspace := info(conn, "keyspace"), Unavailable):
            return None
        sizes = parse_database_sizes(keyspace)
        sizes_by_db: dict[int | None, int] = {None: sizes.pop(conn.db, 0)}
        sizes_by_db.update(sizes.items())
        try:
            latest = known.quick_scan(conn, sizes_by_db, late_ms)
        except RefusedError:
            return None
        if any(database.searched < database.total for database in latest):
            return None
        known.latest = latest
        known.is_complete = True
    keys = sum(database.total for database in known.latest)
    databases = len(known.latest)
    coverage = SearchCoverage(
        keys=keys, keys_searched=keys, databases=databases, databases_searched=databases
    )
    return QueueSearchResult(known.latest, coverage, is_glance=True)


def _search_incrementally(
    masters: Masters, known: NodeQueueCache, sample: int, seconds: float
) -> NameSearchResult:
    """Search one node, adding the queues and the coverage that earlier searches cached."""
    name_search = search_names(masters, sample=sample, seconds=seconds if known.is_new else 0)
    databases = {
        db: known.extend(masters.entry, db, names) for db, names in name_search.databases.items()
    }
    coverage = replace(
        name_search.coverage,
        keys_searched=sum(names.searched for names in databases.values()),
        databases_searched=sum(names.searched >= names.total for names in databases.values()),
    )
    return NameSearchResult(databases, coverage)


def quick_search(conn: RedisConnection) -> QueueSearchResult:
    """Run `search_queues` with the short `QUICK_SEARCH_SECONDS` time limit."""
    return search_queues(
        conn, sample=100, seconds=QUICK_SEARCH_SECONDS, look_seconds=QUICK_SEARCH_SECONDS
    )


def list_workers(masters: Masters) -> list[WorkerConnection] | None:
    """Return the worker connections, or None if they cannot be listed, as on a replica.

    A cluster client may connect to every master, so each name is counted only on the master where
    it has the most connections.
    """
    by_name: dict[str, list[WorkerConnection]] = {}
    if masters.is_replica:
        return None
    for conn in masters.conns.values():
        try:
            connections = sorted(
                queues.list_worker_connections(conn), key=lambda worker: worker.name
            )
        except (RefusedError, TargetError):
            return None
        for name, group in groupby(connections, key=lambda worker: worker.name):
            by_name[name] = max(by_name.get(name, []), list(group), key=len)
    return [*chain(*by_name.values())]


def update_coverage(
    coverage: SearchCoverage, masters: Masters, *, unread: int = 0
) -> SearchCoverage:
    """Return `coverage` with the failed masters and the `unread` queue count added."""
    return replace(
        coverage,
        nodes=masters.count,
        nodes_searched=len(masters.conns),
        has_unlisted_nodes=masters.unlisted > 0,
        unread=coverage.unread + unread,
        failures=tuple(dict.fromkeys((*coverage.failures, *masters.failures.values()))),
    )


def _read_database(
    masters: Masters, db: int | None, found_names: QueueCandidates, deadline: float, late_ms: int
) -> FoundQueues:
    snapshots: list[QueueSnapshot] = []
    unread = set(found_names.names)
    for name, names in masters.split(found_names.names).items():
        for start in range(0, len(names), SNAPSHOT_BATCH_SIZE):
            if name not in masters.conns or time.monotonic() >= deadline:
                break
            with masters.use_master(name) as conn, keyspace.using_database(conn, db):
                batch = names[start : start + SNAPSHOT_BATCH_SIZE]
                snapshots += queues.snapshot_queues(
                    conn, batch, late_ms=late_ms, are_likely=found_names.guessed.isdisjoint(batch)
                )
                unread.difference_update(batch)
    snapshots.sort(key=lambda snapshot: (snapshot.queue.prefix, snapshot.queue.name))
    return FoundQueues(
        db=db,
        queues=tuple(snapshots),
        sample=found_names.sample,
        total=found_names.total,
        searched=found_names.searched,
        left_out=frozenset(unread),
    )


@dataclass
class _Scan:
    """SCAN progress for one database on one master."""

    db: int | None
    total: int
    any_bytes: bool
    cursor: bytes | None = None
    """The SCAN cursor, or None before the first call."""
    examined: int = 0
    sample: tuple[bytes, ...] = ()
    names: set[Queue] = field(default_factory=set)
    guessed: set[Queue] = field(default_factory=set)
    """Queue names inferred from sampled keys."""
    refusal: str = ""

    @property
    def is_done(self) -> bool:
        return self.cursor == b"0"

    @property
    def searched(self) -> int:
        return self.total if self.is_done else min(self.examined, self.total - 1)

    def build_commands(self, sample: int, step: int) -> list[Command]:
        if self.cursor is None:
            return [("DBSIZE",), ("SCAN", 0, "COUNT", sample)]
        return [("SCAN", self.cursor, "MATCH", bullmq.QUEUE_SCAN_PATTERN, "COUNT", step)]

    def advance(self, replies: Sequence[Reply], sample: int, step: int) -> None:
        """Update the scan from the replies to `build_commands`."""
        match replies[-1]:
            case (bytes() as cursor, batch):
                pass
            case unexpected:  # Treating it as the end would claim a complete search.
                raise RefusedError(f"unexpected reply to SCAN: {as_text(unexpected)[:40]!r}")
        keys = as_byte_strings(batch)
        candidates = (bullmq.queue_from_key(key, self.db, any_bytes=self.any_bytes) for key in keys)
        self.names.update(filter(None, candidates))
        if self.cursor is None:
            self.total, self.sample, step = as_int(replies[0]), keys[: 2 * sample], len(keys)
            self.guessed.update(
                chain(*(bullmq.iter_candidate_queues(key, self.db) for key in self.sample))
            )
        self.cursor = cursor
        self.examined += step
        self.total = max(self.total, not self.is_done)


class _NodeSearch:
    """Searches a single master, one round trip at a time. The constructor samples the keys."""

    def __init__(
        self,
        conn: RedisConnection,
        sample: int,
        *,
        own_db_only: bool,
        any_bytes: bool,
        least_step: int = 0,
    ) -> None:
        self._conn = conn
        self._sample = sample
        self._least_step = least_step
        self.failures: list[str] = []
        own_scan = _Scan(None, 1, any_bytes)
        commands = own_scan.build_commands(sample, 0)
        keyspace_reply, *replies = conn.call_all([("INFO", "keyspace"), *commands])
        self._record_replies(own_scan, commands, replies, 0)
        keyspace = parse_info_reply(keyspace_reply)
        if isinstance(keyspace, Unavailable) and not own_db_only:
            self.failures.append(f"cannot list the other databases: {keyspace.reason}")
        sizes = {} if isinstance(keyspace, Unavailable) else parse_database_sizes(keyspace)
        sizes.pop(conn.db, None)
        self.scans = {conn.db: own_scan}
        if sizes and not own_db_only:
            other_scans = {db: _Scan(db, max(1, size), any_bytes) for db, size in sizes.items()}
            self.scans |= other_scans
            self._advance([*other_scans.values()][: DATABASE_BATCH_SIZE - 1])

    def add_worker_queues(self, is_here: Callable[[Queue], bool]) -> None:
        """Add queues that SCAN may have missed, based on worker connection names."""
        try:
            connections = queues.list_worker_connections(self._conn)
        except RefusedError:
            return
        for scan in self.pending:
            db = self._conn.db if scan.db is None else scan.db
            candidates = (
                bullmq.queues_from_client_name(worker.name, scan.db)
                for worker in connections
                if worker.db == db
            )
            names = [*filter(is_here, set(chain(*candidates)) - scan.names)]
            # Any client can use such a name, and this user might lack access to the corresponding
            # keys.
            commands: list[Command] = [
                ("EXISTS", queue.key("meta"), queue.key("id")) for queue in names
            ]
            replies = self._conn.call_all(_wrap_with_select(scan.db, self._conn.db, commands))
            key_counts = zip(names, replies if scan.db is None else replies[1:-1], strict=True)
            scan.names.update(name for name, keys in key_counts if as_int(keys))

    @property
    def pending(self) -> list[_Scan]:
        """The databases still to be searched, with unsampled databases first."""
        scans = (scan for scan in self.scans.values() if not (scan.is_done or scan.refusal))
        return sorted(scans, key=lambda scan: scan.cursor is not None)

    def step(self) -> None:
        """Advance several databases in one round trip.

        Raises:
            RefusedError: The user lacks permission to list keys in the default database.
        """
        self._advance(self.pending[:DATABASE_BATCH_SIZE])

    def _advance(self, scans: Sequence[_Scan]) -> None:
        conn = self._conn
        step = max(
            1, max(choose_scan_count(conn.round_trip_seconds), self._least_step) // len(scans)
        )
        batches = [
            _wrap_with_select(scan.db, conn.db, scan.build_commands(self._sample, step))
            for scan in scans
        ]
        replies = iter(conn.call_all([*chain(*batches)]))
        for scan, batch in zip(scans, batches, strict=True):
            self._record_replies(scan, batch, [next(replies) for _command in batch], step)

    def _record_replies(
        self, scan: _Scan, commands: Sequence[Command], replies: Sequence[Reply], step: int
    ) -> None:
        if refusal := next(_iter_error_messages(commands, replies), ""):
            if scan.db is None:
                raise RefusedError(refusal)
            scan.refusal = refusal
            self.failures.append(f"database {scan.db}: {refusal}")
        else:
            scan.advance(replies if scan.db is None else replies[1:-1], self._sample, step)


def choose_scan_count(round_trip: float) -> int:
    """Choose SCAN's COUNT from the round-trip seconds. Higher latency gives larger batches."""
    return min(max(DEFAULT_SCAN_COUNT, round(round_trip * SCAN_KEYS_PER_SECOND)), MAX_SCAN_COUNT)


def parse_database_sizes(keyspace: Mapping[str, str]) -> dict[int, int]:
    """Parse the per-database key counts from INFO fields."""
    lines = ((name.removeprefix("db"), parse_subfields(line)) for name, line in keyspace.items())
    return {int(db): get_int_field(fields, "keys") for db, fields in lines if db.isdecimal()}


def _wrap_with_select(db: int | None, own_db: int, commands: list[Command]) -> list[Command]:
    return commands if db is None else [("SELECT", db), *commands, ("SELECT", own_db)]


def _iter_error_messages(commands: Sequence[Command], replies: Sequence[Reply]) -> Iterator[str]:
    for command, reply in zip(commands, replies, strict=True):
        if isinstance(reply, ErrorReply):
            yield f"the server rejected {command[0]!s}: {reply.text}"


def search_names(
    masters: Masters,
    *,
    sample: int = 1,
    seconds: float = math.inf,
    own_db_only: bool = False,
    progress: Progress | None = None,
    any_bytes: bool = False,
    least_step: int = 0,
) -> NameSearchResult:
    """Find candidate queue names. See `search_queues` for arguments and errors.

    `own_db_only` limits the search to the connection's database. `any_bytes` includes names that
    are not valid UTF-8. `least_step` is the minimum number of keys per SCAN call.
    """
    nodes: dict[str, _NodeSearch] = {}
    for name in tuple(masters.conns):
        with masters.use_master(name) as conn:
            nodes[name] = _NodeSearch(
                conn, sample, own_db_only=own_db_only, any_bytes=any_bytes, least_step=least_step
            )
    end = time.monotonic() + seconds
    has_walked = False
    while pending := [name for name in masters.conns if nodes[name].pending]:
        if has_walked and time.monotonic() >= end:
            break
        for name in pending:
            with masters.use_master(name):
                nodes[name].step()
        has_walked = True
        if progress:
            progress(_compute_coverage(nodes, masters))
    for name in pending:
        with masters.use_master(name):
            nodes[name].add_worker_queues(partial(masters.owns_queue, name))
    databases = {db: _merge_scans(scans) for db, scans in _group_by_database(nodes).items()}
    return NameSearchResult(databases, _compute_coverage(nodes, masters))


def _group_by_database(nodes: Mapping[str, _NodeSearch]) -> dict[int | None, list[_Scan]]:
    by_db: dict[int | None, list[_Scan]] = {None: []}
    for scan in chain(*(node.scans.values() for node in nodes.values())):
        by_db.setdefault(scan.db, []).append(scan)
    return {db: scans for db, scans in by_db.items() if not any(member.refusal for member in scans)}


def _merge_scans(scans: Sequence[_Scan]) -> QueueCandidates:
    names = {name for scan in scans for name in scan.names}
    guessed = frozenset(name for scan in scans for name in scan.guessed) - names
    # Estimates assume a uniform sample, so each master contributes the same fraction of its keys.
    share = min((len(scan.sample) / scan.total for scan in scans if scan.sample), default=0)
    return QueueCandidates(
        tuple(sorted(names | guessed, key=lambda queue: (queue.prefix, queue.name))),
        tuple(key for scan in scans for key in scan.sample[: math.ceil(share * scan.total)]),
        total=sum(scan.total for scan in scans),
        searched=sum(scan.searched for scan in scans),
        guessed=guessed,
    )


def _compute_coverage(nodes: Mapping[str, _NodeSearch], masters: Masters) -> SearchCoverage:
    scans = [scan for node in nodes.values() for scan in node.scans.values()]
    databases = {None, *(scan.db for scan in scans)}
    searched = SearchCoverage(
        keys=sum(scan.total for scan in scans),
        keys_searched=sum(scan.searched for scan in scans),
        databases=len(databases),
        databases_searched=len(databases - {scan.db for scan in scans if not scan.is_done}),
        failures=tuple(chain(*(node.failures for node in nodes.values()))),
    )
    return update_coverage(searched, masters)
