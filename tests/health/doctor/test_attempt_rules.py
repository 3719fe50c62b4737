"""Attempts support or rule out causes. The histories are generated stand-ins for BullMQ 5."""

import random

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.attempts import AttemptOutcome, summarize_attempts
from sturdis.health.doctor.facts import KeyCheck
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory, SampledJob
from sturdis.health.doctor.run import diagnose_server
from sturdis.model.bullmq.failures import INTERRUPTED_MESSAGE
from sturdis.model.bullmq.signature import signature_id
from sturdis.model.spec import Spec
from tests.support.answers import render_output, require_properties
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    MAILS,
    NAME,
    client,
    get_only_diagnosis,
    make_running_server,
    queue,
)

pytestmark = pytest.mark.pure

seeds = pytest.mark.parametrize("seed", range(10))


def simulate_worker(seed, *, failure_seconds, success_seconds, pause=0.0):
    """Return two minutes of a worker with one slot, in which every tenth attempt is retried."""
    rng = random.Random(seed)  # noqa: S311
    events = [HistoryEvent(number / 5, "waiting", f"new-{number}") for number in range(600)]
    retried = []
    age = 0.0
    for number in range(rng.randrange(10), 1000):
        is_failure = number % 10 == 0
        start = age + (failure_seconds if is_failure else success_seconds) * rng.uniform(0.9, 1.1)
        if start > 119:
            break
        events.append(HistoryEvent(start, "active", str(number)))
        events.append(HistoryEvent(age, "delayed" if is_failure else "completed", str(number)))
        if is_failure:
            retried.append(
                SampledJob(str(number), started=start, attempts=1, starts=1, error="timed out")
            )
        age = start + pause
    events.sort(key=lambda event: -event.age)
    return RecentQueueHistory(events, waiting=[SampledJob("new", added=100)], requeued=retried)


def diagnose_backlog(history):
    before = replace(HEALTHY_SAMPLE, counts={"waiting": 600, "active": 1})
    samples = queue(before, replace(before, next_jobs=("8",)), history=history, seconds=2)
    worker = client(NAME, command="evalsha", age=5000)
    return get_only_diagnosis(make_running_server(queues=samples, clients=[worker]))


@seeds
def test_busy_time_is_correct_wherever_events_were_trimmed(seed):
    history = simulate_worker(seed, failure_seconds=10, success_seconds=0.05)
    for first in range(100, len(history.events) - 10, 37):
        summary = summarize_attempts(replace(history, events=history.events[first:]))
        assert summary.sum_seconds(summary.attempts) == pytest.approx(summary.window)
        assert len({attempt.job for attempt in summary.attempts}) == len(summary.attempts)


@seeds
def test_blames_backlog_on_timeouts_that_use_most_worker_time(seed):
    finding = diagnose_backlog(simulate_worker(seed, failure_seconds=10, success_seconds=0.05))
    assert "timed out" in finding.seen
    assert "ttempts that fail take most" in finding.why
    assert "too few workers" not in finding.why


@seeds
def test_quick_failures_do_not_explain_the_backlog(seed):
    finding = diagnose_backlog(simulate_worker(seed, failure_seconds=0.1, success_seconds=1))
    assert "run more workers" in finding.do.lower()
    assert "Likely cause" not in finding.why
    assert "timed out" not in finding.seen


@seeds
def test_does_not_advise_more_workers_if_they_are_idle(seed):
    history = simulate_worker(seed, failure_seconds=0.1, success_seconds=0.1, pause=1)
    finding = diagnose_backlog(history)
    assert "none was active" in finding.seen
    assert "too few workers" not in finding.why


@seeds
def test_multi_step_job_is_not_counted_as_wasted_time(seed):
    history = simulate_worker(seed, failure_seconds=10, success_seconds=0.05)
    steps = [replace(job, error="", attempts=0) for job in history.requeued]
    finding = diagnose_backlog(replace(history, requeued=steps))
    assert "postponed" in finding.seen
    assert "run more workers" in finding.do.lower()
    assert "Likely cause" not in finding.why


@seeds
def test_failures_that_have_stopped_are_not_the_cause(seed):
    outage = simulate_worker(seed, failure_seconds=10, success_seconds=0.05)
    events = [event for event in outage.events if event.age > 20 or event.kind == "waiting"]
    for number in range(80):
        events.append(HistoryEvent((number + 1) / 4, "active", f"later-{number}"))
        events.append(HistoryEvent(number / 4, "completed", f"later-{number}"))
    finding = diagnose_backlog(replace(outage, events=sorted(events, key=lambda event: -event.age)))
    assert "very attempt has completed for" in finding.seen
    assert "ttempts that fail" not in finding.why


