"""Findings about a queue's rates. Each is a predicate on the profile, and none hides another."""

import math
from collections.abc import Iterable, Iterator, Sequence
from statistics import median
from typing import NamedTuple

from sturdis.health.doctor.attempts import JobAttempt
from sturdis.health.doctor.compare import NAME, JobGroup, compare
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import MAX_BURST_SECONDS, QueueSamples, ServerActivity
from sturdis.health.doctor.history import DAY, HOUR, MIN_PATTERN_JOBS
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.profile import COMPLETED, FAILED, RETRIED, QueueProfile
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    join_sentences,
    mark_resolved,
    queue_command,
)
from sturdis.health.doctor.rules.queues import outcomes, worker_time
from sturdis.model.bullmq.applications import RESULT_ADVICE, RESULT_ERROR
from sturdis.model.bullmq.failures import group_failures
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.units import format_duration, format_precise_duration, make_printable, pluralize

CRITICAL_FAILURE_PERCENT = 50

# The rate and count that make `jobs.failing` serious, if a job failed within an hour.
SERIOUS_FAILURE_PERCENT = 20
MIN_SERIOUS_FAILURES = 10

RECENT_JOBS = 50

# An outage counts once this many of the last jobs have failed, whatever the rate before it.
LATEST_JOBS = 10
MIN_LATEST_FAILURES = 8

LATEST_ATTEMPTS = 20
"""Retries count as an outage if at most one of this many attempts completed."""

EXCESSIVE_ATTEMPTS = 10
"""Number of failed attempts after which retrying a job is unlikely to help."""

STARVATION_FACTOR = 10
"""A starved job has waited this many times as long as others, and this many have overtaken it."""


class FailureRate(NamedTuple):
    """The failures among some of the last jobs, newest first."""

    failures: Sequence[JobAttempt]
    finished: int
    later_completions: int

    @classmethod
    def from_outcomes(cls, finished: Sequence[JobAttempt]) -> "FailureRate":
        """Count the failures among jobs that are sorted newest first."""
        failures = [attempt for attempt in finished if attempt.outcome == FAILED]
        return cls(failures, len(finished), finished.index(failures[0]) if failures else 0)

    @property
    def age(self) -> float:
        """The seconds since the last failure."""
        return max(0, self.failures[0].ended)

    @property
    def is_critical(self) -> bool:
        """Whether at least half of the jobs failed."""
        is_frequent = 100 * len(self.failures) >= CRITICAL_FAILURE_PERCENT * self.finished
        return is_frequent and len(self.failures) >= MIN_PATTERN_JOBS

    @property
    def is_over(self) -> bool:
        """Whether enough jobs have completed since the last failure to rule out chance."""
        # If one job in five fails, ten successes in a row are common.
        expected = worker_time.MIN_MISSING_FAILURES * self.finished / len(self.failures)
        return self.later_completions >= max(outcomes.MIN_RECOVERY_COMPLETIONS, expected)


def is_serious_rate(failed: float, finished: float, age: float) -> bool:
    """Return whether so many failures are a problem, if the last one was `age` seconds ago."""
    is_frequent = 100 * failed >= SERIOUS_FAILURE_PERCENT * finished
    return is_frequent and failed >= MIN_SERIOUS_FAILURES and age < HOUR


def measure_failures(profile: QueueProfile, jobs: int = RECENT_JOBS) -> FailureRate | None:
    """Return the failure rate of the last jobs, or None if it is unknown, zero or outdated."""
    rate = FailureRate.from_outcomes(profile.finished[:jobs])
    return rate if rate.failures and rate.age <= outcomes.MAX_FAILURE_AGE_SECONDS else None


def _find_high_rate(profile: QueueProfile, *, counts_serious: bool) -> FailureRate | None:
    """Return the most severe rate of the window, the recent jobs and the very last ones."""
    window_jobs = sum(attempt.outcome != RETRIED for attempt in profile.recent)
    recent, latest = measure_failures(profile), measure_failures(profile, LATEST_JOBS)
    rates = [measure_failures(profile, window_jobs)] if window_jobs > RECENT_JOBS else []
    rates += (recent, latest if latest and len(latest.failures) >= MIN_LATEST_FAILURES else None)
    current = [rate for rate in rates if rate and not rate.is_over]
    high_rates = [rate for rate in current if rate.is_critical]
    if counts_serious:
        high_rates += (r for r in current if is_serious_rate(len(r.failures), r.finished, r.age))
    return next(iter(high_rates), recent if recent and recent.is_critical else None)


