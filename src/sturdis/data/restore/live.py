"""Copies a restored data set into a running server that is empty and has no clients."""

import time
from collections.abc import Callable, Sequence

from sturdis.access.local import clock, signals
from sturdis.access.redis import client, fallbacks, keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline, scan_batches
from sturdis.access.redis.external_writes import ExternalWriteTracker
from sturdis.data.restore.jobs import drop_staging
from sturdis.data.restore.swap import LEGACY_MARKER_KEY, MARKER_KEY, is_spare
from sturdis.data.restore.transfer import KeyLog, KeyTransfer, in_use_error, require_success
from sturdis.data.shared import functions, key_copy
from sturdis.data.shared.job_states import CorrectiveCommand
from sturdis.data.shared.key_copy import CopyCapabilities
from sturdis.errors import TargetError
from sturdis.model import replies, servers
from sturdis.model.address import Address
from sturdis.model.aof import stamp
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.facts import Unavailable
from sturdis.model.replies import ErrorReply, as_text
from sturdis.model.servers import MIN_FIELD_EXPIRY_VERSIONS, ServerVersion
from sturdis.text.units import make_printable

DELETE_BATCH_SIZE = 200
"""Number of keys deleted per transaction when rolling back a failed copy."""

LINGER_SECONDS = 3.0
"""How long a closed connection can remain in the server's client list.

Proxies and port forwards are slow to propagate a disconnect."""


def require_unused(conn: RedisConnection, address: Address) -> None:
    """Check that a server has no keys, and no clients that could take jobs mid-restore.

    Raises:
        TargetError: `target.in_use`, `target.not_allowed`, `target.refused`.
    """
    keyspace_info = client.info(conn, "keyspace")
    if isinstance(keyspace_info, Unavailable):
        raise _cannot_inspect_error(address, keyspace_info.reason)
    other_clients = _count_other_clients(conn, address)
    require_no_eviction(conn, address)
    if databases := [name for name in keyspace_info if name[:2] == "db"]:
        raise in_use_error(
            address, f"the server has keys in {', '.join(databases)}", "an empty server"
        )
    if count_libraries(conn):
        raise in_use_error(address, "the server has Redis functions", "an empty server")
    deadline = time.monotonic() + LINGER_SECONDS
    while other_clients and time.monotonic() < deadline:
        clock.sleep(0.1)
        other_clients = _count_other_clients(conn, address)
    if other_clients:
        why = f"{other_clients} other client{'s are' if other_clients > 1 else ' is'} connected"
        raise in_use_error(address, why, "all workers and producers stopped")


def _count_other_clients(conn: RedisConnection, address: Address) -> int:
    clients = conn.call("CLIENT", "LIST", "TYPE", "normal")
    if isinstance(clients, ErrorReply):
        if (connection_count := fallbacks.count_other_connections(conn)) is None:
            raise _cannot_inspect_error(address, clients.text)
        return connection_count
    return max(0, sum(" name=sentinel-" not in line for line in as_text(clients).splitlines()) - 1)


def _cannot_inspect_error(address: Address, why: str) -> TargetError:
    return TargetError(
        "target.not_allowed",
        f"cannot check whether {address} is empty and unused",
        why=why,
        do="connect as a user with permission for INFO, CLIENT LIST, RESTORE and UNLINK",
    )


def require_no_eviction(conn: RedisConnection, address: Address) -> None:
    """Raise `target.refused` if the server is configured to evict keys."""
    memory = client.info(conn, "memory")
    fields = {} if isinstance(memory, Unavailable) else memory
    policy = fields.get("maxmemory_policy", "noeviction")
    if policy != "noeviction" and fields.get("maxmemory", "0") != "0":
        raise TargetError(
            "target.refused",
            f"{address} could evict the restored data",
            why=f"maxmemory-policy is {policy}",
            do="set maxmemory-policy to noeviction on that server, or restore into a directory "
            "with --into DIR",
        )


def find_marked_databases(conn: RedisConnection) -> dict[int, bool]:
    """Map each database marked by `restore --replace` to whether it is a staging database."""
    marked_dbs = {}
    for listed_db in keyspace.list_databases(conn):
        db = conn.db if listed_db is None else listed_db
        _selected, legacy_mark, mark = execute_pipeline(
            conn, [("SELECT", db), ("EXISTS", LEGACY_MARKER_KEY), ("GET", MARKER_KEY)]
        )
        if legacy_mark or mark is not None:
            marked_dbs[db] = bool(legacy_mark) or (isinstance(mark, bytes) and is_spare(db, mark))
    execute_pipeline(conn, [("SELECT", conn.db)])
    return marked_dbs


