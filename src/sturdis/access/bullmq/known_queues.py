"""Caches a target's queues between searches, so that a repeated search has a fixed cost.

Only the first search scans all keys. Later ones are mostly quick scans, which re-read the known
queues and scan one slice of the keys. See docs/decisions/monitoring.md#rounds.

A round is one periodic check of the server. A survey is a round that also samples keys and reads
every queue in full.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from sturdis.access.bullmq import queues
from sturdis.access.bullmq.queues import FoundQueues, QueueCandidates
from sturdis.access.bullmq.snapshot_reader import QuickSnapshotReader
from sturdis.access.redis.client import DEFAULT_SCAN_COUNT, RedisConnection, execute_pipeline, info
from sturdis.access.redis.keyspace import using_database
from sturdis.model.bullmq import queues as bullmq
from sturdis.model.bullmq.queues import MemoryShare, Queue
from sturdis.model.facts import ColocatedServer, KeySample, NotVisible, Unavailable
from sturdis.model.replies import ErrorReply, as_byte_strings
from sturdis.model.slots import extract_hash_tag

SAMPLE_SIZE = 200
"""Number of keys sampled per database in a repeated search."""

SCAN_SLICE_SIZE = 10_000
"""Number of keys scanned per database in a repeated search. The next one resumes from there."""

QUICK_SCAN_COUNT = 5_000
"""SCAN COUNT for a quick scan, which runs only once per check and so covers two slices."""

RECHECK_AFTER_SCANS = 10
"""Number of quick scans after which a rejected queue name is checked again."""


@dataclass
class _Database:
    queues: set[Queue] = field(default_factory=set)
    cursor: bytes = b"0"
    is_searched: bool = False
    """Whether SCAN has completed at least one full pass over the database."""
    rejected: set[Queue] = field(default_factory=set)


class NodeQueueCache:
    """Cache of one master's known queues and the measurements from the last full scan."""

    def __init__(self, *, is_node: bool = False) -> None:
        self._databases: dict[int | None, _Database] = {}
        self._is_node = is_node
        self._snapshot_reader = QuickSnapshotReader()
        self._quick_scan_count = 0
        self.is_complete = False
        """Whether the last full scan read all queues, so that a quick scan is sufficient."""
        self.latest: tuple[FoundQueues, ...] | None = None
        """Cached result of the current check's quick scan, or None if it has not run yet."""
        self.settings: tuple[str, ...] = ()
        """Names of the settings that the server has returned from CONFIG GET."""
        self.takes_many_settings = True
        self.neighbours: dict[tuple[int, str], tuple[ColocatedServer, ...] | NotVisible] = {}
        """Cached neighbouring servers, by the server's pid and a configuration file."""
        self.key_sample: KeySample | Unavailable | None = None
        self.event_bytes: Mapping[Queue, float] = {}
        """The mean size of an event in each queue, in bytes."""
        self.shares: Sequence[MemoryShare] | Unavailable = ()

    def quick_scan(
        self, conn: RedisConnection, sizes: Mapping[int | None, int], late_ms: int
    ) -> tuple[FoundQueues, ...]:
        """Re-read the known queues and scan a slice of the keys for new ones.

        `sizes` maps each database to its key count.

        Raises:
            RefusedError: The user lacks permission to list or read keys.
        """
        self._quick_scan_count += 1
        # In a Redis Cluster a worker may be connected to a node that does not have its queue.
        should_list_workers = max(sizes.values()) > 2 * SCAN_SLICE_SIZE and not self._is_node
        workers = queues.list_worker_connections(conn) if should_list_workers else []
        databases = []
        for db, size in sizes.items():
            cache = self._databases.setdefault(db, _Database())
            if self._quick_scan_count % RECHECK_AFTER_SCANS == 0:
                cache.rejected.clear()
            number = conn.db if db is None else db
            worker_queues = (
                bullmq.queues_from_client_name(worker.name, db)
                for worker in workers
                if worker.db == number
            )
            with using_database(conn, db):
                candidates = _scan_next_slice(
                    conn, db, cache, step=QUICK_SCAN_COUNT, keys_walked=2 * SCAN_SLICE_SIZE
                ).union(*worker_queues)
                new = candidates - cache.queues - cache.rejected
                snapshots = self._snapshot_reader.read_snapshots(conn, [*cache.queues], late_ms)
                snapshots += queues.snapshot_queues(conn, [*new], late_ms=late_ms)
            cache.queues = {snapshot.queue for snapshot in snapshots}
            cache.rejected |= new - cache.queues
            snapshots.sort(key=lambda snapshot: (snapshot.queue.prefix, snapshot.queue.name))
            searched = size if cache.is_searched else min(size, 2 * SCAN_SLICE_SIZE)
            databases.append(
                FoundQueues(
                    db=db, queues=tuple(snapshots), sample=(), total=size, searched=searched
                )
            )
        self._snapshot_reader.keep_only(
            set().union(*(database.queues for database in self._databases.values()))
        )
        return tuple(databases)

    @property
    def is_new(self) -> bool:
        """Whether this master has never been searched for queues."""
        return not self._databases

    def extend(
        self, conn: RedisConnection, db: int | None, found: QueueCandidates
    ) -> QueueCandidates:
        """Add the cached queues, and those in the next SCAN slice, to a partial search result.

        Raises:
            RefusedError: The user lacks permission to list keys.
        """
        cache = self._databases.setdefault(db, _Database())
        if found.searched >= found.total:
            cache.is_searched = True
            return found
        if self._is_node:
            cache.queues -= _find_moved_queues(conn, cache.queues)
        with using_database(conn, db):
            extra_queues = cache.queues | _scan_next_slice(conn, db, cache)
        return found._replace(
            names=tuple(
                sorted(
                    extra_queues.union(found.names), key=lambda queue: (queue.prefix, queue.name)
                )
            ),
            searched=found.total if cache.is_searched else found.searched,
            guessed=found.guessed - extra_queues,
        )

    def update_queues(self, databases: Iterable[FoundQueues]) -> None:
        """Replace the cached names with the queues that the search confirmed."""
        for database in databases:
            cache = self._databases.setdefault(database.db, _Database())
            cache.queues = {snapshot.queue for snapshot in database.queues} | database.left_out


