"""Compare the CPU time of `archive status` in export mode with that in replication mode."""

import resource
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.support.backup_sites import JournalEnv, StreamEnv

from bench.figures import check_baseline_ratio

JOBS = 100_000
PAIRS = 3
GOAL = 2
CHANGED_LIMIT = 2.5


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        stream = StreamEnv(Path(tempfile.mkdtemp(dir=folder)), stack)
        exports = JournalEnv(Path(tempfile.mkdtemp(dir=folder)), stack)
        for backup in (stream, exports):
            backup.plant("mails", JOBS)
            stack.enter_context(backup.backed_up())

        results = []
        for name, new_jobs, limit in (("unchanged", 0, GOAL), ("changed", 5, CHANGED_LIMIT)):
            for backup in (stream, exports):
                backup.plant("mails", new_jobs)
                backup.catch_up()
            pairs = [
                (
                    measure_cpu_ms(stream.url, stream.address),
                    measure_cpu_ms(exports.url, exports.address),
                )
                for _ in range(PAIRS)
            ]
            label = f"archive status, {JOBS:,} jobs, {name} queue"
            results.append(check_baseline_ratio(label, pairs, GOAL, limit=limit))
    return all(results)


def measure_cpu_ms(url: str, location: str) -> float:
    """Return the CPU time of one `archive status`, which must pass."""
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    command = [sys.executable, "-m", "sturdis", "archive", "status", url, location]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    return 1000 * (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)
