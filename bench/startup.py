"""Benchmark CLI startup time, and `sturdis up` against a plain server."""

import resource
import subprocess
import sys

from bench import bare
from bench.figures import PAIRS, check_baseline_ratio, wall_ms
from sturdis.access.local import binaries

MAX_HELP_RATIO = 1.7
MAX_UP_RATIO = 2.5

STURDIS = (sys.executable, "-m", "sturdis")
CLICK = (sys.executable, "-c", "import click")
"""The baseline startup cost of any click application."""


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    embedded = binaries.find_embedded()
    if embedded is None:
        print("start-up: no embedded server on this machine, nothing to compare with")
        return True
    up = (*STURDIS, "up", "--server", embedded, "--ephemeral", "--", "true")
    helps = [(cpu_ms(*CLICK), cpu_ms(*STURDIS, "--help")) for _ in range(PAIRS)]
    starts = [
        (wall_ms(lambda: bare_server(embedded)), wall_ms(lambda: cpu_ms(*up))) for _ in range(PAIRS)
    ]
    print(f"start-up: medians of {PAIRS} pairs, on {binaries.inspect(embedded)}")
    kept = (
        check_baseline_ratio("CPU of --help over importing click", helps, MAX_HELP_RATIO),
        check_baseline_ratio(
            "up -- true over the bare server and importing click", starts, MAX_UP_RATIO
        ),
    )
    return all(kept)


def cpu_ms(*argv: str) -> float:
    """User and system time of one run, in ms."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def bare_server(path: str) -> None:
    """Start the server with our redis.conf, wait for PONG, start Python with click, stop it."""
    with bare.run_server(path):
        subprocess.run(CLICK, check=True)
