"""Finds what is going wrong in a queue that still moves: backlogs, starved and overlong jobs."""

from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import BACKLOG_JOBS, QueueSamples, ServerActivity
from sturdis.health.doctor.history import Event, History
from sturdis.health.doctor.judge.advice import jobs_are, possible, queue_task, since, some
from sturdis.health.doctor.judge.waiting import RESTART, limit_option
from sturdis.health.doctor.judge.workers import CLOCK_SECONDS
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
    """Jobs a second that arrive and that are fetched, over the last `seconds`."""

    arriving: float
    fetched: float
    seconds: float
    is_growing: bool


def rates(queue: QueueSamples) -> Rates | None:
    """Return the rates of a queue by its events, or else by the two samples; None if unknown."""
    history = queue.history or History()
    if history.events:
        # Events from before the backlog would hide it.
        ages = [job.waited for job in (*history.waiting, *history.prioritized)]
        window = min(history.events[0].age, max([*ages, queue.seconds]))
        if window >= SHORTEST_WINDOW:
            return _of_events(history, window)
    if not queue.seconds:
        return None
    before, after = queue.before, queue.after
    postponed = after.counts.get("delayed", 0) - before.counts.get("delayed", 0)
    grown = after.waiting - before.waiting
    arrived = max(0, grown, after.counter - before.counter - postponed)
    return Rates(
        arrived / queue.seconds, (arrived - grown) / queue.seconds, queue.seconds, grown > 1
    )


def _of_events(history: History, window: float) -> Rates:
    arrived, fetched = (_sliced(history.of_kind(kind), window) for kind in ("waiting", "active"))
    arriving, fetching = median(arrived) * SLICES / window, sum(fetched) / window
    growing = sum(came > fetching * window / SLICES for came in arrived)
    return Rates(arriving, fetching, window, growing >= SLICES - 1)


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
    """Return a diagnosis for a backlog that grows or lasts, and a note for one that drains."""
    waiting, throughput = queue.after.waiting, rates(queue)
    if queue.history and queue.history.limits.deferred >= BACKLOG_JOBS:
        return _deferred(queue, queue.history)
    is_long = not queue.after.is_paused and waiting >= BACKLOG_JOBS
    if (
        not (is_long and throughput and throughput.fetched)
        or waiting / throughput.fetched < BACKLOG_SECONDS
    ):
        return None
    cause, do = _cause(queue, activity, throughput)
    evidence = (
        f"{queue.name}: {jobs_are(waiting)} waiting; in the last {lasting(throughput.seconds)}, "
        f"{_rate(throughput.arriving)} arrived and {_rate(throughput.fetched)} were fetched"
    )
    watch = f"{do}\n{queue_task(commands, 'show', queue.queue)}    shows whether it shrinks"
    history = queue.history or History()
    waits = [job.waited for job in history.waiting or history.prioritized]
    oldest = max(waits, default=None)
    was_burst = (oldest or 0) < BURST_SECONDS and waiting <= queue.before.waiting
    began = since(activity, oldest)
    if throughput.is_growing and not was_burst:
        evidence += f"; a new job waits {lasting(waiting / throughput.fetched)}"
        if max(oldest or 0, waiting / throughput.fetched) < BURST_SECONDS:
            return f"{evidence}; so far this may be a burst. {cause}"
        evidence += _until_full(queue, activity, throughput.arriving - throughput.fetched)
        what = "a backlog grows"
        return Diagnosis(
            "queue.backlog", Severity.SERIOUS, what, evidence, cause, watch, since=began
        )
    net = throughput.fetched - throughput.arriving
    evidence += (
        f"; it drains in about {lasting(waiting / net)}" if net > 0 else "; it does not shrink"
    )
    if net <= 0 or waiting / net < DRAIN_SECONDS or queue.may_hang:
        return f"{evidence}. {cause}"
    what = "a backlog drains slowly"
    return Diagnosis("queue.backlog", Severity.MINOR, what, evidence, cause, watch, since=began)


def _deferred(queue: QueueSamples, history: History) -> Diagnosis | str:
    last = max((job.due or 0 for job in history.delayed), default=0)
    evidence = (
        f"{queue.name}: its rate limit has moved {history.limits.deferred} jobs to delayed; the "
        f"last delayed job is due in {lasting(last)}"
    )
    added = queue.after.counter - queue.before.counter
    is_growing = added > 0 and unfinished(queue.after.counts) > unfinished(queue.before.counts)
    if not added:
        evidence += "; no job was added between the samples"
    do = "raise the max of the limiter, or add fewer jobs: more workers change nothing"
    why = (
        "The limiter delays all jobs above its rate, one by one, so a large batch also takes the "
        "server's CPU until it has been moved."
    )
    if is_growing and last >= BURST_SECONDS:
        why = f"Jobs arrive faster than the limiter allows. {why}"
        return Diagnosis("queue.backlog", Severity.SERIOUS, "a backlog grows", evidence, why, do)
    if last < DRAIN_SECONDS:
        return f"{evidence}. {why} If the rate is too low, {do}"
    return Diagnosis(
        "queue.backlog", Severity.MINOR, "a backlog drains slowly", evidence, why, do, now=True
    )


def _rate(per_second: float) -> str:
    units = ((1, "a second"), (60, "a minute"), (3600, "an hour"))
    factor, unit = next((scale for scale in units if per_second * scale[0] >= 1), units[-1])
    jobs = per_second * factor
    return f"{round(jobs, 1 if jobs < 10 else None):g} {unit}" if per_second else "none"  # noqa: PLR2004