@seeds
def test_hung_jobs_that_hold_the_slots_explain_the_backlog(seed):
    history = simulate_worker(seed, failure_seconds=0.5, success_seconds=0.5)
    hung = [SampledJob(f"hung-{number}", started=50, lock=20) for number in range(4)]
    events = [*history.events, *(HistoryEvent(50, "active", job.id) for job in hung)]
    events.sort(key=lambda event: -event.age)
    finding = diagnose_backlog(replace(history, events=events, active=hung))
    assert "hung-0" in finding.seen
    assert "too few workers" not in finding.why


def test_attempt_outcome_is_ambiguous_without_job_hash():
    history = simulate_worker(1, failure_seconds=10, success_seconds=0.05)
    summary = summarize_attempts(replace(history, requeued=()))
    assert len(summary.select(AttemptOutcome.REQUEUED)) == len(history.requeued)


def diagnose(history, *rules, **activity):
    samples = queue(HEALTHY_SAMPLE, replace(HEALTHY_SAMPLE, next_jobs=("8",)), history=history)
    result = diagnose_server(Spec(expect=rules), make_running_server(queues=samples, **activity))
    require_properties(result)
    return result


def make_polling_history(starts, completed_starts):
    delayed = [SampledJob(str(job), started=1, due=1, starts=starts) for job in range(5)]
    completed = SampledJob("9", started=2, finished=1, attempts=1, starts=completed_starts)
    return RecentQueueHistory(delayed=delayed, completed=[completed])


@pytest.mark.parametrize(
    ("starts", "completed_starts", "rules", "is_stated", "statuses"),
    [
        (40, 1, (), True, ["looping"]),
        (40, 30, (), True, []),
        (40, 1, ("mails:polling=on-purpose",), False, []),
        (3, 1, (), False, []),
        (7, 8, (), False, []),
    ],
)
def test_jobs_that_never_finish_are_not_ok(starts, completed_starts, rules, is_stated, statuses):
    result = diagnose(make_polling_history(starts, completed_starts), *rules)
    assert any(f"{starts} times" in note for note in result.notes) == is_stated
    assert [concern.status for concern in result.concerns] == statuses
    assert not result.found


def test_processor_is_not_blamed_for_jobs_that_never_started():
    events = [
        HistoryEvent(age - offset, kind, f"job-{age}")
        for age in (900, 600, 300, 100)
        for offset, kind in ((0, "waiting"), (60, "stalled"))
    ]
    (finding,) = diagnose(RecentQueueHistory(events)).found
    assert "no worker started it" in finding.seen
    assert "event loop" not in finding.why


@pytest.mark.parametrize("started_count", [0, 1, 5])
def test_job_hashes_show_whether_bull_started_the_stalled_jobs(started_count):
    jobs = [
        SampledJob(
            str(number),
            started=90 if number < started_count else None,
            finished=10 + number,
            error="job stalled more than allowable limit",
        )
        for number in range(5)
    ]
    findings = {item.id: item for item in diagnose(RecentQueueHistory(failed=jobs)).found}
    assert ("lockDuration" in findings["jobs.stalling"].do) == (started_count > 0)


@pytest.mark.parametrize("count", [1, 50])
def test_does_not_advise_retrying_restored_jobs_whose_outcome_is_unknown(count):
    signature = signature_id(INTERRUPTED_MESSAGE)
    jobs = [
        SampledJob(str(number), finished=5, error=INTERRUPTED_MESSAGE, signature=signature)
        for number in range(count)
    ]
    sample = replace(HEALTHY_SAMPLE, counts={"failed": count})
    samples = queue(sample, history=RecentQueueHistory(failed=jobs))

    result = diagnose_server(Spec(), make_running_server(queues=samples))

    advice = "\n".join((*result.notes, *(finding.do for finding in result.found)))
    assert f"--state failed --signature {signature}" in advice
    assert "queues retry" not in advice


def test_skipped_queue_makes_the_result_unknown():
    result = diagnose(RecentQueueHistory(), check=KeyCheck(skipped=[MAILS]))
    assert result.exit_status == 3
    assert result.job_health == "unknown"
    assert "partly checked" in render_output(result).splitlines()[0]
