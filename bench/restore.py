"""What `restore --loss all` costs after a flush, compared with adding the jobs with `addBulk`.

Both sides count the CPU time of the client and of Redis. The backup process runs meanwhile.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, Server, wait_until

from bench import auto_restore
from bench.auto_restore import MODES, NO_SYNC_DELAY, TIMEOUT_SECONDS
from bench.figures import check_at_most

MAX_MEMORY_MB = 300
MAX_BATCH_MS = 20


class Shape(NamedTuple):
    queues: int
    jobs: int
    """The number of waiting jobs in each queue."""
    padding: int
    goal: float
    limit: float


SHAPES = {
    "jobs": Shape(1, 100_000, 0, goal=1.5, limit=3.3),
    "queues": Shape(3_000, 10, 0, goal=3, limit=3.6),
    "large": Shape(1, 20, 5_000_000, goal=3, limit=3.6),
    "million": Shape(1, 1_000_000, 0, goal=1.5, limit=3.3),
}


class Cost(NamedTuple):
    cpu_seconds: float
    memory_mb: float
    slowest_ms: float


def run(*arguments: str) -> bool:
    """Print the cost of each shape in each mode, and return whether all are within their limits."""
    parser = argparse.ArgumentParser(prog="python -m bench.restore", description=__doc__)
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=["jobs", "queues", "large"])
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    options = parser.parse_args(arguments)
    results = [report(SHAPES[name], mode) for name in options.shapes for mode in options.modes]
    return all(results)


def report(shape: Shape, mode: str) -> bool:
    with (
        tempfile.TemporaryDirectory() as name,
        auto_restore.serve(Path(name, "server"), *NO_SYNC_DELAY, "--save", "") as server,
    ):
        script = Path(__file__).with_suffix(".mjs")
        added = measure(server, ["node", str(script), *map(str, (server.port, *shape[:3]))])
        url, location = f"redis://{LOOPBACK}:{server.port}", f"{name}/store"
        with auto_restore.run_backup(Path(name), url, location, *MODES[mode]) as log:
            auto_restore.wait_until_stored((url, location))
            server.call("FLUSHALL")
            wait_until(lambda: "has lost" in log.read_text(), "the loss", seconds=TIMEOUT_SECONDS)
            restore = ("restore", location, "--into", url, "--loss", "all", "--yes")
            restored = measure(server, [*STURDIS, *restore])
        lengths = server.call_all([("LLEN", f"bull:emails{n}:wait") for n in range(shape.queues)])
    if set(lengths) != {shape.jobs}:
        raise AssertionError(f"the restore has left {sum(lengths):,} jobs on the server")

    subject = f"{mode}: {shape.queues:,} x {shape.jobs:,} jobs"
    subject += f" of {shape.padding // 1_000_000} MB" if shape.padding else ""
    label = f"{subject} / addBulk ({restored.cpu_seconds:.1f}s / {added.cpu_seconds:.1f}s)"
    ratio = restored.cpu_seconds / added.cpu_seconds
    results = [
        check_at_most(label, ratio, shape.goal, "x", limit=shape.limit),
        check_at_most(f"{subject}, memory", restored.memory_mb, MAX_MEMORY_MB, "MB"),
    ]
    if not shape.padding:
        label = f"{subject}, slowest script"
        results.append(check_at_most(label, restored.slowest_ms, MAX_BATCH_MS, "ms", limit=100))
    return all(results)


def measure(server: Server, command: Sequence[str]) -> Cost:
    """Run a client, which must succeed."""
    server.call_all([("CONFIG", "SET", "slowlog-log-slower-than", 2_000), ("SLOWLOG", "RESET")])
    before = read_server_cpu(server)
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as client:
        _pid, status, usage = os.wait4(client.pid, 0)
    if status:
        raise subprocess.CalledProcessError(os.waitstatus_to_exitcode(status), command)
    seconds = usage.ru_utime + usage.ru_stime + read_server_cpu(server) - before
    slow_calls = server.call("SLOWLOG", "GET", -1)
    scripts = (call[2] for call in slow_calls if call[3][0].upper().startswith(b"EVAL"))
    return Cost(seconds, usage.ru_maxrss / 1024, max(scripts, default=0) / 1000)


def read_server_cpu(server: Server) -> float:
    fields = dict(re.findall(r"(\w+):(.+)\r", server.call("INFO", "cpu").decode()))
    return float(fields["used_cpu_user"]) + float(fields["used_cpu_sys"])


if __name__ == "__main__":
    sys.exit(0 if run(*sys.argv[1:]) else 1)
