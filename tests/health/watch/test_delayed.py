"""Tests for alerts on accumulating delayed jobs."""

import pytest

from sturdis.health.watch.alerting.delayed import DELAYED_PILEUP_ID
from tests.health.watch.story import DAY, HOUR, Story

pytestmark = pytest.mark.pure


def pile_up(story, rounds, delayed, completed=0):
    notices = []
    for _round in range(rounds):
        for _job in range(delayed):
            story.add_delayed(10 * HOUR)
        notices += story.steadily(1, completed) if completed else story.round()
    return notices


@pytest.mark.slow
@pytest.mark.parametrize(("delayed", "completed", "rounds"), [(1, 0, 20), (50, 0, 13), (4, 10, 60)])
def test_alerts_each_time_delayed_jobs_pile_up(delayed, completed, rounds):
    story = Story()
    story.steadily(30)
    for _time in range(2):
        assert pile_up(story, rounds, delayed, completed) == [("problem", DELAYED_PILEUP_ID)]
        story.restart()
        assert story.steadily(150, 1) == []
        story.delayed = 0
        assert story.steadily(20) == [("resolved", DELAYED_PILEUP_ID)]


def test_bulk_scheduled_jobs_appear_only_in_digest():
    story = Story()
    story.steadily(30)
    assert pile_up(story, 2, 1000) + story.steadily(200, 1) == []
    assert DELAYED_PILEUP_ID in story.unusual


def test_normal_growth_of_reminder_queue_does_not_alert():
    story = Story()
    story.round()
    for jobs in (1, 5):
        assert pile_up(story, 200, jobs) == []
        story.delayed = 0
        story.round(after=DAY)


def test_sustained_delayed_count_becomes_baseline():
    story = Story()
    story.steadily(30)
    pile_up(story, 30, 10)
    assert story.round(after=3 * DAY) + pile_up(story, 20, 1) == [("resolved", DELAYED_PILEUP_ID)]
    assert story.notices[-1].resolution_headline.startswith("Alert closed: ")
