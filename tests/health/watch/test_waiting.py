"""Tests for opening and resolving alerts on waiting jobs."""

from random import Random

import pytest

from tests.health.watch.story import DAY, HOUR, MINUTE, Story

pytestmark = pytest.mark.pure


def work(story, rounds, arriving, fetched, *of_doctor, seconds=0.0):
    """Add and run so many jobs in each round, and return the notices."""
    notices = []
    for _round in range(rounds):
        end = story.now + story.every
        for _job in range(arriving):
            story.add()
        for _job in range(min(fetched, len(story.waiting))):
            story.work(seconds=seconds)
        notices += story.round(*of_doctor, after=end - story.now)
    return notices


@pytest.mark.parametrize("every", [5, 60])
@pytest.mark.parametrize(("seconds", "expected"), [(120, []), (300, [("problem", "workers.none")])])
def test_worker_downtime_during_deployment_does_not_alert(every, seconds, expected):
    story = Story(every=every)
    story.steadily(10)
    assert work(story, seconds // every, 4, 0, "workers.none") == expected


@pytest.mark.slow
@pytest.mark.parametrize(("minutes", "fetched"), [(10, 12), (60, 5), (300, 6)])
def test_draining_backlog_is_part_of_preceding_outage(minutes, fetched):
    story = Story()
    story.steadily(30)
    assert work(story, minutes, 4, 0, "workers.none") == [("problem", "workers.none")]
    assert work(story, 2, 4, fetched, "queue.backlog") == [("resolved", "workers.none")]
    while len(story.waiting) > 3 * fetched:
        assert work(story, 1, 4, fetched, "queue.backlog") == []
    assert work(story, 30, 4, fetched) == [("resolved", "queue.backlog")]
    problem, easing, end = story.notices
    assert easing.resolution_headline == "Partly resolved: workers are back"
    assert easing.note.startswith("Still open: ")
    assert end.effective_outcome == "Resolved"
    assert end.key == problem.key


@pytest.mark.parametrize("is_fetched", [False, True])
def test_outage_stays_open_if_job_age_is_unknown(is_fetched):
    story = Story()
    story.steadily(30)
    work(story, 10, 4, 0, "workers.none")
    story.restart()
    if is_fetched:
        story.event("active", story.waiting[0])
    assert story.quietly(3) == []


def test_outage_ends_in_a_queue_that_is_never_empty():
    story = Story()
    work(story, 1, 8, 0)
    work(story, 30, 4, 4)
    assert work(story, 4, 4, 0, "workers.none") == [("problem", "workers.none")]
    assert work(story, 40, 4, 4) == [("resolved", "workers.none"), ("resolved", "queue.backlog")]


def test_draining_burst_appears_in_digest_until_learned():
    story = Story()
    for is_unusual in (True, False):
        story.steadily(30)
        story.unusual = {}
        assert work(story, 1, 1500, 20) + work(story, 120, 4, 20, "queue.backlog") == []
        assert ("queue.backlog" in story.unusual) == is_unusual
        story.now += DAY


@pytest.mark.parametrize(("days", "expected"), [(10, []), (20, [("problem", "queue.backlog")])])
def test_old_burst_raises_the_limit_for_only_15_days(days, expected):
    story = Story()
    story.steadily(30)
    assert work(story, 1, 1500, 20) + work(story, 120, 4, 20) == []
    story.now += days * DAY
    work(story, 30, 4, 4)
    assert work(story, 60, 12, 6) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arriving", "fetched", "seconds", "minutes", "words"),
    [
        (4, 0, 0, 8, "none is being picked up"),
        (4, 2, 0, 15, "too long"),
        (4, 3, 20, 20, "longer than usual"),
        (12, 6, 0, 45, "too long"),
    ],
    ids=["hangs", "fewer workers", "slow jobs", "overload"],
)
def test_alerts_each_time_queue_falls_behind(arriving, fetched, seconds, minutes, words):
    story = Story()
    for _time in range(2):
        work(story, 80, 4, 4, seconds=1)
        assert work(story, minutes, arriving, fetched, seconds=seconds) == [
            ("problem", "queue.backlog")
        ]
        assert words in story.notices[-1].finding.what
        assert work(story, 60, arriving, fetched, seconds=seconds) == []
        assert work(story, 60, 4, 50, seconds=1) == [("resolved", "queue.backlog")]


