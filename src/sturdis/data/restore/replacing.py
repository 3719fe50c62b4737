"""`restore --replace`: atomically replace all data on a running server.

The old data remains in the server's backup, so a second restore can undo the first.

The new keys are first copied ("staged") into unused ("spare") databases, and then activated with
SWAPDB. The key `swap.MARKER_KEY` marks a database as a staging one.
"""

import dataclasses
import secrets
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock, signals
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive import layout
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage, status
from sturdis.data.restore import live, run, swap
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.plan import LiveOffset, point_not_found_error
from sturdis.data.restore.points import select_restore_objects
from sturdis.data.restore.run import RestoreRequest, RestoreResult
from sturdis.data.restore.swap import DatasetSize, SwapPlan
from sturdis.data.restore.transfer import (
    BATCH_BYTES,
    KeyLog,
    KeyTransfer,
    build_sample_writes,
    require_success,
)
from sturdis.data.shared import functions
from sturdis.data.shared.key_copy import CopyCapabilities
from sturdis.errors import ArchiveError, SturdisError, TargetError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.facts import Unavailable
from sturdis.model.replies import Command, ErrorReply, Reply, as_text
from sturdis.model.running_command import get_commands
from sturdis.model.target import TargetRequest

BACKUP_WAIT_SECONDS = 60.0
"""Maximum time to wait for the backup process to store the server's latest writes."""

MAX_BACKUP_LAG_SECONDS = 1.0
"""How far staging may run ahead of the backup process.

The server disconnects a backup process that falls too far behind."""

TRANSFER_BUFFER_BYTES = 4 * BATCH_BYTES
"""Server buffer memory needed for one batch of keys."""

POLL_SECONDS = 0.1
REPLY_TIMEOUT_SECONDS = 60.0

_OPERATION_DESCRIPTION = "the replacement of its data"


class Replacement(Struct, frozen=True):
    """The plan or the result of replacing a server's data."""

    restored: RestoreResult
    replaced_keys: int
    """The server's key count at planning time."""
    empties_first: bool
    """Whether the server must be flushed first because both datasets do not fit in memory."""
    undo: str | None = None
    """The `--to` position that undoes the restore.

    None if nothing was replaced or the old data was not backed up."""
    interim: str | None = None
    """The `--to` position just before the swap, if the server was flushed first.

    Jobs that were added during the copy can be restored from there. `undo` lacks them."""


def replace_data(
    request: RestoreRequest,
    target: TargetRequest,
    confirm: Callable[[Replacement], bool],
    on_progress: ProgressCallback = lambda _step: None,
    on_undo: Callable[[str], None] = lambda _position: None,
) -> Replacement:
    """Replace all keys and functions on a running server without disconnecting clients.

    Args:
        request: The restore point. Must come from the server's own backup, unless the
            server is empty.
        target: The server, or one of its Sentinels.
        confirm: Called with the plan before any writes. If it returns False, the plan
            is returned without being applied.
        on_progress: Progress callback.
        on_undo: Called immediately with `Replacement.undo` if the server is flushed
            first.

    Raises:
        ArchiveError: `archive.behind` if the server's current data is not backed up.
        TargetError: `target.refused`, or the server is unreachable.
        SturdisError: See `restore`.
    """
    connected = at_address(target, redis_url=True)
    connected.require_one_server("restore", "restore a single queue: --queue QUEUE")
    connected.require_master("restore")
    store = open_store(request.store)
    address = connected.address
    with _connect(address, store) as server:
        live.require_no_eviction(server.conn, address)
        server.require_archived()
        version = live.get_server_version(server.conn)
        request = dataclasses.replace(request, has_later_writes=bool(server.keys()))
    with (
        run.temporary_restore(request, on_progress, version) as (loaded, temp_server),
        run.wrap_target_errors(),
    ):
        restored = replace(loaded, destination=str(address), described=connected.description)
        dialect = live.choose_dialect(temp_server.conn, version, address)
        with _connect(address, store) as server:
            swap_plan = server.plan_swap(_measure_dataset(temp_server.conn))
            key_count = sum(server.keys().values())
            commands = [
                *swap.build_commands(swap_plan, ()),
                *server.diff_libraries(temp_server.conn),
            ]
            if swap_plan.empties_first:  # Otherwise a rejected copy changes nothing.
                commands += build_sample_writes(swap.MARKER_KEY, dialect)
            server.require_allowed(commands, may_be_full=swap_plan.empties_first)
        replacement = Replacement(restored, key_count, swap_plan.empties_first)
        if not confirm(replacement):
            return replacement
        with _connect(address, store) as server:
            undo = server.flush_all(on_undo) if swap_plan.empties_first else None
            with server.reserve_spare_databases(swap_plan):
                server.stage_keys(
                    planned=swap_plan,
                    source=temp_server.conn,
                    dialect=dialect,
                    on_progress=on_progress,
                    total=loaded.keys,
                )
                previous_position = server.swap_in(swap_plan, temp_server.conn)
        if undo is None:
            return replace(replacement, undo=previous_position)
        return replace(replacement, undo=undo, interim=previous_position)


