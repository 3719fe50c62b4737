"""`make bench ARGS=queues`: compare `queues remove` and `clean` with the BullMQ API.

The cost is the processor time of the server's main thread, which a busy machine does not lengthen
much. A step is one round trip, so other clients wait that long at most.
It runs on the embedded Valkey and on the `redis-server` of PATH.
`python -m bench.queues 3000 30000` measures other sizes, and leaves out `queues export`.
"""

import contextlib
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from tests.support.servers import LOOPBACK, Server, start_server

from bench.figures import check_at_most
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import Command, Reply
from sturdis.queues import change_rules, clean
from sturdis.queues.find import JobSearch
from sturdis.queues.undo_file import UndoFile

SIZES = (20_000, 200_000)
QUEUE = Queue("bull", "bench")
STEP_MS = 10
VALKEY_STEP_MS = 20
# Set just above the measured values to catch regressions; see docs/benchmarks.md.
CLEAN_LIMIT = 1.15
SAVED_CLEAN_LIMIT = 1.05

FILL_BATCH_SIZE = 5_000

ROUNDS = 2
"""The number of `clean` runs. The fastest is used, since noise only adds time."""

GROWTH_PAIRS = 3
"""Runs of `remove` on the short and the long queue, in turns. The median ratio counts.

On a shared core, the CPU time of the same work doubles for seconds at a time.
The run on the short queue takes less than a second, so a single pair is not reliable.
"""

SAMPLE_SIZE = 100
"""Jobs that BullMQ removes: it searches the list for each, so all would take minutes."""

FILL_SCRIPT = """
local base, state, first, last = ARGV[1], ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4])
redis.call("HSET", base .. "meta", "version", "bullmq:6.3.2", "opts.maxLenEvents", 10000)
for job = first, last do
  local at = string.format("%d", 1700000000000 + job)
  redis.call("HSET", base .. job, "name", job % 10 == 0 and "tenth" or "mail",
             "data", '{"customer":' .. job .. ',"to":"someone@example.org"}',
             "opts", '{"attempts":0}', "timestamp", at, "delay", 0, "priority", 0)
  if state == "wait" then
    redis.call("LPUSH", base .. state, job)
  else
    redis.call("HSET", base .. job, "processedOn", at, "ats", 1, "atm", 1, "returnvalue", "null",
               "finishedOn", at)
    redis.call("ZADD", base .. state, at, job)
  end
end
"""
"""Adds jobs with the fields that BullMQ 6 gives them."""


def server_ms(server: Server) -> float:
    """Return how long the server's main thread has run."""
    return int(Path(f"/proc/{server.process.pid}/schedstat").read_text().split()[0]) / 1e6


