"""Diagnose backlogs, starved jobs and long-running jobs in queues that are not stuck."""

from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import BACKLOG_JOBS, QueueSamples, ServerActivity
from sturdis.health.doctor.history import Event, History
from sturdis.health.doctor.rules.advice import jobs_are, possible, queue_task, since, some
from sturdis.health.doctor.rules.waiting import RESTART, limit_option
from sturdis.health.doctor.rules.workers import CLOCK_SECONDS
from sturdis.model.bullmq.queues import unfinished
from sturdis.model.commands import Commands
from sturdis.model.replies import counted_memory
from sturdis.model.report import Severity
from sturdis.text.units import counted, lasting, lasting_precisely, printable

BACKLOG_SECONDS = 15
"""Waiting jobs are a backlog only if fetching them all takes at least this long."""

BURST_SECONDS = 60
"""A backlog whose jobs wait less than this may be a harmless burst."""

DRAIN_SECONDS = 3600
"""A shrinking backlog is a finding instead of a note if it needs this long to drain."""

SLICES = 4
"""Number of intervals into which recent events are split. All but one must show growth, which
excludes a single burst."""

SHORTEST_WINDOW = 2.0
"""If the events span fewer seconds, rates come from the two samples instead."""

NEWEST_RUNS = 9
"""Number of recently completed jobs from which the median duration is taken."""


class Rates(NamedTuple):
    """Job arrival and fetch rates per second, over the last `seconds`."""

    arriving: float
    fetched: float
    seconds: float
    is_growing: bool


def rates(queue: QueueSamples) -> Rates | None:
    """Compute a queue's rates from its events or its two samples. Return None if unknown."""
    history = queue.history or History()
    if history.events:
        # Exclude events from before the backlog, which would mask its growth.
        ages = [job.wait_seconds for job in (*history.waiting, *history.prioritized)]
        window = min(history.events[0].age, max([*ages, queue.seconds]))
        if window >= SHORTEST_WINDOW:
            return _of_events(history, window)
    if not queue.seconds:
        return None
    before, after = queue.before, queue.after
    delayed_growth = after.counts.get("delayed", 0) - before.counts.get("delayed", 0)
    waiting_growth = after.waiting - before.waiting
    arrivals = max(0, waiting_growth, after.counter - before.counter - delayed_growth)
    return Rates(
        arrivals / queue.seconds,
        (arrivals - waiting_growth) / queue.seconds,
        queue.seconds,
        waiting_growth > 1,
    )


def _of_events(history: History, window: float) -> Rates:
    arrivals, fetches = (
        _sliced(history.filter_events(kind), window) for kind in ("waiting", "active")
    )
    arrival_rate, fetch_rate = median(arrivals) * SLICES / window, sum(fetches) / window
    growing_intervals = sum(count > fetch_rate * window / SLICES for count in arrivals)
    return Rates(arrival_rate, fetch_rate, window, growing_intervals >= SLICES - 1)


def _sliced(events: Sequence[Event], window: float) -> list[int]:
    """Return the number of events in each slice of the last `window` seconds."""
    counts = [0] * SLICES
    for event in events:
        if event.age <= window:
            counts[min(SLICES - 1, max(0, int(SLICES * event.age / window)))] += 1
    return counts


