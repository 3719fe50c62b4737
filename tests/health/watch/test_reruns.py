"""A command in an alert selects the jobs of its incident, and no others."""

import shlex
from random import Random

import pytest

from sturdis.access.bullmq.reader import RawJob
from sturdis.cli.shared.durations import parse_timestamp
from sturdis.health.doctor import history
from sturdis.health.watch.alerting.reruns import CAUTIOUS_RETRY_ADVICE
from sturdis.model.bullmq.signature import signature_id
from sturdis.queues.find import JobSearch
from tests.health.watch.story import MINUTE, START, Story
from tests.support.running import extract_commands

pytestmark = pytest.mark.pure


def select_retried_jobs(advice, failures):
    """Return the failures that the retry commands match, according to the real filters."""
    matches = []
    for argv in map(shlex.split, extract_commands(advice)):
        if argv[2] != "retry":
            continue
        options = dict(zip(argv[4::2], argv[5::2], strict=True))
        search = JobSearch(
            ["failed"],
            name=options.get("--name", ""),
            signature=options["--signature"],
            failed_after=parse_timestamp(options["--failed-after"]),
            failed_before=parse_timestamp(options.get("--failed-before", "9999-01-01T00:00Z")),
        )
        matches += (job for job in failures if search.matches(job, "failed", 0))
    return matches


@pytest.mark.parametrize("seed", range(8))
def test_suggested_retry_excludes_unrelated_failures(seed):
    random, story = Random(seed), Story()  # noqa: S311  no secret
    declined = random.choice([0.02, 0.05, 0.2, 0.35])
    share = random.choice([0.4, 1, 1])
    broken_names = random.choice([["charge"], ["refund"], ["charge", "refund"]])

    def run(rounds, bug_share):
        failures = []
        for _round in range(rounds):
            for name in random.choices(["charge", "refund"], k=10):
                story.now += 6
                error = ""
                if random.random() < declined:
                    error = f"card {random.randrange(9999)} was declined"
                elif name in broken_names and random.random() < bug_share:
                    error = "a bug"
                story.run(name, "failed" if error else "completed", error=error)
                fields = {b"name": name.encode(), b"failedReason": error.encode()}
                fields[b"finishedOn"] = b"%d" % (1000 * story.now)
                if error:
                    failures.append(RawJob(b"%d" % story.added, fields))
            story.round(after=0)
        return failures

    before = run(40, 0)
    during = run(40, share)
    after = run(60, 0)
    *alerts, end = story.notices
    next_incident = run(5, 1)
    of_the_bug = {job.id for job in during if job.fields[b"failedReason"] == b"a bug"}
    retried = [
        job.id for job in select_retried_jobs(end.retry, before + during + after + next_incident)
    ]
    assert len(retried) == len(set(retried))
    assert set(retried) <= of_the_bug
    # Many declines among the very first jobs raise a false alert, and leave no baseline.
    if alerts[0].at > START + 40 * MINUTE:
        assert len(retried) >= (0.98 if share == 1 else 0.8) * len(of_the_bug)
    for alert in alerts:
        assert {
            job.id for job in select_retried_jobs(alert.finding.do, before + during + after)
        } <= of_the_bug


@pytest.mark.parametrize(("error", "has_warning"), [("declined", True), ("a bug", False)])
def test_surge_of_an_everyday_error_gets_a_warning_with_its_retry(error, has_warning):
    random, story = Random(1), Story()  # noqa: S311  no secret
    story.steadily(40, 10, lambda: "failed" if random.random() < 0.1 else "completed", "declined")
    story.steadily(2, 100, lambda: "failed" if random.random() < 0.7 else "completed", error)
    story.steadily(20)
    alert, end = story.notices
    for advice in (alert.finding.do, end.retry):
        assert (CAUTIOUS_RETRY_ADVICE[1:] in advice) is has_warning


@pytest.mark.parametrize("healthy_rounds", [0, 40])
@pytest.mark.parametrize("error", ["declined", "a bug"])
def test_after_missed_events_only_a_new_error_is_retried_without_a_warning(error, healthy_rounds):
    random, story = Random(1), Story()  # noqa: S311  no secret
    story.steadily(
        healthy_rounds, 10, lambda: "failed" if random.random() < 0.1 else "completed", "declined"
    )
    sampled = history.SampledJob("1", finished=1, error=error, signature=signature_id(error))
    story.history = history.RecentQueueHistory(failed=[sampled])
    for _round in range(2):
        story.failed += 500
        story.tally.mark_events_missed(story.now)
        story.round("jobs.failing")
    story.steadily(20)
    alert, end = story.notices
    has_baseline = healthy_rounds > 0
    for advice in (alert.finding.do, end.retry):
        assert ("queues retry" in advice) is has_baseline
        assert (CAUTIOUS_RETRY_ADVICE[1:] in advice) is (has_baseline and error == "declined")
