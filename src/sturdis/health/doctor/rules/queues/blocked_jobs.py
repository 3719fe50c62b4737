"""Detect jobs that will not run because they are locked, stalled, postponed or expiring."""

import math
from collections.abc import Iterator, Sequence

from sturdis.health.doctor.clients import ClientLibrary, detect_library
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ClientConnection, QueueSamples, ServerActivity
from sturdis.health.doctor.history import RecentQueueHistory, SampledJob
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    format_ids,
    format_jobs_with_verb,
    format_key_command,
    queue_command,
    suggest_start,
)
from sturdis.health.doctor.rules.clients.workers import (
    MAX_RECONNECT_SECONDS,
    MIN_CLOCK_SKEW_SECONDS,
    STALLED_INTERVAL_SECONDS,
)
from sturdis.health.doctor.rules.queues import timeline
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, StepsLike, keep_together, make_step
from sturdis.text.units import format_duration, make_printable, pluralize

LONG_LOCK_SECONDS = 120
"""Locks with a longer TTL are reported, because they delay job recovery."""

AGE_TOLERANCE_SECONDS = 2
"""Tolerance when comparing a job's start with a connection's age, which is in whole seconds."""

MAX_PLAUSIBLE_DELAY_SECONDS = 10 * 365 * 86_400
"""Maximum plausible job delay. Larger values are assumed to be timestamps passed by mistake."""


def diagnose(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | Note]:
    """Yield findings for stalled, locked, postponed or expiring jobs, and for clock skew."""
    history = queue.short_history
    yield from _diagnose_stalled_jobs(queue, activity, commands)
    yield from list(
        _diagnose_stale_locks(queue, history, activity, commands)
    ) or _report_jobs_without_worker(queue, activity)
    yield from _diagnose_excessive_delays(queue, history, activity, commands)
    yield from _diagnose_clock_skew(queue, history, commands)
    yield from _diagnose_expiring_jobs(queue, history, commands)


