"""Benchmark BullMQ jobs on a temporary server with the same settings as the user's."""

import re
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from sturdis.access import temp_server
from sturdis.access.local import binaries, process
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.temp_server import ServerExitedError
from sturdis.errors import ServerError
from sturdis.health.advise.resource_headroom import Benchmark
from sturdis.model import servers
from sturdis.model.address import Address
from sturdis.model.replies import as_int, as_text, parse
from sturdis.model.servers import ServerBinary

COPIED_SETTINGS = (
    "activerehashing", "aof-use-rdb-preamble", "appendfsync", "appendonly", "hz", "io-threads",
    "no-appendfsync-on-rewrite", "save",
)  # fmt: skip
"""Settings that affect server performance."""

_SAFE_VALUE_PATTERN = re.compile(r"[a-z0-9 ]*")
"""Matches values that cannot inject configuration lines, even from a hostile server."""

MAX_JOBS = 3_000
MIN_JOBS = 50
"""The load generator adds jobs in batches of this size."""

MAX_DATA_BYTES = 64 * 2**20
"""Limit for the data of all jobs. The temporary server may share a machine with the real one."""

TIMEOUT_SECONDS = 20.0
"""Benchmark time limit in seconds. The benchmark also stops after `MAX_JOBS` jobs."""

POLL_SECONDS = 0.1

LOAD_MODULE = "sturdis.health.advise.load"
COMPLETED_KEY = "bull:advise:completed"
"""The key used to count the load generator's completed jobs."""


def run(conn: RedisConnection, data_bytes: int, asked: str | None = None) -> Benchmark:
    """Measure CPU time per job on a temporary server configured like the connected one.

    Args:
        conn: A connection to the server whose settings are copied.
        data_bytes: The payload size of each job.
        asked: The server binary, as for `up --server`, or None to use an installed one.

    Raises:
        ServerError: No usable binary was found (such as `server.missing`), or the server
            exited or processed no jobs (`server.exited`).
    """
    server = servers.choose_server(binaries.iter_candidates(asked, None)).server
    settings = [arg for name, value in _read_settings(conn) for arg in (f"--{name}", value)]
    with tempfile.TemporaryDirectory(prefix="sturdis-advise-") as name:
        folder = Path(name)
        try:
            with temp_server.run_temporary_server(server.path, folder, settings) as (
                temp_conn,
                address,
            ):
                return _measure(
                    conn=temp_conn,
                    address=address,
                    folder=folder,
                    server=server,
                    data_bytes=data_bytes,
                )
        except (ServerExitedError, OSError) as error:
            raise _benchmark_error(server, str(error)) from error


def _benchmark_error(server: ServerBinary, why: str) -> ServerError:
    return ServerError(
        "server.exited",
        f"cannot benchmark {server}",
        why=why or "the server exited",
        do="pass a different server binary with --server PATH, or run without --measure",
    )


def _read_settings(conn: RedisConnection) -> Iterator[tuple[str, str]]:
    """Yield the settings to copy. If the server rejects CONFIG, the defaults are used."""
    for name in COPIED_SETTINGS:
        reply = conn.call("CONFIG", "GET", name)
        value = as_text(reply[1]) if isinstance(reply, tuple) and reply else None
        if value is not None and _SAFE_VALUE_PATTERN.fullmatch(value):
            yield name, value


def _measure(
    conn: RedisConnection, address: Address, folder: Path, server: ServerBinary, data_bytes: int
) -> Benchmark:
    before = _read_cpu_seconds(conn)
    jobs = _choose_job_count(data_bytes)
    arguments = (address.path, str(jobs), str(data_bytes))
    with (folder / "load.log").open("wb") as log:
        load = process.start([*process.RUN_MODULE, LOAD_MODULE, *arguments], folder, log, ())
        try:
            completed = _wait_for_jobs(conn, jobs)
        finally:
            load.kill()
            load.wait()
    if not completed:
        last_line = (folder / "load.log").read_text(errors="replace").strip().splitlines()[-1:]
        raise _benchmark_error(
            server, ": ".join((f"no job was completed in {TIMEOUT_SECONDS:.0f}s", *last_line))
        )
    return Benchmark(str(server), completed, data_bytes, _read_cpu_seconds(conn) - before)


def _choose_job_count(data_bytes: int) -> int:
    jobs = min(MAX_JOBS, MAX_DATA_BYTES // max(1, data_bytes))
    return max(MIN_JOBS, jobs - jobs % MIN_JOBS)


def _wait_for_jobs(conn: RedisConnection, jobs: int) -> int:
    """Wait for all jobs to complete or time out, and return the number completed."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    pause = threading.Event()
    while True:
        completed = as_int(conn.call("ZCARD", COMPLETED_KEY))
        if completed >= jobs or time.monotonic() > deadline:
            return completed
        pause.wait(POLL_SECONDS)


def _read_cpu_seconds(conn: RedisConnection) -> float:
    """Return the server's CPU time in seconds, for the main thread if available."""
    info: Mapping[str, str] = parse(as_text(execute_pipeline(conn, [("INFO", "cpu")])[0]))
    suffix = "_main_thread" if "used_cpu_user_main_thread" in info else ""
    return float(info[f"used_cpu_user{suffix}"]) + float(info[f"used_cpu_sys{suffix}"])