class TimedConnection(RedisConnection):
    """A connection that records the server's CPU time for each round trip, in ms."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.step_limit = VALKEY_STEP_MS if "valkey_version" in server.info("server") else STEP_MS
        self.steps: list[float] = []
        super().__init__(Address(LOOPBACK, server.port))

    def call_all(self, commands: Sequence[Command]) -> tuple[Reply, ...]:
        before = server_ms(self._server)
        replies = super().call_all(commands)
        self.steps.append(server_ms(self._server) - before)
        return replies


def cost_ms(server: Server, state: str, size: int, work: Callable[[], object]) -> float:
    """Refill the queue and return the server CPU time used by `work`."""
    with RedisConnection(Address(LOOPBACK, server.port), reply_seconds=None) as conn:
        conn.call("FLUSHALL", "SYNC")
        for first in range(1, size + 1, FILL_BATCH_SIZE):
            last = min(size, first + FILL_BATCH_SIZE - 1)
            conn.call("EVAL", FILL_SCRIPT, 0, QUEUE.key(""), state, first, last)
    before = server_ms(server)
    work()
    return server_ms(server) - before


def run_bullmq(server: Server, *arguments: object) -> None:
    """Run a BullMQ task from queues.mjs."""
    script = Path(__file__).with_suffix(".mjs")
    subprocess.run(["node", script, *map(str, (server.port, *arguments))], check=True)


@contextlib.contextmanager
def export(*, saves: bool) -> Iterator[UndoFile]:
    """Yield an export to a temporary file, or one that saves nothing."""
    with (
        tempfile.TemporaryDirectory() as folder,
        UndoFile(Path(folder, "jobs") if saves else None) as opened,
    ):
        yield opened


def remove_tenth(conn: RedisConnection) -> None:
    """Do what `queues remove --state waiting --name tenth` does."""
    plan = change_rules.plan_change(conn, QUEUE, "remove", JobSearch(["waiting"], name="tenth"))
    with export(saves=True) as file:
        list(change_rules.apply_plan(conn, plan, file))


def clean_all(conn: RedisConnection, *, saves: bool) -> None:
    """Do what `queues clean QUEUE --keep 0s` does."""
    with export(saves=saves) as file:
        clean.clean(
            conn,
            clean.plan_cleanup(conn, [QUEUE], clean.Retention(0)),
            file,
            on_progress=lambda _: None,
        )


def check_longest_step(name: str, conn: TimedConnection) -> bool:
    """Print the longest step since the last call and check it against the limit."""
    steps = conn.steps
    conn.steps = []
    usual = statistics.quantiles(steps, n=100, method="inclusive")[-1]
    label = f"{name}: longest step (99 %: {usual:.1f} ms)"
    return check_at_most(label, max(steps), conn.step_limit, "ms")


def removal_cost(server: Server, conn: TimedConnection, size: int) -> float:
    """Remove every tenth job of a new queue, and return the server's µs for each removed job."""
    total_ms = cost_ms(server, "wait", size, partial(remove_tenth, conn))
    left = server.call("LRANGE", QUEUE.key("wait"), 0, -1)
    assert left == tuple(b"%d" % job for job in range(size, 0, -1) if job % 10)
    return 1000 * total_ms / (size // 10)


def measure_remove(server: Server, conn: TimedConnection, sizes: Sequence[int]) -> Iterator[bool]:
    """Benchmark `remove`, and yield whether each measurement is within its limit."""
    costs = []
    for size in sizes:
        name = f"remove every tenth of {size:,} waiting jobs"
        ours = removal_cost(server, conn, size)
        sample = range(10, size + 1, size // SAMPLE_SIZE)
        work = partial(run_bullmq, server, "remove", *sample)
        theirs = 1000 * cost_ms(server, "wait", size, work) / len(sample)
        yield check_at_most(f"{name} ({ours:.0f} / {theirs:.0f} µs a job)", ours / theirs, 1, "x")
        yield check_longest_step(name, conn)
        costs.append(ours)
    ratios = [costs[-1] / costs[0]]
    for _pair in range(GROWTH_PAIRS - 1):
        short_queue_cost = removal_cost(server, conn, sizes[0])
        ratios.append(removal_cost(server, conn, sizes[-1]) / short_queue_cost)
    conn.steps = []
    listed = ", ".join(f"{ratio:.2f}" for ratio in ratios)
    growth = f"remove: CPU a job at {sizes[-1]:,} over {sizes[0]:,} ({listed})"
    yield check_at_most(growth, statistics.median(ratios), 1.5, "x")


def measure_clean(server: Server, conn: TimedConnection, size: int) -> Iterator[bool]:
    """Benchmark `clean`, and yield whether each measurement is within its limit."""
    for saves, task, name, limit in (
        (False, "clean", f"clean {size:,} --no-export over clean()", CLEAN_LIMIT),
        (True, "read-and-clean", f"clean {size:,} over getJobs() and clean()", SAVED_CLEAN_LIMIT),
    ):
        theirs = []
        ours = []
        steps = []
        for _round in range(ROUNDS):
            theirs.append(cost_ms(server, "completed", size, partial(run_bullmq, server, task)))
            assert server.call("EXISTS", QUEUE.key("completed")) == 0
            conn.steps = []
            ours.append(cost_ms(server, "completed", size, partial(clean_all, conn, saves=saves)))
            assert server.call("EXISTS", QUEUE.key("completed"), QUEUE.key(str(size))) == 0
            steps.append(conn.steps)
        figures = f"{min(ours):.0f} / {min(theirs):.0f} ms of CPU"
        yield check_at_most(f"{name} ({figures})", min(ours) / min(theirs), limit, "x")
        conn.steps = min(steps, key=max)
        yield check_longest_step(name, conn)


def run_changes(sizes: Sequence[int] = SIZES) -> bool:
    """Benchmark `remove`, its undo and `clean` on each server. Return whether all passed."""
    from bench import queue_export  # noqa: PLC0415  it builds on this module

    results: list[bool] = []
    for program in (None, *filter(None, [shutil.which("redis-server")])):
        with (
            tempfile.TemporaryDirectory() as folder,
            start_server(Path(folder), server=program) as server,
            contextlib.closing(TimedConnection(server)) as conn,
        ):
            info = server.info("server")
            name = "valkey" if "valkey_version" in info else "redis"
            print(f"on {name} {info[f'{name}_version']}:", flush=True)
            results += measure_remove(server, conn, sizes)
            results.append(queue_export.measure_restore(server, Path(folder), sizes))
            results += measure_clean(server, conn, sizes[-1])
    return all(results)


def run_remove() -> bool:
    """Benchmark only `remove` on the embedded Valkey, and return whether it passed."""
    with (
        tempfile.TemporaryDirectory() as folder,
        start_server(Path(folder)) as server,
        contextlib.closing(TimedConnection(server)) as conn,
    ):
        results = list(measure_remove(server, conn, SIZES))
    return all(results)


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    from bench import queue_export  # noqa: PLC0415  it builds on this module

    return all([run_changes(), queue_export.run(SIZES)])


if __name__ == "__main__":
    sys.exit(0 if run_changes([*map(int, sys.argv[1:])] or SIZES) else 1)