def test_slow_queue_alert_has_cause_and_escalates_when_queue_stops():
    story = Story()
    work(story, 30, 4, 4, seconds=1)
    assert work(story, 10, 4, 0, "workers.busy") == [("problem", "workers.busy")]
    assert work(story, 10, 4, 0, "workers.none") == [("problem", "workers.none")]
    assert work(story, 10, 4, 50) == [("resolved", "workers.none")]
    assert len({notice.key for notice in story.notices}) == 1


def test_alerts_on_paused_queue_once_jobs_are_late():
    story = Story()
    assert work(story, 9, 4, 0, "queue.paused") == []
    assert work(story, 2, 4, 0, "queue.paused") == [("problem", "queue.paused")]


def test_long_job_that_holds_up_few_others_does_not_alert():
    story = Story()
    work(story, 30, 1, 1, seconds=1)
    assert work(story, 3, 1, 0) + work(story, 30, 0, 0, "workers.busy", "jobs.overlong") == []
    assert "jobs.overlong" in story.unusual


def test_routinely_long_job_does_not_alert():
    story = Story()
    story.add("nightly")
    story.work(seconds=25 * MINUTE)
    work(story, 30, 1, 1, seconds=1)
    assert work(story, 25, 1, 0, "workers.busy") + work(story, 5, 1, 50) == []


def test_backlog_of_failing_jobs_is_part_of_same_incident():
    story = Story()
    work(story, 30, 4, 4, seconds=1)
    for _round in range(60):
        for _job in range(4):
            story.add()
        story.work("failed", seconds=MINUTE)
        story.round("queue.backlog", after=0)
    assert [notice.finding.id for notice in story.notices] == ["jobs.failing"]


@pytest.mark.parametrize(
    ("limit", "expected"), [("2m", [("problem", "queue.backlog")]), ("1d", [])]
)
def test_max_wait_rule_overrides_baseline(limit, expected):
    story = Story(f"mails:maxWait={limit}")
    assert work(story, 60, 12, 6, "queue.backlog") == expected


@pytest.mark.parametrize("arriving", [0, 4])
def test_rate_limit_of_hours_is_reported_at_once(arriving):
    story = Story()
    story.steadily(30)
    story.limited_seconds = 10 * HOUR
    story.add()
    assert work(story, 4, arriving, 0, "queue.limited") == [("problem", "queue.limited")]
    story.limited_seconds = 0
    assert work(story, 4, 4, 50) == [("resolved", "queue.limited")]


def test_short_rate_limit_is_reported_only_if_it_never_ends():
    story = Story()
    story.steadily(30)
    story.limited_seconds = 5 * MINUTE
    assert work(story, 1, 50, 0) + work(story, 60, 0, 0) == []
    assert work(story, 15, 0, 0) == [("problem", "queue.backlog")]
    assert "rate limit" in story.notices[0].finding.do


@pytest.mark.slow
@pytest.mark.parametrize(("growth", "is_reported"), [(1, False), (1.5, True), (1.8, True)])
def test_growing_daily_backlog_does_not_shift_baseline(growth, is_reported):
    story = Story()
    for day in range(7):
        rush = round(30 * growth**day)
        work(story, 20, 1, 1)
        work(story, rush, 2, 1)
        work(story, 3, 1, rush)
        story.now += DAY
    assert bool(story.notices) is is_reported


