"""`python -m bench.find [SERVER…]`: measure how long `queues find` blocks the server.

Searches a million small jobs, then a thousand of which every tenth has 1 MB. Prints how long the
server's main thread ran for the heaviest step, which a busy machine does not lengthen. A step is
one pipeline, so other clients wait that long at most. The baseline is a pipeline that reads a
thousand small jobs. Exits 1 when the limit is exceeded.
"""

import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from tests.support.servers import LOOPBACK, Server, start_server

from bench.figures import PAIRS, check_baseline_ratio
from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import parse_queue_name
from sturdis.model.replies import Command, Reply
from sturdis.queues.find import JobSearch, find_jobs
from sturdis.queues.where import compile_condition

MAX_RATIO = 2
FILL_BATCH_SIZE = 1_000

FILL_SCRIPT = """
local base, first, last, every = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[4])
redis.call("HSET", base .. "meta", "version", "bullmq:6.7.0")
for job = first, last do
  local text = string.rep("x", job % every == 0 and 1000000 or 20)
  local data = string.format('{"customer": %d, "text": "%s"}', job, text)
  redis.call("HSET", base .. job, "name", "mail", "data", data, "opts", '{"attempts": 3}',
             "timestamp", 1, "processedOn", 2, "finishedOn", 3, "failedReason", "timeout")
  redis.call("ZADD", base .. "failed", 3, job)
end
"""
"""Adds failed jobs, giving every nth job a 1 MB payload."""


class PeakTimeConnection(RedisConnection):
    """A connection that records the server's peak CPU time per pipeline, in ms."""

    heaviest = 0.0

    def __init__(self, server: Server) -> None:
        self._process = server.process.pid
        super().__init__(Address(LOOPBACK, server.port))

    def call_all(self, commands: Sequence[Command]) -> tuple[Reply, ...]:
        before = self._run_ms()
        replies = super().call_all(commands)
        self.heaviest = max(self.heaviest, self._run_ms() - before)
        return replies

    def _run_ms(self) -> float:
        return int(Path(f"/proc/{self._process}/schedstat").read_text().split()[0]) / 1e6


def baseline_ms(server: Server) -> float:
    """Return the server's processor time for a pipeline that reads a thousand small jobs."""
    reads: list[Command] = [("HGETALL", f"bull:base:{job + 1}") for job in range(FILL_BATCH_SIZE)]
    times = []
    with contextlib.closing(PeakTimeConnection(server)) as conn:
        conn.call("EVAL", FILL_SCRIPT, 0, "bull:base:", 1, FILL_BATCH_SIZE, FILL_BATCH_SIZE + 1)
        for _ in range(PAIRS):
            conn.heaviest = 0.0
            conn.call_all(reads)
            times.append(conn.heaviest)
    return statistics.median(times)


def search(server: Server, queue: str, jobs: int, every: int) -> bool:
    """Fill and search a queue, and return whether the cost is within the limit."""
    with RedisConnection(Address(LOOPBACK, server.port), reply_seconds=None) as conn:
        for first in range(1, jobs + 1, FILL_BATCH_SIZE):
            last = min(jobs, first + FILL_BATCH_SIZE - 1)
            conn.call("EVAL", FILL_SCRIPT, 0, f"bull:{queue}:", first, last, every)
    with contextlib.closing(PeakTimeConnection(server)) as conn:
        started_at = time.process_time()
        query = JobSearch(["failed"], compile_condition("data.customer == 7"))
        matches = list(find_jobs(conn, parse_queue_name(queue), query, lambda _searched: None))
        seconds = time.process_time() - started_at
    assert [match.job.id for match in matches] == [b"7"]
    print(f"{jobs:,} jobs searched with {seconds:.1f} s of the processor")
    pair = (baseline_ms(server), conn.heaviest)
    return check_baseline_ratio(
        "the server's CPU for the heaviest step over the baseline", [pair], MAX_RATIO
    )


def run(*servers: str) -> bool:
    """Run the benchmark and return whether it passed."""
    passed = True
    for path in servers or tuple(filter(None, [binaries.find_embedded()])):
        print(f"find on {binaries.inspect(path)}")
        with (
            tempfile.TemporaryDirectory() as folder,
            start_server(Path(folder), server=path) as server,
        ):
            passed &= search(server, "small", 1_000_000, every=10_000_000)
            passed &= search(server, "large", 1_000, every=10)
    return passed


if __name__ == "__main__":
    sys.exit(0 if run(*sys.argv[1:]) else 1)