@contextmanager
def _connect(address: Address, store: Store) -> Iterator["_LiveServer"]:
    with RedisConnection(address, reply_seconds=REPLY_TIMEOUT_SECONDS) as conn:
        yield _LiveServer(conn, store)


class _LiveServer:
    """A connection to the server whose data is being replaced, with its backup location."""

    def __init__(self, conn: RedisConnection, store: Store) -> None:
        self.conn = conn
        self._store = store
        self._address = conn.address
        self._token = secrets.token_hex(8).encode()
        """Distinguishes our staging databases from those of a concurrent restore."""

    def keys(self) -> dict[int, int]:
        """Return the number of keys in each database, excluding staging databases."""
        staged = live.find_staging_databases(self.conn)
        return {
            db: count for db, count in _measure_dataset(self.conn).keys.items() if db not in staged
        }

    def plan_swap(self, restored: DatasetSize) -> SwapPlan:
        """Plan how to replace the server's data with `restored`."""
        setting = self.conn.call("CONFIG", "GET", "databases")
        require_success(setting, "CONFIG GET databases", self._address)
        maxmemory = replies.get_int_field(_read_info(self.conn, "memory"), "maxmemory")
        current = replace(_measure_dataset(self.conn), keys=self.keys())
        databases = int(replies.decode_strings(setting)[-1])
        return swap.plan_swap(
            live=current,
            restored=restored,
            databases=databases,
            maxmemory=maxmemory,
            name=str(self._address),
        )

    def require_archived(self) -> bool:
        """Wait until the server's data is backed up.

        Return False if the server is not backed up but has no data to lose.

        Raises:
            ArchiveError: `archive.behind`.
        """
        info = _read_info(self.conn, "replication")
        offset = replies.get_int_field(info, "master_repl_offset")
        replication_ids = info.get("master_replid", ""), info.get("master_replid2", "")
        try:
            self._wait_for_archiver(offset)
            self._require_coverage(info)
            selection = select_restore_objects(
                self._store, segments.load_chains(self._store), LiveOffset(offset, replication_ids)
            )
            if known_damage := damage.read_damage_record(self._store, selection.chain):
                raise point_not_found_error(str(known_damage), damage.RECORDED_HINT)
        except ArchiveError as error:
            if error.code not in ("archive.behind", "archive.moment"):
                raise
            if self.keys() or live.count_libraries(self.conn):
                raise self._not_archived_error(error.why) from error
            return False
        return True

    def _require_coverage(self, info: Mapping[str, str]) -> None:
        """Check the backup itself, since the process that replied may write to another location."""
        coverage = status.wait_for_coverage(self._store, self.conn, info, BACKUP_WAIT_SECONDS)
        # If the server's backlog cannot be read, a sole backup process is taken at its word.
        is_trusted = coverage.is_unverified and status.count_archivers(self.conn) == 1
        if coverage.lacking and not is_trusted:
            raise point_not_found_error(coverage.lacking, "wait for the backup process to catch up")

    def flush_all(self, on_undo: Callable[[str], None]) -> str:
        """Delete all keys. Pass the position before the flush to `on_undo`, and return it."""
        self.require_archived()
        with signals.defer_signals():
            # A full server rejects MULTI. Without ASYNC, the sentinels could mark the server as
            # down.
            info, flushed = self.conn.call_all([("INFO", "replication"), ("FLUSHALL", "ASYNC")])
            require_success(flushed, "FLUSHALL", self._address)
            on_undo(_parse_position(info))
        while replies.get_int_field(_read_info(self.conn, "memory"), "lazyfree_pending_objects"):
            clock.sleep(POLL_SECONDS)
        return _parse_position(info)

    @contextmanager
    def reserve_spare_databases(self, planned: SwapPlan) -> Iterator[None]:
        """Mark the spare databases as in use, and on exit flush any that were not swapped in."""
        spares = planned.spares.values()
        if set(spares) & set(self.keys()):
            raise _staging_conflict_error(self._address)
        try:
            self._run(swap.build_flush_commands(live.find_staging_databases(self.conn)))
            self._run(self._build_marker_commands({spare: spare for spare in spares}))
            yield
        finally:  # no markers remain after the swap
            with (
                signals.suppress_signals(),
                suppress(SturdisError),
                RedisConnection(self._address) as conn,
            ):
                conn.call_all(swap.build_flush_commands(self._find_marked_databases(conn, spares)))
                conn.call_all(
                    swap.build_unmark_commands(self._find_marked_databases(conn, planned.spares))
                )

    def stage_keys(
        self,
        planned: SwapPlan,
        source: RedisConnection,
        dialect: CopyCapabilities | None,
        on_progress: ProgressCallback,
        total: int,
    ) -> None:
        """Copy all keys into the spare databases."""
        pace = self._throttle()
        with KeyLog() as log:
            transfer = KeyTransfer(
                source=source, target=self.conn, address=self._address, log=log, dialect=dialect
            )
            for db, spare in planned.spares.items():
                transfer.select(db, spare)
                for keys in transfer.scan_batches():
                    with signals.defer_signals():  # keys in transit would outlive the cleanup
                        transfer.copy(keys)
                    on_progress(CopyProgress("copying keys", log.count, total, "keys"))
                    next(pace)

    def swap_in(self, planned: SwapPlan, source: RedisConnection) -> str | None:
        """Swap in the staged keys.

        Return the position before the swap, or None if the old data is not backed up.
        """
        is_archived = self.require_archived()
        libraries = self.diff_libraries(source)
        in_use = self.keys()
        flushes = swap.build_interim_flush_commands(planned, in_use)
        follow_up = [*swap.build_cleanup_commands(planned, in_use), *libraries]
        self.require_allowed([*flushes, *follow_up])
        with signals.defer_signals():
            # after the swap, these mark the old keys as spare
            self._run(self._build_marker_commands(planned.spares))
            position = self._swap_databases(planned, flushes)
            try:
                self._run(follow_up)
            except TargetError as error:
                error.why += (
                    ". The server's keys have already been replaced. Its old data is in the "
                    f"backup at {position}"
                )
                raise
        return position if is_archived else None

    def diff_libraries(self, source: RedisConnection) -> list[Command]:
        """Return the commands that give the server the function libraries of `source`."""
        old = _read_libraries(self.conn)
        new = _read_libraries(source)
        deletions = [("FUNCTION", "DELETE", name) for name in old if old[name] != new.get(name)]
        loads = [("FUNCTION", "LOAD", new[name]) for name in new if new[name] != old.get(name)]
        return [*deletions, *loads]

    def _swap_databases(self, swap_plan: SwapPlan, flushes: list[Command]) -> str:
        """Run `flushes`, swap the databases, and return the replication position before both.

        The commands are sent in one small packet instead of a transaction. The server runs every
        command it has read from one client before it serves the next.
        """
        spares = list(swap_plan.spares.values())
        exchanges = swap.build_swapdb_commands(swap_plan)
        if len(self._find_marked_databases(self.conn, spares)) != len(spares):
            raise _staging_conflict_error(self._address)
        reads = _build_marker_queries(spares)
        responses = self.conn.call_all([*reads, ("INFO", "replication"), *flushes, *exchanges])
        marks = responses[1 : len(reads) : 2]
        info = responses[len(reads)]
        results = responses[len(reads) + 1 + len(flushes) :]
        changes = [
            command for command, result in zip(exchanges, results, strict=True) if result == b"OK"
        ]
        if changes == exchanges and all(map(self._is_own_marker, marks)):
            return _parse_position(info)
        try:
            self._run(changes)  # swap back
            for result in results:
                require_success(result, _OPERATION_DESCRIPTION, self._address)
            raise _staging_conflict_error(self._address)
        except TargetError as error:
            if flushes:
                error.why += (
                    ". Any jobs that were added after the server was emptied have been deleted. To "
                    f"restore them, use --all-queues --to {_parse_position(info)}"
                )
            raise

    def _build_marker_commands(self, spares: Mapping[int, int]) -> list[Command]:
        """Return commands that point each database's `swap.MARKER_KEY` at `spares[db]`."""
        commands: list[Command] = []
        for db, spare in spares.items():
            commands += [
                ("SELECT", db),
                ("SET", swap.MARKER_KEY, swap.encode_marker(spare, self._token)),
            ]
        return commands

    def _find_marked_databases(
        self, conn: RedisConnection, databases: Collection[int]
    ) -> list[int]:
        """Return the databases that contain this restore's marker."""
        marks = conn.call_all(_build_marker_queries(databases))[1::2]
        return [db for db, mark in zip(databases, marks, strict=True) if self._is_own_marker(mark)]

    def _is_own_marker(self, mark: Reply) -> bool:
        return isinstance(mark, bytes) and mark.endswith(self._token)

    def require_allowed(self, commands: list[Command], *, may_be_full: bool = False) -> None:
        """Check the commands without running them, and raise `target.refused` if any is denied.

        If a SELECT were rejected, the following FLUSHDB would flush the wrong database.
        """
        with signals.defer_signals():
            self._run([("MULTI",)])
            responses = self.conn.call_all([*commands, ("DISCARD",)])
        for reply in responses:
            # A full Redis 7.0 queues no command, but it checks the permissions first.
            is_full = isinstance(reply, ErrorReply) and reply.text.startswith("OOM")
            if not (is_full and may_be_full):
                require_success(reply, _OPERATION_DESCRIPTION, self._address)

    def _run(self, commands: list[Command]) -> None:
        with signals.defer_signals():
            responses = self.conn.call_all(commands)
        for reply in responses:
            require_success(reply, _OPERATION_DESCRIPTION, self._address)

    def _throttle(self) -> Iterator[None]:
        """Throttle staging so that it stays about one second ahead of the backup process."""
        offset = 0
        due = 0.0
        while True:
            if time.monotonic() >= due:
                # A backup process is attached.
                if status.wait_until_stored(self.conn, 0, 0) is not None:
                    self._wait_for_archiver(offset)
                offset = replies.get_int_field(
                    _read_info(self.conn, "replication"), "master_repl_offset"
                )
                due = time.monotonic() + MAX_BACKUP_LAG_SECONDS
            yield

    def _wait_for_archiver(self, offset: int) -> None:
        stored_offset = status.wait_until_stored(self.conn, offset, BACKUP_WAIT_SECONDS)
        if stored_offset is None:
            raise self._not_archived_error("no backup process is connected to the server")
        if stored_offset < offset:
            reason = (
                f"{offset - stored_offset} bytes were not backed up within "
                f"{BACKUP_WAIT_SECONDS:.0f}s"
            )
            raise self._not_archived_error(reason)

    def _not_archived_error(self, why: str) -> ArchiveError:
        check = DEFAULT_COMMANDS.sturdis(
            "archive status",
            str(self._address),
            str(self._store),
            *get_commands().archive_options(),
        )
        return ArchiveError(
            "archive.behind",
            (
                f"the data on {self._address} is not backed up in {self._store}, so it was not "
                "replaced"
            ),
            why=f"{why}, so the restore could not be undone",
            do=f"check the state of the backup:\n  {check}",
        )