def diagnose_failing(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | Note]:
    """Yield a finding if many jobs fail, or a note if all jobs of one name do."""
    # `watch` compares lower failure rates with the queue's baseline instead.
    rate = _find_high_rate(queue.profile, counts_serious=not activity.repeats)
    if rate is None:
        yield from _report_failing_names(queue)
        return
    if outcomes.are_reported_as_library_failures(queue, rate.failures[:LATEST_JOBS]):
        return
    count = len(rate.failures)
    swallowed = sum(failure.error == RESULT_ERROR for failure in rate.failures)
    finding = Diagnosis.create(
        id="jobs.failing",
        severity=Severity.CRITICAL if rate.is_critical else Severity.SERIOUS,
        title="most jobs are failing" if 2 * count > rate.finished else "many jobs are failing",
        subject=queue.name,
        since=age_to_timestamp(activity, rate.failures[-1].ended),
    )
    if 2 * swallowed > count:
        finding = finding.revise(
            summary=f"{swallowed:,} of the last {rate.finished:,} jobs completed with a result "
            "that means failure",
            evidence=[f"the latest was {format_duration(rate.age)} ago"],
            steps=("look for the errors in the workers' logs", RESULT_ADVICE),
        )
    else:
        ids = {failure.job for failure in rate.failures}
        failures = outcomes.get_recent_failures(queue)
        groups = group_failures([job for job in failures if job.job in ids] or failures)
        error = groups[0].reason if groups else rate.failures[0].error
        errors = outcomes.describe_errors(queue, groups, rate.age, commands)
        completions = outcomes.describe_later_completions(queue, rate.age)
        finding = finding.revise(
            summary=join_sentences(
                f"{count:,} of the last {rate.finished:,} jobs failed after all attempts",
                f"most frequent error: {make_printable(error)}" if error else "",
            ),
            evidence=[f"the latest failure was {format_duration(rate.age)} ago, and {completions}"],
            listing=errors.listing,
            impact="A job that has used all its attempts is not retried automatically.",
            steps=(outcomes.FIX_CAUSE_ADVICE, errors.steps),
        )
    finding = finding.extend(evidence=_compare_with_completed(queue, "failed", rate.failures))
    yield mark_resolved(finding, outcomes.RECOVERED_MESSAGE) if rate.is_over else finding


def _report_failing_names(queue: QueueSamples) -> Iterator[Note]:
    finished = [attempt for attempt in queue.profile.recent if attempt.outcome != RETRIED]
    streaks: dict[str, list[JobAttempt]] = {}
    completed_names = set()
    for attempt in finished:
        if attempt.outcome == COMPLETED:
            if not attempt.name:  # it may have had any name
                break
            completed_names.add(attempt.name)
        elif attempt.name and attempt.name not in completed_names:
            streaks.setdefault(attempt.name, []).append(attempt)
    for name, failures in streaks.items():
        if len(failures) >= MIN_LATEST_FAILURES:
            yield Note.create(
                "failing_name",
                subject=queue.name,
                summary=f"the last {len(failures):,} jobs named {make_printable(name)} all failed",
            )


def _build_group(queue: QueueSamples, label: str, jobs: Iterable[tuple[str, str]]) -> JobGroup:
    traits = ((job, queue.traits.get(job) or ({NAME: name} if name else {})) for job, name in jobs)
    return JobGroup(label, {job: job_traits for job, job_traits in traits if job_traits})


def _compare_with_completed(
    queue: QueueSamples, label: str, attempts: Sequence[JobAttempt]
) -> list[str]:
    if queue.long_history is None:
        return []
    ended = queue.profile.outcomes or ()
    completed = [attempt for attempt in ended if attempt.outcome == COMPLETED]
    ids = {attempt.job for attempt in completed}
    group = _build_group(queue, label, ((a.job, a.name) for a in attempts if a.job not in ids))
    rest = _build_group(queue, "completed", ((a.job, a.name) for a in completed))
    lines = compare(group, rest)
    # Whatever drifts with time also separates the jobs in an outage from the jobs before it.
    streak = ended.index(completed[0]) if completed else 0
    if lines and streak >= len(attempts):
        start = f"the failures began {format_duration(ended[streak - 1].ended)} ago"
        return [f"{start}, so a difference may only have appeared at the same time", *lines]
    return lines


