"""Diagnose why waiting jobs are not being picked up."""

import math

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import QueueLimits
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    format_jobs_with_verb,
    format_key_command,
    queue_command,
    suggest_start,
)
from sturdis.health.doctor.rules.clients import workers
from sturdis.health.doctor.rules.clients.workers import (
    FREE_MEMORY_FIRST_ADVICE,
)
from sturdis.health.doctor.rules.redis import memory
from sturdis.model.bullmq.queues import parse_pause
from sturdis.model.causes import Candidate, assess_causes, select_facts
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, collect_steps, make_step
from sturdis.text.units import format_duration, pluralize

LONG_WAIT_SECONDS = 600
"""How long a rate limit or busy workers may block jobs before a note becomes a finding."""


def diagnose_waiting_jobs(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note | None:
    """Explain why a queue's jobs are not being picked up.

    Returns:
        A diagnosis, a note if the wait may be intentional, or None if the queue is not stuck.
    """
    if not queue.is_stuck or queue.after.is_paused:
        return _diagnose_paused_queue(queue, activity, commands) if queue.is_stuck else None
    worker_clients = activity.get_workers(queue.queue)
    times = queue.standstill
    has_workers = bool(worker_clients) or times.checked is not None
    can_evict = activity.after.get("maxmemory_policy", "").startswith("allkeys")  # No OOM errors
    limit = _get_rate_limit_ttl(queue)
    # Just below maxmemory, writes still succeed, so a running job or a rate limit is the cause.
    is_held = queue.after.is_processing or limit is not None
    # At maxmemory, a new worker cannot fetch jobs or set `stalled-check`, so it can only be
    # detected by its connection name.
    if (
        (has_workers or queue.queue in activity.producer_only_queues)
        and memory.is_full(activity)
        and not can_evict
        and (memory.has_reached_limit(activity) or not is_held)
    ):
        return _diagnose_memory_full(queue, activity)
    if limit is not None and has_workers and queue.history and queue.history.limits.is_reached:
        return _diagnose_rate_limit(queue, limit, activity, commands)
    if queue.is_at_concurrency and (has_workers or _may_have_unnamed_worker(queue, activity)):
        return _diagnose_concurrency_limit(queue, activity, commands)
    if _is_busy(queue, activity):
        return _diagnose_busy_workers(queue, activity, commands)
    if limit is not None and has_workers:
        return _diagnose_rate_limit(queue, limit, activity, commands)
    return workers.diagnose_workers(queue, activity, commands)


def _get_rate_limit_ttl(queue: QueueSamples) -> float | None:
    """Return the seconds left of a limit that may be reached. BullMQ ignores a key with no TTL."""
    limits = queue.history.limits if queue.history else QueueLimits()
    if limits.rate and 0 < 2 * limits.used < limits.rate[0]:
        return None
    seconds = queue.standstill.limited
    if seconds is None and queue.before.is_limited and not queue.after.is_limited:
        return 0.0
    return None if seconds == math.inf else seconds


def _may_have_unnamed_worker(queue: QueueSamples, activity: ServerActivity) -> bool:
    """Return whether a job may be locked by a worker with an unnamed connection."""
    is_unknown = queue.after.active is None or activity.has_unnamed_clients
    return queue.after.is_processing and is_unknown


def _is_busy(queue: QueueSamples, activity: ServerActivity) -> bool:
    """Return whether all workers are busy. A worker with a free slot is in a blocking read."""
    worker_clients = activity.get_workers(queue.queue)
    if not worker_clients:
        return _may_have_unnamed_worker(queue, activity)
    is_free = queue.history is not None and any(worker.is_blocked for worker in worker_clients)
    if queue.after.is_processing:
        return not is_free
    # A worker with a blocked event loop is busy too, although its locks expire.
    return bool(queue.after.active) and not any(worker.is_blocked for worker in worker_clients)


PAUSE_ON_SHUTDOWN_WARNING = (
    "if a shutdown handler calls queue.pause(), the next deployment will pause all workers again"
)


def _diagnose_paused_queue(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis:
    waited = queue.standstill.waited
    stuck_seconds = workers.get_stuck_seconds(queue)
    oldest = f", and the next job in line was added {format_duration(waited)} ago" if waited else ""
    # The pause event may be missing: Bull records no events, and BullMQ trims them.
    pauses = queue.history.filter_events("paused") if queue.history else []
    paused_seconds = (
        min(pauses[-1].age, stuck_seconds)
        if pauses and stuck_seconds is not None
        else stuck_seconds
    )
    paused_by = queue.after.paused_by
    quoted = paused_by.replace("`", "'")  # Text in backticks is never wrapped onto a new line.
    close_advice = (
        f"Call {'queue' if queue.after.is_bull else 'worker'}.close() in the handler instead"
    )
    cause = (
        f"The queue was paused `{quoted}`"
        if paused_by
        else "A user or an application paused the queue"
    )
    resume_step = make_step(
        "if the pause is no longer needed, resume the queue",
        queue_command(commands, "resume", queue.queue),
    )
    if (note := parse_pause(queue.after.pause_note)) and note.migrated_to:
        resume_step = make_step(
            "point your application to the new server. Do not resume this queue, because the "
            "migrated jobs would run twice"
        )
    return Diagnosis.create(
        id="queue.paused",
        severity=Severity.CRITICAL if (stuck_seconds or 0) >= LONG_WAIT_SECONDS else Severity.MINOR,
        title="jobs are waiting in a paused queue",
        subject=queue.name,
        summary=f"{format_jobs_with_verb(queue.after.held)} waiting{oldest}",
        impact=f"{cause}. It stays paused until you resume it, "
        "even if the workers or the server restart.",
        steps=(
            resume_step,
            "" if paused_by else f"{PAUSE_ON_SHUTDOWN_WARNING}. {close_advice}",
        ),
        since=age_to_timestamp(activity, paused_seconds),
        now=True,
    )


def _diagnose_memory_full(queue: QueueSamples, activity: ServerActivity) -> Diagnosis:
    return Diagnosis.create(
        id="workers.refused",
        severity=Severity.CRITICAL,
        title="workers cannot pick up jobs because memory is full",
        **workers.describe_stuck_queue(
            queue, activity, f"memory in use: {memory.format_usage(activity)}"
        ),
        impact="Picking up a job requires a write, "
        "and Redis refuses writes when it reaches maxmemory.",
        steps=FREE_MEMORY_FIRST_ADVICE,
        since=age_to_timestamp(activity, workers.get_stuck_seconds(queue)),
    )


HANG_CAUSES_MESSAGE = (
    "they may be stuck on a request without a timeout, on a promise that never settles, or on "
    "another job in the same queue"
)

FREE_SLOTS_HINT = (
    "If the workers' total concurrency is higher than the number of active jobs, the workers are "
    "stuck. A restart helps, and a newer version of the library may prevent it"
)

STUCK_JOBS_ADVICE = collect_steps(
    suggest_start(
        "if the jobs are stuck, restart the workers. The jobs will stall and then run again, "
        "unless they exceed maxStalledCount (1 by default, 0 in n8n)"
    ),
    "add a timeout to the processor, so that a job cannot hang forever",
)
"""Advice about active jobs that never finish."""


def _diagnose_concurrency_limit(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note:
    worker_clients = activity.get_workers(queue.queue)
    limit = queue.history.limits.concurrency if queue.history else 0
    active_seconds = queue.standstill.busy
    summary = (
        f"{format_jobs_with_verb(queue.after.waiting)} waiting because the "
        "queue has reached its "
        f"global concurrency limit of {limit}"
    )
    evidence = []
    if active_seconds is not None:
        evidence.append(
            f"the most recent active job was picked up {format_duration(active_seconds)} ago"
        )
    if free_workers := sum(worker.is_blocked for worker in worker_clients):
        evidence.append(f"workers with free slots: {free_workers} of {len(worker_clients)}")
    if active_seconds is None or active_seconds < LONG_WAIT_SECONDS:
        return Note.create("concurrency", subject=queue.name, summary=summary, evidence=evidence)
    return Diagnosis.create(
        id="queue.concurrency",
        severity=Severity.SERIOUS,
        title="jobs are blocked by the queue's global concurrency limit",
        subject=queue.name,
        summary=summary,
        evidence=evidence,
        impact="queue.setGlobalConcurrency() limits the number of active jobs across all workers, "
        "so adding workers does not help. The limit is stored in Redis, and stays in effect "
        "after you remove the call from your code.",
        steps=(
            make_step("list the active jobs", _format_find_active_command(queue, commands)),
            STUCK_JOBS_ADVICE,
            make_step(
                "if the jobs are expected to take this long, increase the limit or call "
                "queue.removeGlobalConcurrency()",
                effect=Effect.ADDS_WORKERS,
            ),
        ),
        since=age_to_timestamp(
            activity, min(active_seconds, queue.standstill.waited or active_seconds)
        ),
    )


def _format_find_active_command(queue: QueueSamples, commands: Commands) -> str:
    return queue_command(commands, "find", queue.queue, "--state", "active")


CALL_DONE_ADVICE = (
    "no completed job was found. If the processor takes a second parameter, Bull waits for "
    "done() to be called, even in an async function. Call done(), or remove that parameter"
)


def _may_be_missing_done_call(queue: QueueSamples) -> bool:
    after = queue.after
    return after.is_bull and after.is_processing and not after.counts.get("completed")


def _diagnose_busy_workers(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note | None:
    worker_clients = activity.get_workers(queue.queue)
    times = queue.standstill
    active = queue.after.counts.get("active", 0)
    if times.busy is None:
        return None
    # A lock outlives its worker, so it does not show that a worker is busy.
    relation = "while the workers are busy with" if worker_clients else "behind"
    summary = (
        f"{format_jobs_with_verb(queue.after.waiting)} waiting {relation} "
        f"{pluralize(active, 'active job')}, and the most recent active job was picked up "
        f"{format_duration(times.busy)} ago"
    )
    evidence = []
    if not worker_clients:
        evidence.append(
            "no connection is identified as a worker, so the workers may have just stopped"
        )
    done_advice = CALL_DONE_ADVICE if _may_be_missing_done_call(queue) else ""
    hang_causes = (
        f"{HANG_CAUSES_MESSAGE}. The processor may also never call done()"
        if queue.after.is_bull
        else HANG_CAUSES_MESSAGE
    )
    if times.busy < min(LONG_WAIT_SECONDS, queue.longest_attempt):
        evidence.append(f"recent attempts took up to {format_duration(queue.longest_attempt)}")
        return Note.create(
            "busy",
            subject=queue.name,
            summary=summary,
            evidence=evidence,
            impact=f"{FREE_SLOTS_HINT}.",
        )
    if times.busy < LONG_WAIT_SECONDS:
        return Note.create(
            "busy",
            subject=queue.name,
            summary=summary,
            evidence=evidence,
            impact=f"If the active jobs should have finished by now, {hang_causes}. "
            f"{FREE_SLOTS_HINT}.",
            steps=done_advice,
        )
    return Diagnosis.create(
        id="workers.busy",
        severity=Severity.SERIOUS,
        title="jobs are waiting behind long-running jobs",
        subject=queue.name,
        summary=summary,
        evidence=evidence,
        impact=(
            "The active jobs still hold their locks. If they are not expected to take this long, "
            f"{hang_causes}. {FREE_SLOTS_HINT}."
        )
        if queue.after.is_processing
        else (
            "The locks on the active jobs have expired, although the workers are connected. The "
            "workers are either blocked by CPU-intensive code or stuck."
        ),
        steps=(
            make_step("list the active jobs", _format_find_active_command(queue, commands)),
            done_advice,
            STUCK_JOBS_ADVICE,
            make_step(
                "if the jobs are expected to take this long, and their number equals the "
                "workers' total concurrency, run more workers or increase their concurrency",
                effect=Effect.ADDS_WORKERS,
            ),
        ),
        since=age_to_timestamp(activity, min(times.busy, times.waited or times.busy)),
    )


def describe_rate_limit_source(queue: QueueSamples) -> str:
    """Return the name of the option or call that sets this queue's rate limit."""
    limits = queue.history.limits if queue.history else QueueLimits()
    if limits.is_manual:
        return "rateLimit()"
    if limits.rate:
        return "queue.setGlobalRateLimit()"
    owner = "queue's" if queue.after.is_bull else "workers'"
    return f"the {owner} limiter option"


def _diagnose_rate_limit(
    queue: QueueSamples, seconds: float, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note:
    limits = queue.history.limits if queue.history else QueueLimits()
    summary = (
        f"{format_jobs_with_verb(queue.after.waiting)} waiting for the rate limit, "
        "which expires "
        f"in {format_duration(seconds)}"
    )
    why = ""
    if limits.is_manual:
        summary += " (set by rateLimit())"
        why = (
            "The application called rateLimit(). Its argument is a duration in milliseconds, not "
            "a timestamp."
        )
    elif limits.used:
        summary += f" ({pluralize(limits.used, 'job')} in the current window)"
    evidence = ["" if limits.is_reached else "Redis does not show whether the limit is reached"]
    if seconds < LONG_WAIT_SECONDS:
        return Note.create("rate_limit", subject=queue.name, summary=summary, evidence=evidence)
    clear_command = format_key_command(commands, queue.queue, "del", "limiter")
    source = describe_rate_limit_source(queue)
    fix = (
        make_step("if this is not intended, clear the current limit", clear_command),
        suggest_start("then restart the workers that remain idle"),
        f"your application sets the limit with {source}, so change it there too",
    )
    assessment = assess_causes(
        (Candidate("the queue has reached its rate limit", fix, confirmed_by=("reached",)),),
        select_facts(reached=limits.is_reached),
        f"compare the number of jobs in the current window with the max of {source}",
    )
    return Diagnosis.create(
        id="queue.limited",
        severity=Severity.MINOR,
        title=f"jobs {'are' if limits.is_reached else 'may be'} blocked by a rate limit",
        subject=queue.name,
        summary=summary,
        evidence=evidence,
        impact=why,
        causes=assessment.causes,
        steps=assessment.steps,
        since=age_to_timestamp(activity, workers.get_stuck_seconds(queue)),
        now=True,
    )
