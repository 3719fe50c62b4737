"""Finds workers in a crash loop, for which "start the workers" would be the wrong fix."""

from collections.abc import Iterator
from itertools import pairwise

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ClosedConnection, QueueSamples, ServerActivity
from sturdis.health.doctor.history import MIN_PATTERN_JOBS, RecentQueueHistory
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    format_ids,
    format_jobs_with_verb,
    queue_command,
)
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.units import format_duration, format_precise_duration, pluralize

CRASH_POLL_SECONDS = 6
"""Total time to poll connections when a worker may be restarting."""

MAX_CRASH_POLL_SECONDS = 15
"""Extended polling limit after a short-lived worker exits, to allow for its restart."""

MAX_CRASH_UPTIME_SECONDS = 60
"""A worker that stayed connected for longer than this is not in a crash loop."""

STALL_GROUPING_SECONDS = 2
"""Time window for attributing stalled or fetched jobs to the same check or crash."""

RECENT_SECONDS = 600

CRASH_LOG_ADVICE = (
    "read the log and the exit code of a worker that has exited. `docker compose ps -a` and "
    "`kubectl describe pod` show the exit code, and 137 usually means that it ran out of memory"
)


def diagnose(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis | None:
    """Return a diagnosis if workers are exiting repeatedly and jobs are affected."""
    if activity.repeats or queue.after.is_paused:
        return None
    history = queue.short_history
    evidence = list(_iter_crash_evidence(queue, activity))
    if not evidence:
        return None
    if waiting := queue.after.waiting:
        evidence.append(f"{format_jobs_with_verb(waiting)} waiting")
    if unlocked := _find_unlocked_jobs(queue):
        evidence.append(f"{pluralize(len(unlocked), 'active job has', 'active jobs have')} no lock")
    inspect_step = None
    if history.active:
        show = queue_command(commands, "show", queue.queue, history.active[0].id)
        inspect_step = make_step("inspect a job that a worker left unfinished", show)
    ages = [job.started for job in history.active if job.started]
    return Diagnosis.create(
        id="workers.crashing",
        severity=Severity.CRITICAL,
        title="workers keep exiting and restarting",
        subject=queue.name,
        summary=evidence[0],
        evidence=evidence[1:],
        impact="Starting more workers will not help until the crash is fixed. Interrupted "
        "jobs stall, and fail once they exceed maxStalledCount.",
        causes=UNCONFIRMED,
        steps=(CRASH_LOG_ADVICE, inspect_step),
        since=age_to_timestamp(activity, max(ages, default=None)),
        depends_on_order=True,
    )


def is_crash_looping(queue: QueueSamples, activity: ServerActivity) -> bool:
    """Return whether the queue's workers appear to be crashing repeatedly."""
    return not activity.repeats and any(_iter_crash_evidence(queue, activity))


def needs_more_time(activity: ServerActivity, polled_seconds: float = 0) -> bool:
    """Return whether polling the connections for longer could reveal a crash loop."""
    for queue in activity.visible_queues:
        if not _has_affected_jobs(queue):
            continue
        exits = len(find_short_lived_workers(queue, activity))
        if exits == 1 and polled_seconds < MAX_CRASH_POLL_SECONDS:
            return True
        had_worker = queue.standstill.checked is not None and not activity.get_workers(queue.queue)
        if had_worker and not exits and polled_seconds < CRASH_POLL_SECONDS:
            return True
    return False


def find_short_lived_workers(
    queue: QueueSamples, activity: ServerActivity
) -> list[ClosedConnection]:
    """Return the workers that connected and disconnected in succession, earliest first."""
    exits: list[ClosedConnection] = []
    for departure in activity.departures:
        client = departure.client
        # Bull 3 also names producer connections.
        is_worker = client.has_fetched or not queue.after.is_bull
        is_queue_client = client.name.partition(":w:")[0] in queue.queue.worker_names
        is_short = departure.opened - departure.closed < MAX_CRASH_UPTIME_SECONDS
        is_next = not exits or departure.opened <= exits[-1].closed
        if is_worker and is_queue_client and client.db == queue.queue.db and is_short and is_next:
            exits.append(departure)
    return exits


def count_stall_episodes(history: RecentQueueHistory) -> int:
    """Count the separate occasions on which jobs stalled recently."""
    ages = sorted(age for age in history.stalls.values() if age < RECENT_SECONDS)
    return bool(ages) + sum(old - new > STALL_GROUPING_SECONDS for new, old in pairwise(ages))


def _has_affected_jobs(queue: QueueSamples) -> bool:
    """Return whether jobs are stuck or stalled. Otherwise, worker restarts are harmless."""
    if queue.after.is_paused or queue.expected.allowed_wait is not None:
        return False
    history = queue.short_history
    return queue.is_stuck or bool(_find_unlocked_jobs(queue) or count_stall_episodes(history))


def _find_unlocked_jobs(queue: QueueSamples) -> frozenset[str]:
    """Return the active jobs that had no lock in both samples.

    Locks are read after the active list, so a job that finishes in between appears unlocked once.
    """
    return queue.before.unlocked & queue.after.unlocked


def _iter_crash_evidence(queue: QueueSamples, activity: ServerActivity) -> Iterator[str]:
    holders = _find_abandoned_locks(queue, activity)
    exits = find_short_lived_workers(queue, activity)
    # A worker whose blocking read times out replaces only that connection.
    if len(exits) > 1 and _has_affected_jobs(queue) and not activity.reconnects:
        longest = max(connection.opened - connection.closed for connection in exits)
        yield (
            f"in the last {format_duration(exits[0].opened)}, {len(exits)} workers connected and "
            f"disconnected one after another, each within {format_precise_duration(longest)}"
        )
    if holders:
        connected = len(activity.get_workers(queue.queue))
        yield (
            f"{len(holders)} different workers picked up jobs in the last "
            f"{format_duration(max(holders.values()))} and left them unfinished "
            f"({format_ids(holders)}), but "
            f"{pluralize(connected, 'worker is', 'workers are')} connected now"
        )


def _find_abandoned_locks(queue: QueueSamples, activity: ServerActivity) -> dict[str, float]:
    """Map each lock holder's latest job to its age, if several lock holders have exited.

    Workers killed at the same time also leave locks behind, but their jobs have similar start
    times.
    """
    history = queue.short_history
    if isinstance(activity.clients, Unavailable) or activity.nameless_workers:
        return {}
    last_jobs = {job.holder: job for job in history.active if job.holder and job.started}
    if len(last_jobs) - len(activity.get_workers(queue.queue)) < MIN_PATTERN_JOBS:
        return {}
    ages = {job.id: job.started or 0 for job in last_jobs.values()}
    span = max(ages.values()) - min(ages.values())
    is_spread = span > max(STALL_GROUPING_SECONDS, 2 * max(history.durations, default=0))
    # An older lock must have been renewed, so its worker kept running or has an unnamed connection.
    return ages if is_spread and max(ages.values()) < MAX_CRASH_UPTIME_SECONDS else {}
