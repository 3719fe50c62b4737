"""Start, find and stop the cluster's processes without PID files.

Processes are identified by an inherited environment variable, or by their cgroup if they run in a
pod. This finds the leftovers of a killed `make cluster` without matching unrelated processes, such
as `tail -f` on a log.
"""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from tests.cluster.machine.places import LOGS, STATE, MachineError

MEMBER_ENV_VAR = "STURDIS_CLUSTER_MEMBER"
CONTROL = "control"
POLL_SECONDS = 0.1
MAX_POLL_SECONDS = 1.0
DAEMON = ("env", "--chdir=/", "nice", "--adjustment=-5")
"""Run daemons from / at high priority, since a CPU-starved kubelet makes its node fail."""
LOW_CPU_GO_ENV = {"GOMAXPROCS": "1", "GOGC": "400"}
"""Limit threads and garbage collection, because dozens of Go programs share the CPUs."""
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def run(*command: str | Path, given: str | None = None, cwd: Path | None = None) -> str:
    """Run a command and return its output.

    Raises:
        MachineError: It failed; the message has its last lines.
    """
    result = subprocess.run(
        command, input=given, capture_output=True, text=True, check=False, cwd=cwd
    )
    if result.returncode:
        lines = (result.stderr or result.stdout).strip().splitlines()[-8:]
        command_line = " ".join(str(word) for word in command)
        raise MachineError(
            f"this ended with {result.returncode}: {command_line}",
            why="\n       ".join(lines) or "it printed nothing",
            do="mend that, then run make again",
        )
    return result.stdout


def spawn(
    name: str, member: str, *command: str | Path, env: Mapping[str, str] | None = None
) -> int:
    """Start a process that outlives this one, marked as `member`'s; it logs to `LOGS/name.log`."""
    # Use a clean environment, so that the caller's proxy or KUBECONFIG does not apply.
    environment = {"PATH": SYSTEM_PATH, "HOME": str(STATE), MEMBER_ENV_VAR: member}
    environment |= {**LOW_CPU_GO_ENV, **(env or {})}
    appended = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    return os.posix_spawnp(
        DAEMON[0],
        (*DAEMON, *command),
        environment,
        setsid=True,
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(LOGS / f"{name}.log"), appended, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
    )


def iter_member_pids(member: str | None = None) -> Iterator[int]:
    """Yield the processes of one member, or of all: agents, shims and what runs in pods."""
    mark = f"{MEMBER_ENV_VAR}={member or ''}".encode()
    cgroup = f"/sturdis-{member}/" if member else "/sturdis-node"
    for process in Path("/proc").glob("[0-9]*"):
        try:
            environment = (process / "environ").read_bytes().split(b"\0")
            is_marked = any(
                variable == mark if member else variable.startswith(mark)
                for variable in environment
            )
            if is_marked or cgroup in (process / "cgroup").read_text():
                yield int(process.name)
        except OSError:
            continue  # the process has exited


def kill(member: str | None = None) -> None:
    """Kill the processes of one member, or of all members, and wait for them to exit."""
    while pids := list(iter_member_pids(member)):
        for pid in pids:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
        time.sleep(POLL_SECONDS)


def wait(what: str, holds: Callable[[], bool], *, seconds: float = 300.0) -> None:
    """Return as soon as `holds()` is true.

    Raises:
        MachineError: It was not within `seconds`; `what` names it.
    """
    deadline = time.monotonic() + seconds
    pause = POLL_SECONDS
    while not holds():
        if time.monotonic() > deadline:
            raise MachineError(
                f"not within {seconds:.0f} s: {what}",
                why=f"the logs are in {LOGS}",
                do="make cluster-down && make cluster",
            )
        time.sleep(pause)
        pause = min(2 * pause, MAX_POLL_SECONDS)  # most checks spawn kubectl
