"""Tests for the rerun command and exit status of a stored run."""

import shlex

import pytest

from sturdis.drill import run
from sturdis.drill.report import Choices, StoredReason, StoredRun
from sturdis.errors import UsageError
from sturdis.model.report import Verdict, exit_status

pytestmark = pytest.mark.pure


def stored(choices: Choices | None = None, verdict: Verdict = Verdict.PASS) -> StoredRun:
    return StoredRun(
        drill="kill-9",
        hypothesis="h",
        fault="kill",
        undo="u",
        seed=7,
        rounds=3,
        choices=choices or Choices(),
        server="redis 7.0.15",
        began=0,
        ended=1,
        reasons=(StoredReason(verdict, "why"),),
    )


@pytest.mark.parametrize(
    ("choices", "expected"),
    [
        (Choices(), ""),
        (Choices(target="up"), "--target up"),
        (
            Choices(target="c", in_cluster=True, namespace="n", spec="s.yaml", environment="e"),
            "--context c -n n --spec s.yaml --env e",
        ),
        (Choices(server="/a b", guarded=False), "--server '/a b' --no-guard"),
        (Choices(configuration="seed", modules="m"), "--configuration seed --modules m"),
    ],
)
def test_rerun_command_has_all_options(choices, expected):
    argv = shlex.split(stored(choices).command)
    options = shlex.split(expected)
    assert argv == ["sturdis", "drill", "run", "kill-9", *options, *_seeded()]


def _seeded() -> list[str]:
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
    runs = [stored(verdict=verdict) for verdict in verdicts]
    assert exit_status(run.verdict for run in runs) == status


@pytest.mark.parametrize(
    ("choices", "seed", "rounds"),
    [
        (Choices(), 1, 0),
        (Choices(), 1, 10_001),
        (Choices(), -1, 1),
        (Choices(), 1 << 31, 1),
        (Choices(target="up", server="/redis"), 1, 1),
        (Choices(target="up", guarded=False), 1, 1),
        (Choices(target="up", configuration="seed"), 1, 1),
    ],
)
def test_rejects_invalid_options(choices, seed, rounds):
    with pytest.raises(UsageError):
        run.check_options(choices, seed, rounds)
