"""Benchmarks for `queues export` and `queues restore`: `make bench ARGS=queues`.

`python -m bench.queue_export 3000 30000` measures whole exports alone, at other sizes.
"""

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from tests.support.servers import LOOPBACK, Server, start_server

from bench import queues
from bench.figures import check_at_most
from sturdis.access.bullmq.restore_file import read_summary
from sturdis.queues import change_rules, restore
from sturdis.queues.export_run import export
from sturdis.queues.find import JobSearch
from sturdis.queues.undo_file import UndoFile

GET_JOBS = """
const { Queue } = require('bullmq');
const [port, name, state] = process.argv.slice(1);
const queue = new Queue(name, { connection: { host: '127.0.0.1', port: Number(port) } });
(async () => {
  for (let at = 0; (await queue.getJobs([state], at, at + 999, true)).length; at += 1000);
  await queue.close();
})();
"""

MEASURE_SCRIPT = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(1000 * (used.ru_utime + used.ru_stime), used.ru_maxrss / 1024)
"""
"""Prints the processor time in ms and the peak memory in MB of a command."""


def client_cost(server: Server, *command: object) -> tuple[float, float]:
    """Return the processor time of a command and the server together, and the command's memory."""
    before = queues.server_ms(server)
    folder = Path(__file__).parents[1] / "examples" / "bullmq"
    measuring = [sys.executable, "-c", MEASURE_SCRIPT, *map(str, command)]
    used_ms, memory = map(float, subprocess.check_output(measuring, cwd=folder).split())
    return used_ms + queues.server_ms(server) - before, memory


def measure_export(server: Server, folder: Path, size: int) -> tuple[bool, float, float]:
    """Return whether the benchmark passed, and the export and restore memory in MB."""
    queues.cost_ms(server, "wait", size, lambda: None)
    theirs, _ = client_cost(server, "node", "-e", GET_JOBS, server.port, queues.QUEUE.name, "wait")
    file = folder / f"all-{size}"
    target = f"--target=redis://{LOOPBACK}:{server.port}"
    sturdis = (Path(sys.executable).with_name("sturdis"), "queues")
    ours, memory = client_cost(server, *sturdis, "export", "--output", file, target)
    name = f"export of {size:,}: CPU over getJobs() ({ours:,.0f} ms / {theirs:,.0f} ms)"
    passed = check_at_most(name, ours / theirs, 1.0, "x")
    with contextlib.closing(queues.TimedConnection(server)) as conn:
        conn.step_limit = queues.STEP_MS
        export(conn, folder / f"again-{size}")
        passed &= queues.check_longest_step(f"export of {size:,}", conn)
    server.call("FLUSHALL")
    _ms, restore_memory = client_cost(server, *sturdis, "restore", file, "--yes", target)
    assert server.call("LLEN", queues.QUEUE.key("wait")) == size
    return passed, memory, restore_memory


def measure_partial_restore(server: Server, folder: Path, size: int) -> tuple[bool, float]:
    """Return whether the benchmark passed, and the server's CPU time per job in ms."""
    file = folder / f"tenth-{size}"
    jobs = size // 10

    def remove(conn: queues.TimedConnection) -> None:
        plan = change_rules.plan_change(
            conn, queues.QUEUE, "remove", JobSearch(["waiting"], name="tenth")
        )
        with UndoFile(file) as saved:
            list(change_rules.apply_plan(conn, plan, saved))

    with contextlib.closing(queues.TimedConnection(server)) as conn:
        queues.cost_ms(server, "wait", size, partial(remove, conn))
        conn.steps = []
        assert restore.restore(conn, file, read_summary(file), lambda _back: None).back == jobs
        cost = sum(conn.steps) / jobs
        trips = 100 * len(conn.steps) / jobs
        passed = check_at_most(f"restore of {jobs:,}: round trips for 100 jobs", trips, 10, "")
        passed &= queues.check_longest_step(f"restore of every tenth of {size:,}", conn)
        order = conn.call("LRANGE", queues.QUEUE.key("wait"), 0, -1)
        assert order == tuple(b"%d" % job for job in range(size, 0, -1))
    return passed, cost


def measure_restore(server: Server, folder: Path, sizes: Sequence[int]) -> bool:
    """Benchmark restoring removed jobs, and return whether it passed."""
    restored = [measure_partial_restore(server, folder, size) for size in sizes]
    small = 1000 * restored[0][1]
    large = 1000 * restored[-1][1]
    growth = f"restore: server CPU for each job, large over small ({large:.0f} / {small:.0f} µs)"
    return all(
        [check_at_most(growth, large / small, 1.5, "x"), *(result[0] for result in restored)]
    )


def run(sizes: Sequence[int]) -> bool:
    """Benchmark full exports and return whether they are within the limits."""
    with tempfile.TemporaryDirectory() as name, start_server(Path(name, "data")) as server:
        exported = [measure_export(server, Path(name), size) for size in sizes]
    passed = all(result[0] for result in exported)
    for column, task in ((1, "export"), (2, "restore")):
        small = exported[0][column]
        large = exported[-1][column]
        growth = f"{task}: peak memory, large over small ({large:.0f} MB / {small:.0f} MB)"
        passed &= check_at_most(growth, large / small, 1.5, "x")
    return passed


if __name__ == "__main__":
    sys.exit(0 if run([*map(int, sys.argv[1:])] or queues.SIZES) else 1)