def test_gradual_slowdown_is_compared_with_the_time_before_it():
    story = Story(every=HOUR)
    for step in range(40):
        for _job in range(100):
            story.add()
            story.work(seconds=1.08**step)
        story.round(after=0)
    assert "jobs.slow" in story.unusual
    assert story.activity.names["mail"].duration < 5


@pytest.mark.parametrize(("fetched", "seconds", "cause"), [(0, 1, ["workers.none"]), (2, 3, [])])
def test_incident_does_not_change_the_usual_wait_or_run_time(fetched, seconds, cause):
    story = Story()
    work(story, 60, 4, 4, seconds=1)
    usual = story.activity.names["mail"]
    work(story, 60, 4, fetched, *cause, seconds=seconds)
    story.restart()
    work(story, 30, 4, 20, seconds=1)
    kinds = ["problem", "resolved", "resolved"] if cause else ["problem", "resolved"]
    assert [notice.kind for notice in story.notices] == kinds
    assert story.activity.names["mail"].wait == pytest.approx(usual.wait, abs=1)
    assert story.activity.names["mail"].duration == pytest.approx(usual.duration, abs=0.1)


def test_outage_ends_although_every_check_sees_a_job_that_was_just_added():
    story = Story()
    story.steadily(30)
    work(story, 10, 4, 0, "workers.none")
    for _round in range(6):
        while story.waiting:
            story.work()
        story.now += MINUTE
        story.add()
        story.round(after=0)
    assert [notice.kind for notice in story.notices] == ["problem", "resolved"]


def test_batches_of_slow_jobs_are_one_incident_until_the_jobs_are_fast_again():
    story = Story()
    work(story, 60, 4, 4, seconds=1)
    for _batch in range(4):
        work(story, 1, 50, 0)
        work(story, 100, 0, 2, seconds=30)
    assert [notice.kind for notice in story.notices] == ["problem"]
    assert work(story, 4, 4, 4, seconds=1) == [("resolved", "queue.backlog")]


def test_sends_one_resolution_if_the_backlog_drains_quickly():
    story = Story()
    story.steadily(30)
    work(story, 5, 4, 0, "workers.none")
    assert work(story, 30, 4, 12) == [("resolved", "workers.none")]


@pytest.mark.parametrize("fetched", [0, 1])
def test_alerts_on_a_backlog_behind_lifo_jobs(fetched):
    story = Story()
    work(story, 30, 4, 4, seconds=1)
    for _round in range(20):
        story.now += MINUTE
        for _job in range(4):
            story.add()
            story.waiting.insert(0, story.waiting.pop())
        for _job in range(fetched):
            story.work()
        story.round(after=1)
    assert [notice.finding.id for notice in story.notices] == ["queue.backlog"]


@pytest.mark.parametrize("seed", range(3))
def test_alerts_on_a_backlog_while_another_job_name_fails(seed):
    random = Random(seed)  # noqa: S311  no secret
    story = Story()
    work(story, 60, 8, 8, seconds=1)
    for minute in range(60):
        story.add("invoice")
        story.waiting.insert(0, story.waiting.pop())
        story.work("failed")
        work(story, 1, 8, 8 if minute < 20 else random.randint(2, 4), seconds=1)
    assert [notice.finding.id for notice in story.notices] == ["jobs.name_failing", "queue.backlog"]


@pytest.mark.parametrize(
    ("ignored_ids", "expected"),
    [(set(), "jobs.failing"), ({"jobs.failing", "jobs.name_failing"}, "queue.backlog")],
)
def test_failures_replace_a_backlog_alert_only_if_they_are_reported(ignored_ids, expected):
    story = Story()
    story.ignored_ids = ignored_ids
    work(story, 30, 8, 8, seconds=1)
    for _round in range(60):
        for _job in range(8):
            story.add()
        for _job in range(3):
            story.work("failed")
        story.round()
    assert [notice.finding.id for notice in story.notices] == [expected]
