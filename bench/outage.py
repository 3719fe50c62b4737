"""`python -m bench.outage [SECONDS…]`: how soon after an outage of Redis do workers take jobs?

A server is killed and starts again after each number of seconds, all at the same time. Workers of
several releases of BullMQ wait for jobs meanwhile, with the connection that Sturdis prints and with
BullMQ's own settings. The releases are installed into the cache.

`sturdis probe` must find the queues whose workers never take a job again, and no other, also while
healthy workers have yet to reconnect.
"""

import asyncio
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from bullmq import Queue
from tests.matrix import CACHE
from tests.support.servers import LOOPBACK, Server, start_server

from sturdis.access.local import ports
from sturdis.drill.load.python_bullmq import connect_bullmq
from sturdis.health.probe import run
from sturdis.health.probe.evaluation import ProbeStatus
from sturdis.model.address import Address
from sturdis.model.bullmq import connection
from sturdis.model.bullmq.connection import AppConnectionInfo

BULLMQ_VERSIONS = {"bullmq-5": "5.81.6", "bullmq-6-3-0": "6.3.0", "bullmq-6": "6.7.12"}
"""Releases in Node, by the alias they are installed under. 6.0.7 to 6.3.2 have a known defect."""

HANGING_VERSION = "bullmq-6-3-0"
"""The version whose workers can hang after an outage."""

OUTAGES = (3, 12, 19, 30, 120)
"""Outage durations in seconds."""

WORKERS = 4
"""Workers of each kind, each on a queue of its own, in different phases of their blocking read."""

STAGGER_SECONDS = 6.0
"""The period over which workers are staggered. Each read blocks for 5 seconds."""

TIMEOUT_SECONDS = 60.0
"""How long to wait before a worker is considered stuck."""

SETTINGS = ("--appendonly", "yes")

PYTHON_WORKER_SCRIPT = """
import asyncio, sys, time
from bullmq import Worker

async def take(job, _token):
    print(job.name, job.queue.name, round(1000 * time.time()), flush=True)

async def main():
    workers = [Worker(name, take, {"connection": connection()}) for name in sys.argv[1:]]
    for worker in workers:
        worker.on("error", lambda *_: None)
    await asyncio.Event().wait()

asyncio.run(main())
"""


def install_versions() -> Path:
    """Install the BullMQ versions if needed, and return their directory."""
    folder = CACHE / "sturdis" / f"bullmq-{'-'.join(BULLMQ_VERSIONS.values())}"
    if not (folder / "node_modules/ioredis").is_dir():
        folder.mkdir(parents=True, exist_ok=True)
        packages = {alias: f"npm:bullmq@{release}" for alias, release in BULLMQ_VERSIONS.items()}
        described = {"private": True, "dependencies": packages | {"ioredis": "^5.11.1"}}
        (folder / "package.json").write_text(json.dumps(described))
        quiet = ("--no-audit", "--no-fund", "--ignore-scripts", "--loglevel=error")
        subprocess.run(["npm", "install", *quiet], cwd=folder, check=True)
    return folder


