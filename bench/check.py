"""`make bench ARGS=check`: how the cost of `queues check` and `repair` grows with a queue.

Half of the jobs wait, half are completed, and every hundredth has leaked or lost its hash.
`python -m bench.check 3000 30000` measures other sizes.

`python -m bench.check alarms 200 [PACKAGE…]` checks and repairs busy, healthy queues so many times.
Further packages, such as `bull-4@npm:bull@4`, are found through NODE_PATH.
"""

import contextlib
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path

from tests.support import healthy
from tests.support.servers import Server, start_server

from bench import queues
from bench.figures import check_at_most
from bench.queue_export import client_cost
from sturdis.access.redis.client import RedisConnection
from sturdis.queues.check import run as check
from sturdis.queues.repair import plan as repair_plan
from sturdis.queues.repair.run import repair
from sturdis.queues.undo_file import UndoFile

GOAL_GROWTH_RATIO = 1.2
MAX_GROWTH_RATIO = 1.5
"""The maximum cost per job in the large queue, relative to the small queue."""


def fill(conn: queues.TimedConnection, size: int) -> None:
    """Write a damaged queue."""
    key = queues.QUEUE.key
    half = size // 2
    conn.call("FLUSHALL", "SYNC")
    for state, start in (("completed", 0), ("wait", half)):
        for first in range(start + 1, start + half + 1, queues.FILL_BATCH_SIZE):
            last = min(start + half, first + queues.FILL_BATCH_SIZE - 1)
            conn.call("EVAL", queues.FILL_SCRIPT, 0, key(""), state, first, last)
    conn.call("SET", key("id"), size)
    conn.call("ZREM", key("completed"), *range(100, half + 1, 100))
    conn.call("DEL", *(key(str(job)) for job in range(half + 100, size + 1, 100)))


def measure_longest_wait(server: Server, conn: RedisConnection) -> float:
    """Return the most server CPU time, in ms, that passes during another client's PING.

    A whole round trip of the check is no measure, because Redis serves others within a pipeline.
    """

    def ping_until_stopped(pipe: Connection) -> None:
        longest = 0.0
        with RedisConnection(conn.address) as other:
            while not pipe.poll(0.001):
                before = queues.server_ms(server)
                other.call("PING")
                longest = max(longest, queues.server_ms(server) - before)
        pipe.send(longest)

    ours, theirs = multiprocessing.Pipe()
    context = multiprocessing.get_context("fork")
    context.Process(target=ping_until_stopped, args=(theirs,), daemon=True).start()
    check.check(conn, measure=True)
    ours.send("stop")
    return ours.recv()


def measure(server: Server, folder: Path, size: int) -> tuple[bool, float, float]:
    """Return whether no step is too long, the CPU time of a check in ms, and its memory in MB."""
    with contextlib.closing(queues.TimedConnection(server)) as conn:
        fill(conn, size)
        wait_ms = measure_longest_wait(server, conn)
        name = f"check of {size:,}: longest wait of another client"
        passed = check_at_most(name, wait_ms, conn.step_limit, "ms")
        before = 1000 * time.process_time() + queues.server_ms(server)
        with check.open_check_session(conn, measure=True) as checked:
            cost = 1000 * time.process_time() + queues.server_ms(server) - before
            conn.steps = []
            plan = repair_plan.plan_repair(checked.report.problems, repair_plan.RepairChoices())
            with UndoFile(folder / f"repair-{size}") as export:
                assert (
                    sum(outcome.fixed for outcome in repair(checked, plan, export)) == size // 100
                )
            passed &= queues.check_longest_step(f"repair of {size:,}", conn)
        command = (Path(sys.executable).with_name("sturdis"), "queues", "check")
        _ms, memory = client_cost(server, *command, f"--target={conn.address}")
    return passed, cost, memory


def run(sizes: Sequence[int] = queues.SIZES) -> bool:
    """Run the benchmark and return whether it passed."""
    with _server() as (server, folder):
        small, large = (measure(server, folder, size) for size in sizes)
    name = f"check: CPU, {sizes[1]:,} over {sizes[0]:,} jobs ({large[1]:,.0f} / {small[1]:,.0f} ms)"
    scale = sizes[1] / sizes[0]
    growth = large[1] / small[1]
    passed = check_at_most(
        name, growth, GOAL_GROWTH_RATIO * scale, "x", limit=MAX_GROWTH_RATIO * scale
    )
    name = f"check: peak memory, large over small ({large[2]:.0f} MB / {small[2]:.0f} MB)"
    return check_at_most(name, large[2] / small[2], 1.5, "x") and passed and small[0] and large[0]


def check_false_alarms(runs: int, packages: Sequence[str]) -> bool:
    """Check healthy queues `runs` times, and return True if there are no false alarms."""
    packages = (*healthy.PACKAGES, *packages)
    with _server() as (server, folder), contextlib.closing(queues.TimedConnection(server)) as conn:
        problems = healthy.collect_false_alarms(conn, runs, folder, packages)
    for problem in problems:
        print(problem.summary, problem.examples, problem.evidence)
    return check_at_most(
        f"false alarms in {runs} runs on {', '.join(packages)}", len(problems), 0, ""
    )


@contextlib.contextmanager
def _server() -> Iterator[tuple[Server, Path]]:
    with (
        tempfile.TemporaryDirectory() as name,
        start_server(Path(name, "data"), "--save", "", "--appendonly", "no") as server,
    ):
        yield server, Path(name)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["alarms", runs, *packages]:
            sys.exit(not check_false_alarms(int(runs), packages))
        case sizes:
            sys.exit(not run([*map(int, sizes)] or queues.SIZES))