def _find_moved_queues(conn: RedisConnection, known: Collection[Queue]) -> set[Queue]:
    """Return the queues whose slot has left a cluster node. Reading them there would fail."""
    tagged = [queue for queue in known if extract_hash_tag(queue.base)]
    replies = conn.call_all([("EXISTS", queue.key("id")) for queue in tagged]) if tagged else ()
    pairs = zip(tagged, replies, strict=True)
    return {queue for queue, reply in pairs if isinstance(reply, ErrorReply) and reply.is_redirect}


def _scan_next_slice(
    conn: RedisConnection,
    db: int | None,
    cache: _Database,
    step: int = DEFAULT_SCAN_COUNT,
    keys_walked: int = SCAN_SLICE_SIZE,
) -> set[Queue]:
    names: set[Queue] = set()
    for _step in range(keys_walked // step):
        (reply,) = execute_pipeline(
            conn, [("SCAN", cache.cursor, "MATCH", bullmq.QUEUE_SCAN_PATTERN, "COUNT", step)]
        )
        match reply:
            case (bytes() as cursor, keys):
                names.update(
                    filter(None, (bullmq.queue_from_key(key, db) for key in as_byte_strings(keys)))
                )
                cache.cursor = cursor
                if cursor == b"0":
                    cache.is_searched = True
                    break
    return names


class KnownQueues:
    """A per-master cache of previously discovered queues.

    Args:
        late_ms: Same as in `queues.snapshot_queues`. All searches in a round share
            one quick scan.
    """

    def __init__(self, late_ms: int = 0) -> None:
        self.late_ms = late_ms
        self._nodes: dict[str, NodeQueueCache] = {}
        self._by_address: dict[str, NodeQueueCache] = {}
        self.is_survey = True
        """Whether the current check samples keys and re-reads every queue in full."""

    def start_check(self, *, is_survey: bool) -> None:
        """Clear the cached snapshots, and also the cached settings before a full scan."""
        self.is_survey = is_survey
        if is_survey:
            self._by_address.clear()
        for node in self._nodes.values():
            node.latest = None
            if is_survey:
                node.settings = ()
                node.takes_many_settings = True
                node.neighbours.clear()

    def get_node_cache(self, conn: RedisConnection) -> NodeQueueCache:
        """Return the cache for one master. Outside a cluster, it survives a change of address."""
        address = str(conn.address)
        if address not in self._by_address:
            fields = info(conn, "cluster")
            is_node = not isinstance(fields, Unavailable) and fields.get("cluster_enabled") == "1"
            node = self._nodes.setdefault(
                address if is_node else "", NodeQueueCache(is_node=is_node)
            )
            self._by_address[address] = node
        return self._by_address[address]
