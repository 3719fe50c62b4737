"""Inspects processes: through /proc on Linux, which may lack `ps`, and through `ps` on macOS."""

import shutil
import subprocess
from pathlib import Path

from tests import tiers

EXEC_OUTLIVING_PARENT = "exec setpriv --pdeathsig clear --" if shutil.which("setpriv") else "exec"
"""The shell's `exec`, without the parent-death signal that Sturdis sets where it has setpriv."""


def child_pids(pid: int) -> list[int]:
    """Return the ids of the children of a process."""
    if tiers.missing("proc"):
        children = _output("pgrep", "-P", str(pid))
    else:
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    return [int(child) for child in children.split()]


def command_line(pid: int) -> str:
    """Return the arguments of a running process, as other users can see them."""
    if tiers.missing("proc"):
        return subprocess.check_output(["ps", "-ww", "-o", "args=", "-p", str(pid)], text=True)
    return Path(f"/proc/{pid}/cmdline").read_text()


def has_exited(pid: int) -> bool:
    """Return whether a process is gone, or a zombie whose threads have all ended."""
    if tiers.missing("proc"):
        state = _output("ps", "-o", "stat=", "-p", str(pid)).strip()
        return not state or state.startswith("Z")
    try:
        is_zombie = Path(f"/proc/{pid}/stat").read_text().split()[2] == "Z"
        return is_zombie and len([*Path(f"/proc/{pid}/task").iterdir()]) <= 1
    except (FileNotFoundError, ProcessLookupError):
        return True


def is_suspended(pid: int) -> bool:
    """Return whether a signal has stopped all threads of a process."""
    if tiers.missing("proc"):
        return _output("ps", "-o", "stat=", "-p", str(pid)).strip().startswith("T")
    try:
        threads = Path(f"/proc/{pid}/task").glob("*/stat")
        return all(stat.read_text().rpartition(") ")[2].startswith("T") for stat in threads)
    except (FileNotFoundError, ProcessLookupError):  # a thread has just ended
        return False


def _output(*command: str) -> str:
    # Exit code 1 without a message means that no process matched.
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert not result.stderr, result.stderr
    return result.stdout
