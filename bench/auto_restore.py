"""How long `archive run --auto-restore` takes to bring back the jobs that a restart has lost.

Each run kills a server and starts an empty one at its address. Times are measured from two points:

- the new server's first PONG, which includes noticing the loss. In replication mode, a stock server
  alone waits 5 seconds before it sends a snapshot.
- the "started" event in the log of the backup process, which leaves only the restore itself.

They end when the server has all jobs. The limits apply to both.
"""

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

from bench.figures import check_at_most
from sturdis.access.local import clock

MODES = {"replication": (), "export": ("--exports",)}
"""The options of `archive run`."""

STOCK_SETTINGS = ("--save", "3600 1 300 100 60 10000")
"""Restores the default that `start_server` turns off."""

NO_SYNC_DELAY = ("--repl-diskless-sync-delay", "0")

DOWNTIMES = (0.5, 3, 15)
"""Seconds without a server, one run for each: the backup process retries less often over time."""

DOWNTIME_JOBS = 1_000
MAX_SECONDS = 10
ADD_BULK_GOALS = {"replication": 2.0, "export": 1.3}
ADD_BULK_LIMITS = {"replication": 7.0, "export": 5.0}
FIRST_JOB_GOAL = 1.0
FIRST_JOB_LIMITS = {"replication": 5.5, "export": 4.2}
LIVE_JOBS_PER_SECOND = 20
HISTORY_JOBS = 50
HISTORY_GOAL = 2
HISTORY_LIMIT = 4

POLL_SECONDS = 0.02
TIMEOUT_SECONDS = 600

COMPLETED_BATCH = 5_000
ADD_COMPLETED = """
local base, now = "bull:emails:", ARGV[2]
for _ = 1, ARGV[1] do
  local id = redis.call("INCR", base .. "id")
  redis.call("HSET", base .. id, "name", "welcome", "data", '{"to":"user' .. id .. '@example.com"}',
    "opts", '{"attempts":0}', "timestamp", now, "delay", 0, "priority", 0, "processedOn", now,
    "ats", 1, "atm", 1, "returnvalue", '"sent"', "finishedOn", now)
  redis.call("ZADD", base .. "completed", now, id)
end
"""

COUNT_RESTORED = """
local new_jobs = math.floor(redis.call("XLEN", "bull:emails:events") / 2)
return redis.call("LLEN", "bull:emails:wait") - new_jobs
"""
"""Counts the restored waiting jobs. A restore has one event, and each new job has two."""


@dataclass
class Timing:
    """Restore milestones in seconds since the first PONG, or infinity if not reached."""

    started: float = math.inf
    first_waiting: float = math.inf
    all_back: float = math.inf

    @property
    def origins(self) -> dict[str, float]:
        """The points that times are measured from, by name."""
        return {"from PONG": 0.0, 'from "started"': self.started}


def run(*arguments: str) -> bool:
    """Print the chosen measurements; return whether all are within their limits."""
    measurements = {
        "downtime": report_downtimes,
        "bulk": lambda mode: report_bulk(mode, options.jobs),
        "producer": lambda mode: report_bulk(mode, options.jobs, has_producer=True),
        "history": lambda mode: report_history(mode, options.history),
    }
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--measure", choices=measurements, action="append", help="default: all")
    parser.add_argument("--mode", choices=MODES, action="append", help="default: both")
    parser.add_argument(
        "--jobs", type=int, default=100_000, help="waiting jobs in `bulk`, plus as many completed"
    )
    parser.add_argument(
        "--history", type=int, default=2_000, help="jobs processed in the shorter history"
    )
    options = parser.parse_args(arguments)
    if min(options.jobs, options.history) < 1:
        parser.error("--jobs and --history must be at least 1")
    print("auto-restore: timed from the new server's first PONG, or the log's \"started\" event")
    results = [
        measurements[name](mode)
        for name in options.measure or measurements
        for mode in options.mode or MODES
    ]
    return all(results)


def report_downtimes(mode: str) -> bool:
    """Print the slowest restore of a few jobs, after outages of different lengths."""
    results = []
    for settings in [(), NO_SYNC_DELAY] if mode == "replication" else [()]:
        times = [
            measure(mode, DOWNTIME_JOBS, settings=settings, downtime=downtime).all_back
            for downtime in DOWNTIMES
        ]
        durations = ", ".join(f"{seconds:.1f}" for seconds in times)
        setup = " ".join(settings) or "default settings"
        name = f"{mode}, {setup}: {DOWNTIME_JOBS:,} jobs, from PONG ({durations})"
        results.append(check_at_most(name, max(times), MAX_SECONDS, "s"))
    return all(results)


def report_bulk(mode: str, jobs: int, *, has_producer: bool = False) -> bool:
    """Compare a large restore with BullMQ's `addBulk` of as many jobs, without a backup."""
    baseline = time_add_bulk(2 * jobs)
    timing = measure(mode, jobs, completed=jobs, has_producer=has_producer)
    setup = f"{mode}, live producer" if has_producer else mode
    results = []
    for origin, start in timing.origins.items():
        total = timing.all_back - start
        name = f"{setup}: {2 * jobs:,} jobs / addBulk, {origin} ({total:.1f}s / {baseline:.1f}s)"
        results.append(
            check_at_most(
                name, total / baseline, ADD_BULK_GOALS[mode], "x", limit=ADD_BULK_LIMITS[mode]
            )
        )
        first = timing.first_waiting - start
        name = f"{setup}: first waiting job / addBulk, {origin} ({first:.1f}s / {baseline:.1f}s)"
        results.append(
            check_at_most(name, first / baseline, FIRST_JOB_GOAL, "x", limit=FIRST_JOB_LIMITS[mode])
        )
    return all(results)


