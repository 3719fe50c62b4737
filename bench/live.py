"""Test each kind of data loss in both backup modes against a running application.

`python -m bench.live --help` lists the options. The trial is in tests/data/restore/live.
"""

import argparse
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from tests.data.restore.live import trial
from tests.data.restore.live.ledger import Verdict
from tests.data.restore.live.trial import LIBRARIES, MODES, SCENARIOS, Scenario
from tests.support import preloaded

from bench.throughput import has_bullmq

ROW = "{:<8} {:<7} {:<18} {:>6} {:>6} {:>8} {:>9} {:>7} {:>6} {:>7}"
COLUMNS = ("passed", "jobs", "restored", "left open", "excused", "faults", "longest")

MAX_NAMES_SHOWN = 5


@dataclass
class Result:
    seed: int
    verdict: Verdict = field(default_factory=Verdict)
    restored: int = 0
    left_open: int = 0
    seconds: float = 0
    kept_in: Path | None = None


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    losses = [*dict.fromkeys(map(loss_name, SCENARIOS))]
    parser = argparse.ArgumentParser(prog="python -m bench.live", description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3], metavar="SEED")
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--losses", nargs="+", choices=losses, default=losses)
    parser.add_argument("--libraries", nargs="+", choices=LIBRARIES, default=LIBRARIES)
    parser.add_argument(
        "--delay-ms",
        type=int,
        nargs="?",
        const=40,
        default=0,
        metavar="MS",
        help="round-trip time between Sturdis and Redis (without a value: 40)",
    )
    parser.add_argument("--parallel", type=int, default=3, help="runs at a time (default: 3)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep failed runs in DIR")
    return parser.parse_args(arguments)


def loss_name(scenario: Scenario) -> str:
    return scenario.loss + ("-auto" if scenario.auto else "")


def run(*arguments: str) -> bool:
    """Print one row for each combination; return whether no run found a fault."""
    options = parse(arguments)
    if not has_bullmq():
        print("did not run: BullMQ under Node is not there")
        return True
    scenarios = [
        scenario
        for scenario in SCENARIOS
        if scenario.mode in options.modes
        and loss_name(scenario) in options.losses
        and scenario.library in options.libraries
    ]
    print(ROW.format("mode", "library", "loss", *COLUMNS))
    results: list[Result] = []
    with preloaded.fork_server():
        pool = ThreadPoolExecutor(options.parallel)
        try:
            runs = {
                scenario: [pool.submit(run_scenario, scenario, n, options) for n in options.seeds]
                for scenario in scenarios
            }
            for scenario, futures in runs.items():
                row = [future.result() for future in futures]
                print_row(scenario, row)
                results += row
        finally:
            pool.shutdown(cancel_futures=True)

    excused: Counter[str] = Counter()
    for result in results:
        excused.update({reason: len(names) for reason, names in result.verdict.excused.items()})
    for reason, count in excused.most_common():
        print(f"excused: {count:>5,} {reason}")
    return not any(result.verdict.faults for result in results)


def run_scenario(scenario: Scenario, seed: int, options: argparse.Namespace) -> Result:
    result = Result(seed)
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix=f"{scenario}-{seed}-") as name:
        directory = Path(name)
        try:
            facts, result.verdict = trial.run(scenario, seed, directory, options.delay_ms)
            result.restored = facts.restored_jobs
            result.left_open = facts.may_have_run
        except Exception as error:  # noqa: BLE001  the other runs continue
            (directory / "traceback.log").write_text(traceback.format_exc())
            result.verdict.enter(repr(error), "trial aborted")
        if options.keep and result.verdict.faults:
            result.kept_in = Path(shutil.copytree(directory, options.keep / directory.name))
    result.seconds = time.monotonic() - began
    return result


def print_row(scenario: Scenario, results: Sequence[Result]) -> None:
    verdicts = [result.verdict for result in results]
    cells = (
        f"{sum(not verdict.faults for verdict in verdicts)}/{len(verdicts)}",
        sum(verdict.jobs for verdict in verdicts),
        sum(result.restored for result in results),
        sum(result.left_open for result in results),
        sum(len(names) for verdict in verdicts for names in verdict.excused.values()),
        sum(len(names) for verdict in verdicts for names in verdict.faults.values()),
        f"{max(result.seconds for result in results):.0f}s",
    )
    print(ROW.format(scenario.mode, scenario.library, loss_name(scenario), *cells))
    for result in results:
        for fault, names in result.verdict.faults.items():
            print(
                f"  seed {result.seed}: {fault} ({len(names)}): "
                f"{', '.join(names[:MAX_NAMES_SHOWN])}"
            )
        if result.kept_in:
            print(f"  seed {result.seed}: kept in {result.kept_in}")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(0 if run(*sys.argv[1:]) else 1)