def _build_marker_queries(databases: Collection[int]) -> list[Command]:
    return [command for db in databases for command in (("SELECT", db), ("GET", swap.MARKER_KEY))]


def _parse_position(replication: Reply) -> str:
    info = replies.parse(as_text(replication))
    return layout.format_position(
        info["master_replid"], replies.get_int_field(info, "master_repl_offset")
    )


def _read_info(conn: RedisConnection, section: str) -> Mapping[str, str]:
    fields = client.info(conn, section)
    if isinstance(fields, Unavailable):
        require_success(ErrorReply(fields.reason), "INFO", conn.address)
        return {}
    return fields


def _measure_dataset(conn: RedisConnection) -> DatasetSize:
    keys = {
        int(name.removeprefix("db")): replies.get_int_field(replies.parse_subfields(value), "keys")
        for name, value in _read_info(conn, "keyspace").items()
        if name.startswith("db")
    }
    fields = {**_read_info(conn, "memory"), **_read_info(conn, "replication")}
    used, startup, clients, replication, backlog = (
        replies.get_int_field(fields, name)
        for name in (
            "used_memory",
            "used_memory_startup",
            "mem_clients_normal",
            "mem_total_replication_buffers",
            "repl_backlog_size",
        )
    )
    data = max(0, used - startup - clients - replication)
    return DatasetSize(keys, data, startup + clients + backlog + TRANSFER_BUFFER_BYTES)


def _read_libraries(conn: RedisConnection) -> Mapping[bytes, bytes]:
    """Return the function libraries, or raise `target.refused` if there are unreadable ones."""
    libraries = functions.read_libraries(conn)
    if not isinstance(libraries, Unavailable):
        return libraries
    if replies.get_int_field(_read_info(conn, "memory"), "number_of_libraries"):
        require_success(ErrorReply(libraries.reason), "FUNCTION LIST", conn.address)
    return {}


def _staging_conflict_error(address: Address) -> TargetError:
    return TargetError(
        "target.in_use",
        f"the data on {address} was not replaced",
        why="another client changed the spare database that the restore uses for staging",
        do="make sure that no other restore is running, and run the same command again",
    )
