"""Diagnose active jobs that run much longer than is usual for their queue."""

from collections.abc import Iterator

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import RecentQueueHistory
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import age_to_timestamp, format_ids, queue_command
from sturdis.health.doctor.rules.clients.waiting import STUCK_JOBS_ADVICE
from sturdis.health.doctor.rules.clients.workers import MIN_CLOCK_SKEW_SECONDS
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, make_step, mark_fallback
from sturdis.text.units import format_duration, format_precise_duration, pluralize

# An active job is reported once it has run for `MIN_LONG_JOB_SECONDS` and `LONG_JOB_FACTOR` times
# longer than any recent job. This requires at least `MIN_DURATION_SAMPLES` recent jobs.
MIN_LONG_JOB_SECONDS = 60
LONG_JOB_FACTOR = 10
MIN_DURATION_SAMPLES = 3

LONG_JOB_NOTE_SECONDS = 3600
"""Run time at which an active job triggers a note when there is too little duration data for
comparison."""


def diagnose_long_running_jobs(
    queue: QueueSamples, commands: Commands, activity: ServerActivity | None = None
) -> Iterator[Diagnosis | Note]:
    """Yield a diagnosis for locked jobs that have run far longer than is usual for their queue."""
    history = queue.history
    if history is None:
        return
    ages = _get_run_times(history)
    durations = history.durations
    if len(durations) < MIN_DURATION_SAMPLES:
        if (oldest := max(ages.values(), default=0)) >= LONG_JOB_NOTE_SECONDS:
            yield Note.create(
                "long_job",
                subject=queue.name,
                summary=f"the oldest active job has been running for {format_duration(oldest)}",
            )
        return
    threshold = max(MIN_LONG_JOB_SECONDS, LONG_JOB_FACTOR * max(durations))
    if not (long_jobs := {job: age for job, age in ages.items() if age >= threshold}):
        return
    show = queue_command(commands, "show", queue.queue, max(long_jobs, key=long_jobs.__getitem__))
    finding = Diagnosis.create(
        id="jobs.overlong",
        severity=Severity.SERIOUS if queue.is_stuck else Severity.MINOR,
        title="active jobs are running much longer than usual",
        subject=queue.name,
        summary=f"{len(long_jobs)} of "
        f"{pluralize(queue.after.counts.get('active', 0), 'active job')} "
        f"({format_ids(long_jobs)}) {'has' if len(long_jobs) == 1 else 'have'} been "
        f"running for up to {format_duration(max(long_jobs.values()))}",
        evidence=[
            (
                f"the last {len(durations)} completed jobs took at most "
                f"{format_precise_duration(max(durations))}"
            )
        ],
        impact="Jobs have no timeout by default. A job keeps its lock and its worker slot "
        "until the processor returns.",
        causes=UNCONFIRMED,
        steps=(make_step("inspect the oldest job", show), STUCK_JOBS_ADVICE),
        since=age_to_timestamp(activity, max(long_jobs.values())) if activity else None,
    )
    long_names = {job.name for job in history.active if job.id in long_jobs}
    usual_names = _list_completed_names(history)
    if usual_names and long_names.isdisjoint(usual_names):
        finding = _qualify_for_other_job_type(finding, queue, show)
    yield finding


def _get_run_times(history: RecentQueueHistory) -> dict[str, float]:
    """Return the seconds for which each locked job has run, if that is known."""
    ages = {job.id: job.started for job in history.active if job.started and job.lock is not None}
    if abs(history.checked or 0) <= MIN_CLOCK_SKEW_SECONDS:
        return ages
    # Either a worker's clock is off, or stalledInterval is long. Events use the server's clock.
    starts = {event.job: event.age for event in history.filter_events("active")}
    return {job: min(age, starts[job]) for job, age in ages.items() if job in starts}


def _list_completed_names(history: RecentQueueHistory) -> set[str]:
    completed = {event.job for event in history.filter_events("completed")}
    names = {event.name for event in history.filter_events("added") if event.job in completed}
    return names.union(job.name for job in history.completed) - {""}


def _qualify_for_other_job_type(finding: Diagnosis, queue: QueueSamples, show: str) -> Diagnosis:
    """Advise against a restart at first, since nothing shows how long such a job should take."""
    check = make_step(
        "check whether the oldest job is still making progress. If it is, do not restart its "
        "worker, because the job would run again or fail",
        show,
    )
    add_worker = make_step(
        "to process the waiting jobs in the meantime, start another worker",
        effect=Effect.ADDS_WORKERS,
    )
    is_blocking = queue.is_stuck and not queue.is_at_concurrency
    return finding.extend(
        evidence=["those jobs had other names, so this duration may be normal"]
    ).revise(steps=(check, add_worker if is_blocking else None, mark_fallback(STUCK_JOBS_ADVICE)))
