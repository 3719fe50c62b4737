"""Run generated sequences of losses, restores and backup outages, and account for every job.

`python -m bench.sequences --help` lists the options. The trial is in tests/data/restore/sequences.
"""

import argparse
import shutil
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

from tests.data.restore.live.trial import LIBRARIES, MODES
from tests.data.restore.sequences import programs, trial
from tests.data.restore.sequences.verdict import FAULTS
from tests.support import preloaded

from bench.throughput import has_bullmq

MAX_NAMES_SHOWN = 5


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.sequences", description=__doc__)
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--libraries", nargs="+", choices=LIBRARIES, default=LIBRARIES)
    parser.add_argument("--count", type=int, default=150, help="seeds for each combination")
    parser.add_argument("--seeds", nargs="+", type=int, help="run only these seeds")
    parser.add_argument("--parallel", type=int, default=10, help="runs at a time (default: 10)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep failed runs in DIR")
    return parser.parse_args(arguments)


def run(*arguments: str) -> bool:
    """Print the faults and totals of each mode and library. Return whether there was no fault."""
    options = parse(arguments)
    if not has_bullmq():
        print("did not run: BullMQ under Node is not there")
        return True
    seeds = options.seeds or [*programs.SECOND_LOSSES, *range(1, options.count)][: options.count]
    has_passed = True
    with preloaded.fork_server():
        pool = ThreadPoolExecutor(options.parallel)
        try:
            runs = {
                (mode, library): {
                    seed: pool.submit(run_sequence, mode, library, seed, options.keep)
                    for seed in seeds
                }
                for mode, library in product(options.modes, options.libraries)
            }
            for (mode, library), futures in runs.items():
                totals: Counter[str] = Counter()
                for seed, future in futures.items():
                    verdict, counts = future.result()
                    totals += counts + Counter({name: len(jobs) for name, jobs in verdict.items()})
                    totals["failed runs"] += print_faults(f"{mode} {library} {seed}", verdict)
                has_passed &= not totals["failed runs"]
                figures = ", ".join(f"{name}: {count:,}" for name, count in sorted(totals.items()))
                print(f"{mode}, {library}, {len(seeds)} sequences. {figures}", flush=True)
        finally:
            pool.shutdown(cancel_futures=True)
    return has_passed


def run_sequence(
    mode: str, library: str, seed: int, keep: Path | None
) -> tuple[Mapping[str, Sequence[str]], Counter[str]]:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        directory = Path(name)
        try:
            verdict, counts = trial.run(mode, library, seed, directory)
        except Exception as error:  # noqa: BLE001  the other runs continue
            (directory / "traceback.log").write_text(traceback.format_exc())
            verdict, counts = {"aborted": [repr(error)]}, Counter()
        if keep and any(fault in verdict for fault in FAULTS):
            shutil.copytree(directory, keep / f"{mode}-{library}-{seed}", dirs_exist_ok=True)
    return verdict, counts


def print_faults(name: str, verdict: Mapping[str, Sequence[str]]) -> bool:
    """Print the faults of a run, and return whether it has any."""
    faults = [fault for fault in FAULTS if fault in verdict]
    for fault in faults:
        jobs = verdict[fault]
        print(f"  {name}: {fault} ({len(jobs)}): {', '.join(jobs[:MAX_NAMES_SHOWN])}", flush=True)
    return bool(faults)


if __name__ == "__main__":
    sys.exit(0 if run(*sys.argv[1:]) else 1)
