"""Reads live queue state with plain commands. Requires all masters to be reachable."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import discovery, events, history, queues
from sturdis.access.bullmq.reader import to_fields
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_batches, execute_pipeline, info
from sturdis.access.redis.eviction import may_evict_jobs
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports.records import (
    ExportQueueState,
    ExportRecord,
    QueueCounters,
    ServerCounters,
)
from sturdis.data.archive.pairing import DatabasePairing, ServerIdentity, pair_databases
from sturdis.data.archive.records.losses import RESTORE_MARKERS_SUFFIX
from sturdis.errors import TargetError
from sturdis.model import slots
from sturdis.model.address import Sentinels
from sturdis.model.bullmq.keys import STATES
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.facts import Unavailable
from sturdis.model.replies import Command, Reply, as_int, as_text, get_int_field, sum_command_stats
from sturdis.model.running_command import suggest

_RESTORE_MARKERS_KEY = RESTORE_MARKERS_SUFFIX.decode()

_REPLICATION_ID_PATTERN = re.compile(r"(?!0{40})[0-9a-f]{40}")

_SIZE_COMMANDS = {
    **{state.part: state.count for state in STATES},
    "repeat": "ZCARD",
    _RESTORE_MARKERS_KEY: "HLEN",
}
"""Size commands for the keys that reveal changes with no event, such as a drain."""


class QueueFingerprint(Struct, frozen=True):
    """A cheap fingerprint of a queue. While it is unchanged, no job has moved."""

    last_event: str
    counters: Reply
    """The id and priority counters. Only the latter reveals `changePriority`."""
    settings: Mapping[str, str]
    sizes: Mapping[str, int]
    """The sizes of the non-empty keys in `_SIZE_COMMANDS`."""

    def is_continued_by(self, later: "QueueFingerprint") -> bool:
        """Return whether events cover all changes up to `later`. Restores emit no events."""
        return self.sizes.get(_RESTORE_MARKERS_KEY) == later.sizes.get(_RESTORE_MARKERS_KEY)

    def is_idle_until(self, later: "QueueFingerprint") -> bool:
        """Return whether the queue was idle until `later`. Active jobs can change silently."""
        return self == later and "active" not in self.sizes


def read_fingerprint(
    conn: RedisConnection, queue: Queue, earlier: QueueFingerprint | None = None
) -> QueueFingerprint:
    """Read a queue's fingerprint from the selected database. `earlier` saves commands."""
    filled = [*(earlier.sizes if earlier else _SIZE_COMMANDS)]
    empty = [part for part in _SIZE_COMMANDS if part not in filled]
    commands: list[Command] = [
        ("MGET", queue.key("id"), queue.key("pc")),
        ("HGETALL", queue.key("meta")),
        *((_SIZE_COMMANDS[part], queue.key(part)) for part in filled),
    ]
    if empty:
        commands.append(("EXISTS", *map(queue.key, empty)))
    last_event = events.read_last_id(conn, queue)
    counters, meta, *sizes = execute_pipeline(conn, commands)
    if empty and sizes.pop() != 0:
        sizes += execute_pipeline(conn, [(_SIZE_COMMANDS[part], queue.key(part)) for part in empty])
    size_by_part = {
        part: as_int(size) for part, size in zip((*filled, *empty), sizes, strict=False)
    }
    existing = {part: size for part, size in size_by_part.items() if size}
    return QueueFingerprint(last_event, counters, to_fields(meta), existing)


class PairedServer(Struct, frozen=True):
    """Connections to a server, and the mapping between the backup and that server."""

    masters: Masters
    pairing: DatabasePairing

    @contextmanager
    def select(self, exported: Queue) -> Iterator[tuple[RedisConnection, Queue]]:
        """Select the database for an exported queue, and yield the connection and live queue."""
        (queue,) = self._locate([exported])
        with keyspace.using_database(conn := self.masters.get_connection(queue), queue.db):
            yield conn, queue

    def get_live_name(self, exported: Queue) -> Queue:
        """Return an exported queue's name on this server, with its database."""
        db = self.pairing.get_comparison_db(exported.db or 0)
        return Queue(exported.prefix, exported.name, db or None)

    def _locate(self, names: Iterable[Queue]) -> dict[Queue, Queue]:
        """Map the name that each exported queue has on the connection to its exported name."""
        located = {}
        for name in names:
            db = self.pairing.get_comparison_db(name.db or 0)
            located[Queue(name.prefix, name.name, None if db == self.masters.entry.db else db)] = (
                name
            )
        return located

    def read_states(self, names: Iterable[Queue]) -> dict[Queue, ExportQueueState]:
        """Return the states of the exported queues that exist, under their exported names."""
        states = {}
        for conn, db, group in self.masters.group_by_location(self._locate(names)):
            master = self.masters.get_master_name(next(iter(group)))
            with keyspace.using_database(conn, db):
                for queue, state in read_states(conn, [*group], master).items():
                    states[group[queue]] = replace(state, db=group[queue].db or 0)
        return states

    def find_marked_queues(self, names: Iterable[Queue]) -> set[Queue]:
        """Return the exported queues in which a restore or a repair has left markers."""
        located = self._locate(names)
        reads = {queue: [("EXISTS", queue.key(history.HISTORY_KEY))] for queue in located}
        replies = self.masters.execute_per_queue(reads)
        return {name for queue, name in located.items() if replies[queue] == [1]}


