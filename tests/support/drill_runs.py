"""Runs `sturdis drill`, and finds the stored runs."""

import subprocess
import tempfile
from contextlib import nullcontext
from pathlib import Path

from sturdis.drill import ledger, scenario_files, store
from sturdis.drill.report import DrillOptions, format_ledger
from sturdis.drill.run import create_run, open_target, run_on_target
from sturdis.drill.scenario import Scenario
from sturdis.drill.verdict import DrillOutcome
from tests.support.running import sturdis

QUICK = """\
name: quick
hypothesis: the server can be killed
fault: {kind: kill}
undo: it is started again
needs: [kill, restart]
load: null
expect: {figures: {kills: {at_least: 1}}}
rounds: 1
"""

EARLIER = Path(__file__).parents[1] / "drill/earlier"


def drill(*arguments: str, **options) -> subprocess.CompletedProcess[str]:
    return sturdis("drill", *arguments, **options)


def write_scenario(folder: Path, text: str) -> str:
    path = folder / "mine.yaml"
    path.write_text(text)
    return str(path)


def list_runs() -> list[Path]:
    return sorted(store.get_runs_dir().glob("*Z-*"))


def format_outcome(outcome: DrillOutcome) -> list[str]:
    """Describe an outcome for the message of an assertion."""
    account = outcome.account
    return [
        *(format_ledger(account, outcome.timing) if account else []),
        *map(repr, ledger.find_lost_jobs(account)[:10] if account else ()),
        *(f"{verdict.value}: {reason}" for verdict, reason in outcome.found),
    ]


def run_drill(
    scenario: Scenario | str,
    choices: DrillOptions | None = None,
    *,
    seed: int,
    rounds: int | None = None,
    folder: Path | None = None,
) -> DrillOutcome:
    """Run a drill and return its outcome without saving it."""
    resolved_scenario = (
        scenario_files.load_scenario(scenario) if isinstance(scenario, str) else scenario
    )
    choices = choices or DrillOptions()
    modules = Path(choices.modules) if choices.modules else None
    with (
        open_target(choices) as target,
        nullcontext(folder) if folder else tempfile.TemporaryDirectory() as run_dir,
    ):
        return run_on_target(
            target,
            create_run(
                scenario=resolved_scenario,
                seed=seed,
                rounds=rounds,
                folder=Path(run_dir),
                modules=modules,
            ),
        )[0]
