"""Check that backup cost scales with changes rather than data size or history.

The results are counts and CPU times, so they are reliable on a busy machine. Use `python -m
bench.archive_cost` to run only this benchmark.
"""

import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from threading import Event

from tests.support.archives import archiving as archiving_in_thread
from tests.support.counting_store import CountingStore, folder_listings
from tests.support.servers import wait_until

from bench import archive, archive_requests, bare
from bench.figures import check_at_most
from bench.startup import STURDIS
from bench.throughput import has_bullmq, start_bullmq_load
from sturdis.access.connect.server import at_address
from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive import layout
from sturdis.data.archive.exports import export_creation
from sturdis.data.archive.exports.changes import ExportBaseline
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.loss import deletion_index
from sturdis.data.archive.stream.writer import integrity
from sturdis.data.archive.stream.writer.archiver_state import CHAIN_CHECK_SECONDS
from sturdis.data.archive.stream.writer.maintenance import (
    REPLAY_THRESHOLD_BYTES,
    MaintenancePolicy,
    MaintenanceRequest,
)
from sturdis.data.restore.maintenance import run_maintenance
from sturdis.model import replies

QUEUES = 5
JOBS = (2_000, 20_000)
CHANGED = (100, 1_000)

# Command limits for an export. The per-queue limit includes server-wide overhead.
MAX_COMMANDS_PER_QUEUE = 10
MAX_COMMANDS_PER_CHANGE = 4

HISTORY_JOBS = 2_000
"""The number of jobs in the shorter history."""

MAX_SEARCH_RATIO = 1.5
"""The maximum growth in search CPU time when the history is ten times longer."""

SEARCHES = 3

# The backup's checks are sped up by `SPEED` until `LISTINGS` listings have run.
OBJECTS = 3_000
SPEED = 1_000
LISTINGS = 3

ENTRY_BYTES = 370
"""The XML size of a ListObjectsV2 entry with a 100-byte name."""

MAX_LISTED_GB = 5
MONTH_SECONDS = 30 * 86_400

# Estimates for a month of 10 jobs a second, with 3 kB of stream each; they scale the rounds.
MONTH_OBJECTS = 9_000
MONTH_STREAM_BYTES = 10 * 3_000 * MONTH_SECONDS


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    server = shutil.which("redis-server") or binaries.find_embedded()
    if server is None:
        print("archive: no server on this machine")
        return True
    results = [measure_exports(server, jobs) for jobs in JOBS]
    return all(
        [*results, measure_searches(server), measure_listings(server), archive_requests.run()]
    )


def count_commands(conn: RedisConnection) -> int:
    """Return the commands that a server has processed."""
    info = replies.parse(replies.as_text(conn.call("INFO", "stats")))
    return replies.get_int_field(info, "total_commands_processed")


def add(conn: RedisConnection, queue: str, jobs: int) -> None:
    """Write waiting jobs with their events, as BullMQ does; the tests use the real one."""
    base = f"bull:{queue}"
    last = replies.as_int(conn.call("INCRBY", f"{base}:id", jobs))
    conn.call("HSET", f"{base}:meta", "opts.maxLenEvents", 10_000)
    for job in range(last - jobs + 1, last + 1):
        conn.call_all([
            ("HSET", f"{base}:{job}", "name", "job", "data", "{}", "opts", "{}", "timestamp", 1),
            ("LPUSH", f"{base}:wait", job),
            ("XADD", f"{base}:events", "*", "event", "added", "jobId", job),
        ])  # fmt: skip