def find_staging_databases(conn: RedisConnection) -> set[int]:
    """Return current or leftover staging databases from `restore --replace`."""
    return {db for db, is_unused in find_marked_databases(conn).items() if is_unused}


def build_cleanup_commands(conn: RedisConnection) -> list[CorrectiveCommand]:
    """Return commands that clean up after an unfinished `restore --replace`."""
    marked_dbs = find_marked_databases(conn)
    in_use = [db for db, is_unused in marked_dbs.items() if not is_unused]
    unmark_commands = [
        CorrectiveCommand(db, (b"DEL", MARKER_KEY), "it is no key of the application")
        for db in in_use
    ]
    return [*drop_staging(marked_dbs.keys() - in_use), *unmark_commands]


def count_libraries(conn: RedisConnection) -> int:
    """Count a server's function libraries, excluding the Sturdis offset library."""
    libraries = conn.call("FUNCTION", "LIST")
    return len(libraries) - _has_stamp(conn) if isinstance(libraries, tuple) else 0


def _has_stamp(conn: RedisConnection) -> bool:
    reply = conn.call(*stamp.READ_STAMP_COMMAND)
    return isinstance(reply, tuple) and bool(reply)


def get_server_version(conn: RedisConnection) -> ServerVersion | None:
    """Return the server's version, or None if INFO is denied or it only emulates Redis."""
    fields = client.info(conn, "server")
    if isinstance(fields, Unavailable) or servers.detect_other_product(fields):
        return None
    return servers.parse_product_version(*servers.get_reported_version(fields))


def choose_dialect(
    source: RedisConnection, target: ServerVersion | None, address: Address
) -> CopyCapabilities | None:
    """Return the capabilities for copying by value, or None if DUMP and RESTORE will work.

    Raises:
        TargetError: `target.refused` if the target does not support the source's data.
    """
    release = get_server_version(source)
    if target is None or release is None or servers.can_restore_dump(target, release):
        return None
    keyspace_info = client.info(source, "keyspace")
    fields_expire = not isinstance(keyspace_info, Unavailable) and replies.has_expiring_hash_fields(
        keyspace_info
    )
    if fields_expire and target.version[:2] < MIN_FIELD_EXPIRY_VERSIONS[target.product]:
        raise _unsupported_data_error(
            address, f"the backup has hash fields with an expiry, which {target} does not support"
        )
    if target.is_too_old and count_libraries(source):
        raise _unsupported_data_error(
            address, f"the backup has Redis functions, which {target} does not support"
        )
    for db in keyspace.list_databases(source):
        with keyspace.using_database(source, db):
            for keys in scan_batches(source):
                kinds = map(as_text, execute_pipeline(source, (("TYPE", key) for key in keys)))
                for key, kind in zip(keys, kinds, strict=True):
                    if kind not in key_copy.FIRST_PAGE_COMMANDS and kind != "none":
                        problem = f"{make_printable(as_text(key))} has the type {kind}"
                        raise _unsupported_data_error(
                            address, f"{problem}, which can only be copied with DUMP"
                        )
    return CopyCapabilities(fields_expire, before_7=target.is_too_old)


def _unsupported_data_error(address: Address, why: str) -> TargetError:
    return TargetError(
        "target.refused",
        f"{address} cannot store the data in this backup, so nothing was written",
        why=why,
        do="restore into a server of the version that was backed up, or into a directory with "
        "--into DIR",
    )


