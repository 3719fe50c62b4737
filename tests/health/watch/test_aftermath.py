"""Tests for how resolution notices report failed, dropped and removed jobs."""

import pytest

from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.facts import QueueSample, QueueSamples, ServerActivity
from sturdis.health.doctor.history import RecentQueueHistory
from sturdis.health.watch.activity import AffectedJobs, JobStats, QueueActivity
from sturdis.health.watch.alerting.tracking import update_tracked_findings
from sturdis.health.watch.outcomes import (
    OUTCOME_FAILED_JOBS_REMAIN,
    OUTCOME_JOBS_REMOVED,
    OUTCOME_POSSIBLE_LOSS,
)
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import Queue
from sturdis.model.report import Severity
from tests.support.running import extract_commands

pytestmark = pytest.mark.pure

MAILS = Queue("bull", "mails")

FOUND = {"is_found": True}


def collect_resolutions(name, *rounds):
    """Return the ends of a finding by the number of their round; see `make_round` for a round."""
    finding = Diagnosis(
        id=name, severity=Severity.SERIOUS, what="trouble", seen="", why="", do=""
    ).with_queue(MAILS)
    tracked = {}
    resolutions = {}
    for number, facts in enumerate(rounds, 1):
        seen = make_round(60.0 * number, finding, **facts)
        tracked, notices = update_tracked_findings(tracked, seen, seen.diagnoses.found, 1e9)
        resolutions.update((number, notice) for notice in notices if notice.kind == "resolved")
    return resolutions


def make_round(at, finding, *, is_found=False, kept=0, waiting=0, stalled=0, **recent):
    affected = [AffectedJobs(30, at, name, ("bug",)) for name in recent.pop("names", ())]
    unlocked = frozenset(map(str, range(stalled)))
    sample = QueueSample(MAILS, counts={"failed": kept, "waiting": waiting}, unlocked=unlocked)
    master = ServerActivity(
        2.0, {}, {}, queues=[QueueSamples(sample, sample, history=RecentQueueHistory())]
    )
    activity = QueueActivity(recent=JobStats(**recent))
    diagnoses = Diagnoses("", [finding] if is_found else [], [], coverage=SearchCoverage())
    return CheckRound(
        began=at,
        at=at,
        diagnoses=diagnoses,
        masters=[master],
        activity={str(MAILS): activity},
        affected={str(MAILS): affected},
    )


def test_failed_jobs_are_counted_with_a_retry_command():
    outage = [
        FOUND | {"kept": 200, "failed": 200},
        FOUND | {"kept": 247, "failed": 47, "names": [""]},
    ]
    (end,) = collect_resolutions(
        "jobs.failing", *outage, {"kept": 247, "completed": 300}, {"kept": 247}
    ).values()
    assert end.effective_outcome == OUTCOME_FAILED_JOBS_REMAIN
    assert end.note == "The queue has 247 failed jobs."
    assert end.to_dict()["retry"].startswith(
        "sturdis queues retry bull:mails --signature bug --failed-after 1970-01-01T00:00:29Z "
        "--failed-before 1970-01-01T00:02:01Z    "
    )


def test_jobs_that_happen_to_fail_during_a_backlog_are_listed_but_not_retried():
    outage = [FOUND | {"kept": 5_000}, FOUND | {"kept": 5_030, "failed": 30}]
    (end,) = collect_resolutions(
        "queue.backlog", *outage, {"kept": 5_030}, {"kept": 5_030}
    ).values()
    assert "At least 30 of them failed during the incident" in end.note
    (command,) = extract_commands(end.retry)
    assert command == (
        "sturdis queues find bull:mails --state failed --failed-after 1970-01-01T00:00:59Z "
        "--failed-before 1970-01-01T00:04:01Z"
    )


def test_failures_after_the_end_of_an_incident_are_not_attributed_to_it():
    rounds = (FOUND | {"kept": 6, "failed": 6}, FOUND | {"kept": 6}, {"kept": 6})
    (end,) = collect_resolutions("jobs.name_failing", *rounds, {"kept": 40, "failed": 34}).values()
    assert "At least 6 of them failed during the incident" in end.note
    assert (end.end, end.at) == (180, 240)


def test_old_failures_do_not_affect_another_resolution():
    quiet = {"kept": 9}
    (end,) = collect_resolutions(
        "queue.backlog", FOUND | quiet, FOUND | quiet, quiet, quiet
    ).values()
    assert end.effective_outcome == "Resolved"
    assert end.note == ""
    assert end.retry == ""


def test_jobs_that_were_retried_are_not_reported_as_dropped():
    outage = [FOUND | {"kept": 40, "failed": 40}, FOUND | {"kept": 40}]
    (end,) = collect_resolutions("jobs.failing", *outage, {"completed": 40}, {}).values()
    assert end.effective_outcome == "Resolved"
    assert end.note == ""


@pytest.mark.parametrize(
    ("retried", "note"), [(10, ""), (6, "At least 4 failed jobs are not in the queue")]
)
def test_jobs_retried_between_checks_are_not_reported_as_dropped(retried, note):
    outage = [FOUND | {"failed": 10, "retried": retried}, FOUND]
    (end,) = collect_resolutions("jobs.failed", *outage, {"completed": 9}, {}).values()
    assert end.note.partition(".")[0] == note


def test_removed_failures_are_reported_as_dropped():
    outage = [FOUND | {"failed": 40}, FOUND | {"failed": 2}]
    (end,) = collect_resolutions("jobs.failing", *outage, {"completed": 9}, {}).values()
    assert end.effective_outcome == OUTCOME_POSSIBLE_LOSS
    assert end.retry == ""
    assert end.note.startswith("At least 42 failed jobs are not in the queue.")


@pytest.mark.parametrize(("completed", "ending"), [(5, "Resolved"), (2, OUTCOME_POSSIBLE_LOSS)])
def test_stall_alert_resolves_only_after_jobs_complete(completed, ending):
    stalled = FOUND | {"stalled": 5}
    (end,) = collect_resolutions(
        "jobs.stalled", stalled, stalled, {"completed": completed}, {}
    ).values()
    assert end.effective_outcome == ending


@pytest.mark.parametrize(("removed", "ending"), [(900, OUTCOME_JOBS_REMOVED), (3, "Resolved")])
def test_backlog_that_was_mostly_removed_is_not_reported_as_resolved(removed, ending):
    (end,) = collect_resolutions(
        "queue.backlog", FOUND, FOUND, {"removed": removed, "completed": 50}, {}
    ).values()
    assert end.effective_outcome == ending
    assert end.note == f"A client removed {removed} unfinished jobs during the incident."


@pytest.mark.parametrize(
    ("later_names", "options"),
    [(("crm",), [" --name crm"]), (("tax",), [" --name crm", " --name tax"]), (("",), [""])],
)
def test_suggested_retry_selects_only_failed_job_names(later_names, options):
    failing = FOUND | {"kept": 9, "failed": 3, "names": ("crm",)}
    rounds = failing, failing, failing | {"names": later_names}, {"kept": 9}, {"kept": 9}
    (end,) = collect_resolutions("jobs.name_failing", *rounds).values()
    *retries, _show = (command.partition(" --failed")[0] for command in extract_commands(end.retry))
    assert retries == [f"sturdis queues retry bull:mails{name} --signature bug" for name in options]
