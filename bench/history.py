"""`make bench ARGS=history`: compare `--history` with decompressing the backup and searching it.

BullMQ runs 200,000 jobs at full speed while a backup in replication mode follows. So each segment
has thousands of jobs, and a search for 200 of them has to parse most of them.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests import tiers
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.servers import start_server

from bench.figures import check_at_most, check_baseline_ratio
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store

JOBS = 200_000
ROUNDS = 3
MAX_MEMORY_MB = 150

SEARCHES = (
    # name, arguments, matches, goal, limit
    ("one job by its data", ("find", "mails", "--contains", "order-118700-"), 1, 3, 5),
    ("one job by its ID", ("show", "mails", "118700"), 1, 3, 5),
    (
        "200 jobs by their result",
        ("find", "mails", "--result", "[{}]", "--limit", "999"),
        200,
        20,
        30,
    ),
)


def build_backup(folder: Path) -> None:
    """Run the jobs, and leave their backup in `folder / "store"`."""
    store = open_store(str(folder / "store"))
    with (
        start_server(folder / "live", *SETTINGS) as server,
        archiving(server, store, every=1) as backup,
    ):
        backup.next(InSync)
        script = Path(__file__).with_suffix(".mjs")
        subprocess.run([tiers.program("node"), script, str(server.port), str(JOBS)], check=True)
        wait_until_stored(server)


def run_measured(command: Sequence[str]) -> tuple[bytes, float, float]:
    """Return a command's output, its CPU time in ms, and its peak memory in MB."""
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        printed = process.stdout.read() if process.stdout else b""
        _pid, _status, usage = os.wait4(process.pid, 0)
    return printed, 1000 * (usage.ru_utime + usage.ru_stime), usage.ru_maxrss / 1024


def measure(store: Path) -> bool:
    """Time each search, and return whether all are within their limits."""
    chains = segments.load_chains(open_store(str(store)))
    files = [str(store / chain.segment_name(part)) for chain in chains for part in chain.segments]
    baseline = ["sh", "-c", 'zstd -dc "$@" | grep -c order-118700-', "sh", *files]
    results = []
    for name, arguments, expected, goal, limit in SEARCHES:
        options = ("--history", "--archive", str(store), "--json")
        command = [sys.executable, "-m", "sturdis", "queues", *arguments, *options]
        runs = [(run_measured(baseline), run_measured(command)) for _round in range(ROUNDS)]
        pairs = [(base[1], ours[1]) for base, ours in runs]
        printed, _cpu_ms, memory = runs[-1][1]
        wrong = abs(len(json.loads(printed)["jobs"]) - expected)
        results += (
            check_at_most(f"history: {name}, wrong results", wrong, 0, "jobs"),
            check_baseline_ratio(f"history: {name}, CPU time", pairs, goal, limit=limit),
            check_at_most(f"history: {name}, memory", memory, MAX_MEMORY_MB, "MB"),
        )
    return all(results)


def run() -> bool:
    """Run the benchmark, and return whether it is within its limits."""
    with tempfile.TemporaryDirectory() as folder:
        build_backup(Path(folder))
        return measure(Path(folder, "store"))
