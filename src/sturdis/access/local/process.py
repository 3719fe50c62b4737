"""Starts, adopts and stops server processes."""

import contextlib
import math
import os
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import BinaryIO, Protocol

from sturdis.access import system
from sturdis.access.local import clock
from sturdis.model.liveness import STOP_GRACE_SECONDS

POLL_SECONDS = 0.05
"""Interval for polling a process that is not our child, on systems without pidfd."""


RUN_MODULE = (sys.executable, "-P", "-m")
"""Command prefix that runs one of our modules.

Without -P, Python would prefer modules in the current directory, which is untrusted.
"""


class ServerProcess(Protocol):
    """A process that can be stopped and waited for. Stopping it after it exits is a no-op."""

    @property
    def pid(self) -> int:
        """The server's process id."""

    def terminate(self) -> None:
        """Ask the server to save its data and exit (SIGTERM)."""

    def kill(self) -> None:
        """Kill the server with SIGKILL."""

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the server and return its exit code (negative if killed by a signal).

        Raises:
            subprocess.TimeoutExpired: The server is still running after `timeout` seconds.
        """


def start(
    command: Sequence[str], folder: Path, log: BinaryIO, inherited: Sequence[int]
) -> ServerProcess:
    """Start a server in `folder`, in its own session. It is terminated when this program exits.

    The session shields it from Ctrl-C. Without a parent-death signal (macOS), it survives when this
    program is killed, and keeps the `inherited` descriptors open.

    Its umask is 077, since its files contain jobs and others may be able to enter the folder.

    Raises:
        OSError: The program cannot be started.
    """
    system.require_posix("running a server")
    return subprocess.Popen(
        [*_parent_death_prefix(), *command],
        cwd=folder,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=subprocess.STDOUT,
        start_new_session=True,
        pass_fds=tuple(inherited),
        umask=0o077,
    )


def stop_process(process: ServerProcess | subprocess.Popen[bytes]) -> None:
    """Stop a process with SIGTERM, and with SIGKILL after `STOP_GRACE_SECONDS`."""
    process.terminate()
    try:
        process.wait(STOP_GRACE_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@cache
def _parent_death_prefix() -> tuple[str, ...]:
    """Return a command prefix that makes the kernel send SIGTERM when this program exits.

    util-linux's setpriv sets the parent-death signal and then execs the command, so no Python code
    runs between fork and exec. BusyBox's setpriv lacks the option, hence the trial run.
    """
    setpriv = shutil.which("setpriv") if sys.platform == "linux" else None
    if setpriv is None:
        return ()
    wrapper = (setpriv, "--pdeathsig", "TERM", "--")
    trial = subprocess.run([*wrapper, "true"], capture_output=True, check=False)
    return wrapper if trial.returncode == 0 else ()


class AdoptedProcess:
    """A server started by another process. Its exit code is unknown and reported as 0."""

    def __init__(self, pid: int) -> None:
        self._pid = pid

    @property
    def pid(self) -> int:
        """The server's process id."""
        return self._pid

    def terminate(self) -> None:
        """Ask the server to save its data and exit."""
        self._send(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the server with SIGKILL."""
        self._send(signal.SIGKILL)

    def wait(self, timeout: float | None = None) -> int:
        """Wait until the server exits, and return 0.

        Raises:
            subprocess.TimeoutExpired: The server is still running after `timeout` seconds.
        """
        # conda's builds of Python have no pidfd_open on Linux either.
        can_await = hasattr(os, "pidfd_open")
        wait_for_exit = (
            _wait_with_pidfd if sys.platform == "linux" and can_await else self._poll_for_exit
        )
        if not wait_for_exit(self._pid, timeout):
            raise subprocess.TimeoutExpired(f"server {self._pid}", timeout or 0)
        return 0

    def _poll_for_exit(self, pid: int, timeout: float | None) -> bool:
        seconds = math.inf if timeout is None else timeout
        return clock.wait_for(lambda: has_exited(pid), seconds, every=POLL_SECONDS)

    def _send(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._pid, number)


CPU_FIELDS = slice(11, 13)
"""User and system time in /proc/PID/stat, indexed after the command name. See proc(5)."""


def cpu_ticks(pid: int) -> int | None:
    """Return the CPU time used by a process in clock ticks, or None if unknown."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].split()
    except OSError:
        return None
    return sum(map(int, fields[CPU_FIELDS]))


def has_exited(pid: int) -> bool:
    """Return whether a process has ended and released its ports, even if it was not reaped."""
    if process_state(pid) != "Z":
        return not is_alive(pid)
    # On Linux, the main thread becomes a zombie while the others still hold the open files.
    try:
        return len([*Path(f"/proc/{pid}/task").iterdir()]) <= 1
    except OSError:
        return True


def process_state(pid: int) -> str:
    """Return a process state, such as T (stopped) or Z (zombie), or "" if unknown."""
    try:
        if sys.platform == "linux":
            status = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2]
        else:
            command = ["ps", "-o", "stat=", "-p", str(pid)]
            status = subprocess.run(command, capture_output=True, check=False).stdout
    except OSError:
        return ""
    return status.strip()[:1].decode()


if sys.platform == "linux":

    def _wait_with_pidfd(pid: int, timeout: float | None) -> bool:
        """Return whether a process exits within `timeout` seconds, even if not reaped.

        In a container without an init process, it is never reaped and its PID stays in use.
        """
        try:
            pidfd = os.pidfd_open(pid)
        except ProcessLookupError:
            return True
        try:
            poller = select.poll()
            poller.register(pidfd, select.POLLIN)
            return bool(poller.poll(None if timeout is None else timeout * 1000))
        finally:
            os.close(pidfd)


def is_alive(pid: int) -> bool:
    """Return whether a process exists, regardless of its owner."""
    system.require_posix("working with a server's data directory")  # on Windows, signal 0 is Ctrl-C
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True


FSYNC_THREAD_PREFIX = "bio_aof"
"""Prefix of the fsync thread name (`bio_aof_fsync` in Redis 7.0, otherwise `bio_aof`)."""

CONTEXT_SWITCHES_FIELD = "voluntary_ctxt_switches:"
"""The /proc/PID/task/TID/status counter that increments whenever the thread goes idle."""


def count_fsync_switches(pid: str) -> int | None:
    """Return the fsync thread's voluntary context switch count, or None if unavailable.

    The thread has always waited at least once, so 0 means that the kernel does not count them.
    """
    for thread in Path("/proc", pid, "task").glob("*"):
        try:
            if (thread / "comm").read_text().startswith(FSYNC_THREAD_PREFIX):
                status = (thread / "status").read_text().splitlines()
                count_line = next(
                    line for line in status if line.startswith(CONTEXT_SWITCHES_FIELD)
                )
                return int(count_line.split()[1]) or None
        except (OSError, StopIteration):  # the process exited, or the kernel has no such counter
            return None
    return None
