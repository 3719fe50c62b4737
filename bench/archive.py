"""Benchmark the server overhead of a backup, and restore time against a plain load.

`python -m bench.archive MEGABYTES…` restores other amounts of data.
"""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from threading import Event
from typing import NamedTuple

from tests.support.servers import wait_until

from bench import bare
from bench.bare import BareServer
from bench.figures import check_at_most, geometric_mean, lower_bound, wall_ms
from bench.startup import STURDIS
from bench.throughput import LoadResult, has_bullmq, start_bullmq_load
from sturdis.access.local import binaries, ports
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.model import replies
from sturdis.model.spec import Memory, Spec

MAX_CPU_PERCENT = 120
"""The server's CPU time per job, as a percentage of the time without a backup."""

TIME_GOAL_PERCENT = {100: 260, 1000: 180}
"""Restore time as a percentage of the server's load time, by data size in MB. Startup overhead
matters more in a small restore."""

RESTORE_CPU_GOAL_PERCENT = {100: 610, 1000: 530}
"""CPU time of Sturdis and its temporary server, as a percentage of a plain load."""

RESTORE_TOLERANCE = 1.4
"""The limits relative to those goals. The ratios vary by a fifth between runs."""

# Peak resident megabytes of `restore` or `archive log`, and of the archiver in a burst.
MAX_MEMORY_MB = 150
MAX_ARCHIVER_MEMORY_MB = 100

PAIRS = 200
TURN_SECONDS = 0.3
RESTORE_RUNS = 3
MEGABYTES = (100, 1000)
JOB_BYTES = 1000
BATCH_SIZE = 1000

LARGE_MEMORY_SPEC = Spec(memory=Memory(limit="8Gi"))


def run(*megabytes: int) -> bool:
    """Run the benchmark and return whether it passed."""
    server = shutil.which("redis-server") or binaries.find_embedded()
    if server is None:
        print("archive: no server on this machine")
        return True
    print(f"archive: a server that is archived over the same one alone, {PAIRS} times;")
    results = [compare_cpu(server)]
    for size in megabytes or MEGABYTES:
        print(f"archive: {RESTORE_RUNS} restores of {size} MB, half of it after the snapshot")
        results.append(compare_restores(server, size))
    return all(results)


def compare_cpu(server: str) -> bool:
    """Compare the server's CPU time per BullMQ job with and without a backup."""
    if not has_bullmq():
        print("did not run: BullMQ under Node is not there")
        return True
    with (
        tempfile.TemporaryDirectory() as folder,
        bare.run_server(server) as alone,
        bare.run_server(server) as archived,
        run_archiver(archived, Path(folder, "archive").as_uri()),
        start_bullmq_load((alone.port, archived.port), TURN_SECONDS) as load,
    ):
        costs = [iter_cpu_per_job(load, server) for server in (archived, alone)]
        pairs = [[next(cost) for cost in costs] for _ in range(1 + PAIRS)]
    ratios = [with_archive / without for with_archive, without in pairs[1:]]
    upper = 1 / lower_bound([1 / ratio for ratio in ratios])
    label = (
        f"CPU time of the server for a job: mean {100 * geometric_mean(ratios):.0f} %, upper bound"
    )
    return check_at_most(label, 100 * upper, MAX_CPU_PERCENT, "%")


@contextlib.contextmanager
def run_archiver(server: BareServer, store: str, *, uses_protect: bool = False) -> Iterator[int]:
    """Archive a server until the block ends; yield the archiver's process ID."""
    url = str(server.address)
    protect = ["protect", url, "--backup", store, "--listen", f"{ports.LOOPBACK}:0"]
    command = [*STURDIS, *(protect if uses_protect else ["archive", "run", url, store])]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            with RedisConnection(server.address) as conn:
                wait_until(lambda: read_stored_offset(conn) is not None, "the archiver follows")
            # The server lists an archiver before it forks: writes would end up in the snapshot.
            wait_until(lambda: has_snapshot(store), "the snapshot is stored", seconds=600)
            yield process.pid
        finally:
            process.terminate()


def has_snapshot(store: str) -> bool:
    """Return whether an archive has a complete snapshot."""
    return any(chain.snapshots for chain in segments.load_chains(open_store(store)))


def read_stored_offset(conn: RedisConnection) -> int | None:
    """Return the replication offset of the backup, or None if no backup is running yet."""
    info = client.info(conn, "replication")
    return stored_offset(info) if isinstance(info, dict) else None


def iter_cpu_per_job(load: Callable[[int], LoadResult], server: BareServer) -> Iterator[float]:
    """Run the BullMQ load repeatedly, and yield the server's CPU time per job.

    Backup work that happens between runs counts toward the next run.
    """
    before = read_cpu_seconds(server)
    while True:
        jobs = load(server.port).jobs
        now = read_cpu_seconds(server)
        yield (now - before) / jobs
        before = now


def read_cpu_seconds(server: BareServer) -> float:
    """Return the server's CPU time in seconds, excluding child processes."""
    with RedisConnection(server.address) as conn:
        info = replies.parse(replies.as_text(conn.call("INFO", "cpu")))
    return float(info["used_cpu_user"]) + float(info["used_cpu_sys"])


class ResourceUsage(NamedTuple):
    """The time and memory used by a process."""

    wall: float
    cpu: float
    """CPU time in seconds, including child processes."""
    megabytes: float = 0.0
    """Peak resident memory, excluding child processes."""


class Trial(NamedTuple):
    """The resource usage of each step in a restore trial."""

    loading: ResourceUsage
    to_folder: ResourceUsage
    to_server: ResourceUsage
    target_cpu: float


