"""Build a timeline of server startup, worker connections and job outcomes."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from sturdis.health.doctor.diagnosis import TimelineEntry
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import RecentQueueHistory
from sturdis.text.units import pluralize

LOCK_DURATIONS_PER_STALL = 3
"""Approximate lock durations needed to detect a stall: one for expiry, two for checks."""


def get_server_time(activity: ServerActivity) -> float | None:
    """Return the server's time at the end of the sample, in seconds since the epoch."""
    read_ms = (queue.history.read_ms for queue in activity.visible_queues if queue.history)
    return (
        activity.get_info_number("server_time_usec") / 1e6 or max(read_ms, default=0) / 1000 or None
    )


def iter_timeline_entries(activity: ServerActivity) -> Iterator[TimelineEntry]:
    """Yield timeline entries for a server and its queues."""
    if (now := get_server_time(activity)) is None:
        return
    if "uptime_in_seconds" in activity.after:
        yield TimelineEntry(
            now - activity.get_info_number("uptime_in_seconds"), "Redis started", kind="start"
        )
    for queue in activity.visible_queues:
        read_at = queue.history.read_ms / 1000 if queue.history and queue.history.read_ms else now
        yield from (
            TimelineEntry(now - age, event, queue.name, kind="start")
            for age, event in _iter_worker_events(queue, activity)
        )
        if queue.history and (ages := queue.history.completions):
            yield TimelineEntry(
                read_at - min(ages), "a job last completed", queue.name, kind="completion"
            )
        yield from (
            TimelineEntry(read_at - age, event, queue.name)
            for age, event in _iter_job_events(queue)
        )


def _iter_worker_events(
    queue: QueueSamples, activity: ServerActivity
) -> Iterator[tuple[float, str]]:
    workers = activity.get_workers(queue.queue)
    ages = [worker.age for worker in workers if worker.age is not None]
    if len(set(ages)) > 1:
        yield max(ages), f"the first of {len(ages)} current workers connected"
        yield min(ages), "the newest worker connected"
    elif ages:
        yield ages[0], f"{pluralize(len(ages), 'worker')} connected"


def _iter_job_events(queue: QueueSamples) -> Iterator[tuple[float, str]]:
    history = queue.short_history
    yield from _iter_first_and_last([failure.age for failure in history.failures], "failure")
    yield from _iter_first_and_last(list(history.stalls.values()), "stall")
    if start_ages := [job.started for job in history.active if job.started is not None]:
        yield max(start_ages), "the oldest active job was picked up"
    if waits := [job.wait_seconds for job in (*history.waiting, *history.prioritized)]:
        yield max(waits), "the oldest waiting job began to wait"
    if queue.after.is_paused and (pauses := history.filter_events("paused")):
        yield pauses[-1].age, "the queue was paused"


def _iter_first_and_last(ages: Sequence[float], noun: str) -> Iterator[tuple[float, str]]:
    if len(ages) > 1:
        yield max(ages), f"the first of {len(ages):,} sampled {noun}s"
    if ages:
        yield min(ages), f"the latest {noun}"


def has_steady_completions(queue: QueueSamples, activity: ServerActivity) -> bool:
    """Return whether the only worker kept completing jobs while losing locks on other jobs.

    If so, its event loop was not blocked. With several workers this cannot be determined, because
    the completions could come from a different worker.
    """
    history = queue.short_history
    workers = activity.get_workers(queue.queue)
    events = history.all_events or history.events
    if len(workers) != 1 or not events:
        return False
    observed_seconds = min(events[0].age, workers[0].age or 0)
    periods = [(start, end) for start, end in _find_lock_losses(queue) if start <= observed_seconds]
    steady_count = sum(_is_steady(history, start, end) for start, end in periods)
    # A single machine-wide pause must not outweigh locks lost during normal operation.
    return steady_count > 0 and 2 * steady_count >= len(periods)


def _is_steady(history: RecentQueueHistory, start: float, end: float) -> bool:
    """Return whether jobs completed throughout a period, with no gap that could expire a lock."""
    events = history.all_events or history.events
    completions = (event.age for event in events if event.kind == "completed")
    ages = sorted((start, end, *(age for age in completions if end < age < start)))
    longest_pause = max(older - newer for newer, older in pairwise(ages))
    locks = (job.lock for job in history.active if job.lock and job.lock < start - end)
    # Locks are renewed at half their duration, so a shorter pause cannot make one expire.
    return longest_pause < max((start - end) / LOCK_DURATIONS_PER_STALL, *locks, 0) / 2


def _find_lock_losses(queue: QueueSamples) -> list[tuple[float, float]]:
    """Return (start age, detection age) for each job that lost its lock."""
    history = queue.short_history
    start_ages: dict[str, float] = {}
    periods = []
    for event in history.all_events or history.events:
        if event.kind == "active":
            start_ages[event.job] = event.age
        elif event.kind == "stalled" and event.job in start_ages:
            periods.append((start_ages[event.job], event.age))
    unlocked = [start_ages[job] for job in queue.after.unlocked if job in start_ages]
    if unlocked and not periods:
        return [(min(unlocked), 0.0)]
    return periods
