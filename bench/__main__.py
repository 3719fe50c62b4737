"""`make bench`: what Sturdis costs over the bare tool, measured in pairs in the same run.

Prints every figure with its limit and exits 1 when one is not kept. Pairs are interleaved, so that
a machine that slows down slows both. `make bench ARGS=startup` runs one of them.
Only `live` takes options: `make bench ARGS="live --help"`.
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
    encryption,
    journal,
    live,
    logs,
    look,
    pod_restart,
    queues,
    render,
    scan,
    scrape,
    startup,
    throughput,
    watch,
)

BENCHES: Mapping[str, Callable[[], bool]] = {
    "startup": startup.run,
    "look": look.run,
    "throughput": throughput.run,
    "scan": scan.run,
    "aof_scan": aof_scan.run,
    "scrape": scrape.run,
    "render": render.run,
    "pod_restart": pod_restart.run,
    "archive": lambda: all([archive_cost.run(), journal.run(), archive.run()]),
    "auto-restore": auto_restore.run,
    "live": live.run,
    "encryption": encryption.run,
    "queues": queues.run,
    "check": check.run,
    "watch": watch.run,
    "logs": logs.run,
}

PARTS: Mapping[str, Callable[[], bool]] = {"remove": queues.run_remove}
"""Parts of the benchmarks above, which run by themselves only when they are named."""


def main(names: list[str]) -> int:
    """Run the benches named, or all; 1 when a limit is not kept."""
    os.environ.pop("STURDIS_TARGET", None)
    if names[:1] == ["live"] and any(name.startswith("-") for name in names):
        return 0 if live.run(*names[1:]) else 1
    known = {**BENCHES, **PARTS}
    kept = [known[name]() for name in names or BENCHES]
    return 0 if all(kept) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