@dataclass
class WorkerPool:
    """Worker processes, and the Unix time at which each job was picked up."""

    processes: Sequence[subprocess.Popen[str]]
    taken: dict[tuple[str, str], float] = field(default_factory=dict)
    """By the job's name and its queue."""
    news: threading.Condition = field(default_factory=threading.Condition)

    def wait(self, job: str, names: Sequence[str], seconds: float) -> set[str]:
        """Wait for each queue's job to be picked up, and return the queues that timed out."""

        def left() -> set[str]:
            return {name for name in names if (job, name) not in self.taken}

        with self.news:
            self.news.wait_for(lambda: not left(), seconds)
            return left()

    def listen(self) -> None:
        for process in self.processes:
            threading.Thread(target=self._listen, args=(process,), daemon=True).start()

    def _listen(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            job, queue, time_ms = line.split()
            with self.news:
                self.taken.setdefault((job, queue), int(time_ms) / 1000)
                self.news.notify_all()


def start_workers(folder: Path, port: int) -> tuple[WorkerPool, list[str]]:
    """Start all workers at a server; return them, and the names of their queues."""
    login = AppConnectionInfo(Address(LOOPBACK, port))
    printed = folder / "connection.mjs"
    code = (
        connection.render_javascript(login)
        .partition("const connection")[2]
        .partition("const queue")[0]
    )
    printed.write_text(f"export const connection{code}")
    in_python = folder / "workers.py"
    in_python.write_text(
        connection.render_python(login).partition("async def process")[0] + PYTHON_WORKER_SCRIPT
    )
    python_queues = [f"python-printed-{number}" for number in range(WORKERS)]
    node = ["node", str(Path(__file__).with_suffix(".mjs")), str(install_versions()), str(printed)]
    commands = (
        [*node, str(port), str(WORKERS), *BULLMQ_VERSIONS],
        [sys.executable, str(in_python), *python_queues],
    )
    processes = [
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        for command in commands
    ]
    takers = WorkerPool(processes)
    takers.listen()
    kinds = [f"{alias}-{settings}" for alias in BULLMQ_VERSIONS for settings in ("printed", "own")]
    return takers, [*python_queues, *(f"{kind}-{n}" for kind in kinds for n in range(WORKERS))]


async def add(port: int, job: str, names: Sequence[str], *, spread: float = 0) -> None:
    """Add a job to each queue, all within `spread` seconds."""

    async def add_job(name: str) -> None:
        await asyncio.sleep(random.uniform(0, spread))  # noqa: S311  no secret
        queue = Queue(name, {"connection": client})
        await queue.add(job, {}, {"removeOnComplete": True})

    client = connect_bullmq(Address(LOOPBACK, port))
    await asyncio.gather(*map(add_job, names))
    await client.aclose()


def simulate_outage(seconds: float) -> Mapping[str, float | None]:
    """Return each queue's recovery time after an outage, or None if it never recovers."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        port = ports.ensure_available(0, option="")
        with start_server(folder / "data", *SETTINGS, port=port) as server:
            takers, names = start_workers(folder, port)
            asyncio.run(add(port, "first", names))
            assert not takers.wait("first", names, seconds=300)
            asyncio.run(add(port, "before", names, spread=STAGGER_SECONDS))
            assert not takers.wait("before", names, seconds=300)
            server.kill()
        time.sleep(seconds)  # the outage
        try:
            with start_server(folder / "data", *SETTINGS, port=port) as restarted_server:
                served = time.time()
                return _measure_recovery(restarted_server, served, takers, names)
        finally:
            for process in takers.processes:
                process.kill()


def _measure_recovery(
    server: Server, served: float, takers: WorkerPool, names: Sequence[str]
) -> Mapping[str, float | None]:
    asyncio.run(add(server.port, "after", names))
    address = f"redis://{LOOPBACK}:{server.port}"
    healthy_queues = run.probe(
        [name for name in names if not name.startswith(HANGING_VERSION)], address
    ).queues
    assert all(verdict.state is ProbeStatus.TAKEN for verdict in healthy_queues), (
        f"they would be restarted: {healthy_queues}"
    )
    never = takers.wait("after", names, TIMEOUT_SECONDS)
    verdicts = run.probe(names, address, seconds=5).queues
    stuck_queues = {
        verdict.queue.partition(":")[2]
        for verdict in verdicts
        if verdict.state is ProbeStatus.STUCK
    }
    assert stuck_queues == never, (
        f"sturdis probe finds {stuck_queues}, and none was taken in {never}"
    )
    return {name: None if name in never else takers.taken["after", name] - served for name in names}


def main(outages: Sequence[float]) -> None:
    """Print for each kind of worker and each outage the median and the longest time."""
    os.environ.pop("STURDIS_TARGET", None)
    install_versions()
    with ThreadPoolExecutor(len(outages)) as pool:
        results = list(pool.map(simulate_outage, outages))
    print(f"{'seconds without Redis':<28}" + "".join(f"{seconds:>20g}" for seconds in outages))
    kinds = dict.fromkeys(name.rpartition("-")[0] for name in results[0])
    for kind in kinds:
        row = "".join(f"{_format_cell(kind, result):>20}" for result in results)
        print(f"{kind:<28}{row}")


def _format_cell(kind: str, result: Mapping[str, float | None]) -> str:
    times = [time for name, time in result.items() if name.rpartition("-")[0] == kind]
    taken = [time for time in times if time is not None]
    never = f"{len(times) - len(taken)} never" if len(taken) < len(times) else ""
    if not taken:
        return never
    return f"{statistics.median(taken):.1f} ({max(taken):.1f}) {never}".strip()


if __name__ == "__main__":
    main([float(word) for word in sys.argv[1:]] or OUTAGES)
