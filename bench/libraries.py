"""Compare our changes to jobs with the calls of each Bull and BullMQ version."""

import argparse
from collections import Counter

from tests.queues.differential import scenarios
from tests.queues.differential.copies import PACKAGES, open_copies

from bench.figures import check_at_most


def run(*arguments: str) -> bool:
    """Run generated programs, and return whether all of them match their reference."""
    parser = argparse.ArgumentParser(prog="libraries", description=__doc__)
    parser.add_argument("--packages", nargs="+", default=PACKAGES)
    parser.add_argument("--programs", type=int, default=300, help="programs for each package")
    parser.add_argument("--seeds", nargs="+", type=int, help="run only these programs")
    parser.add_argument(
        "--scenarios", nargs="+", choices=scenarios.SCENARIOS, default=scenarios.SCENARIOS
    )
    parser.add_argument("--shrink", action="store_true", help="minimize each mismatch")
    options = parser.parse_args(arguments)
    seeds = options.seeds or [
        seed
        for seed in range(options.programs)
        if scenarios.get_scenario(seed) in options.scenarios
    ]
    counts: Counter[str] = Counter()
    results = []
    for package in options.packages:
        mismatches = 0
        with open_copies(package) as copies:
            for seed in seeds:
                if mismatch := scenarios.find_mismatch(copies, seed):
                    mismatches += 1
                    print(
                        package,
                        scenarios.shrink(copies, seed) if options.shrink else mismatch,
                        flush=True,
                    )
        counts += copies.counts
        name = (
            f"{package} ({'.'.join(map(str, copies.version))}): mismatches in {len(seeds)} programs"
        )
        results.append(check_at_most(name, mismatches, 0, ""))
    for name, count in sorted(counts.items()):
        print(f"{count:>8,} {name}")
    return all(results)
