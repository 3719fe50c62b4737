"""Finds jobs that no worker will get to: locked, stalled, postponed or expiring."""

import math
from collections.abc import Iterator, Sequence

from sturdis.health.doctor.clients import Library, library_of
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import Client, QueueSamples, ServerActivity
from sturdis.health.doctor.history import History, Job
from sturdis.health.doctor.judge import memory
from sturdis.health.doctor.judge.advice import jobs_are, on_key, possible, queue_task, since, some
from sturdis.health.doctor.judge.workers import (
    CHECK_SECONDS,
    CLOCK_SECONDS,
    NOT_NOW,
    RECONNECT_SECONDS,
)
from sturdis.model.commands import Commands
from sturdis.model.facts import Unseen
from sturdis.model.report import Severity
from sturdis.text.units import lasting, printable

LOCK_SECONDS = 120
"""A lock with a longer TTL delays the recovery of its job enough to be reported."""

SAME_TIME_SECONDS = 2
"""Tolerance when comparing a job's start with a connection's age, which is in whole seconds."""

POSTPONED_SECONDS = 10 * 365 * 86_400
"""A longer delay is assumed to be a timestamp that was passed by mistake."""


def diagnose(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | str]:
    """Yield findings for stalled, locked, postponed or expiring jobs, and for clock skew."""
    history = queue.history or History()
    yield from _stalled(queue, activity, commands)
    yield from list(_locked(queue, history, activity, commands)) or _unattended(queue, activity)
    yield from _postponed(queue, history, activity, commands)
    yield from _future(queue, history, commands)
    yield from _expiring(queue, history, commands)


