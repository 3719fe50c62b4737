"""`python -m bench.durability.round_trip BACKUP FIRST_SEED COUNT`: fuzz backup and restore.

Exits with 1 if a generated program's jobs are not restored exactly, and prints a minimized version
of the first failure.
"""

import argparse
import sys

from tests.support import round_trip
from tests.support.round_trip import Program, Trial

BATCH_SIZE = 50


def main() -> int:
    """Run the programs that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("backup", choices=round_trip.SITES)
    parser.add_argument("first_seed", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--accident", default="flush")
    parser.add_argument("--package", default="bullmq")
    parser.add_argument("--twist", default="")
    parser.add_argument("--server")
    options = parser.parse_args()
    trial = Trial(
        backup=options.backup,
        accident=options.accident,
        package=options.package,
        twist=options.twist,
        server=options.server,
    )
    seeds = range(options.first_seed, options.first_seed + options.count)
    failures = []
    jobs = 0
    for start in range(0, len(seeds), BATCH_SIZE):
        failed, compared = round_trip.run(trial, [*map(Program, seeds[start : start + BATCH_SIZE])])
        failures += failed
        jobs += compared
    right = len(seeds) - len(failures)
    lines = [f"{trial}: {right} of {len(seeds)} programs came back as they were ({jobs:,} jobs)"]
    if failures:
        lines.append(f"failed seeds: {[failure.program.seed for failure in failures]}")
        lines.append(str(round_trip.shrink_failure(trial, failures[0])))
    sys.stdout.write("\n".join(lines) + "\n")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
