"""Diagnose backlogs, starved jobs and long-running jobs in queues that are not stuck."""

from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import MIN_BACKLOG_JOBS, QueueSamples, ServerActivity
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    format_ids,
    format_jobs_with_verb,
    queue_command,
)
from sturdis.health.doctor.rules.bottleneck import explain_bottleneck
from sturdis.health.doctor.rules.waiting import STUCK_JOBS_ADVICE
from sturdis.health.doctor.rules.workers import MIN_CLOCK_SKEW_SECONDS
from sturdis.model.bullmq.queues import count_unfinished
from sturdis.model.causes import Candidate, assess_causes, select_facts
from sturdis.model.commands import Commands
from sturdis.model.explanation import Explanation
from sturdis.model.replies import get_effective_memory_usage
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, make_step, mark_fallback
from sturdis.text.units import format_duration, format_precise_duration, make_printable, pluralize

MIN_BACKLOG_SECONDS = 15
"""Minimum drain time for waiting jobs to be considered a backlog."""

MAX_BURST_SECONDS = 60
"""Wait time below which a backlog may just be a harmless burst."""

SLOW_DRAIN_SECONDS = 3600
"""Drain time at which a shrinking backlog is reported as a finding instead of a note."""

INTERVAL_COUNT = 4
"""Number of intervals into which recent events are split. All but one must show growth, which
excludes a single burst."""

MIN_WINDOW_SECONDS = 2.0
"""Minimum time span for computing rates from events. Below this, the two samples are used instead.
"""


class ThroughputRates(NamedTuple):
    """Job arrival and fetch rates per second, over the last `seconds`."""

    arriving: float
    fetched: float
    seconds: float
    is_growing: bool


def compute_rates(queue: QueueSamples) -> ThroughputRates | None:
    """Compute a queue's rates from its events or its two samples. Return None if unknown."""
    history = queue.history or RecentQueueHistory()
    if history.events:
        # Exclude events from before the backlog, which would mask its growth.
        ages = [job.wait_seconds for job in (*history.waiting, *history.prioritized)]
        window = min(history.events[0].age, max([*ages, queue.seconds]))
        if window >= MIN_WINDOW_SECONDS:
            return _compute_event_rates(history, window)
    if not queue.seconds:
        return None
    before = queue.before
    after = queue.after
    delayed_growth = after.counts.get("delayed", 0) - before.counts.get("delayed", 0)
    waiting_growth = after.waiting - before.waiting
    arrivals = max(0, waiting_growth, after.counter - before.counter - delayed_growth)
    return ThroughputRates(
        arrivals / queue.seconds,
        (arrivals - waiting_growth) / queue.seconds,
        queue.seconds,
        waiting_growth > 1,
    )


def _compute_event_rates(history: RecentQueueHistory, window: float) -> ThroughputRates:
    arrivals, fetches = (
        _count_per_interval(history.filter_events(kind), window) for kind in ("waiting", "active")
    )
    arrival_rate = median(arrivals) * INTERVAL_COUNT / window
    fetch_rate = sum(fetches) / window
    growing_intervals = sum(count > fetch_rate * window / INTERVAL_COUNT for count in arrivals)
    return ThroughputRates(
        arrival_rate, fetch_rate, window, growing_intervals >= INTERVAL_COUNT - 1
    )


def _count_per_interval(events: Sequence[HistoryEvent], window: float) -> list[int]:
    """Return the number of events in each slice of the last `window` seconds."""
    counts = [0] * INTERVAL_COUNT
    for event in events:
        if event.age <= window:
            counts[min(INTERVAL_COUNT - 1, max(0, int(INTERVAL_COUNT * event.age / window)))] += 1
    return counts


