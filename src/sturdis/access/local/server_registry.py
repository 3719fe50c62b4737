"""Registry of this user's running local servers, used by other commands to find them.

Each `sturdis up` process holds a flock(2) on a file in the user's state directory. If the file can
be locked, the process has exited.
"""

import contextlib
import errno
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import msgspec
import platformdirs
from msgspec import Struct

from sturdis.access import system
from sturdis.access.local import files
from sturdis.errors import ServerError
from sturdis.model import formats
from sturdis.model import target as aims
from sturdis.model.target import ResolvedTarget, RunningLocalServer, TargetRequest

MAX_FILENAME_BYTES = 255


class LocalServerProcess(Struct, frozen=True):
    """A running `sturdis up` process."""

    pid: int
    up: RunningLocalServer


class _StopFailure(Struct, frozen=True):
    code: str
    what: str
    why: str
    do: str


def state_folder() -> Path:
    """Return the user's state directory, falling back to /tmp if there is no home directory.

    Raises:
        OSError: Neither is available, or another user owns the directory in /tmp.
    """
    try:
        return platformdirs.user_state_path("sturdis")
    except RuntimeError:  # no HOME, and no such user in /etc/passwd, as in many containers
        path = Path(tempfile.gettempdir()) / f"sturdis-{system.user_id()}"
    with contextlib.suppress(FileExistsError):
        path.mkdir(0o700)
    if not files.is_private(path):
        raise PermissionError(errno.EPERM, "the directory is writable by other users", str(path))
    return path


def record_path(kind: str, folder: Path) -> Path:
    """Return the record path for a directory, using its URL-quoted path as the file name.

    Raises:
        OSError: No state directory is available.
    """
    name = quote(os.fsencode(os.path.realpath(folder)), safe="")
    if len(name) > MAX_FILENAME_BYTES:
        import hashlib

        name = hashlib.sha256(name.encode()).hexdigest()
    return state_folder() / kind / name


def registry_dir() -> Path:
    """Return the directory that holds a registry file for each running local server.

    Raises:
        OSError: Same as `state_folder`.
    """
    return state_folder() / "running"


@contextlib.contextmanager
def register_server(running: RunningLocalServer) -> Iterator[None]:
    """Register a local server for the duration of the block, so other commands can find it.

    Raises:
        OSError: The state folder cannot be written.
    """
    registry_dir().mkdir(mode=0o700, parents=True, exist_ok=True)
    path = registry_dir() / f"{running.at.port}-{os.getpid()}.json"
    temporary = path.with_suffix(".new")
    with temporary.open("wb") as file:
        system.lock(file.fileno())
        file.write(msgspec.json.encode(running))
        file.flush()
        temporary.replace(path)
        try:
            yield
        except ServerError as error:
            _report_stop_failure(error)
            raise
        finally:
            path.unlink(missing_ok=True)


@contextlib.contextmanager
def checking_stop(pid: int) -> Iterator[None]:
    """Fail if a local server that stops during the block reports an error.

    Only its parent can read the process's exit code, so the error is passed in a file.

    Raises:
        ServerError: The error with which the server stopped.
    """
    path = _get_stop_report_path(pid)
    with contextlib.suppress(OSError):  # a full disk must not prevent the stop
        path.write_bytes(b"")
    try:
        yield
        with contextlib.suppress(OSError, msgspec.DecodeError):  # empty after a clean stop
            report = msgspec.json.decode(path.read_bytes(), type=_StopFailure)
            raise ServerError(report.code, report.what, why=report.why, do=report.do)
    finally:
        path.unlink(missing_ok=True)


def _report_stop_failure(error: ServerError) -> None:
    report = _StopFailure(error.code, error.what, error.why, error.do)
    # The file only exists while another command is waiting for it.
    with contextlib.suppress(OSError), _get_stop_report_path(os.getpid()).open("r+b") as file:
        file.write(msgspec.json.encode(report))


def _get_stop_report_path(pid: int) -> Path:
    return registry_dir() / f"{pid}.stop"


def find() -> tuple[RunningLocalServer, ...]:
    """Return the running local servers sorted by port, deleting stale registry files."""
    return tuple(process.up for process in list_processes())


def list_processes() -> tuple[LocalServerProcess, ...]:
    """Like `find`, but include each server's process.

    Raises:
        FormatError: A server was registered by a newer Sturdis. Ignoring it would
            make commands fall back to REDIS_URL by mistake.
    """
    if not system.IS_POSIX:
        return ()
    try:
        if registry_dir().lstat().st_uid != system.user_id():  # sudo may preserve HOME
            return ()
        paths = sorted(registry_dir().glob("*.json"))
    except OSError:  # An unreadable directory cannot contain this user's servers.
        return ()
    # During a failover a process briefly has two entries. Use the newer one.
    by_pid = {
        process.pid: process
        for process in map(_read, sorted(paths, key=_get_mtime_ns))
        if process is not None
    }
    return tuple(sorted(by_pid.values(), key=lambda process: process.up.at.port))


def _get_mtime_ns(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except OSError:  # It has just been deleted.
        return 0


def _read(path: Path) -> LocalServerProcess | None:
    with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError), path.open("rb") as file:
        try:
            system.lock(file.fileno(), shared=True)
        except BlockingIOError:
            content = file.read()
            formats.require_readable(str(path), content)
            up = msgspec.json.decode(content, type=RunningLocalServer)
            return LocalServerProcess(int(path.stem.rpartition("-")[2]), up)
        path.unlink()
    return None


def resolve(target: TargetRequest | str | None = None) -> ResolvedTarget:
    """Return the target of a command.

    The order of precedence is the explicit target, STURDIS_TARGET, a local server, then REDIS_URL.

    Raises:
        UsageError: `usage.address`, or `usage` if options conflict with the address.
        TargetError: `target.none` or `target.ambiguous`.
    """
    request = target if isinstance(target, TargetRequest) else TargetRequest(target)
    return aims.resolve_target(request, os.environ, find())
