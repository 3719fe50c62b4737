"""`restore --replace`: atomically replace all data on a running server.

The old data remains in the server's backup, so a second restore can undo the first.

The new keys are first copied ("staged") into unused ("spare") databases, and then activated with
SWAPDB. The key `swap.MARK` marks a database as a staging one.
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
from sturdis.access.redis.client import Link
from sturdis.data.archive import layout, segments, status
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage
from sturdis.data.restore import live, run, swap
from sturdis.data.restore.fetching import Tell
from sturdis.data.restore.plan import UpTo, no_moment
from sturdis.data.restore.run import Restored, RestoreRequest
from sturdis.data.restore.swap import Contents, Swap
from sturdis.data.restore.transfer import BATCH_BYTES, KeyLog, Transfer, require
from sturdis.data.shared import functions
from sturdis.data.shared.key_copy import Dialect
from sturdis.errors import ArchiveError, SturdisError, TargetError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.commands import PLAIN
from sturdis.model.facts import Unseen
from sturdis.model.replies import Command, ErrorReply, Reply, text
from sturdis.model.target import TargetRequest

ARCHIVED_SECONDS = 60.0
"""Maximum time to wait for the backup process to store the server's latest writes."""

PACE_SECONDS = 1.0
"""How far staging may run ahead of the backup process.

The server disconnects a backup process that falls too far behind."""

TRANSFER_BYTES = 4 * BATCH_BYTES
"""Memory that a batch of keys takes in the server's buffers."""

POLL_SECONDS = 0.1
REPLY_SECONDS = 60.0

_REPLACEMENT = "the replacement of its data"


class Replacement(Struct, frozen=True):
    """The plan or the result of replacing a server's data."""

    restored: Restored
    replaced_keys: int
    """How many keys the server had when the plan was made."""
    empties_first: bool
    """Whether the server must be flushed first because both datasets do not fit in memory."""
    undo: str | None = None
    """The `--to` position that undoes the restore.

    None if nothing was replaced or the old data was not backed up."""


def replace_data(
    request: RestoreRequest,
    target: TargetRequest,
    agree: Callable[[Replacement], bool],
    tell: Tell = lambda _step: None,
    on_undo: Callable[[str], None] = lambda _position: None,
) -> Replacement:
    """Replace all keys and functions of a running server; its clients stay connected.

    Args:
        request: The restore point. Unless the server is empty, the store must be its own archive.
        target: The server, or one of its sentinels.
        agree: Called with the plan before anything is written; False returns the plan.
        tell: Called with the progress.
        on_undo: Called with `Replacement.undo` at once if the server is emptied first.

    Raises:
        ArchiveError: `archive.behind` if the server's current data is not backed up.
        TargetError: `target.refused`, or the server is unreachable.
        SturdisError: See `restore`.
    """
    connected = at_address(target, redis_url=True)
    connected.require_one_server("restore", "restore a single queue: --queue QUEUE")
    connected.require_master("restore")
    store, address = open_store(request.store), connected.address
    with _connected(address, store) as server:
        live.require_no_eviction(server.link, address)
        server.require_archived()
        version = live.release_at(server.link)
        if request.pause is None and server.keys():  # workers go on while the archive is loaded
            request = dataclasses.replace(request, pause=True)
    with run.temporary_restore(request, tell, version) as (loaded, temp_server), run.about_target():
        restored = replace(loaded, place=str(address), described=connected.description)
        dialect = live.dialect_for(temp_server.link, version, address)
        with _connected(address, store) as server:
            swap_plan, key_count = (
                server.plan_swap(_contents(temp_server.link)),
                sum(server.keys().values()),
            )
            server.require_allowed(swap.commands(swap_plan, ()))  # before a full server is emptied
        replacement = Replacement(restored, key_count, swap_plan.empties_first)
        if not agree(replacement):
            return replacement
        with _connected(address, store) as server:
            undo = server.flush_all(on_undo) if swap_plan.empties_first else None
            with server.reserve_spare_databases(swap_plan):
                server.stage_keys(
                    planned=swap_plan,
                    source=temp_server.link,
                    dialect=dialect,
                    tell=tell,
                    total=loaded.keys,
                )
                previous_position = server.swap_in(swap_plan, temp_server.link)
        return replace(replacement, undo=undo or previous_position)


@contextmanager
def _connected(address: Address, store: Store) -> Iterator["_LiveServer"]:
    with Link(address, reply_seconds=REPLY_SECONDS) as conn:
        yield _LiveServer(conn, store)


