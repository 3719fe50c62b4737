"""Start, inspect and stop local servers that run in the background."""

import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct

from sturdis.access import system
from sturdis.access.connect.server import at_address
from sturdis.access.local import clock, server_registry
from sturdis.access.local.process import RUN_MODULE
from sturdis.access.local.server_registry import UpProcess
from sturdis.access.redis import client
from sturdis.errors import OutputError, SturdisError, UsageError
from sturdis.model import address as addresses
from sturdis.model import replies
from sturdis.model import target as aims
from sturdis.model.target import TargetRequest, UpServer
from sturdis.text.invocation import COMMAND, sturdis
from sturdis.text.logs import Logger

logger = Logger(__name__)

EVERY = 0.05
"""Poll interval in seconds while a process starts or stops."""

AFTER_SERVER = 5.0
"""Seconds to wait for `up` to exit after it has stopped its server."""


class NotStarted(Struct, frozen=True):
    """The result of a background process that exited before its server was ready."""

    status: int
    printed: str


def log_file() -> Path:
    """Return the default log file for a background server.

    Raises:
        OSError: There is no folder for it.
    """
    return server_registry.state_folder() / "up.log"


def _open_own_log() -> BinaryIO:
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


def start(words: Sequence[str]) -> UpServer | NotStarted:
    """Run `sturdis up` as a detached process and wait until the server is ready.

    Args:
        words: What follows `sturdis up` on its command line.

    Raises:
        OutputError: `output.file`: its messages cannot be kept.
    """
    try:
        log = _open_own_log()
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
            env={**os.environ, COMMAND: sturdis()},  # so error hints use the caller's command name
        )
        result = None
        try:
            result = _when_ready(process, Path(log.name), log_offset)
        finally:
            if result is None:  # interrupted
                process.terminate()
                process.wait()
    return result


def _when_ready(
    process: subprocess.Popen[bytes], log: Path, log_offset: int
) -> UpServer | NotStarted:
    while process.poll() is None:
        for candidate in server_registry.processes():
            if candidate.pid == process.pid:
                return candidate.up.at
        clock.sleep(EVERY)
    with log.open("rb") as file:
        file.seek(log_offset)
        return NotStarted(process.returncode, file.read().decode(errors="replace").rstrip())


def stop(address: str | None = None) -> UpServer | None:
    """Stop a local server and wait for it to exit. Return None if none is running.

    Args:
        address: The address of its server; None if only one is running.

    Raises:
        UsageError: `usage.address`, or `usage`: no `up` runs there.
        TargetError: `target.ambiguous`: several are running.
    """
    processes = server_registry.processes()
    if not processes and address is None:
        return None
    process = _process_at(address, processes)
    os.kill(process.pid, signal.SIGTERM)
    while any(remaining.pid == process.pid for remaining in server_registry.processes()):
        clock.sleep(EVERY)
    clock.wait_for(lambda: _is_gone(process), AFTER_SERVER, every=EVERY)
    return process.up.at


def _process_at(address: str | None, processes: Sequence[UpProcess]) -> UpProcess:
    """Return the process whose current master, initial master or sentinel is at `address`.

    Environment variables are ignored.
    """
    target = aims.choose(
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
        why=f"this command only stops servers that were started with `{sturdis()} up` on this "
        "machine",
        do=f"list the local servers:\n  {sturdis()} status",
    )


def _is_gone(process: UpProcess) -> bool:
    """Return whether a process has exited; a zombie that nobody reaps still counts as running."""
    try:
        os.kill(process.pid, 0)
    except ProcessLookupError:
        return True
    return False


class Status(Struct, frozen=True):
    """The status of a local server."""

    at: UpServer
    trouble: str = ""
    """Why the server could not be queried; empty if it answered."""
    seconds: int = 0
    """The server's uptime."""
    memory: int = 0
    """Bytes in use."""
    limit: int = 0
    """The server's maxmemory in bytes."""


def look() -> list[Status]:
    """Return the status of every running local server, ordered by port."""
    return [_status(process.up.at) for process in server_registry.processes()]


def _status(server: UpServer) -> Status:
    try:
        with at_address(server.url).link() as conn:
            info = client.info(conn)
    except SturdisError as error:
        return Status(server, f"{error.what}: {error.why}")
    if not isinstance(info, dict):
        return Status(server, "the server rejected the INFO command")
    fields = ("uptime_in_seconds", "used_memory", "maxmemory")
    return Status(server, "", *(replies.number(info, field) for field in fields))
