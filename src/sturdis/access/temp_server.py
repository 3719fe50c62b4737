"""Runs a temporary server on a data directory, reachable only through a Unix socket."""

import contextlib
import os
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from sturdis.access.local import memory_guard
from sturdis.access.local import process as local_process
from sturdis.access.local.process import ServerProcess
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import TargetError
from sturdis.model.address import Address

SOCKET_FILENAME = "s"

MAX_SOCKET_DIR_BYTES = 90
"""Maximum socket directory path length in bytes. Socket paths are limited to about 100."""

FALLBACK_SOCKET_DIR = "/tmp"  # noqa: S108  a private folder is created in it

LOG_FILENAME = "log"
INITIAL_POLL_SECONDS = 0.01
MAX_POLL_SECONDS = 0.05
"""Maximum polling interval while waiting for the server to load its data."""

LOG_BYTES = 1 << 16


USER = "scratch"
DISABLE_DEFAULT_USER_ARGS = (
    "--user", "default", "off", "resetkeys", "resetchannels", "-@all",
    "--user", USER, "on", "nopass", "~*", "&*", "+@all",
)  # fmt: skip
"""Arguments that disable the default user, the strictest ACL that a real server can have.

Files that load under this ACL will load under any other. See
docs/decisions/persistence.md#transactions-at-a-restart."""


class ServerExitedError(Exception):
    """Raised when the server exits unexpectedly. The message is the tail of its log."""


class TemporaryServer(NamedTuple):
    """A server that has loaded its data."""

    conn: RedisConnection
    address: Address
    """The server's Unix socket address."""


@contextlib.contextmanager
def run_temporary_server(
    program: str,
    folder: Path,
    settings: Sequence[str],
    meanwhile: Callable[[], None] = lambda: None,
) -> Iterator[TemporaryServer]:
    """Start a server on a data directory, wait for it to load, and kill it on exit.

    Args:
        program: The server binary.
        folder: The directory for the server's data and log.
        settings: Additional server arguments.
        meanwhile: Called while the server loads. If it raises, the server is stopped.

    Raises:
        ServerExitedError: The server exited while loading or while being queried.
        OSError: The log or socket cannot be created, or the binary cannot be started.
    """
    arguments = ("--dir", str(folder), "--port", "0", "--daemonize", "no")
    with _temporary_socket_path(folder) as socket, (folder / LOG_FILENAME).open("wb") as file:
        command = [program, *arguments, "--unixsocket", str(socket), *settings]
        process = local_process.start(command, folder, file, ())
        try:
            guard = memory_guard.get_active_guard()
            with guard.track_server(process.pid) if guard else contextlib.nullcontext():
                meanwhile()
                address = _build_address(socket, settings)
                with _connect_when_ready(process, folder, address) as conn:
                    yield TemporaryServer(conn, address)
        except TargetError as error:  # It may load its data, and crash later.
            raise ServerExitedError(read_log_tail(folder).strip() or error.why) from error
        finally:
            process.kill()
            process.wait()


@contextlib.contextmanager
def _temporary_socket_path(folder: Path) -> Iterator[Path]:
    """Yield a socket path: in `folder`, or in a private directory if that path is too long."""
    short = folder if len(os.fsencode(folder)) <= MAX_SOCKET_DIR_BYTES else None
    directory = short or Path(tempfile.mkdtemp(prefix="sturdis-", dir=FALLBACK_SOCKET_DIR))
    try:
        yield directory / SOCKET_FILENAME
    finally:
        (directory / SOCKET_FILENAME).unlink(missing_ok=True)
        if short is None:
            directory.rmdir()


def _build_address(socket: Path, settings: Sequence[str]) -> Address:
    if ("--user", USER) in pairwise(settings):  # the socket is private, so any password is accepted
        return Address("", path=str(socket), username=USER, password=USER)
    return Address("", path=str(socket))


@contextlib.contextmanager
def _connect_when_ready(
    process: ServerProcess, folder: Path, address: Address
) -> Iterator[RedisConnection]:
    pause = INITIAL_POLL_SECONDS
    waiting = threading.Event()
    while True:
        if (conn := _try_connect(address)) is not None:
            reply = conn.call("PING")
            if reply == b"PONG":
                break
            conn.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(0)
            raise ServerExitedError(read_log_tail(folder).strip())
        waiting.wait(pause)
        pause = min(MAX_POLL_SECONDS, pause * 1.5)
    with conn:
        yield conn


def _try_connect(address: Address) -> RedisConnection | None:
    if not Path(address.path).exists():
        return None
    try:
        return RedisConnection(address, reply_seconds=None)
    except TargetError:
        return None


def read_log_tail(folder: Path) -> str:
    """Return the end of the log of the temporary server that ran in `folder`."""
    log = folder / LOG_FILENAME
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - LOG_BYTES))
        return file.read().decode(errors="replace")
