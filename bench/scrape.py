"""`python -m bench.scrape [SERVER…]`: what a scrape of 1,000 queues costs the server.

Prints medians over the scrapes of one run, and exits 1 when the limit is exceeded: the processor
time of the server, from INFO cpu, over that of only counting each queue's jobs.
"""

import statistics
import sys
import time
from contextlib import closing

from tests.support.servers import wait_until

from bench import bare
from bench.figures import check_baseline_ratio
from sturdis.access.local import binaries
from sturdis.access.metrics.samples import format_exposition
from sturdis.access.metrics.source import MetricsSource
from sturdis.access.redis.client import RedisConnection
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.replies import Command, as_text

QUEUES = 1_000
JOBS = 25
SCRAPES = 30
MAX_RATIO = 8
DISCOVERY_INTERVAL_SECONDS = 3600.0


def build_queue_commands(number: int) -> list[Command]:
    """Return the commands that create a BullMQ queue with jobs in several states."""
    key = f"bull:queue-{number:04}:"
    return [
        ("HSET", f"{key}meta", "version", "bullmq:6.7.0", "opts.maxLenEvents", "10000"),
        ("SET", f"{key}id", JOBS),
        *(("HSET", f"{key}{job}", "timestamp", "1", "data", "{}") for job in range(JOBS)),
        ("LPUSH", f"{key}wait", *range(10)),
        ("LPUSH", f"{key}active", 10, 11),
        ("ZADD", f"{key}delayed", *(word for job in range(12, 17) for word in (job, job))),
        ("ZADD", f"{key}completed", *(word for job in range(17, 24) for word in (job, job))),
        ("ZADD", f"{key}failed", 24, 24),
        ("XADD", f"{key}events", "*", "event", "added"),
    ]


def build_count_commands(number: int) -> list[Command]:
    """Return the commands that count one queue's jobs by state: the least that a scrape needs."""
    key = f"bull:queue-{number:04}:"
    sorted_sets = ("delayed", "prioritized", "waiting-children", "completed", "failed")
    return [
        *(("LLEN", key + state) for state in ("wait", "paused", "active")),
        *(("ZCARD", key + state) for state in sorted_sets),
    ]


def count_scraped_queues(source: MetricsSource) -> int:
    """Count the queues in a scrape. New queues are discovered in the background."""
    return format_exposition(source.read()).count(b"\nbullmq_queue_paused{")


def read_cpu_ms(conn: RedisConnection) -> float:
    """Return the processor time that the server has used so far, in ms."""
    (reply,) = conn.call_all([("INFO", "cpu")])
    cpu = replies.parse(as_text(reply))
    return 1000 * (float(cpu["used_cpu_sys"]) + float(cpu["used_cpu_user"]))


def measure(path: str) -> tuple[list[tuple[float, float]], float]:
    """Scrape a server with 1,000 queues; return the pairs of costs and the median length in ms."""
    with bare.run_server(path) as server:
        return _measure(server.address)


def _measure(address: Address) -> tuple[list[tuple[float, float]], float]:
    costs = []
    lengths = []
    counting = [command for number in range(QUEUES) for command in build_count_commands(number)]
    source = MetricsSource(address, search_seconds=DISCOVERY_INTERVAL_SECONDS)
    with RedisConnection(address) as conn, closing(source):
        for number in range(QUEUES):
            conn.call_all(build_queue_commands(number))
        wait_until(
            lambda: count_scraped_queues(source) == QUEUES, "every queue was found", seconds=60
        )
        for _ in range(SCRAPES):
            idle = read_cpu_ms(conn)
            conn.call_all(counting)
            before = read_cpu_ms(conn)
            began = time.perf_counter()
            source.read()
            lengths.append(1000 * (time.perf_counter() - began))
            costs.append((before - idle, read_cpu_ms(conn) - before))
    return costs, statistics.median(lengths)


def run(*servers: str) -> bool:
    """Run the benchmark and return whether it passed."""
    paths = servers or tuple(filter(None, [binaries.find_embedded()]))
    if not paths:
        print("scrape: no embedded server on this machine")
    passed = True
    for path in paths:
        costs, length = measure(path)
        binary = binaries.inspect(path)
        print(
            f"scrape of {QUEUES} queues: medians of {SCRAPES}, on {binary}; it took {length:.0f} ms"
        )
        passed &= check_baseline_ratio(
            "the server's CPU over only counting the jobs", costs, MAX_RATIO
        )
    return passed


if __name__ == "__main__":
    sys.exit(0 if run(*sys.argv[1:]) else 1)