def pair_server(
    masters: Masters,
    sentinels: Sentinels | None,
    newest: ExportRecord,
    chosen: Sequence[Queue] = (),
    known_run_ids: Sequence[str] = (),
) -> PairedServer:
    """Pair a server with the `chosen` queues, which default to the newest export's queues."""
    names = {
        *list_addresses(masters),
        *_list_sentinel_names(sentinels),
        *(known_run_ids or read_run_ids(masters)),
    }
    server = ServerIdentity(frozenset(names), masters.entry.address.explicit_db)
    databases = {queue.db or 0 for queue in chosen or newest.queue_names}
    return PairedServer(masters, pair_databases(newest.server, databases, server))


def pair_as_source(masters: Masters, newest: ExportRecord) -> PairedServer:
    """Pair the newest export with a server that is known to have replaced its source."""
    server = ServerIdentity(newest.server.names, masters.entry.address.explicit_db)
    databases = {queue.db or 0 for queue in newest.queue_names}
    return PairedServer(masters, pair_databases(newest.server, databases, server))


def scan_queues(masters: Masters) -> dict[Queue, ExportQueueState]:
    """Return the state of every queue, keyed by its name on the live server.

    Raises:
        TargetError: `target.unreachable` if a master or database cannot be searched.
        RefusedError: The user lacks permission to read a queue.
    """
    require_complete([*masters.failures.values()])
    snapshots, coverage = discovery.find_queues(masters)
    require_complete(coverage.gaps)
    return read_snapshot_states(masters, snapshots)


def read_snapshot_states(
    masters: Masters, snapshots: Sequence[QueueSnapshot]
) -> dict[Queue, ExportQueueState]:
    """Read the export state for each queue snapshot."""
    by_queue: dict[Queue, ExportQueueState] = {}
    for snapshot in snapshots:
        with keyspace.using_database(
            conn := masters.get_connection(snapshot.queue), snapshot.queue.db
        ):
            by_queue[snapshot.queue] = _read_state(
                conn, snapshot, masters.get_master_name(snapshot.queue)
            )
    return by_queue


def read_states(
    conn: RedisConnection, names: Sequence[Queue], master: str = ""
) -> dict[Queue, ExportQueueState]:
    """Return the states of the named queues that exist in the selected database."""
    return {
        snapshot.queue: _read_state(conn, snapshot, master)
        for snapshot in queues.snapshot_queues(conn, names, known={*names})
    }


def _read_state(conn: RedisConnection, snapshot: QueueSnapshot, master: str) -> ExportQueueState:
    queue = snapshot.queue
    now = read_progress(conn, snapshot.queue)
    db = conn.db if queue.db is None else queue.db
    return ExportQueueState(
        prefix=queue.prefix,
        queue=queue.name,
        db=db,
        master=master,
        counts=snapshot.counts,
        progress=now,
        before=now,
    )


def require_complete(gaps: Sequence[str]) -> None:
    """Raise an error if only some of the queues could be read.

    Raises:
        TargetError: `target.unreachable`.
    """
    if gaps:
        raise TargetError(
            "target.unreachable",
            "only some of the queues can be read, so the backup would be incomplete",
            why="; ".join(gaps),
            do="to back up a single database, end the address with its number. To see what can "
            "be read, run:\n"
            f"  {suggest('queues')}",
        )


def read_progress(conn: RedisConnection, queue: Queue) -> QueueCounters:
    """Read a queue's counters. Its database must already be selected."""
    return read_all_progress(conn, [queue])[queue]