def _diagnose_stalled_jobs(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    if not (ids := queue.before.unlocked & queue.after.unlocked):
        return
    summary = (
        f"no lock on {len(ids)} of "
        f"{pluralize(len(queue.after.active or ()), 'active job')} (IDs: {format_ids(ids)})"
    )
    severity, why, advice = _evaluate_stall_recovery(queue, activity, commands)
    is_steady = timeline.has_steady_completions(queue, activity)
    yield Diagnosis.create(
        id="jobs.stalled",
        severity=severity,
        title="active jobs have lost their lock",
        subject=queue.name,
        summary=summary,
        evidence=["the only worker kept completing other jobs" if is_steady else ""],
        impact=why,
        causes=UNCONFIRMED,
        steps=advice,  # the jobs are recovered in the same way for every cause
        now=True,
    )


def _report_jobs_without_worker(queue: QueueSamples, activity: ServerActivity) -> Iterator[Note]:
    """Yield a note about active jobs that are still locked but have no connected worker."""
    if isinstance(activity.clients, Unavailable) or activity.after.get("role") == "slave":
        return
    if activity.get_workers(queue.queue) or activity.nameless_workers:
        return
    active = set(queue.before.active or ()) & set(queue.after.active or ())
    if locked := active - queue.after.unlocked:
        yield Note.create(
            "no_worker",
            subject=queue.name,
            summary=f"{format_jobs_with_verb(len(locked))} active, but no worker was found for "
            "this queue",
            steps=suggest_start(
                "if the worker was killed, start a new one. Active jobs stall when their "
                "locks expire. They then run again or fail, depending on maxStalledCount (in "
                "n8n, they fail)"
            ),
        )


def _evaluate_stall_recovery(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> tuple[Severity, str, StepsLike]:
    """Check whether stalled jobs will be recovered, and return (severity, reason, advice)."""
    workers = activity.get_workers(queue.queue)
    check_ttl = queue.standstill.checked
    library = detect_library(queue, activity)
    oldest = max((math.inf if worker.age is None else worker.age for worker in workers), default=0)
    if check_ttl is not None and check_ttl > LONG_LOCK_SECONDS:
        expiry = (
            "never expires" if check_ttl == math.inf else f"expires in {format_duration(check_ttl)}"
        )
        why = (
            "Workers skip the check for stalled jobs while the queue's stalled-check key exists, "
            f"and that key {expiry}."
        )
        delete_command = format_key_command(commands, queue.queue, "del", "stalled-check")
        option_advice = library.format_option_advice("stalled_interval")
        advice: StepsLike = (
            keep_together(
                make_step("delete the key to allow the next check", delete_command),
                suggest_start("then restart the workers"),
            ),
            option_advice,
        )
        return Severity.SERIOUS, why, advice
    if workers and all(worker.is_blocked for worker in workers) and queue.is_stalled_check_missing:
        why, advice = _explain_disabled_checks(queue, library)
        if (
            oldest <= STALLED_INTERVAL_SECONDS
        ):  # A previous worker's key may have blocked the check.
            why = f"The workers have just started and may still recover these jobs. {why}"
            advice = keep_together(
                "wait a minute, and continue only if the jobs still have no lock", advice
            )
        return Severity.SERIOUS, why, advice
    last_work_age = queue.history.last_activity_age if queue.history else None
    has_fetched = (
        any(worker.has_fetched for worker in workers) or (last_work_age or math.inf) < oldest - 1
    )
    if workers and not has_fetched and queue.is_stalled_check_missing:
        why = (
            "Workers are connected, but they have not requested a job or checked for stalled "
            "jobs. Their second Redis connection may be hanging, which can happen after a node "
            "fails."
        )
        restart = "restart the workers, unless they have only just started"
        return Severity.SERIOUS, why, suggest_start(restart)
    if workers or (check_ttl is not None and activity.has_unnamed_clients):
        why = (
            "A worker detects stalled jobs within two checks "
            f"({STALLED_INTERVAL_SECONDS}s apart) and runs "
            "them again. Jobs that exceed maxStalledCount fail instead. By default that happens "
            "on the second stall, or on the first if maxStalledCount is 0, as in n8n. With "
            "removeOnFail, those failed jobs are deleted."
        )
        show = queue_command(commands, "show", queue.queue)
        return Severity.MINOR, why, make_step("wait a minute, then check the queue again", show)
    why = "Only a worker can recover stalled jobs, and no worker is connected to this queue."
    return (
        Severity.CRITICAL,
        why,
        suggest_start(
            "start a worker for this queue. If the worker keeps crashing, fix the crash first"
        ),
    )


def _explain_disabled_checks(queue: QueueSamples, library: ClientLibrary) -> tuple[str, StepsLike]:
    """Return the cause and the advice for idle workers that never check for stalled jobs."""
    why = "Workers are connected, but they are not checking for stalled jobs"
    if library.client == "python":
        return f"{why}.", suggest_start("restart the workers")
    if library.client == "bull":
        why += ". Their settings.stalledInterval option may be 0."
        return why, library.format_option_advice("stalled_interval")
    why += ". They have the skipStalledCheck option enabled"
    advice = "run at least one worker without skipStalledCheck"
    if queue.after.major <= 1:
        why += ", or they use BullMQ 1, where only a QueueScheduler runs this check"
        advice += ". If you use BullMQ 1, run a QueueScheduler"
    return f"{why}.", suggest_start(advice)


def _compute_fetch_lead(
    job: SampledJob, history: RecentQueueHistory, workers: Sequence[ClientConnection], uptime: int
) -> float:
    """Return how many seconds before the oldest worker connected the job was fetched."""
    fetch_ages = [event.age for event in history.filter_events("active") if event.job == job.id]
    predates_server = min(fetch_ages, default=job.started or 0) > uptime
    oldest = max(
        (math.inf if worker.age is None else worker.age for worker in workers), default=-math.inf
    )
    if predates_server and oldest >= uptime - MAX_RECONNECT_SECONDS:
        return -math.inf  # its worker may have held it across the server's restart
    return (job.started or 0) - oldest


def _diagnose_stale_locks(
    queue: QueueSamples, history: RecentQueueHistory, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | Note]:
    """Yield a diagnosis for long-lived locks that predate every worker connection."""
    long_locked_jobs = [job for job in history.active if (job.lock or 0) > LONG_LOCK_SECONDS]
    if not long_locked_jobs or isinstance(activity.clients, Unavailable):
        return
    named_workers = activity.get_workers(queue.queue)
    workers = named_workers or activity.workers.get("", ())
    uptime = activity.get_info_number("uptime_in_seconds")
    leads = {job: _compute_fetch_lead(job, history, workers, uptime) for job in long_locked_jobs}
    # Ages are in whole seconds, so an immediate replacement looks like the original worker.
    is_certain = any(lead > 1 for lead in leads.values())
    jobs = [
        job for job, lead in leads.items() if lead > (1 if is_certain else -AGE_TOLERANCE_SECONDS)
    ]
    if not jobs:
        return
    longest = max(job.lock or 0 for job in jobs)
    expiry = (
        "with no expiry" if longest == math.inf else f"for up to another {format_duration(longest)}"
    )
    summary = (
        f"{format_jobs_with_verb(len(jobs))} locked {expiry} ({format_ids(job.id for job in jobs)})"
    )
    locks = (queue.queue.key(f"{job.id}:lock") for job in jobs)
    unlock = commands.redis("del", *locks, db=queue.queue.db)
    if not is_certain:
        yield Note.create(
            "old_locks",
            subject=queue.name,
            summary=summary,
            evidence=[
                (
                    "the workers connected at about the time when these jobs were picked up. They "
                    "may be running the jobs, or may have replaced the worker that did"
                )
            ],
            steps=make_step(
                "only if that worker is gone, delete the locks so that the jobs can run again "
                "(otherwise they will run twice)",
                unlock,
            ),
        )
        return
    library = detect_library(queue, activity)
    worker_note = "every current worker connected after these jobs were picked up"
    yield Diagnosis.create(
        id="jobs.locked",
        severity=Severity.SERIOUS,
        title="active jobs are locked by a worker that appears to be gone",
        subject=queue.name,
        summary=summary,
        evidence=[worker_note if named_workers else "no worker is connected"],
        impact="A job is not considered stalled until its lock expires, so a long lockDuration "
        "delays recovery after a crash or restart. Sturdis cannot tell a replaced worker from "
        "a worker that only reconnected.",
        steps=(
            make_step(
                "only if the original worker is gone, delete the locks so that another "
                "worker can run the jobs (otherwise they will run twice)",
                unlock,
            ),
            "so that deployments do not cut off jobs, give the workers a grace period to shut down",
            library.format_option_advice("shutdown"),
            library.format_option_advice("shorter_lock"),
        ),
        since=age_to_timestamp(activity, max(job.started or 0 for job in jobs) or None),
    )


def _diagnose_excessive_delays(
    queue: QueueSamples, history: RecentQueueHistory, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    jobs = [
        job
        for job in history.delayed
        if (job.due or 0) > MAX_PLAUSIBLE_DELAY_SECONDS and not job.error
    ]
    if not jobs:
        return
    years = min(job.due or 0 for job in jobs) / (365 * 86_400)
    promote = queue_command(commands, "promote", queue.queue, jobs[0].id)
    fix = "pass the delay in milliseconds from now, not as a timestamp"
    if detect_library(queue, activity).is_node_bullmq:
        fix = (
            "pass `delay: time - Date.now()` when you add a job, and call job.changeDelay() on "
            "the existing jobs"
        )
    yield Diagnosis.create(
        id="jobs.postponed",
        severity=Severity.SERIOUS,
        title="delayed jobs are due decades from now",
        subject=queue.name,
        summary=f"{len(jobs)} of {pluralize(len(history.delayed), 'sampled delayed job')} "
        f"will not run for at least {years:.0f} years "
        f"({format_ids(job.id for job in jobs)})",
        impact="The delay option is a number of milliseconds from now. Passing a timestamp "
        "instead delays the job by the time elapsed since 1970. This is not a problem if you "
        "use a very long delay on purpose, to hold jobs until you promote them.",
        steps=(
            fix,
            make_step(
                "to run the first of these jobs now, promote it", promote, effect=Effect.QUEUES_JOBS
            ),
        ),
        since=age_to_timestamp(activity, max(job.added or 0 for job in jobs) or None),
    )


def _diagnose_clock_skew(
    queue: QueueSamples, history: RecentQueueHistory, commands: Commands
) -> Iterator[Diagnosis]:
    """Yield a diagnosis if a client wrote a timestamp that is ahead of the server's clock."""
    jobs = history.jobs
    producer_ages = [job.added for job in jobs if not job.is_scheduled]
    worker_ages = [history.checked, *(job.started for job in jobs)]
    for role, ages, effect in (
        ("producer", producer_ages, "That producer's delayed jobs start late by the same amount"),
        (
            "worker",
            worker_ages,
            "That worker starts delayed and scheduled jobs early by the same amount",
        ),
    ):
        skew = -min((age for age in ages if age is not None), default=0)
        if skew > MIN_CLOCK_SKEW_SECONDS:
            yield Diagnosis.create(
                id="clients.clock",
                severity=Severity.MINOR,
                title=f"a {role}'s clock is ahead of the server's",
                subject=queue.name,
                summary=f"a {role} wrote a timestamp that is {format_duration(skew)} in the future",
                impact=f"{effect}, unless the server's clock is wrong instead.",
                steps=(
                    "synchronize the clocks of your producers, workers and Redis server with NTP",
                    make_step("check the server's clock", commands.redis("time")),
                ),
                now=True,
            )


def _diagnose_expiring_jobs(
    queue: QueueSamples, history: RecentQueueHistory, commands: Commands
) -> Iterator[Diagnosis]:
    jobs = [job for job in history.pending if job.expiry is not None]
    if not jobs:
        return
    first = min(jobs, key=lambda job: job.expiry or 0)
    yield Diagnosis.create(
        id="jobs.expiring",
        severity=Severity.SERIOUS,
        title="unfinished jobs have a TTL and will lose their data",
        subject=queue.name,
        summary=f"a TTL is set on {len(jobs)} of {pluralize(len(history.pending), 'sampled job')}",
        evidence=[
            (f"job {make_printable(first.id)} expires in {format_duration(first.expiry or 0)}")
        ],
        impact="BullMQ never sets a TTL on jobs, so another client set it. When the key expires, "
        "the job's data is deleted but its ID stays in the queue.",
        steps=(
            make_step(
                "remove the TTL to keep this job",
                format_key_command(commands, queue.queue, "persist", first.id),
            ),
            "use removeOnComplete and removeOnFail instead of EXPIRE",
        ),
    )
