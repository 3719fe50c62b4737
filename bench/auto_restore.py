"""How long `archive run --auto-restore` takes to bring back the jobs that a restart has lost."""

import asyncio
import json
import math
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from bullmq import Queue
from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

from bench.figures import at_most
from sturdis.access.local import clock

JOBS, MOST_SECONDS = 1_000, 10

DOWNTIMES = (0.5, 3, 15)
"""Seconds without a server, one run for each: the backup process retries less often over time."""

POLL_SECONDS, TIMEOUT_SECONDS = 0.02, 60

SETUPS = {
    "replication mode, default settings": ((), ()),
    "replication mode, repl-diskless-sync-delay 0": ((), ("--repl-diskless-sync-delay", "0")),
    "export mode, default settings": (("--exports",), ()),
}
"""The options of `archive run`, and those of the server."""


def run() -> bool:
    """Print the slowest run of each setup; return whether all are within the limit."""
    print(f"auto-restore: from the first PONG until {JOBS:,} jobs are back")
    kept = []
    for name, (options, settings) in SETUPS.items():
        times = [measure(options, settings, downtime) for downtime in DOWNTIMES]
        each = ", ".join(f"{seconds:.1f}" for seconds in times)
        kept.append(at_most(f"{name} ({each})", max(times), MOST_SECONDS, "s"))
    return all(kept)


def measure(options: Sequence[str], settings: Sequence[str], downtime: float) -> float:
    """Kill a server, start it empty, and return the seconds until it has all jobs again."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        directory = Path(name)

        def serve(port: int) -> Server:
            program = shutil.which("redis-server")
            starting = start_server(directory / "server", *settings, port=port, server=program)
            return stack.enter_context(starting)

        server = serve(0)
        asyncio.run(add_jobs(server.port))
        where = (f"redis://{LOOPBACK}:{server.port}", str(directory / "store"))
        log = directory / "backup.log"
        backup = subprocess.Popen(
            [*STURDIS, "archive", "run", *where, "--auto-restore", *options],
            stdout=stack.enter_context(log.open("w")),
            stderr=subprocess.STDOUT,
            env={**os.environ, "HOME": name, "XDG_STATE_HOME": name},
        )
        stack.enter_context(backup)
        stack.callback(backup.terminate)
        wait_until(lambda: is_stored(where), "the jobs are stored", seconds=TIMEOUT_SECONDS)

        server.kill()
        (directory / "server/dump.rdb").unlink(missing_ok=True)  # a replica's snapshot
        clock.sleep(downtime)
        server = serve(server.port)
        began = time.monotonic()
        try:
            wait_until(
                lambda: server.call("LLEN", "bull:emails:wait") == JOBS,
                "the jobs are back",
                seconds=TIMEOUT_SECONDS,
                every=POLL_SECONDS,
            )
        except AssertionError:
            print(log.read_text())
            return math.inf
        return time.monotonic() - began


async def add_jobs(port: int) -> None:
    queue = Queue("emails", {"connection": f"redis://{LOOPBACK}:{port}"})
    for number in range(JOBS):
        await queue.add("welcome", {"to": f"user{number}@example.com"})
    await queue.close()


def is_stored(where: Sequence[str]) -> bool:
    command = [*STURDIS, "archive", "status", *where, "--json"]
    status = subprocess.run(command, capture_output=True, check=False)
    return status.returncode == 0 and bool(json.loads(status.stdout)["stored_until_ms"])