def diagnose_backlog(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note | None:
    """Return a diagnosis for a growing or persistent backlog, or a note if it is draining."""
    waiting = queue.after.waiting
    throughput = compute_rates(queue)
    if queue.history and queue.history.limits.deferred >= MIN_BACKLOG_JOBS:
        return _diagnose_limiter_backlog(queue, queue.history)
    is_long = not queue.after.is_paused and waiting >= MIN_BACKLOG_JOBS
    if (
        not (is_long and throughput and throughput.fetched)
        or waiting / throughput.fetched < MIN_BACKLOG_SECONDS
    ):
        # The set of limited jobs can outlive the jobs.
        if queue.history and queue.history.limits.deferred and queue.history.delayed:
            return _diagnose_limiter_backlog(queue, queue.history)
        return None
    bottleneck = explain_bottleneck(
        queue, activity, throughput.seconds, throughput.arriving
    ).revise(subject=queue.name, summary=f"{format_jobs_with_verb(waiting)} waiting")
    rates = (
        f"in the last {format_duration(throughput.seconds)}, jobs arrived at "
        f"{_format_rate(throughput.arriving)} and were picked up at "
        f"{_format_rate(throughput.fetched)}"
    )
    history = queue.history or RecentQueueHistory()
    waits = [job.wait_seconds for job in history.waiting or history.prioritized]
    oldest = max(waits, default=None)
    was_burst = (oldest or 0) < MAX_BURST_SECONDS and waiting <= queue.before.waiting
    drain_rate = throughput.fetched - throughput.arriving
    if throughput.is_growing and not was_burst:
        severity, title = Severity.SERIOUS, "the backlog is growing"
        is_note = max(oldest or 0, waiting / throughput.fetched) < MAX_BURST_SECONDS
        outlook = [
            f"a new job will wait about {format_duration(waiting / throughput.fetched)}",
            "this may be only a short burst"
            if is_note
            else _format_memory_forecast(queue, activity, -drain_rate),
        ]
    else:
        severity, title = Severity.MINOR, "the backlog is shrinking slowly"
        is_note = drain_rate <= 0 or waiting / drain_rate < SLOW_DRAIN_SECONDS or queue.may_be_hung
        outlook = [
            f"the backlog will clear in about {format_duration(waiting / drain_rate)}"
            if drain_rate > 0
            else "the backlog is not shrinking"
        ]
    explanation = bottleneck.revise(evidence=(rates, *outlook, *bottleneck.evidence))
    if is_note:
        return Note("backlog", explanation.revise(steps=()))
    show = queue_command(commands, "show", queue.queue)
    diagnosis = Diagnosis.create(
        id="queue.backlog", severity=severity, title=title, since=age_to_timestamp(activity, oldest)
    )
    return diagnosis.with_explanation(explanation).extend(
        steps=make_step("check whether the backlog is shrinking", show)
    )


def _diagnose_limiter_backlog(queue: QueueSamples, history: RecentQueueHistory) -> Diagnosis | Note:
    last = max((job.due or 0 for job in history.delayed), default=0)
    added = queue.after.counter - queue.before.counter
    is_growing = added > 0 and count_unfinished(queue.after.counts) > count_unfinished(
        queue.before.counts
    )
    advice = "increase the limiter's max option, or add fewer jobs. Adding workers will not help"
    explanation = Explanation().revise(
        subject=queue.name,
        summary=f"the rate limiter has moved {pluralize(history.limits.deferred, 'job')} to the "
        "delayed state",
        evidence=(
            f"the last delayed job is due in {format_duration(last)}",
            "" if added else "no job was added while Sturdis sampled the queue",
        ),
        impact="The limiter delays each job that exceeds the rate individually, so a large batch "
        "also keeps the server's CPU busy until every job has been moved.",
        steps=advice,
    )
    is_small = history.limits.deferred < MIN_BACKLOG_JOBS
    if is_growing and not is_small and last >= MAX_BURST_SECONDS:
        impact = f"Jobs arrive faster than the limiter allows. {explanation.impact}"
        return Diagnosis.create(
            id="queue.backlog", severity=Severity.SERIOUS, title="the backlog is growing"
        ).with_explanation(explanation.revise(impact=impact))
    if is_small or last < SLOW_DRAIN_SECONDS:
        return Note(
            "limiter_backlog", explanation.revise(steps=f"if the rate is too low, {advice}")
        )
    return Diagnosis.create(
        id="queue.backlog",
        severity=Severity.MINOR,
        title="the backlog is shrinking slowly",
        now=True,
    ).with_explanation(explanation)


def _format_rate(per_second: float) -> str:
    units = ((1, "/s"), (60, "/min"), (3600, "/h"))
    factor, unit = next((scale for scale in units if per_second * scale[0] >= 1), units[-1])
    jobs = per_second * factor
    return f"{round(jobs, 1 if jobs < 10 else None):g}{unit}" if per_second else "0/s"  # noqa: PLR2004


def _format_memory_forecast(queue: QueueSamples, activity: ServerActivity, growth: float) -> str:
    shares = activity.memory if isinstance(activity.memory, Sequence) else ()
    queue_shares = [
        share
        for share in shares
        if share.queue == queue.queue and share.kind in ("waiting", "prioritized")
    ]
    size = sum(share.size for share in queue_shares)
    jobs = sum(share.count for share in queue_shares)
    free_bytes = activity.get_info_number("maxmemory") - get_effective_memory_usage(activity.after)
    if free_bytes <= 0 or not (size and jobs) or growth <= 0:
        return ""
    return (
        "at this rate, the server will reach maxmemory in "
        f"{format_duration(free_bytes * jobs / size / growth)}"
    )


# A job is starved once it has waited `MIN_STARVED_SECONDS`, and `STARVATION_FACTOR` times the
# median wait of recently fetched jobs.
MIN_STARVED_SECONDS = 60
STARVATION_FACTOR = 10


def diagnose_starved_jobs(
    queue: QueueSamples, commands: Commands, activity: ServerActivity | None = None
) -> Iterator[Diagnosis]:
    """Yield a diagnosis if prioritized jobs are being starved by newer jobs."""
    history = queue.history
    if history is None or queue.after.is_paused or not history.prioritized:
        return
    last = history.prioritized[-1]
    fetch_events = [
        event for event in history.filter_events("active") if event.age < MIN_STARVED_SECONDS
    ]
    enqueue_ages = {event.job: event.age for event in history.filter_events("waiting")}
    requeue_ages = (
        event.age
        for event in history.filter_events("waiting")
        if event.job == last.id and event.detail
    )
    waits = [
        enqueue_ages[event.job] - event.age for event in fetch_events if event.job in enqueue_ages
    ]
    wait_seconds = min((last.wait_seconds, *requeue_ages))
    if len(waits) < STARVATION_FACTOR or wait_seconds < max(
        MIN_STARVED_SECONDS, STARVATION_FACTOR * median(waits)
    ):
        return
    count = queue.after.counts.get("prioritized", 0)
    yield Diagnosis.create(
        id="jobs.starved",
        severity=Severity.SERIOUS,
        title="prioritized jobs are being starved by newer jobs",
        subject=queue.name,
        summary=f"{pluralize(count, 'prioritized job is', 'prioritized jobs are')} waiting",
        evidence=[
            f"job {make_printable(last.id)} has waited {format_duration(wait_seconds)}",
            (
                "jobs that were picked up recently waited only about "
                f"{format_precise_duration(max(0, median(waits)))}"
            ),
        ],
        impact="Jobs without a priority run before all prioritized jobs. Among prioritized jobs, "
        "lower numbers run first. A job is picked up only when no job with a higher priority "
        "is waiting.",
        steps=(
            ("give every job in the queue a priority, or move these jobs to a separate queue"),
            make_step(
                "list the prioritized jobs",
                queue_command(commands, "find", queue.queue, "--state", "prioritized"),
            ),
        ),
        since=age_to_timestamp(activity, wait_seconds) if activity else None,
    )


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
    candidates = (
        Candidate("the processor is waiting for a response that never arrives"),
        Candidate("the processor never calls done()", ruled_out_by=("bullmq",)),
        Candidate("this type of job normally takes longer"),
    )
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
        causes=assess_causes(candidates, select_facts(bullmq=not queue.after.is_bull), None).causes,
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
