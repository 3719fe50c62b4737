"""Tests for the rerun command and exit status of a stored run."""

import shlex

import pytest

from sturdis.drill import run
from sturdis.drill.report import DrillOptions, StoredReason, StoredRun
from sturdis.errors import UsageError
from sturdis.model.report import Verdict, exit_status

pytestmark = pytest.mark.pure


def make_stored_run(
    choices: DrillOptions | None = None, verdict: Verdict = Verdict.PASS
) -> StoredRun:
    return StoredRun(
        drill="kill-9",
        hypothesis="h",
        fault="kill",
        undo="u",
        seed=7,
        rounds=3,
        choices=choices or DrillOptions(),
        server="redis 7.0.15",
        began=0,
        ended=1,
        reasons=(StoredReason(verdict, "why"),),
    )


@pytest.mark.parametrize(
    ("choices", "expected"),
    [
        (DrillOptions(), ""),
        (DrillOptions(target="up"), "--target up"),
        (
            DrillOptions(
                target="c", in_cluster=True, namespace="n", spec="s.yaml", environment="e"
            ),
            "--context c -n n --spec s.yaml --env e",
        ),
        (DrillOptions(server="/a b", guarded=False), "--server '/a b' --no-guard"),
        (DrillOptions(configuration="seed", modules="m"), "--configuration seed --modules m"),
    ],
)
def test_rerun_command_has_all_options(choices, expected):
    argv = shlex.split(make_stored_run(choices).command)
    options = shlex.split(expected)
    assert argv == ["sturdis", "drill", "run", "kill-9", *options, *_get_seed_args()]


def _get_seed_args() -> list[str]:
    return ["--seed", "7", "--rounds", "3"]


@pytest.mark.parametrize(
    ("verdicts", "status"),
    [
        ([Verdict.PASS], 0),
        ([Verdict.PASS, Verdict.UNKNOWN], 3),
        ([Verdict.UNKNOWN, Verdict.FAIL, Verdict.PASS], 1),
    ],
)
def test_failure_outranks_unknown_in_the_exit_status(verdicts, status):
    runs = [make_stored_run(verdict=verdict) for verdict in verdicts]
    assert exit_status(run.verdict for run in runs) == status


@pytest.mark.parametrize(
    ("choices", "seed", "rounds"),
    [
        (DrillOptions(), 1, 0),
        (DrillOptions(), 1, 10_001),
        (DrillOptions(), -1, 1),
        (DrillOptions(), 1 << 31, 1),
        (DrillOptions(target="up", server="/redis"), 1, 1),
        (DrillOptions(target="up", guarded=False), 1, 1),
        (DrillOptions(target="up", configuration="seed"), 1, 1),
    ],
)
def test_rejects_invalid_options(choices, seed, rounds):
    with pytest.raises(UsageError):
        run.check_options(choices, seed, rounds)
