"""`make bench ARGS=quick`: throughput under `protect`, a restore, an old backup and `doctor`."""

import shutil
import sys
import tempfile
from pathlib import Path

from tests.support.servers import wait_until

from bench import archive, auto_restore, bare, distance
from bench.aging import run as aging
from bench.figures import check_at_least, check_at_most, geometric_mean
from bench.throughput import has_bullmq, start_bullmq_load
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection

TURNS = 15
TURN_SECONDS = 1
THROUGHPUT_GOAL = 0.8
THROUGHPUT_LIMIT = 0.65

RESTORED_JOBS = 40_000


def run() -> bool:
    """Run the selection, and return whether it is within its limits."""
    server = shutil.which("redis-server")
    if server is None or not has_bullmq():
        sys.exit("the quick benchmarks need redis-server, Node and BullMQ; run `make test-setup`")
    results = [
        compare_throughput(server),
        *map(compare_restore, auto_restore.MODES),
        aging.run_quick(),
        distance.measure_doctor(),
    ]
    return all(results)


def compare_throughput(binary: str) -> bool:
    """Compare BullMQ's top speed on a server under `protect` with a server without it."""
    with (
        tempfile.TemporaryDirectory() as folder,
        bare.run_server(binary) as alone,
        bare.run_server(binary) as protected,
        RedisConnection(protected.address) as conn,
        archive.run_archiver(protected, Path(folder, "backup").as_uri(), uses_protect=True),
        start_bullmq_load((alone.port, protected.port), TURN_SECONDS) as load,
    ):
        ratios = []
        for _turn in range(1 + TURNS):
            baseline = load(alone.port).per_second
            ratios.append(load(protected.port).per_second / baseline)
            # Otherwise the backup would take CPU time from the next baseline.
            wait_until_stored(conn)
    name = f"BullMQ's jobs per second under protect / without it (about {baseline:,.0f})"
    warm_ratio = geometric_mean(ratios[1:])
    return check_at_least(name, warm_ratio, THROUGHPUT_GOAL, "x", limit=THROUGHPUT_LIMIT)


def wait_until_stored(conn: RedisConnection) -> None:
    """Wait until the backup has stored everything that the server has written."""
    offset = int(client.info(conn, "replication")["master_repl_offset"])
    wait_until(lambda: (archive.read_stored_offset(conn) or 0) >= offset, "the writes are stored")


def compare_restore(mode: str) -> bool:
    """Compare an automatic restore with BullMQ's `addBulk` of as many jobs."""
    baseline = auto_restore.time_add_bulk(RESTORED_JOBS)
    timing = auto_restore.measure(mode, RESTORED_JOBS // 2, completed=RESTORED_JOBS // 2)
    # The time before the start is mostly Redis's fixed delay, which would dominate at this size.
    seconds = timing.all_back - timing.started
    name = f"{mode}: restore {RESTORED_JOBS:,} jobs / addBulk ({seconds:.1f}s / {baseline:.1f}s)"
    goal = auto_restore.ADD_BULK_GOALS[mode]
    limit = auto_restore.ADD_BULK_LIMITS[mode]
    return check_at_most(name, seconds / baseline, goal, "x", limit=limit)