class ServerCopier:
    """Copies all keys and functions from one server to another.

    Args:
        source: The server to copy from. Its keys must not change during the copy.
        target: An empty server to copy to.
        address: The target's address, for error messages.
        on_progress: Called with the number of keys copied.
        dialect: The dialect for copying by value, or None to use DUMP and RESTORE.
    """

    def __init__(
        self,
        source: RedisConnection,
        target: RedisConnection,
        address: Address,
        on_progress: Callable[[CopyProgress], None],
        dialect: CopyCapabilities | None = None,
    ) -> None:
        self._dialect = dialect
        self._source = source
        self._target = target
        self._address = address
        self._on_progress = on_progress

    def run(self, databases: Sequence[int], total: int) -> None:
        """Copy all data. On failure, delete the copied keys unless a client has changed them.

        Raises:
            TargetError: `target.refused`, `target.in_use` or `target.lost`.
        """
        with ExternalWriteTracker(self._target, self._address) as external_changes, KeyLog() as log:
            is_handled = False
            try:
                self._copy_all(databases, total, external_changes, log)
                is_handled = True
            except TargetError as error:
                is_handled, why = True, f"{error.why}\n{self._undo(external_changes, log)}"
                raise TargetError(error.code, error.what, why=why, do=error.do) from error
            finally:
                if not is_handled:  # interrupted
                    self._undo(external_changes, log)

    def _copy_all(
        self,
        databases: Sequence[int],
        total: int,
        external_changes: ExternalWriteTracker,
        log: KeyLog,
    ) -> None:
        transfer = KeyTransfer(
            source=self._source,
            target=self._target,
            address=self._address,
            log=log,
            dialect=self._dialect,
        )
        keyspace_info = client.info(self._source, "keyspace")
        # An expiring hash field is reported like a change by another client.
        can_detect = not (
            isinstance(keyspace_info, Unavailable)
            or replies.has_expiring_hash_fields(keyspace_info)
        )
        for db in databases:
            with signals.defer_signals():  # an unread reply would desynchronize the connection
                transfer.select(db, db)
            batches = transfer.scan_batches()
            is_last = False
            while not is_last:
                with signals.defer_signals():
                    keys = next(batches, ())
                    external_changes.passing.update(transfer.copy(keys))
                    changed_count = external_changes.count_changed_keys() if can_detect else 0
                is_last = not keys
                if changed_count:  # a worker would take jobs whose data is not there yet
                    why = f"other clients changed {changed_count} of its keys during the restore"
                    raise in_use_error(self._address, why, "all workers and producers stopped")
                self._on_progress(CopyProgress("copying keys", log.count, total, "keys"))
        with signals.defer_signals():
            self._copy_functions()  # last and atomic, so it never needs a rollback

    def _copy_functions(self) -> None:
        if not count_libraries(self._source):
            return
        if self._dialect is not None or _has_stamp(self._source):  # skip the offset library
            self._load_functions()
        elif isinstance(payload := self._source.call("FUNCTION", "DUMP"), bytes):
            reply = self._target.call("FUNCTION", "RESTORE", payload, "APPEND")
            require_success(reply, "the functions", self._address)

    def _load_functions(self) -> None:
        """Load the function libraries from source, rolling back if any of them fails."""
        libraries = functions.read_libraries(self._source)
        loaded: list[bytes] = []
        for name, code in () if isinstance(libraries, Unavailable) else libraries.items():
            reply = self._target.call("FUNCTION", "LOAD", code)
            if isinstance(reply, ErrorReply):
                execute_pipeline(
                    self._target, (("FUNCTION", "DELETE", library) for library in loaded)
                )
            require_success(reply, "the functions", self._address)
            loaded.append(name)

    def _undo(self, external_changes: ExternalWriteTracker, log: KeyLog) -> str:
        """Delete the copied keys that no client has changed, and return a status message."""
        remaining = log.count
        try:
            for db, keys in log:
                self._target.call("SELECT", db)
                for start in range(0, len(keys), DELETE_BATCH_SIZE):
                    remaining -= self._delete_unchanged(
                        keys[start : start + DELETE_BATCH_SIZE], external_changes
                    )
        except TargetError:
            pass
        if remaining:
            return f"keys that stay there, since others may have changed them: {remaining}"
        return "what was written there is removed again"

    def _delete_unchanged(
        self, keys: Sequence[bytes], external_changes: ExternalWriteTracker
    ) -> int:
        """Delete the keys that no other client has changed, and return the count."""
        pending = list(keys)
        while pending:
            self._target.call("WATCH", *pending)
            changed = external_changes.keys()
            untouched = [] if changed is None else [key for key in pending if key not in changed]
            if untouched != pending:
                self._target.call("UNWATCH")
                pending = untouched
                continue
            *_queued, removed = self._target.call_all([("MULTI",), ("UNLINK", *pending), ("EXEC",)])
            if isinstance(removed, ErrorReply):
                return 0
            if removed is not None:  # None means that a key changed after WATCH
                return len(pending)
        return 0
