"""Measure client downtime and job outcomes during a server migration.

`python -m bench.migrate [MOVES]` moves a server with --forward under BullMQ load, in Node and
Python by turns, and prints the longest time without an acknowledged add.
"""

import signal
import subprocess
import sys
import tempfile
from itertools import pairwise
from pathlib import Path

from tests import matrix
from tests.support.loads import account, count_events, drain, load, wait_for_events
from tests.support.moves import two_servers, url
from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, wait_until

from sturdis.drill.events import AddAcknowledged, JobProcessed
from sturdis.drill.load import log as load_log
from sturdis.model.address import Address

JOBS = 150
"""The number of jobs to complete before and after the migration."""

RATE = 100.0
"""Jobs added per second."""


def run_migration(language: str, folder: Path) -> str:
    """Migrate from the oldest to the newest server version and summarize the result."""
    log = folder / "log"
    printed = folder / "printed"
    source = matrix.ROWS[0].server
    target = matrix.ROWS[-1].server
    with (
        two_servers(folder, source, target) as (old, new),
        load(old, log, language, rate=RATE) as jobs,
        printed.open("w") as output,
    ):
        wait_for_events(log, JobProcessed, JOBS)
        command = (*STURDIS, "migrate", "--from", url(old), "--to", url(new), "--forward", "--yes")
        with subprocess.Popen(command, stdout=output, stderr=subprocess.DEVNULL) as moving:
            wait_until(lambda: "Migrated" in printed.read_text(), "the server has moved")
            wait_for_events(log, JobProcessed, count_events(log, JobProcessed) + JOBS)
            jobs.stop_adding()
            jobs.wait_until_added(WAIT_TIMEOUT_SECONDS)
            drain(Address(LOOPBACK, old.port))
            jobs.end()
            job_account = account(Address(LOOPBACK, old.port), log)
            moving.send_signal(signal.SIGINT)
        added = sorted(
            event.at for event in load_log.read_events(log) if isinstance(event, AddAcknowledged)
        )
    longest = max(later - earlier for earlier, later in pairwise(added))
    fates = ", ".join(f"{count} {fate.value}" for fate, count in job_account.outcome_counts.items())
    doubts = job_account.unpromised.in_doubt
    return f"{longest:5} ms  {fates}, {job_account.done_twice} done twice, {doubts} in doubt"


def main(moves: int) -> None:
    """Run the given number of migrations and print the results."""
    for number in range(moves):
        language = ("node", "python")[number % 2]
        with tempfile.TemporaryDirectory() as folder:
            print(f"{language:<7}{run_migration(language, Path(folder))}", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 6)
