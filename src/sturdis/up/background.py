"""An `up` without a terminal: start it, look at it, end it."""

import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct

from sturdis import address as addresses
from sturdis import replies
from sturdis import target as aims
from sturdis.errors import OutputError, SturdisError, UsageError
from sturdis.invocation import sturdis
from sturdis.local import clock, running
from sturdis.local.process import RUN_MODULE
from sturdis.local.running import UpProcess
from sturdis.reach.server import at_address
from sturdis.redis import client
from sturdis.target import TargetRequest, UpServer

EVERY = 0.05
"""Seconds between two looks at a process that starts or ends."""

AFTER_SERVER = 5.0
"""Longest wait, in seconds, for a process to end that has ended its server."""


class NotStarted(Struct, frozen=True):
    """An `up` that ended before its server was ready."""

    status: int
    printed: str


def log_file() -> Path:
    """Return the file that each `up` in the background appends its messages to.

    Raises:
        OSError: There is no folder for it.
    """
    return running.state_folder() / "up.log"


def start(words: Sequence[str]) -> UpServer | NotStarted:
    """Start an `up` that goes on by itself, and return when its server is ready.

    Args:
        words: What follows `sturdis up` on its command line.

    Raises:
        OutputError: `output.file`: its messages cannot be kept.
    """
    try:
        path = log_file()
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        log = path.open("ab")
    except OSError as error:
        raise OutputError(
            "output.file",
            "the messages of an up in the background cannot be kept",
            why=f"{error.filename}: {error.strerror}",
            do=f"{sturdis()} up    without -d",
        ) from error
    with log:
        before = log.tell()
        command = [*RUN_MODULE, "sturdis", "up", *words]
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
    started = None
    try:
        started = _when_ready(process, path, before)
    finally:
        if started is None:  # interrupted
            process.terminate()
            process.wait()
    return started


def _when_ready(process: subprocess.Popen[bytes], log: Path, before: int) -> UpServer | NotStarted:
    while process.poll() is None:
        for found in running.processes():
            if found.pid == process.pid:
                return found.up.at
        clock.sleep(EVERY)
    with log.open("rb") as file:
        file.seek(before)
        return NotStarted(process.returncode, file.read().decode(errors="replace").rstrip())


def stop(address: str | None = None) -> UpServer | None:
    """End a running `up`, and return when its server has ended; None: nothing runs.

    Args:
        address: That of its server; None: the only one.

    Raises:
        UsageError: `usage.address`, or `usage`: no `up` runs there.
        TargetError: `target.ambiguous`: several are running.
    """
    found = running.processes()
    if not found and address is None:
        return None
    process = _process_at(address, found)
    os.kill(process.pid, signal.SIGTERM)
    while any(other.pid == process.pid for other in running.processes()):
        clock.sleep(EVERY)
    clock.wait_for(lambda: _is_gone(process), AFTER_SERVER, every=EVERY)
    return process.up.at


def _process_at(address: str | None, found: Sequence[UpProcess]) -> UpProcess:
    """Return the `up` with this master, sentinel or first master; variables choose none."""
    chosen = aims.choose(TargetRequest(address, verb=("down",)), {}, [one.up for one in found])
    for process in found:
        if process.up == chosen.running:
            return process
    for process in found:
        first = process.up.at.first_url and addresses.parse(process.up.at.first_url)
        if first and chosen.address.reaches(first.host, first.port):
            return process
    raise UsageError(
        "usage",
        f"no `up` runs at {chosen.address}",
        why=f"only a server that `{sturdis()} up` runs on this machine can be stopped",
        do=f"{sturdis()} status    lists them",
    )


def _is_gone(process: UpProcess) -> bool:
    """Return whether a process has exited; a zombie that nobody reaps still counts as running."""
    try:
        os.kill(process.pid, 0)
    except ProcessLookupError:
        return True
    return False


class Status(Struct, frozen=True):
    """How the server of an `up` is."""

    at: UpServer
    trouble: str = ""
    """Why it cannot be asked; empty: it answers."""
    seconds: int = 0
    """Time since its start."""
    memory: int = 0
    """Bytes in use."""
    limit: int = 0
    """Its maxmemory in bytes."""


def look() -> list[Status]:
    """Return how the servers of all running `up` are, by port."""
    return [_status(found.up.at) for found in running.processes()]


def _status(at: UpServer) -> Status:
    try:
        with at_address(at.url).link() as link:
            info = client.info(link)
    except SturdisError as error:
        return Status(at, f"{error.what}: {error.why}")
    if not isinstance(info, dict):
        return Status(at, "INFO is refused")
    fields = ("uptime_in_seconds", "used_memory", "maxmemory")
    return Status(at, "", *(replies.number(info, field) for field in fields))
