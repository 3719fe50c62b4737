"""Trigger an AOF rewrite on the source server, and retain old files during the copy."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from sturdis.access.local import signals
from sturdis.access.redis import client
from sturdis.access.redis import rewrite as redis_rewrite
from sturdis.access.redis.client import MAX_CONNECTION_SECONDS, RedisConnection
from sturdis.access.redis.connection_errors import unresponsive_error
from sturdis.errors import DataError, ServerError, TargetError
from sturdis.model import replies, servers
from sturdis.model.address import Address
from sturdis.model.aof.copying import AofLocation, CopyProgress
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.replies import ErrorReply, Reply
from sturdis.model.running_command import get_commands_for
from sturdis.model.servers import ServerBinary, ServerVersion

COPY_CLIENT_NAME = "sturdis-copy"
"""The name of the connection by which a running copy is visible to other copies."""

DISABLE_AOF_GC_SETTING = "aof-disable-auto-gc"
AOF_SETTINGS = ("appendonly", "dir", "appenddirname", "appendfilename")


class CopySource:
    """The server to copy. It must have the AOF enabled.

    Args:
        address: The server's address.
        commands: Builds suggested commands for this server.
    """

    def __init__(self, address: Address, commands: Commands = DEFAULT_COMMANDS) -> None:
        self._address = address
        self._commands = commands

    def locate_aof(self) -> AofLocation:
        """Query the server for its version and the location of its AOF.

        Raises:
            TargetError: `target.no_aof`, `target.not_allowed`, or a connection failure.
            AccessError: Authentication failed.
            ServerError: `server.too_old`.
        """
        with RedisConnection(self._address, life_seconds=MAX_CONNECTION_SECONDS) as conn:
            config = {name: self._get_setting(conn, name) for name in AOF_SETTINGS}
            info = self._fetch_info(conn, "server")
        release = self._require_supported_version(info)
        if config["appendonly"] != "yes":
            raise TargetError(
                "target.no_aof",
                f"{self._address} has no append-only file",
                why=f"appendonly is {config['appendonly'] or 'not supported by this server'}",
                do="turn on the append-only file, then try again. For instructions, run:\n"
                f"  {self._commands.sturdis('verify')}",
            )
        return AofLocation(
            str(self._address),
            str(Path(config["dir"]) / config["appenddirname"]),
            f"{config['appendfilename']}.manifest",
            ServerBinary(release.product, release.version, info.get("executable", "")),
        )

    @contextlib.contextmanager
    def preserve_aof_files(self) -> Iterator[None]:
        """Temporarily set `aof-disable-auto-gc` so that rewrites do not delete files.

        Only tools turn on this hidden setting, so it is always turned off on exit, even if it was
        on before. That also cleans up after a copy that was killed.

        Raises:
            TargetError: `target.not_allowed`, or the server is unreachable.
            DataError: `data.locked` if another copy of the server is running.
        """
        with RedisConnection(self._address) as conn:
            self._require_sole_copy(conn)
            may_be_changed = True
            try:
                try:
                    self._set_disable_aof_gc("yes")
                except TargetError as error:
                    may_be_changed = error.code != "target.not_allowed"
                    raise
                yield
            finally:
                with signals.suppress_signals():  # a second Ctrl-C must not interrupt this
                    if may_be_changed:
                        self._enable_aof_gc()

    def _require_sole_copy(self, conn: RedisConnection) -> None:
        """Name the connection, and refuse if another connection has that name.

        If CLIENT LIST is not allowed, two copies can overlap. The later one may then fail, because
        `ensure_no_files_deleted` detects files that were deleted under it.
        """
        _hello, clients = conn.call_all(
            [("HELLO", "2", "SETNAME", COPY_CLIENT_NAME), ("CLIENT", "LIST")]
        )
        lines = _as_text(clients).splitlines()
        connections = (replies.parse_subfields(line, between=" ") for line in lines)
        if sum(fields.get("name") == COPY_CLIENT_NAME for fields in connections) > 1:
            raise DataError(
                "data.locked",
                f"another copy of {self._address} is in progress",
                why=f"CLIENT LIST shows another connection named {COPY_CLIENT_NAME}",
                do="wait for it to finish, then try again",
            )

    def rewrite(self, on_progress: Callable[[CopyProgress], None]) -> None:
        """Start a new AOF rewrite, and wait until it has finished.

        If a rewrite is already running, wait for it first. Only a new rewrite is guaranteed to
        include every acknowledged write.

        Raises:
            TargetError: `target.rewrite_failed`, or the connection was lost.
        """
        with RedisConnection(self._address) as conn:
            rejection = redis_rewrite.rewrite_and_wait(
                conn,
                lambda: self._fetch_info(conn, "persistence"),
                lambda info: on_progress(_parse_rewrite_progress(info)),
            )
            if rejection:
                raise self._rewrite_error(rejection)
            if failure := redis_rewrite.get_rewrite_error(self._fetch_info(conn, "persistence")):
                raise self._rewrite_error(f"{failure}. See the server's log for details")

    def _require_supported_version(self, info: dict[str, str]) -> ServerVersion:
        product, version = servers.get_reported_version(info)
        release = servers.parse_product_version(product, ".".join(version.split(".")[:3]))
        if release is None:
            raise unresponsive_error(self._address, f"INFO reports an invalid version: {version!r}")
        if release.is_too_old:
            archive_command = DEFAULT_COMMANDS.sturdis(
                "archive",
                "run",
                str(self._address),
                "file:///DIR",
                *get_commands_for(str(self._address)).archive_options(),
            )
            raise ServerError(
                "server.too_old",
                f"{release} at {self._address} is too old to copy",
                why="before Redis 7.0, a rewrite can replace the append-only file while it is "
                "being read",
                do=f"back it up by replication instead:\n  {archive_command}",
            )
        return release

    def _enable_aof_gc(self) -> None:
        try:
            self._set_disable_aof_gc("no")
        except TargetError as error:
            reset = self._commands.redis("config", "set", DISABLE_AOF_GC_SETTING, "no")
            error.do = (
                f"{error.do}\nUnless the server has restarted, it keeps its old append-only files, "
                f"which can fill its disk. To stop that, run:\n  {reset}"
            )
            raise

    def _set_disable_aof_gc(self, value: str) -> None:
        with RedisConnection(self._address, life_seconds=MAX_CONNECTION_SECONDS) as conn:
            self._require_permission(conn.call("CONFIG", "SET", DISABLE_AOF_GC_SETTING, value))

    def _get_setting(self, conn: RedisConnection, name: str) -> str:
        reply = self._require_permission(conn.call("CONFIG", "GET", name))
        return _as_text(reply[1]) if isinstance(reply, tuple) and reply else ""

    def _fetch_info(self, conn: RedisConnection, section: str) -> dict[str, str]:
        return replies.parse(_as_text(self._require_permission(conn.call("INFO", section))))

    def _require_permission(self, reply: Reply) -> Reply:
        return client.require_allowed(
            reply,
            f"{self._address} does not allow the commands needed for a copy",
            do="connect as a user with permission to run CONFIG GET, CONFIG SET, INFO and "
            "BGREWRITEAOF",
        )

    def _rewrite_error(self, why: str) -> TargetError:
        return TargetError(
            "target.rewrite_failed",
            f"{self._address} failed to rewrite its append-only file",
            why=why,
            do="check the server for problems, then try again:\n"
            f"  {self._commands.sturdis('verify')}",
        )


def _parse_rewrite_progress(info: dict[str, str]) -> CopyProgress:
    completed, total = (
        int(info.get(f"current_save_keys_{suffix}", 0)) for suffix in ("processed", "total")
    )
    return CopyProgress("rewriting the append-only file", completed, total, "keys")


def _as_text(reply: Reply) -> str:
    if isinstance(reply, ErrorReply):
        return reply.text
    return reply.decode(errors="surrogateescape") if isinstance(reply, bytes) else str(reply)
