"""Compare throughput under `sturdis up`, scraped every second, with a plain server.

Both servers use the same redis.conf and are loaded alternately. BullMQ runs are short, because the
speed of a shared machine can double from one second to the next. The supervisor is suspended during
baseline runs so that it does not take their CPU time. The confidence interval is computed from the
ratio of each pair.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from bench import bare
from bench.figures import check_at_least, geometric_mean, lower_bound
from bench.startup import STURDIS
from sturdis.access.local import binaries, ports
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address

MIN_THROUGHPUT_RATIO = 0.95
PAIRS = 30
SHORT_PAIRS = 600
SCRAPE_SECONDS = 1.0
REQUESTS = 600_000
SHORT_SECONDS = 0.1
NODE_LOAD = Path(__file__).with_name("bullmq-load.mjs")
EXAMPLES = Path(__file__).parent.parent / "examples/bullmq"

Load = Callable[[int], float]
"""Runs a workload against a port and returns the operations per second."""


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    server = shutil.which("redis-server") or binaries.find_embedded()
    if server is None:
        print("throughput: no server on this machine")
        return True
    print(f"throughput: interleaved pairs on {binaries.inspect(server)}, under `up` and scraped")
    print("every second, over the bare server with the same redis.conf")
    with bare.run_server(server) as alone, start_supervised_server(server) as supervised:
        results = [
            compare_throughput(name, load, pairs, alone=alone.port, supervised=supervised)
            for name, load, pairs in iter_workloads(alone.port, supervised.port)
        ]
    return all(results)


def iter_workloads(*servers: int) -> Iterator[tuple[str, Load, int]]:
    """Yield the name, function and pair count of each available workload."""
    if shutil.which("redis-benchmark"):
        yield "redis-benchmark, SET and LPUSH", redis_benchmark, PAIRS
    else:
        print("did not run: redis-benchmark is not on PATH")
    if has_bullmq():
        with start_bullmq_load(servers, SHORT_SECONDS) as load:
            yield (
                "BullMQ, jobs added and processed",
                lambda port: load(port).per_second,
                SHORT_PAIRS,
            )
    else:
        print("did not run: BullMQ under Node is not there")


def compare_throughput(
    name: str, load: Load, pairs: int, alone: int, supervised: "SupervisedServer"
) -> bool:
    """Run a workload on both servers alternately, and print the throughput ratio."""

    def beside_up() -> float:
        with supervised.awake():
            return load(supervised.port)

    ratios = []
    best = 0.0
    for pair in range(-1, pairs):
        first = beside_up() if pair % 2 else None
        base = load(alone)
        rate = first or beside_up()
        if pair >= 0:  # skip the warm-up pair
            ratios.append(rate / base)
            best = max(best, rate, base)
    label = f"{name} (up to {best:,.0f}/s): mean {geometric_mean(ratios):.3f}, lower 95 % bound"
    return check_at_least(label, lower_bound(ratios), MIN_THROUGHPUT_RATIO)


def redis_benchmark(port: int) -> float:
    """Run redis-benchmark and return the mean requests per second."""
    options = ("-t", "set,lpush", "-n", str(REQUESTS), "-P", "16", "-q", "--csv")
    command = ["redis-benchmark", "-p", str(port), *options]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    rates = [float(rate) for rate in re.findall(r'^"[A-Z]+","([0-9.]+)"', output, re.MULTILINE)]
    with RedisConnection(Address(ports.LOOPBACK, port)) as conn:
        conn.call("FLUSHALL")
    return len(rates) / sum(1 / rate for rate in rates)


def has_bullmq() -> bool:
    """Return whether Node and BullMQ are installed."""
    return shutil.which("node") is not None and (EXAMPLES / "node_modules/bullmq").is_dir()


class LoadResult(NamedTuple):
    """The result of one BullMQ load run."""

    jobs: int
    seconds: float

    @property
    def per_second(self) -> float:
        """Jobs that were added and processed in a second."""
        return self.jobs / self.seconds


@contextlib.contextmanager
def start_bullmq_load(
    servers: Sequence[int], seconds: float
) -> Iterator[Callable[[int], LoadResult]]:
    """Yield a function that adds and processes jobs on a given port for `seconds`."""
    command = ["node", str(NODE_LOAD), str(EXAMPLES), *map(str, servers)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        stdin = process.stdin
        stdout = process.stdout

        def load(port: int) -> LoadResult:
            print(port, 1000 * seconds, file=stdin, flush=True)
            jobs, ms = stdout.readline().split()
            return LoadResult(int(jobs), float(ms) / 1000)

        yield load
        stdin.close()


class SupervisedServer:
    """A server whose `sturdis up` supervisor is suspended between measurements."""

    def __init__(self, up: int, port: int, metrics: str) -> None:
        self._up = up
        self.port = port
        self._metrics = metrics
        self._awake = 0.0
        """Seconds since the last scrape, excluding time spent suspended."""

    @contextlib.contextmanager
    def awake(self) -> Iterator[None]:
        """Resume the supervisor during the block, and scrape its metrics every second."""
        over = threading.Event()
        began = time.monotonic()
        scraping = threading.Thread(target=self._scrape, args=(began, over))
        os.kill(self._up, signal.SIGCONT)
        scraping.start()
        try:
            yield
        finally:
            over.set()
            scraping.join()
            os.kill(self._up, signal.SIGSTOP)
            self._awake += time.monotonic() - began

    def _scrape(self, now: float, over: threading.Event) -> None:
        while not over.wait(SCRAPE_SECONDS - self._awake - (time.monotonic() - now)):
            with urllib.request.urlopen(self._metrics) as reply:  # noqa: S310  our own
                if b"redis_up 1" not in reply.read():
                    sys.exit("the metrics say that the server is down")
            self._awake = now - time.monotonic()


@contextlib.contextmanager
def start_supervised_server(server: str) -> Iterator[SupervisedServer]:
    """Run the server under `up` until the block ends."""
    command = [*STURDIS, "up", "--json", "--ephemeral", "--server", server]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        ready = json.loads(process.stdout.readline())
        try:
            yield SupervisedServer(process.pid, int(ready["port"]), ready["metrics"])
        finally:
            process.terminate()
            process.send_signal(signal.SIGCONT)
