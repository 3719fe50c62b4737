"""Measure how many jobs are lost when only the backup survives.

Usage: `python -m bench.durability.archive_loss [--trials N] [--every SECONDS]`

Each trial kills a server and its archiver (SIGKILL) at a random moment of a BullMQ load, forgets
the server's data, restores the last moment from the archive, and accounts for every job.
"""

import argparse
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from msgspec import Struct
from tests.support import loads
from tests.support.archives import SETTINGS, restored
from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, start_server

from sturdis.data.archive.stores.opening import open_store
from sturdis.drill import ledger
from sturdis.drill.events import AddAcknowledged
from sturdis.model.address import Address

MAX_LOAD_SECONDS = 5.0
"""The maximum duration of the workload after its first jobs."""


class Trial(Struct, frozen=True):
    """The result of one data loss trial."""

    acknowledged: int
    lost: int
    window: float
    """Seconds from the oldest lost job to the kill, or 0 if no job was lost."""


def main(words: list[str]) -> int:
    """Run the trials, and print what was lost."""
    parser = argparse.ArgumentParser(prog="python -m bench.durability.archive_loss")
    parser.add_argument("--trials", type=int, default=100)
    parser.add_argument("--every", default="1")
    args = parser.parse_args(words)
    trials = []
    for number in range(args.trials):
        with tempfile.TemporaryDirectory() as folder:
            trials.append(run_trial(Path(folder), args.every, "node" if number % 2 else "python"))
        if sys.stderr.isatty():
            sys.stderr.write(f"{number + 1}: {trials[-1]}\n")
    windows = sorted(result.window for result in trials)
    middle, late = (windows[len(windows) * share // 100] for share in (50, 99))
    sys.stdout.write(
        f"{len(trials)} trials, {sum(result.acknowledged for result in trials)} jobs acknowledged, "
        f"{sum(result.lost for result in trials)} lost; the oldest was {middle:.2f} s old (p50), "
        f"{late:.2f} s (p99)\n"
    )
    return 0


def run_trial(folder: Path, every: str, language: str) -> Trial:
    """Kill the server and the backup process, restore, and count the lost jobs."""
    log = folder / "log"
    store = open_store((folder / "archive").as_uri())
    with start_server(folder / "live", *SETTINGS) as server:
        target = f"redis://{LOOPBACK}:{server.port}"
        command = (*STURDIS, "archive", "run", target, str(store), "--every", every, "--json")
        with (
            subprocess.Popen(command, stdout=subprocess.PIPE) as archiver,
            loads.load(server, log, language),
        ):
            if archiver.stdout is not None:
                next(line for line in archiver.stdout if b"archive-following" in line)
            loads.wait_for_events(log, AddAcknowledged, 20)
            time.sleep(random.uniform(0, MAX_LOAD_SECONDS))  # noqa: S311  any moment will do
            archiver.kill()
            server.kill()
            killed = time.time_ns() // 1_000_000
    with restored(store, "latest", folder / "back") as restored_server:
        account = loads.account(Address(LOOPBACK, restored_server.port), log)
    lost = [loss.entry.acknowledged_at for loss in ledger.find_lost_jobs(account)]
    return Trial(len(account.entries), len(lost), (killed - min(lost, default=killed)) / 1000)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