def measure_exports(server: str, jobs: int) -> bool:
    """Count the commands of periodic exports, by the server's own counter."""
    with (
        tempfile.TemporaryDirectory() as folder,
        bare.run_server(server) as live,
        RedisConnection(live.address) as conn,
        closing(ExportBaseline(3_600_000)) as baseline,
    ):
        store = open_store(folder)
        reached = at_address(str(live.address))

        def export(changed: int) -> int:
            for number in range(QUEUES if changed else 0):
                add(conn, f"q{number}", changed // QUEUES)
            before = count_commands(conn)
            export_creation.create_export(reached, store, 60_000, baseline=baseline)
            return count_commands(conn) - before - 1

        full = export(jobs)
        idle = export(0)
        few, many = map(export, CHANGED)
    print(f"archive: exports of {jobs:,} jobs in {QUEUES} queues; a full one: {full:,} commands")
    per_job = (many - few) / (CHANGED[1] - CHANGED[0])
    changed = f"for each changed job ({few:,} for {CHANGED[0]:,}, {many:,} for {CHANGED[1]:,})"
    unchanged = f"commands for each queue if no job has changed ({idle} in all)"
    return all(
        [
            check_at_most(unchanged, idle / QUEUES, MAX_COMMANDS_PER_QUEUE, ""),
            check_at_most(f"commands {changed}", per_job, MAX_COMMANDS_PER_CHANGE, ""),
        ]
    )


@contextmanager
def backup_with_history(server: str, jobs: int) -> Iterator[str]:
    """Yield a backup that contains a bulk deletion followed by about `jobs` jobs."""
    with tempfile.TemporaryDirectory() as store, bare.run_server(server) as live:
        with archive.run_archiver(live, store), RedisConnection(live.address) as conn:
            add(conn, "mails", 171)
            conn.call("DEL", "bull:mails:wait")
            with start_bullmq_load((live.port,), 0.1) as load:
                while jobs > 0:
                    jobs -= load(live.port).jobs
            info = replies.parse(replies.as_text(conn.call("INFO", "replication")))
            end = replies.get_int_field(info, "master_repl_offset")
            wait_until(lambda: (archive.read_stored_offset(conn) or 0) >= end, "all is archived")
            wait_until(
                lambda: bool(deletion_index.list_index_objects(open_store(store))),
                "there is an index",
            )
        yield store


def measure_searches(server: str) -> bool:
    """Compare the CPU time to find a bulk deletion in a short and a long history."""
    if not has_bullmq():
        print("did not run: BullMQ under Node is not there")
        return True
    costs: dict[str, list[float]] = {"archive log --losses": [], "restore --to before:del": []}
    for jobs in (HISTORY_JOBS, 10 * HISTORY_JOBS):
        with backup_with_history(server, jobs) as store:
            commands = (
                ["archive", "log", "--losses", store],
                ["restore", store, "--to", "before:del", "--dry-run", "--server", server],
            )
            for cpu_times, command in zip(costs.values(), commands, strict=True):
                cpu_times.append(
                    min(archive.measure_command([*STURDIS, *command]).cpu for _ in range(SEARCHES))
                )
    print(f"archive: finding an accident after {HISTORY_JOBS:,} jobs, and after ten times as many")
    results = [
        check_at_most(
            f"CPU of {name} ({long:.2f} s / {short:.2f} s)", long / short, MAX_SEARCH_RATIO, "x"
        )
        for name, (short, long) in costs.items()
    ]
    return all(results)


def measure_listings(server: str) -> bool:
    """Measure the listing traffic of a backup process and extrapolate it to a month."""
    with tempfile.TemporaryDirectory() as folder, bare.run_server(server) as live:
        store = CountingStore(open_store(folder))
        with archiving_in_thread(live.port, store, watch=CHAIN_CHECK_SECONDS / SPEED) as archiver:
            archiver.next(InSync)
            for number in range(OBJECTS):
                Path(folder, f"{number}{layout.SEGMENT_SUFFIX}").touch()
            times = []
            for _listing in range(1 + LISTINGS):
                seen = len(store.listings)
                while not any(size > OBJECTS for size in store.listings[seen:]):
                    Event().wait(bare.POLL_SECONDS)
                times.append((time.monotonic(), sum(store.listings)))
            with RedisConnection(live.address) as conn, folder_listings() as in_round:
                add(conn, "mails", 1)
                outcome = run_maintenance(
                    MaintenanceRequest(
                        folder, live.address, MaintenancePolicy(MONTH_SECONDS, None, server)
                    )
                )
    if not outcome.renewed:
        print(f"archive: the round of maintenance made no snapshot: {outcome.notices}")
        return False
    (started_at, first) = times[0]
    (ended_at, last) = times[-1]
    # Only the pauses are sped up, so the time of the listings themselves must not count.
    seconds = min(
        SPEED * (ended_at - started_at), LISTINGS * OBJECTS * integrity.LIST_SECONDS_PER_OBJECT
    )
    routine = ENTRY_BYTES * (last - first) / seconds * MONTH_SECONDS / 1e9
    rounds = MONTH_STREAM_BYTES / REPLAY_THRESHOLD_BYTES
    full_listings = sum(size > OBJECTS for size in in_round)
    # The other listings cover restore test results, and each round adds one result.
    entries = full_listings * MONTH_OBJECTS + (len(in_round) - full_listings) * rounds
    by_rounds = ENTRY_BYTES * entries * rounds / 1e9
    print(
        "archive: a month of 10 jobs a second, "
        f"with {rounds:.0f} rounds of {full_listings} listings"
    )
    name = f"listings that it downloads ({routine:.1f} GB routine, {by_rounds:.1f} GB in rounds)"
    return check_at_most(name, routine + by_rounds, MAX_LISTED_GB, "GB")


if __name__ == "__main__":
    sys.exit(0 if run() else 1)
