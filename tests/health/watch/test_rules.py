"""Schedulers, producers and expected jobs, and how jobs are counted."""

import pytest

from sturdis.health.watch.stats.event_counts import MAX_NAMES
from sturdis.health.watch.stats.record import QueueStatsRecord
from sturdis.model import formats
from tests.health.watch.story import DAY, HOUR, Story

pytestmark = pytest.mark.pure

GONE = "schedulers.gone"


def run_with_schedulers(story, rounds, *ids, name=None):
    notices = []
    for _round in range(rounds):
        story.schedulers(*ids, name=name)
        notices += story.round()
    return notices


def test_alerts_on_missing_scheduler_except_during_deployment():
    story = Story()
    for ids, rounds, expected in (
        (["a"], 2, []),
        ([], 1, []),
        (["a"], 2, []),
        ([], 5, [("problem", GONE)]),
        (["a"], 2, [("resolved", GONE)]),
    ):
        assert run_with_schedulers(story, rounds, *ids) == expected


@pytest.mark.parametrize(("age", "expected"), [(HOUR, []), (2 * DAY, [("problem", GONE)])])
def test_removing_new_scheduler_on_first_day_does_not_alert(age, expected):
    story = Story()
    story.round()
    run_with_schedulers(story, 1, "a")
    story.now += age
    assert run_with_schedulers(story, 1, "a") + run_with_schedulers(story, 4) == expected
    assert (GONE in story.unusual) != bool(expected)


@pytest.mark.parametrize(
    ("before", "after", "name", "expected"),
    [
        (["old"], ["new"], "sync", []),
        (["acme", "beta"], ["acme"], "report", []),
        (["report-7", "report-12"], ["report-7"], None, []),
        (["acme", "beta"], [], "report", [("problem", GONE)]),
        (["kpi", "cleanup"], ["kpi"], None, [("problem", GONE)]),
    ],
    ids=["renamed", "customers", "numbered", "all customers", "another job"],
)
def test_removed_scheduler_does_not_alert_if_its_job_is_still_added(before, after, name, expected):
    story = Story()
    run_with_schedulers(story, 2, *before, name=name)
    assert run_with_schedulers(story, 5, *after, name=name) == expected


def test_idle_producer_appears_in_digest_until_learned():
    story = Story(every=600)
    for is_unusual in (True, False):
        story.unusual = {}
        assert story.steadily(60) + story.quietly(80) == []
        assert ("producer.stopped" in story.unusual) == is_unusual


def test_missed_events_are_not_reported_as_idle_producer():
    story = Story()
    story.steadily(60)
    story.now += HOUR
    story.tally.mark_events_missed(story.now)
    assert story.round() == []
    assert story.unusual == {}


def test_alerts_on_missing_required_job_while_others_run():
    story = Story("mails:runsEvery.digest=10m")
    story.tally.record.last_completed["digest"] = 0
    assert story.steadily(11) == []
    assert story.steadily(1) == [("problem", "jobs.absent")]
    story.run("digest")
    assert story.quietly(2) == [("resolved", "jobs.absent")]


def test_job_whose_name_is_unknown_does_not_satisfy_a_rule():
    story = Story("mails:runsEvery.digest=3m")
    story.tally.record.last_completed["digest"] = 0
    for number in range(6):
        story.event("completed", str(number))
        story.round()
    (notice,) = story.notices
    assert "before their names could be read" in notice.finding.seen


def test_unknown_job_that_completed_while_the_watcher_was_stopped_raises_no_alert():
    story = Story("mails:runsEvery.digest=3m")
    story.tally.record.last_completed["digest"] = 0
    for number in range(9):
        story.restart()
        story.event("completed", str(number))
        assert story.round() == []


def test_job_of_a_scheduler_satisfies_a_rule_without_its_added_event():
    story = Story("mails:runsEvery.digest=3m")
    story.tally.record.last_completed["digest"] = 0
    for number in range(5):
        story.schedulers("digest")
        story.event("completed", f"repeat:digest:{number}")
        assert story.round() == []


def test_lists_each_missing_required_job():
    story = Story("mails:runsEvery.digest=1m", "mails:runsEvery.report=1m")
    story.quietly(3)
    assert story.notices[0].finding.subjects == ("job named digest", "job named report")


@pytest.mark.parametrize(("name", "has_hint"), [("cleanpu", True), ("cleanup", False)])
def test_misspelled_job_name_gets_a_suggestion(name, has_hint):
    story = Story(f"mails:runsEvery.{name}=20s")
    story.run("cleanup")
    story.quietly(2)
    assert ('Did you mean "cleanup"?' in story.notices[0].finding.do) == has_hint


def test_reports_with_ids_are_capped_and_evict_no_real_name():
    story = Story()
    story.run("digest")
    story.run("digest")
    for number in range(1000, 1300):
        story.run(f"invoice-{number}")
        story.run("".join(chr(97 + int(digit)) for digit in str(number)))
    story.round()
    names = story.activity.names
    assert names["invoice-*"].completed == 300
    assert names["digest"].completed == 2
    assert len(names) <= MAX_NAMES + 1
    assert story.activity.total.completed == 602
    stored = formats.encode(story.tally.record)
    assert formats.decode(stored, QueueStatsRecord) == story.tally.record


def test_counts_only_jobs_finished_since_last_check():
    story = Story()
    story.add()
    story.round()
    story.add()
    story.work()
    story.work()
    story.round()
    assert story.activity.recent.completed == 2
    assert story.activity.settled == 1