class _LiveServer:
    """A connection to the server whose data is being replaced, with its backup location."""

    def __init__(self, conn: Link, store: Store) -> None:
        self.link, self._store = conn, store
        self._address = conn.address
        self._token = secrets.token_hex(8).encode()
        """Distinguishes our staging databases from those of a concurrent restore."""

    def keys(self) -> dict[int, int]:
        """Return the number of keys in each database, excluding staging databases."""
        staged = live.staging_databases(self.link)
        return {db: count for db, count in _contents(self.link).keys.items() if db not in staged}

    def plan_swap(self, restored: Contents) -> Swap:
        """Plan how to replace the server's data with `restored`."""
        setting = self.link.call("CONFIG", "GET", "databases")
        require(setting, "CONFIG GET databases", self._address)
        maxmemory = replies.number(_info(self.link, "memory"), "maxmemory")
        current = replace(_contents(self.link), keys=self.keys())
        databases = int(replies.texts(setting)[-1])
        return swap.plan(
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
        info = _info(self.link, "replication")
        offset = replies.number(info, "master_repl_offset")
        replication_ids = info.get("master_replid", ""), info.get("master_replid2", "")
        try:
            self._wait_for_archiver(offset)
            if status.count_archivers(self.link) > 1:  # the first to reply may use another location
                coverage = status.await_coverage(self._store, self.link, info, ARCHIVED_SECONDS)
                if coverage.lacking:
                    raise no_moment(coverage.lacking, "wait for the backup process to catch up")
            selection = run.choose(
                self._store, segments.chains(self._store), UpTo(offset, replication_ids)
            )
            if known_damage := damage.recorded(self._store, selection.chain):
                raise no_moment(str(known_damage), damage.RECORDED)
        except ArchiveError as error:
            if error.code not in ("archive.behind", "archive.moment"):
                raise
            if self.keys() or live.count_libraries(self.link):
                raise self._not_archived_error(error.why) from error
            return False
        return True

    def flush_all(self, on_undo: Callable[[str], None]) -> str:
        """Delete all keys. Pass the position before the flush to `on_undo`, and return it."""
        self.require_archived()
        with signals.deferred():
            # A full server rejects MULTI. Without ASYNC, the sentinels could mark the server as
            # down.
            info, flushed = self.link.call_all([("INFO", "replication"), ("FLUSHALL", "ASYNC")])
            require(flushed, "FLUSHALL", self._address)
            on_undo(_position(info))
        while replies.number(_info(self.link, "memory"), "lazyfree_pending_objects"):
            clock.sleep(POLL_SECONDS)
        return _position(info)

    @contextmanager
    def reserve_spare_databases(self, planned: Swap) -> Iterator[None]:
        """Mark the spare databases as in use, and on exit flush any that were not swapped in."""
        spares = planned.spares.values()
        if set(spares) & set(self.keys()):
            raise _spare_taken(self._address)
        try:
            self._run(swap.flushes(live.staging_databases(self.link)))
            self._run(self._build_marker_commands({spare: spare for spare in spares}))
            yield
        finally:  # after the swap no mark is left
            with signals.ignored(), suppress(SturdisError), Link(self._address) as conn:
                conn.call_all(swap.flushes(self._find_marked_databases(conn, spares)))
                conn.call_all(swap.unmarks(self._find_marked_databases(conn, planned.spares)))

    def stage_keys(
        self, planned: Swap, source: Link, dialect: Dialect | None, tell: Tell, total: int
    ) -> None:
        """Copy all keys into the spare databases."""
        pace = self._throttle()
        with KeyLog() as log:
            transfer = Transfer(
                source=source, target=self.link, address=self._address, log=log, dialect=dialect
            )
            for db, spare in planned.spares.items():
                transfer.select(db, spare)
                for keys in transfer.scan_batches():
                    transfer.copy(keys)
                    tell(CopyProgress("copying keys", log.count, total, "keys"))
                    next(pace)

    def swap_in(self, planned: Swap, source: Link) -> str | None:
        """Swap in the staged keys.

        Return the position before the swap, or None if the old data is not backed up.
        """
        is_archived = self.require_archived()
        libraries = _library_changes(_libraries(self.link), _libraries(source))
        follow_up = [*swap.cleanup(planned, self.keys()), *libraries]
        self.require_allowed(follow_up)
        with signals.deferred():
            # after the swap, these mark the old keys as spare
            self._run(self._build_marker_commands(planned.spares))
            position = self._swap_databases(planned)
            try:
                self._run(follow_up)
            except TargetError as error:
                error.why += (
                    ". The server's keys have already been replaced. Its old data is in the "
                    f"backup at {position}"
                )
                raise
        return position if is_archived else None

    def _swap_databases(self, swap_plan: Swap) -> str:
        """Swap the databases and return the replication position just before the swap.

        The commands are sent in one small packet instead of a transaction. The server runs every
        command it has read from one client before it serves the next.
        """
        spares, exchanges = list(swap_plan.spares.values()), swap.exchanges(swap_plan)
        if len(self._find_marked_databases(self.link, spares)) != len(spares):
            raise _spare_taken(self._address)
        reads = _mark_reads(spares)
        responses = self.link.call_all([*reads, ("INFO", "replication"), *exchanges])
        marks, (info, *results) = responses[1 : len(reads) : 2], responses[len(reads) :]
        done = [
            command for command, result in zip(exchanges, results, strict=True) if result == b"OK"
        ]
        if done == exchanges and all(map(self._is_own_marker, marks)):
            return _position(info)
        self._run(done)  # swap back
        for result in results:
            require(result, _REPLACEMENT, self._address)
        raise _spare_taken(self._address)

    def _build_marker_commands(self, spares: Mapping[int, int]) -> list[Command]:
        """Return the commands that set `swap.MARK` in each database, naming `spares[db]`."""
        commands: list[Command] = []
        for db, spare in spares.items():
            commands += [("SELECT", db), ("SET", swap.MARK, swap.mark(spare, self._token))]
        return commands

    def _find_marked_databases(self, conn: Link, databases: Collection[int]) -> list[int]:
        """Return the databases that carry this restore's mark."""
        marks = conn.call_all(_mark_reads(databases))[1::2]
        return [db for db, mark in zip(databases, marks, strict=True) if self._is_own_marker(mark)]

    def _is_own_marker(self, mark: Reply) -> bool:
        return isinstance(mark, bytes) and mark.endswith(self._token)

    def require_allowed(self, commands: list[Command]) -> None:
        """Check the commands without running them, and raise `target.refused` if any is denied.

        If a SELECT were rejected, the following FLUSHDB would flush the wrong database.
        """
        with signals.deferred():
            self._run([("MULTI",)])
            self._run([*commands, ("DISCARD",)])

    def _run(self, commands: list[Command]) -> None:
        with signals.deferred():
            responses = self.link.call_all(commands)
        for reply in responses:
            require(reply, _REPLACEMENT, self._address)

    def _throttle(self) -> Iterator[None]:
        """Throttle staging so that it stays about one second ahead of the backup process."""
        offset, due = 0, 0.0
        while True:
            if time.monotonic() >= due:
                if status.await_stored(self.link, 0, 0) is not None:  # it has an archiver
                    self._wait_for_archiver(offset)
                offset = replies.number(_info(self.link, "replication"), "master_repl_offset")
                due = time.monotonic() + PACE_SECONDS
            yield

    def _wait_for_archiver(self, offset: int) -> None:
        stored_offset = status.await_stored(self.link, offset, ARCHIVED_SECONDS)
        if stored_offset is None:
            raise self._not_archived_error("no backup process is connected to the server")
        if stored_offset < offset:
            reason = (
                f"{offset - stored_offset} bytes were not backed up within {ARCHIVED_SECONDS:.0f}s"
            )
            raise self._not_archived_error(reason)

    def _not_archived_error(self, why: str) -> ArchiveError:
        check = PLAIN.sturdis("archive status", str(self._address), str(self._store))
        return ArchiveError(
            "archive.behind",
            (
                f"the data on {self._address} is not backed up in {self._store}, so it was not "
                "replaced"
            ),
            why=f"{why}, so the restore could not be undone",
            do=f"check the state of the backup:\n  {check}",
        )


def _mark_reads(databases: Collection[int]) -> list[Command]:
    return [command for db in databases for command in (("SELECT", db), ("GET", swap.MARK))]


def _position(replication: Reply) -> str:
    info = replies.parse(text(replication))
    return layout.position(info["master_replid"], replies.number(info, "master_repl_offset"))


def _info(conn: Link, section: str) -> Mapping[str, str]:
    fields = client.info(conn, section)
    if isinstance(fields, Unseen):
        require(ErrorReply(fields.reason), "INFO", conn.address)
        return {}
    return fields


def _contents(conn: Link) -> Contents:
    keys = {
        int(name.removeprefix("db")): replies.number(replies.parts(value), "keys")
        for name, value in _info(conn, "keyspace").items()
        if name.startswith("db")
    }
    fields = {**_info(conn, "memory"), **_info(conn, "replication")}
    used, startup, clients, replication, backlog = (
        replies.number(fields, name)
        for name in (
            "used_memory", "used_memory_startup", "mem_clients_normal",
            "mem_total_replication_buffers", "repl_backlog_size",
        )
    )  # fmt: skip
    data = max(0, used - startup - clients - replication)
    return Contents(keys, data, startup + clients + backlog + TRANSFER_BYTES)


def _libraries(conn: Link) -> Mapping[bytes, bytes]:
    libraries = functions.libraries(conn)
    return {} if isinstance(libraries, Unseen) else libraries


def _library_changes(old: Mapping[bytes, bytes], new: Mapping[bytes, bytes]) -> list[Command]:
    """Return the commands that turn one set of function libraries into another."""
    deletions = [("FUNCTION", "DELETE", name) for name in old if old[name] != new.get(name)]
    loads = [("FUNCTION", "LOAD", new[name]) for name in new if new[name] != old.get(name)]
    return [*deletions, *loads]


def _spare_taken(address: Address) -> TargetError:
    return TargetError(
        "target.in_use",
        f"the data on {address} was not replaced",
        why="another client changed the spare database that the restore uses for staging",
        do="make sure that no other restore is running, and run the same command again",
    )