def diagnose_retrying(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    """Yield a finding if hardly any attempt completes, or if one job is retried without end."""
    history, profile = queue.best_history, queue.profile
    jobs = [job for job in history.pending if job.awaits_retry]
    jobs = [job for job in jobs if job.error != outcomes.STALLED_ERROR and not job.has_lock_error]
    if not jobs:
        return
    worst = max(jobs, key=lambda job: (job.attempts, job.due or 0))
    oldest = max(job.started or 0 for job in jobs)
    latest = (profile.outcomes or ())[:LATEST_ATTEMPTS]
    completions = sum(a.outcome == COMPLETED and a.ended < oldest + 60 for a in latest)
    all_fail = len(jobs) >= MIN_PATTERN_JOBS and completions <= len(latest) // LATEST_ATTEMPTS
    if profile.outcomes is None:  # without a rate, only a streak counts
        last_completion = min(history.completions, default=math.inf)
        all_fail = sum((job.started or 0) < last_completion for job in jobs) >= MIN_LATEST_FAILURES
    if not all_fail and worst.attempts < EXCESSIVE_ATTEMPTS and (worst.due or 0) < DAY:
        return
    summary = (
        f"{len(jobs)} of {pluralize(len(history.pending), 'sampled unfinished job')} "
        f"failed at least once. Job {make_printable(worst.id)} failed "
        f"{pluralize(worst.attempts, 'time')}"
    )
    if worst.due is not None and worst.due > 0:
        summary += f", and its next attempt is in {format_duration(worst.due)}"
    retries = [attempt for attempt in profile.outcomes or () if attempt.outcome == RETRIED]
    evidence = _compare_with_completed(queue, "retried", retries)
    if profile.pauses:
        pause = format_precise_duration(median(profile.pauses))
        backoff = "a" if "backoff" in worst.options else "no"
        evidence.append(f"attempts are about {pause} apart, and that job has {backoff} backoff")
    show = queue_command(commands, "show", queue.queue, worst.id)
    promote = outcomes.format_promote_advice(queue, commands, worst.signature)
    yield Diagnosis.create(
        id="jobs.retrying",
        severity=Severity.SERIOUS if all_fail else Severity.MINOR,
        title="jobs keep failing and being retried",
        subject=queue.name,
        summary=f"{summary}: {make_printable(worst.error)}",
        evidence=evidence,
        impact="Until a job has used all its attempts, it counts as delayed or waiting, not as "
        "failed. An exponential backoff doubles the delay after each attempt.",
        steps=(
            make_step("inspect the job, and fix the cause of its error", show),
            "" if worst.due is None else promote,
        ),
        since=age_to_timestamp(activity, oldest or None),
        now=True,
    )


def diagnose_starved(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    """Yield a finding if newer jobs keep overtaking prioritized ones."""
    history, profile = queue.best_history, queue.profile
    starts = sum(event.age < MAX_BURST_SECONDS for event in history.filter_events("active"))
    recent_waits = profile.waits[:starts]
    if queue.after.is_paused or len(recent_waits) < STARVATION_FACTOR:
        return
    usual_wait, waits = median(recent_waits), history.waits
    limit = max(MAX_BURST_SECONDS, STARVATION_FACTOR * usual_wait)
    if not (jobs := [job for job in history.prioritized if waits[job.id] >= limit]):
        return
    oldest = max(jobs, key=lambda job: waits[job.id])
    group = _build_group(queue, "starved", ((job.id, job.name) for job in jobs))
    rest = _build_group(queue, "newer", ((a.job, a.name) for a in profile.finished[:starts]))
    count, usual = queue.after.counts.get("prioritized", 0), format_precise_duration(usual_wait)
    find = queue_command(commands, "find", queue.queue, "--state", "prioritized")
    yield Diagnosis.create(
        id="jobs.starved",
        severity=Severity.SERIOUS,
        title="prioritized jobs are being starved by newer jobs",
        subject=queue.name,
        summary=f"{pluralize(count, 'prioritized job is', 'prioritized jobs are')} waiting",
        evidence=[
            f"job {make_printable(oldest.id)} has waited {format_duration(waits[oldest.id])}",
            f"jobs that were picked up recently waited only about {usual}",
            *(compare(group, rest) if queue.long_history else ()),
        ],
        impact="Jobs without a priority run before all prioritized jobs. Among prioritized jobs, "
        "lower numbers run first. A job is picked up only when no job with a higher priority "
        "is waiting.",
        steps=(
            "give every job in the queue a priority, or move these jobs to a separate queue",
            make_step("list the prioritized jobs", find),
        ),
        since=age_to_timestamp(activity, waits[oldest.id]),
    )


def compare_kept_jobs(activity: ServerActivity) -> Iterator[str]:
    """Yield how the completed jobs of the largest queue differ from those that it removes."""
    queues = [queue for queue in activity.visible_queues if queue.history]
    queue = max(queues, key=lambda queue: queue.after.counts.get("completed", 0), default=None)
    if queue is None or activity.repeats or not (kept := queue.best_history.completed):
        return
    ids, reach = {job.id for job in kept}, kept[-1].finished or 0
    completed = (a for a in queue.profile.finished if a.outcome == COMPLETED and a.ended < reach)
    group = JobGroup("kept", {job.id: {NAME: job.name} for job in kept})
    rest = JobGroup(
        "removed", {a.job: {NAME: a.name} for a in completed if a.name and a.job not in ids}
    )
    yield from (f"in {queue.name}, {line}" for line in compare(group, rest))