def compare_restores(server: str, megabytes: int) -> bool:
    """Compare the cost of a restore with the cost of loading the restored files."""
    with tempfile.TemporaryDirectory() as folder:
        store = Path(folder, "archive").as_uri()
        burst = make_archive(server, store, megabytes)
        trials = [
            run_trial(server, store, Path(folder, str(index))) for index in range(RESTORE_RUNS)
        ]
        log = measure_command([*STURDIS, "archive", "log", "--job", "7", store])

    def percent(ratio: Callable[[Trial], float]) -> float:
        return 100 * geometric_mean([ratio(result) for result in trials])

    wall = percent(lambda result: result.to_folder.wall / result.loading.wall)
    ours = percent(lambda result: result.to_server.cpu / result.loading.cpu)
    theirs = percent(lambda result: result.target_cpu / result.loading.cpu)
    peak = max(cost.megabytes for result in trials for cost in (result.to_folder, result.to_server))
    into = f"CPU of a restore into a server (which itself takes {theirs:.0f} %), over that load"
    size = max((tier for tier in MEGABYTES if tier <= megabytes), default=min(MEGABYTES))
    return all(
        [
            check_at_most(
                "time of a restore into a folder, over the load alone",
                wall,
                TIME_GOAL_PERCENT[size],
                "%",
                limit=RESTORE_TOLERANCE * TIME_GOAL_PERCENT[size],
            ),
            check_at_most(
                into,
                ours,
                RESTORE_CPU_GOAL_PERCENT[size],
                "%",
                limit=RESTORE_TOLERANCE * RESTORE_CPU_GOAL_PERCENT[size],
            ),
            check_at_most("peak memory of restore", peak, MAX_MEMORY_MB, "MB"),
            check_at_most("peak memory of archive log", log.megabytes, MAX_MEMORY_MB, "MB"),
            check_at_most(
                "peak memory of the archiver in a burst", burst, MAX_ARCHIVER_MEMORY_MB, "MB"
            ),
        ]
    )


def make_archive(server: str, store: str, megabytes: int) -> float:
    """Archive a server while it is filled; return the archiver's peak memory in megabytes."""
    with bare.run_server(server, LARGE_MEMORY_SPEC) as live, RedisConnection(live.address) as conn:
        conn.call("CONFIG", "SET", "client-output-buffer-limit", "replica 0 0 0")
        fill(conn, "before", megabytes // 2)
        with run_archiver(live, store) as pid:
            fill(conn, "after", megabytes // 2)
            info = replies.parse(replies.as_text(conn.call("INFO", "replication")))
            end = replies.get_int_field(info, "master_repl_offset")
            wait_until(lambda: (read_stored_offset(conn) or 0) >= end, "all is archived")
            return peak_megabytes(pid)


def run_trial(server: str, store: str, place: Path) -> Trial:
    """Restore into a folder, start a server there, and restore into a running server."""
    restore = [*STURDIS, "restore", "--server", server, "--yes", store, "--into"]
    to_folder = measure_command([*restore, str(place)])
    loading = load(server, place)
    shutil.rmtree(place)
    with bare.run_server(server, LARGE_MEMORY_SPEC) as target:
        to_server = measure_command([*restore, str(target.address)])
        return Trial(loading, to_folder, to_server, read_cpu_seconds(target))


def measure_command(command: Sequence[str]) -> ResourceUsage:
    """Run a command and return its resource usage, or raise if it fails."""
    peak = 0.0

    def run_it() -> None:
        nonlocal peak
        quiet = subprocess.DEVNULL
        with subprocess.Popen(command, stdout=quiet, stderr=quiet) as process:
            while process.poll() is None:
                peak = max(peak, peak_megabytes(process.pid))
                Event().wait(bare.POLL_SECONDS)
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, command)

    return measure_call(run_it)._replace(megabytes=peak)


def measure_call(work: Callable[[], None]) -> ResourceUsage:
    """Return the wall-clock time of a call and the CPU time of its child processes."""
    before = os.times()
    wall = wall_ms(work) / 1000
    after = os.times()
    user = after.children_user - before.children_user
    return ResourceUsage(wall, user + after.children_system - before.children_system)


def peak_megabytes(pid: int) -> float:
    """Return the peak resident memory of a process, or 0 if it is unavailable."""
    with contextlib.suppress(OSError):
        if match := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()):
            return int(match[1]) * 1024 / 1e6
    return 0.0


def fill(conn: RedisConnection, prefix: str, megabytes: int) -> None:
    """Write job-like hashes whose data compresses by about half."""
    data = [os.urandom(JOB_BYTES // 2).hex() for _ in range(BATCH_SIZE)]
    for start in range(0, megabytes * 1_000_000 // JOB_BYTES, BATCH_SIZE):
        jobs = enumerate(data, start)
        conn.call_all([("HSET", f"bull:{prefix}:{job}", "data", payload) for job, payload in jobs])


def load(server: str, folder: Path) -> ResourceUsage:
    """Start a server on a data directory and measure the cost of loading it."""
    port = ports.ensure_available(0, option="")
    where = ("--dir", str(folder), "--port", str(port))
    command = [server, *where, "--appendonly", "yes", "--save", ""]

    def start() -> None:
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            wait_until(
                lambda: bare.responds_to_ping(port), "PONG", seconds=600, every=bare.POLL_SECONDS
            )
            process.kill()

    return measure_call(start)


if __name__ == "__main__":
    sys.exit(0 if run(*map(int, sys.argv[1:])) else 1)


def stored_offset(info: Mapping[str, str]) -> int | None:
    """Return the backup's acknowledged offset from INFO, or None if it is not connected."""
    return max(
        (replies.get_int_field(archiver, "offset") for archiver in replies.find_archivers(info)),
        default=None,
    )
