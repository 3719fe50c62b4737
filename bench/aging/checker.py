"""Runs the watcher's backup check or its dashboard summary for each line of input.

Prints the CPU seconds of each.
"""

import os
import sys
import time

from sturdis.access.connect.server import at_address
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.status.kinds import open_backup
from sturdis.health.watch.observe.backup import summarize_backup
from sturdis.model.target import TargetRequest


def main() -> None:
    address = os.environ["STURDIS_BACKUP"]
    server = at_address(TargetRequest(os.environ["REDIS_URL"]), reads_only=True)
    summary = None
    for line in sys.stdin:
        started_at = time.process_time()
        if line == "check\n":
            status = open_backup(address).status(server, use="routine")
            assert not status.faults, status.faults
            assert sum(loss.is_certain for loss in status.losses) == 1, status.losses
        else:
            summary = summarize_backup(BackupCommandBuilder(address), (), time.time(), summary)
            assert not summary.error, summary.error
        print(time.process_time() - started_at, flush=True)


if __name__ == "__main__":
    main()