def _cause(queue: QueueSamples, activity: ServerActivity, throughput: Rates) -> tuple[str, str]:
    """Return what limits the throughput, and the advice."""
    history, samples = queue.history or History(), (queue.before, queue.after)
    limits, active = history.limits, [sample.counts.get("active", 0) for sample in samples]
    more_workers = "run more workers, or raise their concurrency"
    raise_limit = f"raise the rate limit ({limit_option(queue)})"
    is_counted = limits.used > 0 or any(sample.is_limited for sample in samples)
    # Workers that are the bottleneck always have a job.
    idled = any(sample.is_limited and not sample.counts.get("active") for sample in samples)
    if limits.is_reached or idled:
        limit = f" of {limits.rate[0]} jobs in {limits.rate[1]:g}s" if limits.rate else ""
        return (
            f"The queue's rate limit{limit} sets the pace: workers are idle while it is in effect.",
            f"{raise_limit}, or add fewer jobs: more workers change nothing",
        )
    if queue.is_at_concurrency:
        return (
            f"The queue's global concurrency of {limits.concurrency} is used up.",
            "raise it with queue.setGlobalConcurrency(): more workers change nothing",
        )
    capacity = _capacity(history, max(active), len(activity.workers_of(queue.queue)), throughput)
    if is_counted:
        causes = possible(("the queue's rate limit is reached", "the workers are too few"))
        return (
            f"{capacity} {causes}",
            f"unless the limit is about this rate, {more_workers}\n{raise_limit}",
        )
    return f"The workers are too few or too slow. {capacity}", more_workers


def _capacity(history: History, active: int, workers: int, throughput: Rates) -> str:
    text = f"Active jobs: {active}" + (f", on {counted(workers, 'worker')}." if workers else ".")
    # Jobs from before the backlog may have been faster, which is often its cause.
    window = max(throughput.seconds, BURST_SECONDS)
    if durations := [run.seconds for run in history.runs[:NEWEST_RUNS] if run.age <= window]:
        usual = median(durations)
        text += f" A job takes {lasting_precisely(usual)}"
        needed = throughput.arriving * usual
        text += f", so the arrivals need {needed:.0f} at once." if needed > active + 1 else "."
    return text


def _until_full(queue: QueueSamples, activity: ServerActivity, growth: float) -> str:
    shares = activity.memory if isinstance(activity.memory, Sequence) else ()
    own = [
        share
        for share in shares
        if share.queue == queue.queue and share.kind in ("waiting", "prioritized")
    ]
    size, jobs = sum(share.size for share in own), sum(share.count for share in own)
    room = activity.number("maxmemory") - counted_memory(activity.after)
    if room <= 0 or not (size and jobs) or growth <= 0:
        return ""
    return f"; at this rate the backlog fills maxmemory in {lasting(room * jobs / size / growth)}"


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
    fetched = [event for event in history.of_kind("active") if event.age < STARVED_SECONDS]
    entered = {event.job: event.age for event in history.of_kind("waiting")}
    returned = (
        event.age for event in history.of_kind("waiting") if event.job == last.id and event.detail
    )
    waits = [entered[event.job] - event.age for event in fetched if event.job in entered]
    waited = min((last.waited, *returned))
    if len(waits) < OVERTAKEN or waited < max(STARVED_SECONDS, OVERTAKEN * median(waits)):
        return
    yield Diagnosis(
        "jobs.starved",
        Severity.SERIOUS,
        "jobs with a priority are overtaken by newer ones",
        f"{queue.name}: {queue.after.counts.get('prioritized', 0)} prioritized jobs wait, job "
        f"{printable(last.id)} for {lasting(waited)}; those that run waited "
        f"{lasting_precisely(max(0, median(waits)))}",
        "Jobs without a priority go before all that have one, and then the lower number first. "
        "The others only run when none of those waits.",
        "give every job of the queue a priority, or use a queue of its own\n"
        f"{queue_task(commands, 'find', queue.queue, '--state', 'prioritized')}    lists them",
        since=since(activity, waited) if activity else None,
    )


OVERLONG_SECONDS, OVERLONG_FACTOR, FEWEST_DURATIONS = 60, 10, 3
"""An active job is overlong once it has run `OVERLONG_SECONDS`, and `OVERLONG_FACTOR` times as long
as any recent job. At least `FEWEST_DURATIONS` such jobs must be known."""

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
            yield f"{queue.name}: its oldest active job has been running for {lasting(oldest)}"
        return
    usual = max(OVERLONG_SECONDS, OVERLONG_FACTOR * max(durations))
    if not (old := {job: age for job, age in ages.items() if age >= usual}):
        return
    causes = ["it awaits something that never answers", "it is a longer kind of job"]
    if queue.after.is_of_bull:
        causes.insert(1, "it never calls done()")
    show = queue_task(commands, "show", queue.queue, max(old, key=old.__getitem__))
    yield Diagnosis(
        "jobs.overlong",
        Severity.SERIOUS if queue.stands_still else Severity.MINOR,
        "active jobs run far longer than usual",
        f"{queue.name}: {len(old)} of {queue.after.counts.get('active', 0)} active jobs have run "
        f"for up to {lasting(max(old.values()))} ({some(old)}); the last {len(durations)} that "
        f"completed took at most {lasting_precisely(max(durations))}",
        "A job has no timeout: it keeps its lock and its worker's slot until the processor "
        f"returns. {possible(causes)}",
        f"{show}    shows the oldest. {RESTART}",
        since=since(activity, max(old.values())) if activity else None,
    )
