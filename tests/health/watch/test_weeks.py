"""A week of several applications. `make bench ARGS=watch` scores more of them against the goals."""

import pytest

from tests.health.watch.weeks.score import TOTAL, figures, server_trial, trial
from tests.health.watch.weeks.traffic import START, WEEK
from tests.health.watch.weeks.watching import watch
from tests.health.watch.weeks.world import generate

pytestmark = [pytest.mark.pure, pytest.mark.slow]


@pytest.mark.parametrize(
    ("application", "seed"),
    [pytest.param("shop", 11, marks=pytest.mark.thorough), ("assistant", 11), ("bookings", 11)],
)
def test_first_week_reports_incidents_with_few_false_alerts(application, seed):
    score = trial(application, seed, weeks=1)
    assert len(score.false_alarms) <= 3, score.false_alarms  # the goal is for the mean of many
    assert figures([score], weeks=1).alarms_each <= 1.25
    for result in score.incidents:
        if result.incident.kind.startswith("rare") or (
            result.is_large and result.incident.kind in TOTAL
        ):
            assert result.delay is not None, result


def test_reports_overlapping_incidents_with_lifo_and_priorities():
    score = trial("dispatch", 11, weeks=1)
    assert score.false_alarms == []
    for result in score.incidents:
        assert not result.is_large or len(result.alarms) == 1, result


def test_digest_counts_every_permanently_failed_job():
    worlds = {name: rest for name, *rest in generate("office", 13, 1)}
    _healthy, world, absences = worlds["webhooks"]
    end = START + WEEK
    notices, pending = watch(world, absences, end)
    entries = [*(notice.finding for _at, notice in notices if notice.kind == "digest"), *pending]
    counts = [entry.seen.split()[1] for entry in entries if entry.id == "jobs.failed"]
    failed = sum(
        kind == "failed" and timestamp <= end - 1 for timestamp, kind, *_rest in world.events
    )
    assert sum(int(count.replace(",", "")) for count in counts) == failed > 100
    assert len(counts) <= 8


def test_server_problem_that_returns_is_reported_once_each_time():
    assert [len(outage.alarms) for outage in server_trial(11, weeks=30)] == [1] * 60