def time_add_bulk(jobs: int) -> float:
    """Return the seconds that BullMQ needs to add jobs to a server without a backup."""
    with tempfile.TemporaryDirectory() as directory, serve(Path(directory)) as server:
        return float(run_bullmq(server, "add", jobs))


def report_history(mode: str, history: int) -> bool:
    """Compare two small restores, one from a backup with ten times as many processed jobs."""
    short = measure(mode, HISTORY_JOBS, history=history)
    long = measure(mode, HISTORY_JOBS, history=10 * history)
    results = []
    for origin in short.origins:
        baseline = short.all_back - short.origins[origin]
        total = long.all_back - long.origins[origin]
        subject = f"{HISTORY_JOBS} jobs after {10 * history:,} / after {history:,}"
        name = f"{mode}: {subject}, {origin} ({total:.1f}s / {baseline:.1f}s)"
        results.append(
            check_at_most(name, total / baseline, HISTORY_GOAL, "x", limit=HISTORY_LIMIT)
        )
    return all(results)


def measure(
    mode: str,
    waiting: int,
    *,
    completed: int = 0,
    history: int = 0,
    settings: Sequence[str] = (),
    downtime: float = DOWNTIMES[0],
    has_producer: bool = False,
) -> Timing:
    """Kill a server, start it empty, and time the restore.

    With a `history`, that many jobs are run and removed during the backup, and the waiting jobs are
    added after them. Otherwise all jobs exist before the backup starts.

    A producer takes the IDs of lost jobs, and forces the restore to merge the wait lists.
    """
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        directory = Path(name)
        server = stack.enter_context(serve(directory / "old", *settings))
        for remaining in range(completed, 0, -COMPLETED_BATCH):
            server.call("EVAL", ADD_COMPLETED, 0, min(remaining, COMPLETED_BATCH), clock.now_ms())
        run_bullmq(server, "add", 0 if history else waiting)
        where = (f"redis://{LOOPBACK}:{server.port}", str(directory / "store"))
        log = stack.enter_context(run_backup(directory, *where, *MODES[mode]))
        wait_until_stored(where)
        if mode == "export":  # the first restore test would delay the export that finds the loss
            wait_until(
                lambda: "archive-proven" in log.read_text(),
                "a restore test",
                seconds=TIMEOUT_SECONDS,
            )
        if history:
            run_bullmq(server, "process", history)
            run_bullmq(server, "add", waiting)
            wait_until_stored(where, clock.now_ms())

        server.kill()
        clock.sleep(downtime)
        server = stack.enter_context(serve(directory / "new", *settings, port=server.port))
        if has_producer:
            command = build_bullmq_command(server, "produce", LIVE_JOBS_PER_SECOND)
            stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        return time_restore(server, log, waiting + completed)


def time_restore(server: Server, log: Path, jobs: int) -> Timing:
    """Poll a server that has just started until it has all jobs. Print the log if it never does."""
    timing = Timing()
    began = time.monotonic()
    began_ms = clock.now_ms()
    while (elapsed := time.monotonic() - began) < TIMEOUT_SECONDS:
        states = read_restore_states(log)
        waiting = server.call("EVAL", COUNT_RESTORED, 0)
        if waiting:
            timing.first_waiting = min(timing.first_waiting, elapsed)
        if waiting + server.call("ZCARD", "bull:emails:completed") == jobs:
            timing.started = (read_restore_states(log)["started"] - began_ms) / 1000
            timing.all_back = elapsed
            return timing
        if states.keys() & {"restored", "skipped", "failed"}:
            break
        clock.sleep(POLL_SECONDS)
    print(log.read_text())
    return timing


def read_restore_states(log: Path) -> dict[str, int]:
    """Return when the automatic restore first logged each state, in Unix ms."""
    *lines, _incomplete = log.read_text().split("\n")
    events = [json.loads(line) for line in lines if '"archive-auto-restore"' in line]
    return {event["state"]: event["time_ms"] for event in reversed(events)}


def serve(directory: Path, *settings: str, port: int = 0) -> AbstractContextManager[Server]:
    binary = shutil.which("redis-server")
    return start_server(directory, *STOCK_SETTINGS, *settings, port=port, server=binary)


@contextmanager
def run_backup(directory: Path, *arguments: str) -> Iterator[Path]:
    """Run the backup process during the block, and yield its log."""
    log = directory / "backup.log"
    command = [*STURDIS, "archive", "run", *arguments, "--auto-restore", "--json"]
    env = {**os.environ, "HOME": str(directory), "XDG_STATE_HOME": str(directory)}
    with (
        log.open("w") as output,
        subprocess.Popen(command, stdout=output, stderr=output, env=env) as process,
    ):
        try:
            yield log
        finally:
            process.terminate()


def run_bullmq(server: Server, task: str, jobs: int) -> str:
    """Run a task of auto_restore.mjs, and return its output."""
    return subprocess.check_output(build_bullmq_command(server, task, jobs), text=True)


def build_bullmq_command(server: Server, task: str, jobs: int) -> list[str]:
    return ["node", str(Path(__file__).with_suffix(".mjs")), str(server.port), task, str(jobs)]


def wait_until_stored(where: Sequence[str], after_ms: int = 0) -> None:
    def is_stored() -> bool:
        command = [*STURDIS, "archive", "status", *where, "--json"]
        status = subprocess.run(command, capture_output=True, check=False)
        if status.returncode != 0:
            return False
        return (json.loads(status.stdout)["stored_until_ms"] or 0) > after_ms

    wait_until(is_stored, "the jobs are stored", seconds=TIMEOUT_SECONDS, every=1)


if __name__ == "__main__":
    sys.exit(0 if run(*sys.argv[1:]) else 1)
