"""Round trips and time of the read-only commands, against a stock server that is 40 ms away.

A proxy counts a round trip whenever a client sends something after it has received a reply.
"""

import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.support.bad_links import LatencyProxy
from tests.support.servers import LOOPBACK, Server, start_server

from bench.figures import check_at_most, check_baseline_ratio

JOBS = 20_000
LATENCY_MS = 40
RUNS = 3


class _Cost(NamedTuple):
    round_trips: int
    milliseconds: float


def measure_doctor() -> bool:
    """Measure `doctor`, and return whether it meets its goals."""
    with _start_application(queues=20) as server:
        pairs = [
            (_run(server, 0, "doctor"), _run(server, LATENCY_MS, "doctor")) for _ in range(RUNS)
        ]
    with _start_application(queues=200) as server:
        many = _run(server, LATENCY_MS, "doctor").round_trips
    few = statistics.median(distant.round_trips for _local, distant in pairs)
    times = [(local.milliseconds, distant.milliseconds) for local, distant in pairs]
    results = [
        check_at_most(
            f"doctor: round trips for 20 queues and {JOBS:,} jobs", few, 60, "", limit=95
        ),
        check_baseline_ratio(f"doctor: time at {LATENCY_MS} ms over loopback", times, 1.7, limit=2),
        check_at_most(
            f"doctor: round trips, 200 over 20 queues ({many} / {few})", many / few, 3, "x"
        ),
    ]
    return all(results)


def measure_queue_commands() -> bool:
    """Measure `queues check` and `queues export`, and return whether they meet their goals."""
    with _start_application(queues=20) as server, tempfile.TemporaryDirectory() as directory:
        check = _run(server, LATENCY_MS, "queues", "check")
        export = _run(server, LATENCY_MS, "queues", "export", "--output", f"{directory}/jobs.jsonl")
    results = [
        check_at_most(f"queues check: round trips for {JOBS:,} jobs", check.round_trips, 160, ""),
        check_at_most(f"queues export: round trips for {JOBS:,} jobs", export.round_trips, 209, ""),
    ]
    return all(results)


def _run(server: Server, latency_ms: int, *arguments: str) -> _Cost:
    with LatencyProxy(server.port, latency_ms) as proxy:
        url = f"redis://{LOOPBACK}:{proxy.port if latency_ms else server.port}"
        command = [sys.executable, "-m", "sturdis", *arguments, url]
        started_at = time.perf_counter()
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        milliseconds = 1000 * (time.perf_counter() - started_at)
    # doctor warns about the stock settings.
    assert result.returncode == (1 if arguments == ("doctor",) else 0), result.stderr
    assert "partly checked" not in result.stdout, result.stdout
    return _Cost(proxy.round_trips, milliseconds)


@contextlib.contextmanager
def _start_application(queues: int) -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as directory, start_server(Path(directory)) as server:
        script = Path(__file__).with_suffix(".mjs")
        command = ["node", *map(str, (script, server.port, queues, JOBS))]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as application:
            try:
                assert application.stdout is not None
                assert application.stdout.readline() == b"ready\n"
                yield server
            finally:
                application.kill()


if __name__ == "__main__":
    sys.exit(not all([measure_doctor(), measure_queue_commands()]))
