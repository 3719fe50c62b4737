"""Compare a stock Redis alone with one under `protect`, on generated sequences of faults."""

import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tests.cli.protect.comparison import Outcome, compare
from tests.cli.protect.environments import DOCKER_GRACE_SECONDS

SEEDS = range(30)
STEPS = 5

PARALLEL_SITES = 2
"""A site spends most of its time waiting."""


def _run_seed(seed: int, *, exports: bool) -> Outcome:
    with tempfile.TemporaryDirectory() as folder:
        return compare(Path(folder), seed, STEPS, exports=exports)


def run(seeds: Sequence[int] = SEEDS) -> bool:
    """Print the totals for each backup mode, and return whether Sturdis did no harm."""
    is_harmless = True
    with ProcessPoolExecutor(PARALLEL_SITES) as pool:
        runs = {
            mode: [pool.submit(_run_seed, seed, exports=mode == "export") for seed in seeds]
            for mode in ("replication", "export")
        }
        for mode, results in runs.items():
            outcomes = []
            for seed, result in zip(seeds, results, strict=True):
                if error := result.exception():
                    print(f"{mode} mode, seed {seed}: {error.__cause__ or error}", flush=True)
                    is_harmless = False
                    continue
                outcomes.append(outcome := result.result())
                is_late = outcome.slowest_exit_seconds > DOCKER_GRACE_SECONDS
                print(f"{mode} mode, seed {seed}: done", file=sys.stderr)
                if outcome.lost or outcome.misplaced or outcome.repeated or is_late:
                    print(f"{mode} mode, seed {seed}: {outcome}", flush=True)
                    is_harmless = False
            _print_totals(mode, outcomes)
    return is_harmless


def _print_totals(mode: str, outcomes: Sequence[Outcome]) -> None:
    counts = ", ".join(
        f"{sum(len(getattr(outcome, kind)) for outcome in outcomes)} {kind}"
        for kind in ("lost", "misplaced", "repeated", "saved")
    )
    slowest = max((outcome.slowest_exit_seconds for outcome in outcomes), default=0)
    print(f"{mode} mode, {len(outcomes)} seeds: {counts}; slowest exit {slowest:.1f}s", flush=True)


if __name__ == "__main__":
    sys.exit(not run([*map(int, sys.argv[1:])] or SEEDS))
