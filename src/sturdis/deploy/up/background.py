"""Start, inspect and stop local servers that run in the background."""

import os
import signal
import subprocess
from collections.abc import Callable, Sequence
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct

from sturdis.access import system
from sturdis.access.connect.server import at_address
from sturdis.access.local import clock, server_registry
from sturdis.access.local.process import RUN_MODULE
from sturdis.access.local.server_registry import LocalServerProcess
from sturdis.access.redis import client
from sturdis.errors import OutputError, SturdisError, UsageError
from sturdis.model import address as addresses
from sturdis.model import replies
from sturdis.model import target as aims
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.target import LocalServerInfo, TargetRequest
from sturdis.text.invocation import COMMAND_ENV_VAR, sturdis
from sturdis.text.logs import Logger

logger = Logger(__name__)

POLL_SECONDS = 0.05
"""Poll interval in seconds while a process starts or stops."""

EXIT_TIMEOUT_SECONDS = 5.0
"""Seconds to wait for `up` to exit after it has stopped its server."""


class StartupFailure(Struct, frozen=True):
    """The result of a background process that exited before its server was ready."""

    status: int
    printed: str


def log_file() -> Path:
    """Return the default log file for a background server.

    Raises:
        OSError: The state directory is unavailable.
    """
    return server_registry.state_folder() / "up.log"


def _open_exclusive_log() -> BinaryIO:
    """Open and lock the first log file that no other background server is using.

    A failed start prints its log, which must not contain another server's messages. The server
    inherits the lock with its standard output, and holds it until it exits.
    """
    path = log_file()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    number = 1
    while True:
        log = path.open("ab")
        try:
            system.lock(log.fileno())
        except BlockingIOError:
            log.close()
            number += 1
            path = path.with_name(f"up-{number}.log")
        else:
            return log


def start(
    words: Sequence[str], on_progress: Callable[[str], None] = lambda _text: None
) -> LocalServerInfo | StartupFailure:
    """Run `sturdis up` as a detached process and wait until the server is ready.

    Args:
        words: Command-line arguments for `sturdis up`.
        on_progress: Called after a successful start with any messages that preceded the banner,
            such as those about restored or repaired data.

    Raises:
        OutputError: `output.file` if the log file cannot be opened.
    """
    try:
        log = _open_exclusive_log()
    except OSError as error:
        raise OutputError(
            "output.file",
            "cannot open the log file for the background server",
            why=f"{error.filename}: {error.strerror}",
            do="run the same command without -d, to start the server in the foreground",
        ) from error
    logger.debug("the background process logs to %s", log.name)
    with log:
        log_offset = log.seek(0, os.SEEK_END)
        command = [*RUN_MODULE, "sturdis", "up", *words]
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            env={
                **os.environ,
                COMMAND_ENV_VAR: sturdis(),
            },  # so error hints use the caller's command name
        )
        result = None
        try:
            result = _wait_until_ready(process, Path(log.name), log_offset)
        finally:
            if result is None:  # interrupted
                process.terminate()
                process.wait()
    if isinstance(result, LocalServerInfo):
        lines = _read_log(Path(log.name), log_offset).splitlines()
        # The banner starts with the address, and the caller prints its own.
        if messages := list(takewhile(lambda line: result.url not in line, lines)):
            on_progress("\n".join(messages))
    return result


def _wait_until_ready(
    process: subprocess.Popen[bytes], log: Path, log_offset: int
) -> LocalServerInfo | StartupFailure:
    while process.poll() is None:
        for candidate in server_registry.list_processes():
            if candidate.pid == process.pid:
                return candidate.up.at
        clock.sleep(POLL_SECONDS)
    return StartupFailure(process.returncode, _read_log(log, log_offset))


def _read_log(log: Path, offset: int) -> str:
    with log.open("rb") as file:
        file.seek(offset)
        return file.read().decode(errors="replace").rstrip()


def stop(address: str | None = None) -> LocalServerInfo | None:
    """Stop a local server and wait for it to exit. Return None if none is running.

    Args:
        address: The server's address. Optional if only one server is running.

    Raises:
        UsageError: `usage.address`, or `usage` if no local server has that address.
        TargetError: `target.ambiguous` if several servers are running.
        ServerError: `server.exited` if the server did not shut down cleanly.
    """
    processes = server_registry.list_processes()
    if not processes and address is None:
        return None
    process = _find_process(address, processes)
    with server_registry.checking_stop(process.pid):
        os.kill(process.pid, signal.SIGTERM)
        while any(remaining.pid == process.pid for remaining in server_registry.list_processes()):
            clock.sleep(POLL_SECONDS)
        clock.wait_for(lambda: _has_exited(process), EXIT_TIMEOUT_SECONDS, every=POLL_SECONDS)
    return process.up.at


def _find_process(
    address: str | None, processes: Sequence[LocalServerProcess]
) -> LocalServerProcess:
    """Return the process whose current master, initial master or sentinel is at `address`.

    Environment variables are ignored.
    """
    target = aims.resolve_target(
        TargetRequest(address, verb=("down",)), {}, [candidate.up for candidate in processes]
    )
    for process in processes:
        if process.up == target.running:
            return process
    for process in processes:
        initial_master = process.up.at.first_url and addresses.parse(process.up.at.first_url)
        if initial_master and target.address.points_to(initial_master.host, initial_master.port):
            return process
    raise UsageError(
        "usage",
        f"no local server is running at {target.address}",
        why="this command only stops servers that were started with "
        f"`{DEFAULT_COMMANDS.sturdis('up')}` on this "
        "machine",
        do=f"list the local servers:\n  {DEFAULT_COMMANDS.sturdis('status')}",
    )


def _has_exited(process: LocalServerProcess) -> bool:
    """Return whether a process has exited. Unreaped zombies count as running."""
    try:
        os.kill(process.pid, 0)
    except ProcessLookupError:
        return True
    return False


class LocalServerStatus(Struct, frozen=True):
    """The status of a local server."""

    at: LocalServerInfo
    trouble: str = ""
    """The error from querying the server, or an empty string on success."""
    seconds: int = 0
    """The server's uptime."""
    memory: int = 0
    """Memory usage in bytes."""
    limit: int = 0
    """The server's maxmemory in bytes."""
    needs_password: bool = False
    """Whether the server responded only by asking for its password, so the figures are unknown."""


def list_statuses() -> list[LocalServerStatus]:
    """Return the status of every running local server, ordered by port."""
    return [_query_status(process.up.at) for process in server_registry.list_processes()]


def _query_status(server: LocalServerInfo) -> LocalServerStatus:
    try:
        with at_address(server.url).link() as conn:
            info = client.info(conn)
    except SturdisError as error:
        if error.code == "access.denied" and server.password_required:
            return LocalServerStatus(server, needs_password=True)
        return LocalServerStatus(server, f"{error.what}: {error.why}")
    if not isinstance(info, dict):
        return LocalServerStatus(server, "the server rejected the INFO command")
    return LocalServerStatus(
        server,
        seconds=replies.get_int_field(info, "uptime_in_seconds"),
        memory=replies.get_int_field(info, "used_memory"),
        limit=replies.get_int_field(info, "maxmemory"),
    )
