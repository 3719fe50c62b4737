"""`python -m bench.durability.probes [RELEASE]`: check which probes detect rejected writes.

For each configuration, an AOF fsync is made to fail, or a snapshot if AOF is disabled. The server
is then checked with that configuration's liveness probe.
"""

import shutil
import subprocess
import sys
import tempfile
from enum import Enum
from pathlib import Path

from tests import matrix

from bench.durability import tables
from sturdis.access.local.clock import wait_for
from sturdis.drill.configurations import CONFIGURATIONS, DEFAULT_CONFIGURATION
from sturdis.drill.journal import Journal
from sturdis.drill.local.rig import RigConfig, ServerRig
from sturdis.model.replies import ErrorReply


class Probe(Enum):
    """How a configuration decides whether its server is alive."""

    REPLY = "reads the reply: any means alive, and MISCONF is reported"
    PONG_OR_LOADING = "alive while it answers PONG or LOADING"
    EXIT_STATUS = "alive while `redis-cli ping` exits 0"
    NONE = "none"


PROBES = {
    DEFAULT_CONFIGURATION: Probe.REPLY,
    "seed": Probe.NONE,
    "valkey-helm": Probe.EXIT_STATUS,
    "redis-ha": Probe.PONG_OR_LOADING,  # replaces the server after five failures, 75 s
    "groundhog2k": Probe.EXIT_STATUS,
}

TIMEOUT_SECONDS = 30.0
"""How long to wait for the server to reject writes."""

COLUMNS = ("configuration", "what failed", "reply to PING", "`redis-cli ping` exits", "its probe")


def main(release: str) -> None:
    """Print the table."""
    (row,) = (row for row in matrix.ROWS if str(row) == release)
    rows = [run_probe(name, row.server) for name in CONFIGURATIONS]
    sys.stdout.write("".join(f"{line}\n" for line in tables.format_table(COLUMNS, rows)))


def run_probe(name: str, server: str) -> tuple[str, ...]:
    """Make the server of a configuration refuse writes; return what its probe sees."""
    with tempfile.TemporaryDirectory() as temp_dir:
        folder = Path(temp_dir)
        guarded = name == DEFAULT_CONFIGURATION
        plan = RigConfig(server, guarded=guarded, settings=CONFIGURATIONS[name], preload=True)
        with Journal(folder) as journal, ServerRig(plan, folder / "rig", journal) as rig:
            rig.start()
            failed = inject_disk_failure(rig)
            reply = rig.call("PING")
            reply_code = reply.text.split()[0] if isinstance(reply, ErrorReply) else "PONG"
            exit_code = ping_status(rig.address.port)
    return (
        name,
        failed,
        reply_code,
        str(exit_code),
        describe_probe_result(PROBES[name], reply_code, exit_code),
    )


def inject_disk_failure(rig: ServerRig) -> str:
    """Inject a disk failure and wait until the server rejects writes.

    Raises:
        TimeoutError: It did not, in `TIMEOUT_SECONDS` seconds.
    """
    if rig.info().get("aof_enabled") == "1":
        if rig.shim is None:
            raise ValueError("no shim")
        rig.shim.fail_next_fsyncs(1 << 20)
        failed = "an fsync"
    else:
        shutil.rmtree(rig.data)
        rig.call("BGSAVE")
        failed = "a snapshot"
    if not wait_for(lambda: isinstance(rig.call("SET", "a", "b"), ErrorReply), TIMEOUT_SECONDS):
        raise TimeoutError("the server still takes writes")
    return failed


def ping_status(port: int) -> int:
    """Return the exit status of `redis-cli ping`."""
    command = ["redis-cli", "-p", str(port), "ping"]
    return subprocess.run(command, capture_output=True, check=False).returncode


def describe_probe_result(probe: Probe, words: str, exit_code: int) -> str:
    """Describe how the probe interprets the reply and exit code."""
    match probe:
        case Probe.REPLY:
            return f"alive, and {words} is reported" if words != "PONG" else "sees nothing"
        case Probe.PONG_OR_LOADING:
            alive = words in {"PONG", "LOADING"}
            return "sees nothing" if alive else "dead: started again, unsaved writes are lost"
        case Probe.EXIT_STATUS:
            return "sees nothing" if exit_code == 0 else "dead: started again"
        case Probe.NONE:
            return "there is none"


if __name__ == "__main__":
    main(*(sys.argv[1:] or ["redis-8.0"]))
