"""Finds out why jobs wait and nobody takes them."""

import math

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import Limits
from sturdis.health.doctor.judge import memory, workers
from sturdis.health.doctor.judge.advice import jobs_are, on_key, queue_task, since
from sturdis.health.doctor.judge.workers import (
    CHECK_SECONDS,
    NOT_NOW,
    RECONNECT_SECONDS,
    WORKERS_SHOWN,
)
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.text.units import lasting

__all__ = [
    "CHECK_SECONDS", "LONG_SECONDS", "NOT_NOW", "RECONNECT_SECONDS", "WORKERS_SHOWN", "explain",
]  # fmt: skip

LONG_SECONDS = 600
"""How long a rate limit may hold jobs back, or the same jobs keep all workers busy, before that is
a problem; until then it is a note."""


def explain(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | str | None:
    """Return why nobody takes the jobs of a queue.

    Returns:
        A diagnosis, or a note if that may be intended; None: jobs are fetched, or none waits.
    """
    if not queue.stands_still or queue.after.is_paused:
        return _paused(queue, activity, commands) if queue.stands_still else None
    connected, still = activity.workers_of(queue.queue), queue.standstill
    runs = bool(connected) or still.checked is not None
    evicts = activity.after.get("maxmemory_policy", "").startswith("allkeys")  # and refuses nothing
    # At maxmemory a new worker can neither fetch nor set `stalled-check`; only its name shows it.
    if (runs or queue.queue in activity.only_named) and memory.is_full(activity) and not evicts:
        return _refused(queue, activity)
    limit = _rate_limit(queue)
    if limit is not None and runs and queue.history and queue.history.limits.is_reached:
        return _limited(queue, limit, activity, commands)
    if queue.is_at_concurrency and (runs or _may_be_served(queue, activity)):
        return _maxed(queue, activity, commands)
    if _is_busy(queue, activity):
        return _busy(queue, activity, commands)
    if limit is not None and runs:
        return _limited(queue, limit, activity, commands)
    return workers.explain(queue, activity, commands)


def _rate_limit(queue: QueueSamples) -> float | None:
    """Return the seconds until the limiter's window ends. BullMQ ignores a key without expiry."""
    seconds = queue.standstill.limited
    if seconds is None and queue.before.is_limited and not queue.after.is_limited:
        return 0.0
    return None if seconds == math.inf else seconds


def _may_be_served(queue: QueueSamples, activity: ServerActivity) -> bool:
    """Return whether a job is locked by a worker that may be connected without its name."""
    is_unknown = queue.after.active is None or activity.has_unnamed_clients
    return queue.after.is_worked_on and is_unknown


def _is_busy(queue: QueueSamples, activity: ServerActivity) -> bool:
    """Return whether every worker is occupied. One with a free slot blocks in a read."""
    connected = activity.workers_of(queue.queue)
    if not connected:
        return _may_be_served(queue, activity)
    is_free = queue.history is not None and any(worker.blocks for worker in connected)
    if queue.after.is_worked_on:
        return not is_free
    # A worker with a blocked event loop is busy too, although its locks expire.
    return bool(queue.after.active) and not any(worker.blocks for worker in connected)


STOP_ONE_WORKER = (
    "if a shutdown handler calls queue.pause(), the next deployment pauses all workers again"
)


def _paused(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis:
    waited, unserved = queue.standstill.waited, workers.unserved_for(queue)
    oldest = f"; the next one was added {lasting(waited)} ago" if waited else ""
    # Bull records no events, and those of BullMQ are trimmed.
    pauses = queue.history.of_kind("paused") if queue.history else []
    held = min(pauses[-1].age, unserved) if pauses and unserved is not None else unserved
    by = queue.after.paused_by
    quoted = by.replace("`", "'")  # in backticks it is not wrapped, so it cannot start a line
    close = f"call {'queue' if queue.after.is_of_bull else 'worker'}.close() there instead"
    who = f"It was paused `{quoted}`" if by else "Somebody paused it"
    return Diagnosis(
        "queue.paused",
        Severity.CRITICAL if (unserved or 0) >= LONG_SECONDS else Severity.MINOR,
        "jobs are waiting in a paused queue",
        f"{queue.name}: {jobs_are(queue.after.held)} waiting{oldest}",
        f"{who}. It stays paused until it is resumed, also if workers or the server are restarted.",
        f"{queue_task(commands, 'resume', queue.queue)}    if nobody needs the pause any more"
        + ("" if by else f"\n{STOP_ONE_WORKER}; {close}"),
        since=since(activity, held),
        now=True,
    )


def _refused(queue: QueueSamples, activity: ServerActivity) -> Diagnosis:
    return Diagnosis(
        "workers.refused",
        Severity.CRITICAL,
        "jobs are waiting, and memory is too full to fetch them",
        f"{workers.standstill(queue, activity)}; {memory.used(activity)} are in use",
        "To fetch a job a worker writes. At maxmemory that is refused.",
        NOT_NOW,
        since=since(activity, workers.unserved_for(queue)),
    )


HANGS = (
    "they hang: in a request without a timeout, a promise that never settles, or waiting "
    "for a job of the same queue"
)

FREE_SLOTS = "If the workers' concurrency is higher, they are stuck: restart them"

RESTART = (
    "If they hang, restart the workers: the jobs then stall, and run again unless they exceed "
    "maxStalledCount (1 by default, 0 in n8n). Give the job a timeout"
)
"""Advice about active jobs that do not end."""


def _maxed(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis | str:
    connected = activity.workers_of(queue.queue)
    limit, busy = queue.history.limits.concurrency if queue.history else 0, queue.standstill.busy
    evidence = (
        f"{queue.name}: {jobs_are(queue.after.waiting)} waiting for its global concurrency of "
        f"{limit}, which active jobs use up"
    )
    if busy is not None:
        evidence += f"; the last of these was fetched {lasting(busy)} ago"
    if free := sum(worker.blocks for worker in connected):
        evidence += f"; {free} of {len(connected)} workers have free slots"
    if busy is None or busy < LONG_SECONDS:
        return evidence
    return Diagnosis(
        "queue.concurrency",
        Severity.SERIOUS,
        "the queue's global concurrency holds jobs back",
        evidence,
        "queue.setGlobalConcurrency() limits the active jobs of all workers together, so further "
        "workers change nothing. It is stored in Redis, and stays when the call is removed.",
        f"{_find_active(queue, commands)}    lists the active jobs. {RESTART}. If they are meant "
        "to take so long, raise the limit, or call queue.removeGlobalConcurrency()",
        since=since(activity, min(busy, queue.standstill.waited or busy)),
    )


def _find_active(queue: QueueSamples, commands: Commands) -> str:
    return queue_task(commands, "find", queue.queue, "--state", "active")


CALL_DONE = (
    "No completed job is seen, and Bull waits for done() if the processor has a second parameter, "
    "even an async one; remove that parameter or call it"
)


def _may_lack_done(queue: QueueSamples) -> bool:
    after = queue.after
    return after.is_of_bull and after.is_worked_on and not after.counts.get("completed")


def _busy(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | str | None:
    connected = activity.workers_of(queue.queue)
    still, active = queue.standstill, queue.after.counts.get("active", 0)
    if still.busy is None:
        return None
    evidence = (
        f"{queue.name}: {jobs_are(queue.after.waiting)} waiting while its workers are busy with "
        f"{active}; the last of these was fetched {lasting(still.busy)} ago"
    )
    if not connected:
        evidence += "; no connection has a worker's name, so they may have just stopped"
    done = f"{CALL_DONE}. " if _may_lack_done(queue) else ""
    hangs = f"{HANGS}, or for a call of done()" if queue.after.is_of_bull else HANGS
    if still.busy < LONG_SECONDS:
        return f"{evidence}. {done}If they should be done by now, {hangs}. {FREE_SLOTS}"
    return Diagnosis(
        "workers.busy",
        Severity.SERIOUS,
        "jobs are waiting, and all workers are busy with long jobs",
        evidence,
        f"These jobs are locked. Unless they are meant to take so long, {hangs}. {FREE_SLOTS}."
        if queue.after.is_worked_on
        else "The locks of these jobs have expired, and the workers are connected: they compute "
        "without a pause, or hang.",
        f"{_find_active(queue, commands)}    lists them. {done}{RESTART}. If they are meant to "
        "take so long, run more workers, or raise their concurrency",
        since=since(activity, min(still.busy, still.waited or still.busy)),
    )


def limit_option(queue: QueueSamples) -> str:
    """Return the option or call with which the application sets this queue's rate limit."""
    limits = queue.history.limits if queue.history else Limits()
    if limits.is_manual:
        return "rateLimit()"
    if limits.rate:
        return "queue.setGlobalRateLimit()"
    return f"the limiter option of the {'queue' if queue.after.is_of_bull else 'workers'}"


def _limited(
    queue: QueueSamples, seconds: float, activity: ServerActivity, commands: Commands
) -> Diagnosis | str:
    limits = queue.history.limits if queue.history else Limits()
    evidence = (
        f"{queue.name}: {jobs_are(queue.after.waiting)} waiting for its rate limit, which ends in "
        f"{lasting(seconds)}"
    )
    why = "The queue has had as many jobs as its limiter allows."
    if limits.is_manual:
        evidence += " (set by rateLimit())"
        why = "The application called rateLimit(), which takes milliseconds from now."
    elif limits.used:
        evidence += f" (jobs in this window: {limits.used})"
    if seconds < LONG_SECONDS:
        return evidence
    end = on_key(commands, queue.queue, "del", "limiter")
    return Diagnosis(
        "queue.limited",
        Severity.MINOR,
        "a rate limit holds jobs back",
        evidence,
        why,
        f"if that is not meant, {end}    ends the limit; restart workers that still sleep. The "
        f"application's code sets the next one, with {limit_option(queue)}",
        since=since(activity, workers.unserved_for(queue)),
        now=True,
    )
