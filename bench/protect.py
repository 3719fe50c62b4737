"""`python -m bench.protect`: compare `protect` with `archive run` and `watch` as two services.

Both setups run at the same time, each with its own server, application and bucket prefix. The
measurement starts after the first restore test, and uses the default intervals. Linux only.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.support.buckets import BUCKET, s3_server
from tests.support.running import STURDIS
from tests.support.servers import start_server, wait_until
from tests.support.watching import hook

from bench.figures import check_at_most
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store

QUEUES = 20
JOBS_PER_SECOND = 30
SECONDS = 180
SETTLE_SECONDS = 15
MAX_MEMORY_MB = 150


def read_stat(pid: int | str) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the process name."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def add_children(parents: Sequence[int]) -> list[int]:
    """Return the given processes and their children."""
    pids = [*parents]
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if int(read_stat(folder.name)[1]) in parents:
                pids.append(int(folder.name))
    return pids


def read_cpu_seconds(pids: Sequence[int]) -> float:
    """Return the user and system time of the processes."""
    return sum(int(ticks) for pid in pids for ticks in read_stat(pid)[11:13]) / os.sysconf(
        "SC_CLK_TCK"
    )


def read_memory_mb(pids: Sequence[int]) -> tuple[float, float]:
    """Return the resident size with shared libraries counted once, and once for each process."""
    pages = [[*map(int, Path(f"/proc/{pid}/statm").read_text().split()[1:3])] for pid in pids]
    resident = sum(total for total, _shared in pages)
    duplicated = sum(sorted(shared for _total, shared in pages)[:-1])
    page_mb = os.sysconf("SC_PAGE_SIZE") / 1e6
    return (resident - duplicated) * page_mb, resident * page_mb


def start_setup(stack: ExitStack, folder: Path, commands: Sequence[Sequence[str]]) -> list[int]:
    """Start a server, its application and the commands, and return the commands' process IDs."""
    server = stack.enter_context(start_server(folder, "--save", "3600 1"))
    environ = os.environ | {
        "HOME": str(folder),
        "REDIS_URL": f"redis://127.0.0.1:{server.port}",
        "STURDIS_BACKUP": f"s3://{BUCKET}/{folder.name}",
        "STURDIS_NOTIFY": f"json://{stack.enter_context(hook()).endpoint}",  # through Apprise
    }

    def start(*command: object) -> int:
        process = subprocess.Popen(
            [*map(str, command)], env=environ, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process.pid

    start("node", Path(__file__).with_suffix(".mjs"), server.port, QUEUES, JOBS_PER_SECOND)
    return [start(*STURDIS, *command) for command in commands]


def measure(mode: str, *options: str) -> bool:
    """Measure both setups in one backup mode."""
    options = ("--auto-restore", "--keep", "30d", *options)
    listen = ("--listen", "127.0.0.1:0")
    commands = {
        "separate": [
            ("archive", "run", *options),
            ("watch", "--archive", f"s3://{BUCKET}/separate", *listen),
        ],
        "protect": [("protect", *options, *listen)],
    }
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(s3_server(folder / "s3"))
        parents = [start_setup(stack, folder / name, lines) for name, lines in commands.items()]
        stores = [open_store(f"s3://{BUCKET}/{name}") for name in commands]
        wait_until(
            lambda: all(map(segments.last_restore_test, stores)),
            "the restore tests have run",
            seconds=240,
            every=2,
        )
        time.sleep(SETTLE_SECONDS)
        separate, protect = map(add_children, parents)
        separate_before, protect_before = read_cpu_seconds(separate), read_cpu_seconds(protect)
        memory = []
        for _second in range(SECONDS):
            time.sleep(1)
            memory.append(read_memory_mb(protect))
        separate_cpu = read_cpu_seconds(separate) - separate_before
        protect_cpu = read_cpu_seconds(protect) - protect_before
    peak, summed = max(memory)
    return all(
        [
            check_at_most(
                f"protect, {mode}: memory (sum of the processes' RSS: {summed:.0f} MB)",
                peak,
                MAX_MEMORY_MB,
                "MB",
            ),
            check_at_most(
                f"protect, {mode}: CPU ({protect_cpu:.2f}s / {separate_cpu:.2f}s as two commands)",
                100 * protect_cpu / separate_cpu,
                100,
                "%",
                limit=115,
            ),
        ]
    )


def run() -> bool:
    """Return whether `protect` stays within its limits in both modes."""
    return all([measure("replication mode"), measure("export mode", "--exports")])


if __name__ == "__main__":
    sys.exit(not run())
