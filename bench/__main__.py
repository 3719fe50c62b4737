"""`make bench`: measure the overhead of Sturdis against a baseline in the same run.

Prints each measurement with its limit, and exits with 1 if any limit is exceeded. Runs are
interleaved, so that machine load affects both sides equally. Use `make bench ARGS=startup` to run a
single benchmark, or `ARGS=quick` for a selection that takes under ten minutes. Only `doctor`,
`libraries`, `live`, `restore`, `rollback`, `sequences` and `takeover` take options:
`make bench ARGS="live --help"`.
"""

import os
import sys
from collections.abc import Callable, Mapping

from bench import (
    aof_scan,
    archive,
    archive_cost,
    auto_restore,
    check,
    distance,
    doctor,
    encryption,
    harm,
    history,
    journal,
    libraries,
    live,
    logs,
    look,
    pod_restart,
    protect,
    queues,
    quick,
    render,
    restore,
    rollback,
    scan,
    scrape,
    sequences,
    startup,
    status,
    takeover,
    throughput,
    watch,
)
from bench.aging import run as aging

BENCHES: Mapping[str, Callable[..., bool]] = {
    "startup": startup.run,
    "look": lambda: all([look.run(), distance.measure_doctor()]),
    "doctor": doctor.run,
    "throughput": throughput.run,
    "scan": scan.run,
    "aof_scan": aof_scan.run,
    "scrape": scrape.run,
    "render": render.run,
    "pod_restart": pod_restart.run,
    "takeover": takeover.run,
    "archive": lambda: all([archive_cost.run(), journal.run(), archive.run()]),
    "auto-restore": auto_restore.run,
    "restore": restore.run,
    "live": live.run,
    "rollback": rollback.run,
    "sequences": sequences.run,
    "status": status.run,
    "encryption": encryption.run,
    "queues": queues.run,
    "libraries": libraries.run,
    "check": lambda: all([check.run(), distance.measure_queue_commands()]),
    "watch": watch.run,
    "protect": protect.run,
    "aging": aging.run,
    "harm": harm.run,
    "history": history.run,
    "logs": logs.run,
}

PARTS: Mapping[str, Callable[[], bool]] = {"quick": quick.run, "remove": queues.run_remove}
"""Shorter selections, which only run if they are named."""


def main(names: list[str]) -> int:
    """Run the given benchmarks, or all of them. Return 1 if any limit is exceeded."""
    os.environ.pop("STURDIS_TARGET", None)
    if any(name.startswith("-") for name in names) and names[0] in {
        "doctor",
        "libraries",
        "live",
        "restore",
        "rollback",
        "sequences",
        "takeover",
    }:
        return 0 if BENCHES[names[0]](*names[1:]) else 1
    benchmarks = {**BENCHES, **PARTS}
    results = [benchmarks[name]() for name in names or BENCHES]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