def _stalled(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    if not (ids := queue.before.unlocked & queue.after.unlocked):
        return
    evidence = (
        f"{queue.name}: {len(ids)} of {len(queue.after.active or ())} active jobs have no lock: "
        f"{some(ids)}"
    )
    severity, why, do = _recovery(queue, activity, commands)
    causes = ["their worker stopped", "it lost its connection"]
    if activity.workers_of(queue.queue) or activity.has_unnamed_clients:
        causes.append("its event loop is blocked")
    yield Diagnosis(
        "jobs.stalled",
        severity,
        "active jobs have lost their lock",
        evidence,
        f"{why} {possible(causes)}",
        NOT_NOW if memory.is_full(activity) else do,
        now=True,
    )


def _unattended(queue: QueueSamples, activity: ServerActivity) -> Iterator[str]:
    """Yield a note on active jobs whose worker is not connected, while their locks still hold."""
    if isinstance(activity.clients, Unseen) or activity.after.get("role") == "slave":
        return
    if activity.workers_of(queue.queue) or activity.nameless_workers:
        return
    active = set(queue.before.active or ()) & set(queue.after.active or ())
    if locked := active - queue.after.unlocked:
        yield (
            f"{queue.name}: {jobs_are(len(locked))} active, but no worker of this queue was seen. "
            "If it was killed, start one. Such jobs stall when their locks expire, and then run "
            "again or fail, as maxStalledCount says (in n8n they fail)"
        )


def _recovery(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> tuple[Severity, str, str]:
    """Return whether anybody will recover a queue's stalled jobs: severity, reason and advice."""
    workers, mark = activity.workers_of(queue.queue), queue.standstill.checked
    library = library_of(queue, activity)
    oldest = max((math.inf if worker.age is None else worker.age for worker in workers), default=0)
    if mark is not None and mark > LOCK_SECONDS:
        when = "never expires" if mark == math.inf else f"expires in {lasting(mark)}"
        why = f"No worker checks for stalled jobs while the last check's mark exists; it {when}."
        unmark = on_key(commands, queue.queue, "del", "stalled-check")
        lower = library.change("stalled_interval")
        do = f"{unmark}    allows the next check; then restart the workers\n{lower}"
        return Severity.SERIOUS, why, do
    if workers and all(worker.blocks for worker in workers) and queue.has_lost_its_mark:
        why, do = _checks_are_off(queue, library)
        if oldest <= CHECK_SECONDS:  # their first check may have met a predecessor's mark
            why = f"The workers are new, and may still recover them. Otherwise: {why}"
            do = f"wait a minute; if the jobs still have no lock, {do}"
        return Severity.SERIOUS, why, do
    worked = queue.history.last_work if queue.history else None
    has_fetched = any(worker.has_fetched for worker in workers) or (worked or math.inf) < oldest - 1
    if workers and not has_fetched and queue.has_lost_its_mark:
        why = (
            "Workers have connected, but have neither asked for a job nor checked for stalled "
            "ones. Their other connection may hang, as after a lost node."
        )
        return Severity.SERIOUS, why, "unless they have only just started, restart the workers"
    if workers or (mark is not None and activity.has_unnamed_clients):
        why = (
            f"A worker finds them within two checks ({CHECK_SECONDS}s each). It runs them "
            "again, or fails those that exceed its maxStalledCount: at the second stall by "
            "default, and at the first if that is 0, as in n8n. With removeOnFail they are then "
            "gone."
        )
        show = queue_task(commands, "show", queue.queue)
        return Severity.MINOR, why, f"wait a minute; then {show}"
    why = "Only a worker of the queue recovers them, and none is connected."
    return Severity.CRITICAL, why, "start a worker of this queue"


def _checks_are_off(queue: QueueSamples, library: Library) -> tuple[str, str]:
    """Return the cause and the advice for idle workers that never check for stalled jobs."""
    why = "Workers are connected, but none checks for stalled jobs"
    if library.client == "python":
        return f"{why}.", "restart the workers"
    if library.client == "bull":
        why += ": their settings.stalledInterval may be 0."
        return why, library.change("stalled_interval")
    why, do = f"{why}: they have skipStalledCheck", "run a worker without skipStalledCheck"
    if queue.after.major <= 1:
        why += ", or are of BullMQ 1, where only a QueueScheduler checks"
        do += "; with BullMQ 1, run a QueueScheduler"
    return f"{why}.", do


def _head_start(job: Job, history: History, workers: Sequence[Client], uptime: int) -> float:
    """Return by how many seconds a job was fetched before the oldest of these connections."""
    fetched = [event.age for event in history.of_kind("active") if event.job == job.id]
    predates_server = min(fetched, default=job.started or 0) > uptime
    oldest = max(
        (math.inf if worker.age is None else worker.age for worker in workers), default=-math.inf
    )
    if predates_server and oldest >= uptime - RECONNECT_SECONDS:
        return -math.inf  # its worker may have held it across the server's restart
    return (job.started or 0) - oldest


def _locked(
    queue: QueueSamples, history: History, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | str]:
    """Yield a diagnosis for long locks that are older than every connection of a worker."""
    long = [job for job in history.active if (job.lock or 0) > LOCK_SECONDS]
    if not long or isinstance(activity.clients, Unseen):
        return
    named = activity.workers_of(queue.queue)
    workers, uptime = named or activity.workers.get("", ()), activity.number("uptime_in_seconds")
    leads = {job: _head_start(job, history, workers, uptime) for job in long}
    # Ages are whole seconds, so a replacement that starts at once looks like the first worker.
    is_clear = any(lead > 1 for lead in leads.values())
    jobs = [job for job, lead in leads.items() if lead > (1 if is_clear else -SAME_TIME_SECONDS)]
    if not jobs:
        return
    longest = max(job.lock or 0 for job in jobs)
    until = "for ever" if longest == math.inf else f"for up to {lasting(longest)} more"
    evidence = (
        f"{queue.name}: {jobs_are(len(jobs))} locked {until} ({some(job.id for job in jobs)})"
    )
    locks = (queue.queue.key(f"{job.id}:lock") for job in jobs)
    unlock = commands.redis("del", *locks, db=queue.queue.db)
    if not is_clear:
        yield (
            f"{evidence}, and no worker's connection is older than that. If the worker that "
            f"fetched them has been replaced, {unlock}    lets them run again; otherwise they run "
            "twice"
        )
        return
    lower = library_of(queue, activity).change("shorter_lock")
    newer = "every connected worker came after they were fetched"
    yield Diagnosis(
        "jobs.locked",
        Severity.SERIOUS,
        "active jobs are locked by a worker that seems to be gone",
        f"{evidence}; {newer if named else 'no worker is connected'}",
        "A job only counts as stalled when its lock has expired, so a long lockDuration delays "
        "the recovery after a crash or restart. A worker that only reconnected looks the same.",
        f"{unlock}    lets a worker run them again; only if theirs is gone, or they run twice\n"
        f"{lower}",
        since=since(activity, max(job.started or 0 for job in jobs) or None),
    )


def _postponed(
    queue: QueueSamples, history: History, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    jobs = [job for job in history.delayed if (job.due or 0) > POSTPONED_SECONDS and not job.error]
    if not jobs:
        return
    years = min(job.due or 0 for job in jobs) / (365 * 86_400)
    promote = queue_task(commands, "promote", queue.queue, jobs[0].id)
    fix = "pass the milliseconds from now as delay"
    if library_of(queue, activity).is_node_bullmq:
        fix = "pass delay: time - Date.now(), and call job.changeDelay() for these"
    yield Diagnosis(
        "jobs.postponed",
        Severity.SERIOUS,
        "delayed jobs are due decades from now",
        f"{queue.name}: {len(jobs)} of {len(history.delayed)} sampled delayed jobs are due in "
        f"{years:.0f} years or later: {some(job.id for job in jobs)}",
        "delay is in milliseconds from now. A timestamp in its place adds the time since 1970; "
        "jobs that are parked until they are promoted look the same.",
        f"{promote}    runs the first one now\n{fix}",
        since=since(activity, max(job.added or 0 for job in jobs) or None),
    )


def _future(queue: QueueSamples, history: History, commands: Commands) -> Iterator[Diagnosis]:
    """Yield a diagnosis if a client wrote a timestamp that is ahead of the server's clock."""
    jobs = history.jobs
    by_producer = [job.added for job in jobs if not job.is_scheduled]
    by_worker = [history.checked, *(job.started for job in jobs)]
    for who, ages, effect in (
        ("producer", by_producer, "Its delayed jobs start that much too late"),
        ("worker", by_worker, "It starts delayed and scheduled jobs that much too early"),
    ):
        ahead = -min((age for age in ages if age is not None), default=0)
        if ahead > CLOCK_SECONDS:
            yield Diagnosis(
                "clients.clock",
                Severity.MINOR,
                f"a {who}'s clock is ahead of the server's",
                f"{queue.name}: a {who} wrote a time that is {lasting(ahead)} in the future",
                f"{effect}, unless it is the server's clock that is wrong.",
                "synchronize the clocks of producers, workers and server (NTP)\n"
                f"{commands.redis('time')}    shows the server's",
                now=True,
            )


def _expiring(queue: QueueSamples, history: History, commands: Commands) -> Iterator[Diagnosis]:
    jobs = [job for job in history.pending if job.expiry is not None]
    if not jobs:
        return
    first = min(jobs, key=lambda job: job.expiry or 0)
    yield Diagnosis(
        "jobs.expiring",
        Severity.SERIOUS,
        "the data of unfinished jobs will expire",
        f"{queue.name}: {len(jobs)} of {len(history.pending)} sampled jobs have a TTL, job "
        f"{printable(first.id)} one of {lasting(first.expiry or 0)}",
        "BullMQ sets none, so another client did. Such a job loses its data, and its id stays.",
        f"{on_key(commands, queue.queue, 'persist', first.id)}    keeps that job\n"
        "use removeOnComplete and removeOnFail instead of EXPIRE",
    )
