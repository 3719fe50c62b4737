"""After an undo, generated programs find their queues as they were."""

import pytest

from tests.support import round_trip
from tests.support.round_trip import Program, Trial

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]

PROGRAMS = 6

ACCIDENTS = ("obliterate", "drain", "rollback", "restart", "eviction")

MAIN = [Trial("journal"), Trial("stream")]

OTHERS = [
    Trial("control", "restart"),
    Trial("export"),
    Trial("journal", twist="not filed"),
    Trial("journal", twist="cluster"),
    Trial("journal", twist="proxy"),
    Trial("journal", twist="redis 6.0"),
    *(Trial(backup, accident) for backup in ("journal", "stream") for accident in ACCIDENTS),
    *(
        Trial(backup, twist=twist)
        for backup in ("journal", "stream")
        for twist in ("twice", "new archiver", "databases", "wide flow")
    ),
]

OLDER = [
    Trial(backup, package=package)
    for backup in ("journal", "stream")
    for package in ("bullmq-5", "bullmq-4", "bull")
]


def make_cases(trials, *marks):
    """Return cases that run beside each other, since each mostly waits."""
    return [
        pytest.param(trial, id=str(trial), marks=[*marks, pytest.mark.xdist_group(str(trial))])
        for trial in trials
    ]


@pytest.mark.parametrize(
    "trial",
    [
        *make_cases(MAIN),
        *make_cases(OTHERS[::2], pytest.mark.slow),
        *make_cases(OTHERS[1::2], pytest.mark.thorough),
        *make_cases(OLDER, pytest.mark.slow, pytest.mark.tier("older-bullmq")),
    ],
)
def test_generated_programs_restore_to_original_state(trial):
    first = PROGRAMS * [*MAIN, *OTHERS, *OLDER].index(trial)
    failures, jobs = round_trip.run(trial, [Program(first + seed) for seed in range(PROGRAMS)])
    if failures:
        pytest.fail(str(round_trip.shrink_failure(trial, failures[0])), pytrace=False)
    assert jobs > 5 * PROGRAMS


@pytest.mark.slow
def test_failing_program_is_shrunk_to_minimal_example():
    without_backup = Trial("control", "flush")
    (failure,), _jobs = round_trip.run(without_backup, [Program(1, (0, 1, 2))])
    shortest = round_trip.shrink_failure(without_backup, failure)
    assert shortest.program.steps == ()
    assert shortest.calls == []
    assert "job 1" in str(shortest)
