"""Trigger an AOF rewrite on the source server, and retain old files during the copy."""

import contextlib
import fcntl
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from sturdis.access.local import files, server_registry, signals
from sturdis.access.redis import client
from sturdis.access.redis import rewrite as redis_rewrite
from sturdis.access.redis.client import MAX_CONNECTION_SECONDS, RedisConnection
from sturdis.access.redis.connection_errors import unresponsive_error
from sturdis.errors import DataError, ServerError, TargetError
from sturdis.model import formats, replies, servers
from sturdis.model.address import Address
from sturdis.model.aof.copying import AofLocation, CopyProgress
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.replies import ErrorReply, Reply
from sturdis.model.running_command import get_commands_for
from sturdis.model.servers import ServerBinary, ServerVersion


@dataclass(frozen=True)
class CopyStateFile:
    """A locked state file that remembers the original value of `aof-disable-auto-gc`."""

    path: Path
    before: str
    """The setting's value before the first copy changed it."""

    def remove(self) -> None:
        """Delete the file, once the setting has been restored."""
        self.path.unlink(missing_ok=True)


class _StoredCopyState(msgspec.Struct, frozen=True):
    before: str
    format: int = formats.FIRST_VERSION


@contextlib.contextmanager
def lock_state_file(run_id: str, setting: str, *, name: str) -> Iterator[CopyStateFile]:
    """Lock the state file of a server process during the block, creating it if needed.

    If a killed copy left the file behind, its value is used instead of `setting`.

    Args:
        run_id: The server's `run_id`. A restart changes it and resets the setting.
        setting: The current value of `aof-disable-auto-gc`.
        name: The server's display name.

    Raises:
        DataError: `data.locked` or `data.not_writable`.
        FormatError: `format.newer`.
    """
    try:
        path = server_registry.state_folder() / "copying" / run_id
    except OSError as error:
        raise _not_writable_error(Path(error.filename), error) from error
    try:
        descriptor = _open_and_lock(path)
    except BlockingIOError as error:
        raise DataError(
            "data.locked",
            f"another copy of {name} is in progress",
            why=f"another process has locked {path}",
            do="wait for it to finish, then try again",
        ) from error
    except OSError as error:
        raise _not_writable_error(path, error) from error
    try:
        yield CopyStateFile(path, _load_or_save_setting(descriptor, path, setting))
    finally:
        os.close(descriptor)


def _open_and_lock(path: Path) -> int:
    """Open and lock a file. Retry if its previous holder deleted it in between.

    Raises:
        BlockingIOError: Another process holds the lock.
        OSError: The file cannot be written.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            raise
        if os.fstat(descriptor).st_nlink:
            return descriptor
        os.close(descriptor)


def _load_or_save_setting(descriptor: int, path: Path, setting: str) -> str:
    content = os.pread(descriptor, files.MAX_SMALL_FILE_BYTES, 0)
    if content in (b"yes", b"no"):  # earlier releases stored the bare setting
        return content.decode()
    formats.require_readable(str(path), content)
    with contextlib.suppress(msgspec.DecodeError):
        return msgspec.json.decode(content, type=_StoredCopyState).before
    try:
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, msgspec.json.encode(_StoredCopyState(setting)), 0)
    except OSError as error:
        path.unlink()
        raise _not_writable_error(path, error) from error
    return setting


def _not_writable_error(path: Path, error: OSError) -> DataError:
    return DataError(
        "data.not_writable",
        f"cannot write a state file in {path.parent}",
        why=f"{error.strerror}. The file is needed to restore the server's settings if the copy "
        "is killed",
        do="make sure that the directory is writable and its disk has free space, then try again",
    )


DISABLE_AOF_GC_SETTING = "aof-disable-auto-gc"
AOF_SETTINGS = ("appendonly", "dir", "appenddirname", "appendfilename", DISABLE_AOF_GC_SETTING)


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

        The setting is restored on exit, unless this process is killed or the server is
        unreachable. The next copy then reads the original value from a state file. Restarting the
        server also resets it.

        Raises:
            TargetError: `target.not_allowed`, or the server is unreachable.
            DataError: `data.locked` if another copy is running, or
                `data.not_writable` if the state file cannot be written.
        """
        with RedisConnection(self._address, life_seconds=MAX_CONNECTION_SECONDS) as conn:
            run_id = self._fetch_info(conn, "server").get("run_id", "")
            if not re.fullmatch("[0-9a-f]{40}", run_id):  # it becomes a file name
                raise unresponsive_error(
                    self._address, f"INFO reports an invalid run_id: {run_id!r}"
                )
            setting = self._get_setting(conn, DISABLE_AOF_GC_SETTING)
        with lock_state_file(run_id, setting, name=str(self._address)) as state_file:
            try:
                self._set_disable_aof_gc("yes")
                yield
            finally:
                with signals.suppress_signals():  # a second Ctrl-C must not interrupt this
                    self._restore_setting(state_file)

    def rewrite(self, tell: Callable[[CopyProgress], None]) -> None:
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
                lambda info: tell(_parse_rewrite_progress(info)),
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

    def _restore_setting(self, state_file: CopyStateFile) -> None:
        try:
            self._set_disable_aof_gc(state_file.before)
        except TargetError as error:
            # The server may still be running, so the next copy needs the state file.
            reset = self._commands.redis("config", "set", DISABLE_AOF_GC_SETTING, state_file.before)
            error.do = (
                f"{error.do}\nUnless the server has restarted, it keeps its old append-only files, "
                f"which can fill its disk. To stop that, run:\n  {reset}"
            )
            raise
        state_file.remove()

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
    done, total = (
        int(info.get(f"current_save_keys_{suffix}", 0)) for suffix in ("processed", "total")
    )
    return CopyProgress("rewriting the append-only file", done, total, "keys")


def _as_text(reply: Reply) -> str:
    if isinstance(reply, ErrorReply):
        return reply.text
    return reply.decode(errors="surrogateescape") if isinstance(reply, bytes) else str(reply)
