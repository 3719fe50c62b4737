"""Compare a restore after a restart from a snapshot with a server that has an append-only file."""

import argparse
import shutil
import tempfile
from itertools import product
from pathlib import Path

from tests.support.rollback import trial
from tests.support.rollback.verdict import Verdict

from bench.figures import check_at_most

RESTORES = ("auto", "manual")


def run(*arguments: str) -> bool:
    """Run generated programs, and return whether every difference is named and corrected."""
    parser = argparse.ArgumentParser(prog="rollback", description=__doc__)
    parser.add_argument("--modes", nargs="+", choices=trial.MODES, default=trial.MODES)
    parser.add_argument("--packages", nargs="+", choices=trial.PACKAGES, default=trial.PACKAGES)
    parser.add_argument("--restores", nargs="+", choices=RESTORES, default=RESTORES)
    parser.add_argument("--programs", type=int, default=200, help="programs for each combination")
    parser.add_argument("--seeds", nargs="+", type=int, help="run only these programs")
    parser.add_argument("--examples", type=int, default=1, help="for each kind of violation")
    options = parser.parse_args(arguments)
    seeds = options.seeds or range(options.programs)
    results = []
    for combination in product(options.modes, options.packages, options.restores):
        scenario = trial.Scenario(*combination)
        directory = Path(tempfile.mkdtemp(prefix=f"rollback-{scenario}-"))
        verdict = Verdict(trial.run(scenario, seeds, directory))
        name = f"{scenario}: violations in {len(seeds)} programs"
        results.append(check_at_most(name, len(verdict.violations), 0, ""))
        for figure, count in sorted(verdict.figures.items()):
            print(f"{count:>8,} {figure}")
        if verdict.violations:
            print(verdict.format_violations(options.examples))
            print(f"The logs and the backup are in {directory}", flush=True)
        else:
            shutil.rmtree(directory)
    return all(results)