def read_all_progress(conn: RedisConnection, names: Sequence[Queue]) -> dict[Queue, QueueCounters]:
    """Like `read_progress`, for several queues of the selected database."""
    extents = events.read_extents(conn, names)
    # In this order, a restore that is not counted here has no earlier event than `extent.last`.
    reads = (
        [
            ("GET", queue.key("id")),
            ("HLEN", queue.key(history.HISTORY_KEY)),
            ("HGET", queue.key(history.HISTORY_KEY), history.LAST_BATCH_FIELD),
        ]
        for queue in names
    )
    progress = {}
    for queue, extent, replies in zip(names, extents, execute_batches(conn, reads), strict=True):
        counter, marks, restored_ms = map(as_int, replies)
        progress[queue] = QueueCounters(
            last_id=counter,
            marks=marks,
            restored_ms=restored_ms,
            first_event=extent.first,
            last_event=extent.last,
            events_added=extent.added,
            is_untrimmed=extent.is_untrimmed and bool(extent.first),
        )
    return progress


def read_run_ids(masters: Masters) -> tuple[str, ...]:
    """Return the `run_id` of each master that reports one."""
    return _extract_run_ids(read_master_info(masters, "server"))


def _extract_run_ids(master_infos: Sequence[Mapping[str, str]]) -> tuple[str, ...]:
    return tuple(fields["run_id"] for fields in master_infos if "run_id" in fields)


def read_counters(masters: Masters) -> ServerCounters:
    """Read the INFO counters that reveal a restart, a flush, an eviction or a clean."""
    stats = read_master_info(masters)  # the default sections include the run ID
    commands = read_master_info(masters, "commandstats")
    flushes = removals = None
    if all(commands):
        flushes = sum(sum_command_stats(fields, "flushall", "flushdb") for fields in commands)
        removals = sum(sum_command_stats(fields, "lrem", "lset") for fields in commands)
    return ServerCounters(
        _extract_run_ids(stats),
        flushes,
        _sum_field(stats, "evicted_keys"),
        removals,
        replication_ids=extract_replication_ids(stats),
        total_commands=_sum_field(stats, "total_commands_processed"),
    )


def _sum_field(master_infos: Sequence[Mapping[str, str]], name: str) -> int | None:
    if not all(name in fields for fields in master_infos):
        return None
    return sum(get_int_field(fields, name) for fields in master_infos)


def extract_replication_ids(master_infos: Sequence[Mapping[str, str]]) -> tuple[str, ...]:
    """Return each master's replication ID, omitting placeholders that unrelated servers share."""
    ids = (fields.get("master_replid", "") for fields in master_infos)
    return tuple(filter(_REPLICATION_ID_PATTERN.fullmatch, ids))


def may_any_master_evict_jobs(masters: Masters) -> bool:
    """Read each master's policy, and apply `may_evict_jobs`."""
    return any(map(may_evict_jobs, read_master_info(masters, "memory")))


def read_master_info(masters: Masters, *sections: str) -> list[Mapping[str, str]]:
    """Return each master's INFO fields, or an empty mapping if the command is denied."""
    replies = (info(conn, *sections) for conn in masters.conns.values())
    return [{} if isinstance(fields, Unavailable) else fields for fields in replies]


def describe_migrating_queues(masters: Masters, names: Sequence[Queue]) -> Iterator[str]:
    """Yield a warning for each queue in a migrating slot, whose keys a scan may miss."""
    if not masters.is_cluster:
        return
    for master, conn, local_queues in masters.iter_queue_owners(names):
        (reply,) = execute_pipeline(conn, [("CLUSTER", "NODES")])
        nodes = as_text(reply)
        slot_map = slots.parse(as_text(reply))
        for queue in (name for name in local_queues if slots.extract_hash_tag(name.base)):
            key = queue.key("meta")
            if f"[{slots.get_key_slot(key)}-" in nodes or not slot_map.is_local_key(key):
                yield f"{queue} is moving from {master} to another master"


def list_source_addresses(server: ConnectedServer, masters: Masters) -> tuple[str, ...]:
    """Return the server's addresses. At least one survives a failover or resharding."""
    names = _list_sentinel_names(server.sentinels) or list_addresses(masters)
    scope = f" (database {masters.entry.db})" if masters.entry.has_explicit_db else ""
    return tuple(f"{name}{scope}" for name in dict.fromkeys(names))


def list_addresses(masters: Masters) -> list[str]:
    """Return the address of each master, without its scheme and credentials."""
    conns = (masters.entry, *masters.conns.values())
    return [str(conn.address.without_login()).partition("://")[2] for conn in conns]


def _list_sentinel_names(group: Sentinels | None) -> list[str]:
    if group is None:
        return []
    return [f"{group.master_name} of {address.host}:{address.port}" for address in group.addresses]
