"""Benchmark the CPU and memory overhead of encryption for backups and restores.

`python -m bench.encryption MEGABYTES` archives another amount of data.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.keys import Key
from tests.support.servers import wait_until

from bench import bare
from bench.archive import LARGE_MEMORY_SPEC, ResourceUsage, fill, measure_command, peak_megabytes
from bench.bare import BareServer
from bench.figures import check_at_most, geometric_mean
from bench.startup import STURDIS
from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.model import replies

MAX_CPU_PERCENT = 115
"""CPU time as a percentage of the same work without encryption."""

MAX_EXTRA_MEMORY_MB = 25
"""Extra peak memory allowed for pyrage and its buffers, regardless of data size."""

MEGABYTES = 200
PAIRS = 3


def run(megabytes: int = MEGABYTES) -> bool:
    """Run the benchmark and return whether it passed."""
    server = shutil.which("redis-server") or binaries.find_embedded()
    if server is None:
        print("encryption: no server on this machine")
        return True
    print(f"encryption: {PAIRS} pairs with {megabytes} MB, half of it after the snapshot")
    rounds = [measure_pair(server, megabytes) for _ in range(PAIRS)]
    results = []
    for what, pairs in zip(("the archiver", "a restore"), zip(*rounds, strict=True), strict=True):
        cpu = 100 * geometric_mean([keyed.cpu / plain.cpu for plain, keyed in pairs])
        extra_mb = max(keyed.megabytes - plain.megabytes for plain, keyed in pairs)
        results.append(
            check_at_most(f"CPU time of {what}, over that without a key", cpu, MAX_CPU_PERCENT, "%")
        )
        results.append(
            check_at_most(f"more peak memory of {what}", extra_mb, MAX_EXTRA_MEMORY_MB, "MB")
        )
    return all(results)


def measure_pair(server: str, megabytes: int) -> tuple[list[ResourceUsage], list[ResourceUsage]]:
    """Archive one server to two stores at once, and restore both; the plain costs come first."""
    with tempfile.TemporaryDirectory() as folder:
        key = Key(Path(folder, "key"))
        stores = [[f"{folder}/plain"], [f"{folder}/encrypted", *key.option]]
        with (
            bare.run_server(server, LARGE_MEMORY_SPEC) as live,
            RedisConnection(live.address) as conn,
            contextlib.ExitStack() as stack,
        ):
            conn.call("CONFIG", "SET", "client-output-buffer-limit", "replica 0 0 0")
            fill(conn, "before", megabytes // 2)
            archivers = [stack.enter_context(archiver(live, store)) for store in stores]
            fill(conn, "after", megabytes // 2)
            wait_until(lambda: is_stored(conn), "both have stored all", seconds=600)
            archiving = [read_process_usage(pid) for pid in archivers]
        restore = [*STURDIS, "restore", "--server", server, "--yes", "--into"]
        return archiving, [
            measure_command([*restore, f"{store_args[0]}-back", *store_args])
            for store_args in stores
        ]


@contextlib.contextmanager
def archiver(live: BareServer, store: Sequence[str]) -> Iterator[int]:
    """Archive a server until the block ends; yield the process ID once the snapshot is stored."""
    command = [*STURDIS, "archive", "run", "--no-snapshots", str(live.address), *store]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            records = Path(store[0])
            wait_until(lambda: any(records.glob("2*/*.json.zst")), "the snapshot", seconds=600)
            yield process.pid
        finally:
            process.terminate()


def is_stored(conn: RedisConnection) -> bool:
    """Return whether both archivers have acknowledged every write."""
    info = replies.parse(replies.as_text(conn.call("INFO", "replication")))
    offsets = [replies.get_int_field(replica, "offset") for replica in replies.find_archivers(info)]
    return offsets == 2 * [replies.get_int_field(info, "master_repl_offset")]


def read_process_usage(pid: int) -> ResourceUsage:
    """Return the CPU time and the peak memory of a running process."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    seconds = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return ResourceUsage(0.0, seconds, peak_megabytes(pid))


if __name__ == "__main__":
    sys.exit(0 if run(*map(int, sys.argv[1:])) else 1)