def backlog(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | str | None:
    """Return a diagnosis for a growing or persistent backlog, or a note if it is draining."""
    waiting, throughput = queue.after.waiting, rates(queue)
    if queue.history and queue.history.limits.deferred >= BACKLOG_JOBS:
        return _deferred(queue, queue.history)
    is_long = not queue.after.is_paused and waiting >= BACKLOG_JOBS
    if (
        not (is_long and throughput and throughput.fetched)
        or waiting / throughput.fetched < BACKLOG_SECONDS
    ):
        return None
    cause, advice = _cause(queue, activity, throughput)
    evidence = (
        f"{queue.name}: {jobs_are(waiting)} waiting. In the last {lasting(throughput.seconds)}, "
        f"jobs arrived at {_rate(throughput.arriving)} and were picked up at "
        f"{_rate(throughput.fetched)}"
    )
    show = queue_task(commands, "show", queue.queue)
    full_advice = f"{advice}\nCheck whether the backlog is shrinking:\n  {show}"
    history = queue.history or History()
    waits = [job.wait_seconds for job in history.waiting or history.prioritized]
    oldest = max(waits, default=None)
    was_burst = (oldest or 0) < BURST_SECONDS and waiting <= queue.before.waiting
    started_at = since(activity, oldest)
    if throughput.is_growing and not was_burst:
        evidence += f". A new job will wait about {lasting(waiting / throughput.fetched)}"
        if max(oldest or 0, waiting / throughput.fetched) < BURST_SECONDS:
            return f"{evidence}. This may be only a short burst.\n{cause}"
        evidence += _until_full(queue, activity, throughput.arriving - throughput.fetched)
        what = "the backlog is growing"
        return Diagnosis(
            id="queue.backlog",
            severity=Severity.SERIOUS,
            what=what,
            seen=evidence,
            why=cause,
            do=full_advice,
            since=started_at,
        )
    drain_rate = throughput.fetched - throughput.arriving
    evidence += (
        f". The backlog will clear in about {lasting(waiting / drain_rate)}"
        if drain_rate > 0
        else ". The backlog is not shrinking"
    )
    if drain_rate <= 0 or waiting / drain_rate < DRAIN_SECONDS or queue.may_be_hung:
        return f"{evidence}.\n{cause}"
    what = "the backlog is shrinking slowly"
    return Diagnosis(
        id="queue.backlog",
        severity=Severity.MINOR,
        what=what,
        seen=evidence,
        why=cause,
        do=full_advice,
        since=started_at,
    )


def _deferred(queue: QueueSamples, history: History) -> Diagnosis | str:
    last = max((job.due or 0 for job in history.delayed), default=0)
    evidence = (
        f"{queue.name}: the rate limiter has moved {counted(history.limits.deferred, 'job')} to "
        f"the delayed state. The last delayed job is due in {lasting(last)}"
    )
    added = queue.after.counter - queue.before.counter
    is_growing = added > 0 and unfinished(queue.after.counts) > unfinished(queue.before.counts)
    if not added:
        evidence += ". No job was added while Sturdis sampled the queue"
    advice = "increase the limiter's max option, or add fewer jobs. Adding workers will not help"
    why = (
        "The limiter delays each job that exceeds the rate individually, so a large batch also "
        "keeps the server's CPU busy until every job has been moved."
    )
    if is_growing and last >= BURST_SECONDS:
        why = f"Jobs arrive faster than the limiter allows. {why}"
        return Diagnosis(
            id="queue.backlog",
            severity=Severity.SERIOUS,
            what="the backlog is growing",
            seen=evidence,
            why=why,
            do=advice,
        )
    if last < DRAIN_SECONDS:
        return f"{evidence}. {why} If the rate is too low, {advice}"
    return Diagnosis(
        id="queue.backlog",
        severity=Severity.MINOR,
        what="the backlog is shrinking slowly",
        seen=evidence,
        why=why,
        do=advice,
        now=True,
    )


def _rate(per_second: float) -> str:
    units = ((1, "/s"), (60, "/min"), (3600, "/h"))
    factor, unit = next((scale for scale in units if per_second * scale[0] >= 1), units[-1])
    jobs = per_second * factor
    return f"{round(jobs, 1 if jobs < 10 else None):g}{unit}" if per_second else "0/s"  # noqa: PLR2004


def _cause(queue: QueueSamples, activity: ServerActivity, throughput: Rates) -> tuple[str, str]:
    """Return a description of the throughput bottleneck and advice for fixing it."""
    history, samples = queue.history or History(), (queue.before, queue.after)
    limits, active = history.limits, [sample.counts.get("active", 0) for sample in samples]
    more_workers = "run more workers, or increase their concurrency"
    raise_limit = f"increase the rate limit (set with {limit_option(queue)})"
    has_limiter = limits.used > 0 or any(sample.is_limited for sample in samples)
    # If workers were the bottleneck, they would never be idle.
    was_idle = any(sample.is_limited and not sample.counts.get("active") for sample in samples)
    if limits.is_reached or was_idle:
        limit = (
            f" of {counted(limits.rate[0], 'job')} per {limits.rate[1]:g}s" if limits.rate else ""
        )
        return (
            (
                f"The queue's rate limit{limit} is the bottleneck. Workers are idle while the "
                "limit is in effect."
            ),
            f"{raise_limit}, or add fewer jobs. Adding workers will not help",
        )
    if queue.is_at_concurrency:
        return (
            f"The queue has reached its global concurrency limit of {limits.concurrency}.",
            "increase the limit with queue.setGlobalConcurrency(). Adding workers will not help",
        )
    capacity = _capacity(history, max(active), len(activity.get_workers(queue.queue)), throughput)
    if has_limiter:
        causes = possible(("the queue has reached its rate limit", "there are too few workers"))
        return (
            f"{capacity}\n{causes}",
            (
                "compare the queue's rate limit with the rate at which jobs are picked up\n"
                f"If they are about equal, {raise_limit}\nOtherwise, {more_workers}"
            ),
        )
    return f"There are too few workers, or they are too slow. {capacity}", more_workers


def _capacity(history: History, active: int, workers: int, throughput: Rates) -> str:
    text = f"{jobs_are(active)} active" + (f" on {counted(workers, 'worker')}." if workers else ".")
    # Ignore jobs from before the backlog, since a slowdown is often its cause.
    window = max(throughput.seconds, BURST_SECONDS)
    if durations := [run.seconds for run in history.runs[:NEWEST_RUNS] if run.age <= window]:
        median_duration = median(durations)
        text += f" A typical job takes {lasting_precisely(median_duration)}"
        required_concurrency = throughput.arriving * median_duration
        text += (
            f", so keeping up requires a total concurrency of {required_concurrency:.0f}."
            if required_concurrency > active + 1
            else "."
        )
    return text


def _until_full(queue: QueueSamples, activity: ServerActivity, growth: float) -> str:
    shares = activity.memory if isinstance(activity.memory, Sequence) else ()
    queue_shares = [
        share
        for share in shares
        if share.queue == queue.queue and share.kind in ("waiting", "prioritized")
    ]
    size, jobs = (
        sum(share.size for share in queue_shares),
        sum(share.count for share in queue_shares),
    )
    free_bytes = activity.get_info_number("maxmemory") - counted_memory(activity.after)
    if free_bytes <= 0 or not (size and jobs) or growth <= 0:
        return ""
    return f". At this rate, the server will reach maxmemory in {lasting(free_bytes * jobs / size / growth)}"


STARVED_SECONDS, OVERTAKEN = 60, 10
"""A job is starved once it has waited `STARVED_SECONDS`, and `OVERTAKEN` times the median wait of
recently fetched jobs."""


def starved(
    queue: QueueSamples, commands: Commands, activity: ServerActivity | None = None
) -> Iterator[Diagnosis]:
    """Yield a diagnosis if prioritized jobs are overtaken by newer ones again and again."""
    history = queue.history
    if history is None or queue.after.is_paused or not history.prioritized:
        return
    last = history.prioritized[-1]
    fetch_events = [
        event for event in history.filter_events("active") if event.age < STARVED_SECONDS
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
    if len(waits) < OVERTAKEN or wait_seconds < max(STARVED_SECONDS, OVERTAKEN * median(waits)):
        return
    count = queue.after.counts.get("prioritized", 0)
    yield Diagnosis(
        id="jobs.starved",
        severity=Severity.SERIOUS,
        what="prioritized jobs are being starved by newer jobs",
        seen=f"{queue.name}: {counted(count, 'prioritized job is', 'prioritized jobs are')} "
        f"waiting. Job {printable(last.id)} has waited {lasting(wait_seconds)}. Jobs that were "
        f"picked up recently waited only about {lasting_precisely(max(0, median(waits)))}",
        why="Jobs without a priority run before all prioritized jobs. Among prioritized jobs, "
        "lower numbers run first. A job is picked up only when no job with a higher priority "
        "is waiting.",
        do="give every job in the queue a priority, or move these jobs to a separate queue\n"
        "List the prioritized jobs:\n"
        f"  {queue_task(commands, 'find', queue.queue, '--state', 'prioritized')}",
        since=since(activity, wait_seconds) if activity else None,
    )


OVERLONG_SECONDS, OVERLONG_FACTOR, FEWEST_DURATIONS = 60, 10, 3
"""An active job is reported once it has run for `OVERLONG_SECONDS` and `OVERLONG_FACTOR` times
longer than any recent job. This requires at least `FEWEST_DURATIONS` recent jobs."""

UNUSUAL_SECONDS = 3600
"""Running time at which an active job gets a note if too few durations are known to compare."""


def overlong(
    queue: QueueSamples, commands: Commands, activity: ServerActivity | None = None
) -> Iterator[Diagnosis | str]:
    """Yield a diagnosis for locked jobs that have run far longer than is usual for their queue."""
    history = queue.history
    if history is None or abs(history.checked or 0) > CLOCK_SECONDS:
        return
    ages = {job.id: job.started for job in history.active if job.started and job.lock is not None}
    durations = history.durations
    if len(durations) < FEWEST_DURATIONS:
        if (oldest := max(ages.values(), default=0)) >= UNUSUAL_SECONDS:
            yield f"{queue.name}: the oldest active job has been running for {lasting(oldest)}"
        return
    threshold = max(OVERLONG_SECONDS, OVERLONG_FACTOR * max(durations))
    if not (long_jobs := {job: age for job, age in ages.items() if age >= threshold}):
        return
    causes = [
        "the processor is waiting for a response that never arrives",
        "this type of job normally takes longer",
    ]
    if queue.after.is_bull:
        causes.insert(1, "the processor never calls done()")
    show = queue_task(commands, "show", queue.queue, max(long_jobs, key=long_jobs.__getitem__))
    yield Diagnosis(
        id="jobs.overlong",
        severity=Severity.SERIOUS if queue.is_stuck else Severity.MINOR,
        what="active jobs are running much longer than usual",
        seen=f"{queue.name}: {len(long_jobs)} of "
        f"{counted(queue.after.counts.get('active', 0), 'active job')} ({some(long_jobs)}) "
        f"{'has' if len(long_jobs) == 1 else 'have'} been running for up to "
        f"{lasting(max(long_jobs.values()))}. The last {len(durations)} completed jobs took at most "
        f"{lasting_precisely(max(durations))}",
        why="Jobs have no timeout by default. A job keeps its lock and its worker slot until the "
        "processor returns.\n"
        f"{possible(causes)}",
        do=f"inspect the oldest job:\n  {show}\n{RESTART}",
        since=since(activity, max(long_jobs.values())) if activity else None,
    )
