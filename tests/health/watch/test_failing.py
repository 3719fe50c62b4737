"""Tests for opening and resolving alerts on failing jobs."""

import random
from itertools import cycle

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.rules.queues.outcomes import STALLED_ERROR
from sturdis.health.watch.outcomes import OUTCOME_FAILED_JOBS_REMAIN, OUTCOME_IN_BACKOFF
from sturdis.health.watch.stats.event_counts import MAX_EXTRA_JOBS
from sturdis.model.bullmq.events import Event
from tests.health.watch.story import DAY, HOUR, START, Story

pytestmark = pytest.mark.pure

NAME_FAILS = "jobs.name_failing"
ALL_FAIL = "jobs.failing"


def expect_one_incident(finding):
    return [("problem", finding), ("resolved", finding)]


def get_kinds(notices):
    return [kind for kind, _id in notices]


def make_outcome_picker(share, seed=1):
    rng = random.Random(seed)  # noqa: S311  no secret
    return lambda: "failed" if rng.random() < share else "completed"


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.01, 0.03, 0.1, 0.3])
@pytest.mark.parametrize("seed", range(2))
def test_baseline_failure_rate_does_not_alert(share, seed):
    assert Story().steadily(150, 20, make_outcome_picker(share, seed)) == []


@pytest.mark.slow
@pytest.mark.parametrize("error", ["timed out", "a bug"])
@pytest.mark.parametrize(("share", "jobs"), [(0.2, 4), (0.3, 10), (0.25, 60), (1, 2)])
def test_failure_spike_alerts_once_and_resolves_only_after_recovery(share, jobs, error):
    story = Story()
    story.steadily(300 // jobs, jobs, make_outcome_picker(0.01))
    for seed in range(2):  # the first incident must not become the baseline of the second
        assert get_kinds(story.steadily(60, jobs, make_outcome_picker(share, seed), error)) == [
            "problem"
        ]
        assert get_kinds(story.steadily(60, jobs)) == ["resolved"]
        assert story.notices[-1].key == story.notices[-2].key


def test_resolution_counts_failures_from_before_alert():
    story = Story()
    story.steadily(50)
    story.steadily(60, 4, make_outcome_picker(0.3))
    story.steadily(30)
    assert story.notices[-1].note == f"The queue has {story.failed} failed jobs."


@pytest.mark.parametrize("is_away", [False, True])
@pytest.mark.parametrize(("jobs", "expected"), [(3, []), (40, []), (60, ["problem", "resolved"])])
def test_alerts_on_enough_failures_between_two_checks(jobs, expected, is_away):
    story = Story()
    story.steadily(50, 4, make_outcome_picker(0.02))
    if is_away:
        story.restart()
    for end in ["failed"] * jobs + ["completed"] * 10:
        story.run(end=end)
    assert get_kinds(story.steadily(20)) == expected
    assert not expected or story.notices[-1].effective_outcome == OUTCOME_FAILED_JOBS_REMAIN


def test_repeating_one_bad_job_does_not_alert():
    story = Story()
    story.steadily(10)
    for _upload in range(4):
        story.run(end="failed", error="not a spreadsheet")
        assert story.quietly(2, ALL_FAIL) == []
    assert story.quietly(60, ALL_FAIL) == []


def test_alerts_on_new_error_at_second_check():
    story = Story(every=1)
    for end in ["completed"] * 30 + ["failed"] * 12:
        story.run("charge", end)
    assert [story.round(), story.round()] == [[], [("problem", ALL_FAIL)]]
    assert "charge" in story.notices[0].finding.seen


@pytest.mark.parametrize(("name", "job_names"), [("crm", ("crm",)), ("crm-1042", ())])
def test_alert_for_failing_job_name_has_matching_retry_command(name, job_names):
    story = Story()
    for end in ["completed"] * 30 + ["failed"] * 8 + ["completed"] * 8:
        story.run(name, end)
        story.steadily(1, 20)
    assert [(notice.kind, notice.finding.id) for notice in story.notices] == expect_one_incident(
        NAME_FAILS
    )
    assert story.notices[0].finding.job_names == job_names


def test_total_outage_is_one_incident_despite_rare_job_names():
    story = Story()
    story.steadily(20)
    for number in range(60):
        story.run("ab"[number % 4 == 0], "failed")
        story.round(ALL_FAIL)
    story.steadily(4)
    assert [(notice.kind, notice.finding.id) for notice in story.notices] == expect_one_incident(
        ALL_FAIL
    )


def test_rare_scheduler_alerts_at_first_failure_and_resolves_on_retry():
    story = Story()
    story.schedulers("billing", period=30 * DAY)
    story.run("billing", "failed", "repeat:billing:1")
    assert story.round() == [("problem", NAME_FAILS)]
    assert "scheduler billing" in story.notices[0].finding.seen
    assert story.steadily(10) == []
    story.retry(["repeat:billing:1"])
    assert story.quietly(2) == [("resolved", NAME_FAILS)]


def test_frequent_scheduler_alerts_at_third_failure():
    story = Story()
    alerted_runs = []
    for run, end in enumerate(["completed"] * 50 + ["failed", "completed"] + ["failed"] * 30):
        story.schedulers("sync", period=HOUR)
        story.run("sync", end, f"repeat:sync:{run}")
        alerted_runs += [run] * len(story.round(after=HOUR))
    assert alerted_runs == [54]


def test_open_incident_does_not_hide_other_failing_job_names():
    story = Story()
    story.schedulers("billing", period=30 * DAY)
    story.steadily(20)
    story.run("billing", "failed", "repeat:billing:1")
    story.round()
    assert get_kinds(story.steadily(30, 10, make_outcome_picker(0.3))) == ["problem"]


def test_open_incident_does_not_hide_unexpected_failures():
    story = Story("mails:failures=none")
    story.schedulers("billing", period=30 * DAY)
    story.run("billing", "failed", "repeat:billing:1")
    story.round()
    story.run("charge", "failed")
    assert get_kinds(story.round()) == ["problem"]
    assert "charge" in story.notices[-1].note


def test_alert_sent_by_0_3_0_is_not_repeated():
    story = Story()
    story.steadily(20)
    story.steadily(10, 4, lambda: "failed")
    story.tracked = {
        key: replace(entry, notified_as=None, notified_subjects={"job mail": 0})
        for key, entry in story.tracked.items()
    }
    assert story.steadily(3, 4, lambda: "failed") + story.steadily(4) == [("resolved", ALL_FAIL)]


def test_alert_expires_if_job_name_no_longer_runs():
    story = Story()
    story.steadily(20)
    story.steadily(10, 1, lambda: "failed")
    assert get_kinds(story.round(after=3 * DAY) + story.round()) == ["resolved"]
    assert story.notices[-1].effective_outcome == "No longer watched"


def test_success_with_unknown_name_may_resolve_failing_job_name():
    story = Story()
    for job in range(400):
        end = "completed" if job % 50 else "failed"
        event = Event(f"{1000 * (START + 10 * job)}-0", end, b"%d" % job, {})
        story.tally.count([event], {event.job: b"mail"} if end == "failed" else {}, room=10)
    assert story.quietly(2) == []


@pytest.mark.parametrize(
    ("minutes", "expected"), [(3, []), (20, expect_one_incident("jobs.retrying"))]
)
def test_alerts_when_retries_keep_failing_and_counts_jobs_in_backoff(minutes, expected):
    story = Story()
    story.steadily(10)
    for _minute in range(minutes):
        for _job in range(23):
            story.run(end="delayed")
        story.round("jobs.retrying")
    story.restart()
    story.steadily(3)
    assert [(notice.kind, notice.finding.id) for notice in story.notices] == expected
    for end in story.notices[1:]:
        assert end.effective_outcome == OUTCOME_IN_BACKOFF
        assert end.note == "460 jobs are still waiting for another attempt."


@pytest.mark.parametrize(
    ("stalls", "age", "expected"),
    [
        (2, 20, []),
        (12, 20, expect_one_incident("workers.crashing")),
        (12, HOUR, expect_one_incident("jobs.stalling")),
    ],
    ids=["deployment", "crash loop", "blocked event loop"],
)
def test_alerts_on_jobs_that_keep_stalling(stalls, age, expected):
    story = Story()
    story.worker_age = age
    for job in range(stalls):
        story.event("stalled", str(job))
        story.run()
        story.round("jobs.stalling")
    story.steadily(15)
    assert [(notice.kind, notice.finding.id) for notice in story.notices] == expected


def test_strict_rule_alerts_on_any_failure_until_job_completes():
    story = Story("mails:failures=none")
    story.run(end="failed")
    assert story.quietly(5) == [("problem", "jobs.failed")]
    assert story.steadily(2) == [("resolved", "jobs.failed")]


@pytest.mark.parametrize("jobs", [1, 41, MAX_EXTRA_JOBS + 10])
def test_retried_failures_do_not_alert(jobs):
    story = Story("mails:failures=none")
    for _job in range(jobs):
        story.run(end="failed")
    story.retry(range(1, jobs + 1))
    assert story.round() == []
    assert story.activity.recent.retried == jobs


def test_retrying_other_job_does_not_cancel_failure():
    story = Story("mails:failures=none")
    story.run(end="failed")
    story.run(end="failed")
    story.retry([1, 77, 78])
    assert story.round() == [("problem", "jobs.failed")]
    assert "1 job failed" in story.notices[0].finding.seen


def test_falls_back_to_doctor_if_events_were_missed():
    story = Story()
    for _round in range(2):
        story.tally.mark_events_missed(story.now)
        notices = story.round(ALL_FAIL)
    assert notices == [("problem", ALL_FAIL)]


@pytest.mark.slow
@pytest.mark.parametrize("error", ["timed out", "a bug"])
@pytest.mark.parametrize(
    ("every", "jobs", "rounds"), [(1, 200, 40), (60, 100, 150), (HOUR, 100, 96)]
)
@pytest.mark.parametrize("usual", [0.005, 0.08])
def test_gradual_failure_increase_alerts_and_does_not_shift_baseline(
    usual, every, jobs, rounds, error
):
    story = Story(every=every)
    assert story.steadily(1500 // jobs, jobs, make_outcome_picker(usual)) == []
    for step in range(rounds):
        share = usual * (0.6 / usual) ** (step / rounds)
        if story.steadily(1, jobs, make_outcome_picker(share, step), error):
            break
        story.restart()
    assert share < max(0.2, 7 * usual)
    assert story.tally.record.names["mail"].baseline_failure_rate < 2.5 * usual + 0.01


@pytest.mark.parametrize(("failures", "is_incident"), [(15, False), (45, True)])
def test_high_usual_rate_needs_more_failures_to_rule_out_chance(failures, is_incident):
    story = Story()
    usual = cycle(["failed", "completed", "completed"])
    assert story.steadily(30, 30, usual.__next__) == []
    raised = cycle(["failed", "failed", "failed", "completed"])
    assert bool(story.steadily(failures * 4 // 3, 1, raised.__next__)) is is_incident


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("usual", [0.2, 0.3])
def test_new_error_that_grows_is_reported_where_many_jobs_always_fail(usual, seed):
    rng, story = random.Random(seed), Story(every=HOUR)  # noqa: S311  no secret

    def run_an_hour(bug_share):
        for _job in range(40):
            story.now += HOUR / 40
            if rng.random() < bug_share:
                story.run(end="failed", error="a bug")
            else:
                story.run(end="failed" if rng.random() < usual else "completed")
        story.restart()
        return story.round(after=0)

    assert not any(run_an_hour(0) for _hour in range(48))
    assert any(run_an_hour(0.005 * 40 ** (hour / 72)) for hour in range(73))


@pytest.mark.slow
@pytest.mark.parametrize("end", ["failed", "delayed"])
@pytest.mark.parametrize("has_run_before", [False, True])
@pytest.mark.parametrize(("batch", "pause"), [(2, 1), (25, 15), (200, 60)])
def test_failing_job_name_is_one_incident_until_it_succeeds(batch, pause, has_run_before, end):
    story = Story()
    for _job in range(30 if has_run_before else 0):
        story.run("invoice")
    story.steadily(20)
    for _batch in range(120 // pause):
        for _job in range(batch):
            story.run("invoice", end, error="a bug")
        story.quietly(2)
        story.steadily(pause)
        story.restart()
    (alert,) = story.notices
    assert alert.kind == "problem"
    assert alert.finding.job_names == ("invoice",)
    assert "invoice" in alert.finding.what
    for _job in range(10):
        story.run("invoice")
    assert get_kinds(story.steadily(3)) == ["resolved"]
    assert story.notices[-1].recovery == "invoice jobs are succeeding again"


@pytest.mark.parametrize("end", ["failed", "delayed"])
def test_success_of_other_job_name_does_not_resolve_alert(end):
    story = Story()
    for _job in range(60):
        story.run("invoice", end)
    assert get_kinds(story.quietly(8)) == ["problem"]
    assert "resolved" not in get_kinds(story.steadily(30))


def test_postponed_jobs_do_not_count_as_failures_until_they_throw():
    story = Story()
    story.steadily(20)
    for _job in range(100):
        story.run("export", "delayed", error="")
    assert story.steadily(30) == []
    for job in sorted(story.tally.record.retrying):
        story.event("waiting", job)
        story.waiting.append(job)
        story.work("delayed", error="a bug")
    assert story.steadily(3) == [("problem", "jobs.retrying")]


@pytest.mark.parametrize("end", ["failed", "delayed"])
@pytest.mark.parametrize("others", ["a", "ab"])
def test_failing_job_name_stays_open_after_other_names_recover(others, end):
    story = Story()
    story.steadily(20)
    for _job in range(30):
        story.run("invoice", end, error="a bug")
        story.steadily(1)
    for outcome in [end] * 30 + ["completed"] * 10:
        for name in others:
            story.run(name, outcome)
        story.round(*(["jobs.retrying"] if outcome == "delayed" else []))
    assert {notice.kind for notice in story.notices} == {"problem"}


@pytest.mark.parametrize("is_restarted", [False, True])
def test_retrying_an_old_job_does_not_hide_a_new_failure(is_restarted):
    story = Story("mails:failures=none")
    story.run(end="failed")
    story.steadily(5)
    if is_restarted:
        story.restart()
    story.run(end="failed")
    story.retry([1])
    assert story.round() == [("problem", "jobs.failed")]


@pytest.mark.parametrize(("jobs", "expected"), [(1, []), (8, [("problem", "jobs.failed")])])
def test_alerts_if_a_killed_worker_fails_several_jobs(jobs, expected):
    story = Story()
    story.steadily(30)
    for _job in range(jobs):
        story.run(end="failed", error=STALLED_ERROR)
    assert story.steadily(1) == expected


def test_suggests_no_retry_that_cannot_be_limited_to_the_failing_names():
    story = Story()
    story.steadily(60)
    for number in range(1000, 1030):
        story.run(f"invoice-{number}", "failed", error="a bug")
        story.steadily(1, jobs=20)
    (alert,) = story.notices
    assert "queues find" in alert.finding.do
    assert "queues retry" not in alert.finding.do
