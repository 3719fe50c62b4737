"""`python -m bench.smallest [SERVER…]`: the memory that an empty server needs for one BullMQ job.

Prints, per server, what INFO counts against maxmemory and the most memory the process held, after
a start, a `sturdis verify` with its BullMQ job, and a rewrite of the append-only file.
"""

import re
import subprocess
import sys
from pathlib import Path

from tests.support.servers import wait_until

from bench import bare
from bench.startup import STURDIS
from sturdis.access.local import binaries
from sturdis.text import units


def measure(path: str) -> str:
    """Measure the memory usage of a server and return a summary line."""
    with bare.run_server(path) as server:
        target = str(server.address)
        subprocess.run([*STURDIS, "verify", target], stdout=subprocess.DEVNULL, check=False)
        run_command(target, "bgrewriteaof")
        wait_until(lambda: not is_rewriting(target), "the rewrite is over", seconds=60)
        used = int(re.findall(r"used_memory:(\d+)", run_command(target, "info", "memory"))[0])
        status = Path(f"/proc/{server.pid}/status").read_text()
        peak_bytes = int(re.findall(r"VmHWM:\s+(\d+) kB", status)[0]) << 10
    label = f"{binaries.inspect(path)}"
    return (
        f"{label:<16}used_memory {units.human_bytes(used):<8} most {units.human_bytes(peak_bytes)}"
    )


def is_rewriting(target: str) -> bool:
    """Return whether an AOF rewrite is in progress."""
    return "aof_rewrite_in_progress:1" in run_command(target, "info", "persistence")


def run_command(target: str, *args: str) -> str:
    """Return the reply to one command."""
    return subprocess.run(
        [*STURDIS, "cli", "--target", target, *args], capture_output=True, text=True, check=True
    ).stdout


if __name__ == "__main__":
    for server in sys.argv[1:] or [binaries.find_embedded() or "redis-server"]:
        print(measure(server))
