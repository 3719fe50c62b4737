"""The CPU time of a `watch` check with thousands of mostly idle queues, against release 0.5.0."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.watching import fill, make_idle_queue

from bench import bare
from bench.figures import check_baseline_ratio
from sturdis.access.redis.client import RedisConnection

ROOT = Path(__file__).parents[1]
BASELINE_COMMIT = "58f8dc40"
QUEUES = 3_000
STUCK_QUEUES = 30
JOBS_PER_QUEUE = 6
GOAL_RATIO = 0.5
MAX_RATIO = 0.85
RUNS = 3

WARM_UP_CHECKS = 3
"""Two checks sample every queue, and the third learns which of their keys exist."""

STEADY_CHECKS = 7

CHECK_SCRIPT = """
import gc, pathlib, sys, time
from sturdis.__main__ import {threshold}
from sturdis.health.watch import run
from sturdis.model.target import TargetRequest
source, url, state = sys.argv[1:]
assert run.__file__.startswith(source), run.__file__
gc.set_threshold({threshold})
with run.Watcher(TargetRequest(url), None, run.{settings}(state=pathlib.Path(state))) as watcher:
    for _line in sys.stdin:
        started_at = time.process_time()
        view = watcher.{check}()
        print(1000 * (time.process_time() - started_at), len(view.queues), flush=True)
"""
"""Prints the CPU ms and the queue count of each check."""

BASELINE_SCRIPT = CHECK_SCRIPT.format(
    threshold="FEW_COLLECTIONS", settings="Settings", check="round"
)
CURRENT_SCRIPT = CHECK_SCRIPT.format(
    threshold="GC_THRESHOLD", settings="WatchSettings", check="run_check"
)


def cpu(path: str, runs: int = RUNS) -> bool:
    """Compare the first check, which is all that `--once` runs, and a steady-state check."""
    first_checks = []
    steady_checks = []
    with tempfile.TemporaryDirectory() as folder:
        baseline = _extract_baseline(Path(folder))
        for _run in range(runs):
            with (
                _start_watcher(path, baseline, BASELINE_SCRIPT) as check_old,
                _start_watcher(path, ROOT / "src", CURRENT_SCRIPT) as check_new,
            ):
                # The versions take turns, because the machine's speed varies over time.
                pairs = [(check_old(), check_new()) for _ in range(WARM_UP_CHECKS + STEADY_CHECKS)]
            first_checks.append(pairs[0])
            steady_checks += pairs[WARM_UP_CHECKS:]
    name = f"CPU of the first check of {QUEUES:,} queues over 0.5.0"
    kept = check_baseline_ratio(name, first_checks, GOAL_RATIO, limit=MAX_RATIO)
    return kept & check_baseline_ratio(
        "the same for a later check", steady_checks, GOAL_RATIO, limit=MAX_RATIO
    )


def _extract_baseline(folder: Path) -> Path:
    """Extract the release's source from the Git history, and return its import directory."""
    git = ["git", "-C", str(ROOT), "archive", BASELINE_COMMIT, "src"]
    tar = ["tar", "-x", "-C", str(folder)]
    subprocess.run(tar, input=subprocess.check_output(git), check=True)
    # Otherwise the first check would include compiling the modules that it imports.
    subprocess.run([sys.executable, "-m", "compileall", "-q", folder / "src"], check=True)
    return folder / "src"


@contextmanager
def _start_watcher(path: str, source: Path, script: str) -> Iterator[Callable[[], float]]:
    """Watch a new server, and yield a function that runs a check and returns its CPU ms."""
    with bare.run_server(path) as server, RedisConnection(server.address) as conn:
        for number in range(QUEUES):
            create_queue = fill if number < STUCK_QUEUES else make_idle_queue
            create_queue(conn, f"q{number}", JOBS_PER_QUEUE)
        args = map(str, (source, server.address, server.folder / "state"))
        with subprocess.Popen(
            [sys.executable, "-W", "ignore::DeprecationWarning", "-c", script, *args],
            env={**os.environ, "PYTHONPATH": str(source)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as watcher:

            def run_check() -> float:
                print(file=watcher.stdin, flush=True)
                cpu_ms, queue_count = watcher.stdout.readline().split()
                assert int(queue_count) == QUEUES, queue_count
                return float(cpu_ms)

            yield run_check
