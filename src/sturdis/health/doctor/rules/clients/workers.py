"""Diagnose waiting jobs caused by missing, misconfigured or idle workers."""

from collections.abc import Iterator, Sequence
from typing import TypedDict

from msgspec.structs import replace

from sturdis.health.doctor.clients import ClientLibrary, detect_common_client, detect_library
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ClientConnection, QueueSamples, ServerActivity
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    MAX_IDS_SHOWN,
    age_to_timestamp,
    format_ids,
    format_jobs_with_verb,
    suggest_start,
)
from sturdis.health.doctor.rules.clients import connections, crashes
from sturdis.health.doctor.rules.clients.connections import MAX_BLOCKING_READ_SECONDS
from sturdis.model.bullmq import bullmq_versions, suggest
from sturdis.model.causes import Candidate, assess_causes, select_facts
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.steps import StepsLike, make_step
from sturdis.text.units import format_duration, pluralize

STALLED_INTERVAL_SECONDS = 30
"""The default `stalledInterval`: the time between checks for stalled jobs."""

MAX_RECONNECT_SECONDS = 20
"""BullMQ's maximum reconnect delay."""

MIN_CLOCK_SKEW_SECONDS = 90
"""Minimum client-server clock skew to report."""

MAX_SPELLING_CANDIDATES = 20
"""Maximum number of queue names checked for a misspelling, since fuzzy matching is slow."""

MAX_WORKERS_SHOWN = 3
"""Maximum number of connections listed in a message."""

NO_WORKER_MESSAGE = "jobs are waiting, but no worker is connected"

RESTART_WORKERS_ADVICE = "restart the workers. The waiting jobs are not affected"

SILENT_FAILURE_MESSAGE = "A worker in this state logs nothing, and passes its health checks."

FREE_MEMORY_FIRST_ADVICE = (
    "free memory first (see the memory.used finding). A worker that starts now cannot pick up "
    "jobs, and retries in a loop"
)
"""Advice for worker problems when the server is out of memory."""


class StuckQueueEvidence(TypedDict):
    """The parts of an explanation that all findings about unfetched jobs share."""

    subject: str
    summary: str
    evidence: Sequence[str]


def describe_stuck_queue(
    queue: QueueSamples, activity: ServerActivity, *more_evidence: str
) -> StuckQueueEvidence:
    """Describe the evidence that jobs are waiting but not being fetched."""
    waiting = f"{format_jobs_with_verb(queue.after.waiting)} waiting"
    finished = _get_last_finish_age(queue)
    if queue.after.due:
        waiting += f" ({queue.after.due:,} delayed and overdue)"
    if queue.standstill.waited:
        waiting += (
            f", and the next in line was added {format_duration(queue.standstill.waited)} ago"
        )
    evidence = (
        f"no job was picked up during a {activity.seconds:.1f}s sample",
        "" if finished is None else f"the last job finished {format_duration(finished)} ago",
        *more_evidence,
    )
    return StuckQueueEvidence(subject=queue.name, summary=waiting, evidence=evidence)


def _get_last_finish_age(queue: QueueSamples) -> float | None:
    """Return the seconds since a job last finished, or None if auto-removal may hide one."""
    history = queue.short_history
    retained_age = queue.standstill.finished
    if finish_events := history.filter_events("completed", "failed"):
        return max(
            0,
            finish_events[-1].age
            if retained_age is None
            else min(finish_events[-1].age, retained_age),
        )
    jobs = (*history.pending, *history.failed)
    return retained_age if all(job.is_kept for job in jobs) else None


def diagnose_workers(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note:
    """Return a diagnosis or note explaining why workers are not fetching ready jobs."""
    finding = _diagnose_workers(queue, activity, commands)
    if isinstance(finding, Note):
        return finding
    return replace(finding, since=age_to_timestamp(activity, get_stuck_seconds(queue)))


def get_stuck_seconds(queue: QueueSamples) -> float | None:
    """Return how many seconds jobs have waited without any being fetched, or None."""
    times = queue.standstill
    history = queue.short_history
    # A delayed job may have been added long before it became ready.
    ready = max((job.wait_seconds for job in history.waiting), default=times.waited)
    waited = max(ready, history.overdue_seconds)
    ages = (age for age in (times.finished, history.last_activity_age) if age is not None)
    return min((waited, *ages)) if waited > 0 else None


def _diagnose_workers(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note:
    workers = activity.get_workers(queue.queue)
    if _is_scheduler_missing(queue, activity):
        return _diagnose_missing_scheduler(queue, activity)
    if workers and (replica := connections.describe_missed_failover(queue, activity)):
        return _diagnose_missed_failover(queue, activity, replica)
    if any(worker.is_blocked for worker in workers):
        return _diagnose_missed_wakeup(queue, activity, commands) or _diagnose_idle_workers(
            queue, activity
        )
    if workers:
        return _diagnose_silent_workers(queue, activity) or _diagnose_idle_workers(queue, activity)
    return _diagnose_disconnected(queue, activity, commands)


def _diagnose_disconnected(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note:
    """Diagnose waiting jobs when CLIENT LIST shows no workers for the queue."""
    uptime = activity.get_info_number("uptime_in_seconds")
    is_ignored = _is_ignoring_jobs(queue)
    may_reconnect = 0 < uptime <= MAX_RECONNECT_SECONDS and not (
        is_ignored and _find_known_bugs(queue, activity)
    )
    if queue.standstill.checked is not None and may_reconnect:
        return Note.create(
            "reconnecting",
            subject=queue.name,
            summary=f"{format_jobs_with_verb(queue.after.waiting)} waiting",
            evidence=[
                (
                    f"the server restarted {uptime}s ago, and workers can take "
                    f"{MAX_RECONNECT_SECONDS}s to reconnect"
                )
            ],
        )
    if is_ignored:
        return _diagnose_idle_workers(queue, activity)
    return _diagnose_queue_mismatch(queue, activity) or _diagnose_no_workers(
        queue, activity, commands
    )


def _is_ignoring_jobs(queue: QueueSamples) -> bool:
    """Return whether a worker ran a stalled check while jobs waited, but fetched none.

    The `stalled-check` key alone is not proof, because it outlives a killed worker by up to 30s.
    """
    history = queue.history
    times = queue.standstill
    if history is None or history.checked is None or times.checked is None:
        return False
    waited = max(times.waited, history.overdue_seconds)
    last_work_age = history.last_activity_age
    return history.checked + 2 < waited and (
        last_work_age is None or last_work_age > history.checked + 2
    )


def _has_only_overdue_jobs(queue: QueueSamples) -> bool:
    return queue.after.waiting == queue.after.due


def _is_scheduler_missing(queue: QueueSamples, activity: ServerActivity) -> bool:
    if (
        queue.history is None
        or not queue.history.needs_scheduler
        or not _has_only_overdue_jobs(queue)
    ):
        return False
    names = (f"{name}:qs" for name in queue.queue.worker_names)
    return bool(activity.get_workers(queue.queue)) and not any(map(activity.workers.get, names))


def _diagnose_missing_scheduler(queue: QueueSamples, activity: ServerActivity) -> Diagnosis:
    return Diagnosis.create(
        id="workers.scheduler",
        severity=Severity.CRITICAL,
        title="delayed jobs are overdue, and no QueueScheduler is connected",
        **describe_stuck_queue(queue, activity, "the queue has the delay stream of BullMQ 1"),
        impact="In BullMQ 1, only a QueueScheduler promotes delayed, repeatable, "
        "rate-limited and retried "
        "jobs, and recovers stalled jobs. Since BullMQ 2, workers do that themselves.",
        steps="run `new QueueScheduler(name, {connection})` for the queue, or upgrade BullMQ",
    )


def _diagnose_missed_wakeup(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note | None:
    """Diagnose workers that stay blocked despite waiting jobs, or return None if unclear."""
    history = queue.history
    counts = queue.after.counts
    if history is None:
        return None
    blocked = [worker for worker in activity.get_workers(queue.queue) if worker.is_blocked]
    is_blocked_on_list = all(worker.command != "bzpopmin" for worker in blocked)
    evidence = describe_stuck_queue(queue, activity, _describe_connections(blocked))
    if _has_only_overdue_jobs(queue):
        return _diagnose_slow_clock(queue, evidence, commands)
    if counts.get("waiting") if is_blocked_on_list else history.has_marker:
        return _diagnose_key_prefix(evidence, detect_library(queue, activity))
    min_idle = min(worker.idle for worker in blocked)
    if max(min_idle, queue.standstill.waited) < MAX_BLOCKING_READ_SECONDS:
        return Note.create(
            "not_woken",
            **evidence,
            impact="Nothing woke the workers, so they will pick up jobs after their drainDelay "
            "(5s by default).",
        )
    if is_blocked_on_list:
        why = (
            "The jobs have a priority, so they are in the prioritized set that BullMQ 4 "
            "introduced. The workers wait only on the waiting list, like workers of Bull and of "
            "BullMQ 1 to 3, and never see these jobs."
        )
    elif min_idle >= MAX_BLOCKING_READ_SECONDS:
        why = (
            "The producer did not set the marker that wakes workers, so they sleep until their "
            "drainDelay is over. Bull and BullMQ 1 to 4 do not set that marker."
        )
    else:
        return None
    return Diagnosis.create(
        id="workers.release",
        severity=Severity.CRITICAL,
        title="producers and workers use different major versions",
        **evidence,
        impact=why,
        steps="use the same major version of BullMQ in producers and workers. "
        "The waiting jobs are not "
        "affected",
    )


def _diagnose_key_prefix(evidence: StuckQueueEvidence, library: ClientLibrary) -> Diagnosis:
    option = "the ioredis keyPrefix option" if library.may_be_ioredis else "the client's key prefix"
    return Diagnosis.create(
        id="workers.prefix",
        severity=Severity.CRITICAL,
        title="workers use the queue's name, but wait on different keys",
        **evidence,
        impact="The key that wakes this queue's workers is not empty, "
        "so a worker that read it would not "
        f"be blocked. With {option}, a worker has the same name but uses other keys.",
        steps=f"remove {option} from the workers' connection, and give workers and producers the "
        "same prefix option. The waiting jobs are not affected",
    )


def _diagnose_slow_clock(
    queue: QueueSamples, evidence: StuckQueueEvidence, commands: Commands
) -> Diagnosis | None:
    """Diagnose a slow worker clock from a fresh `stalled-check` key with an old timestamp."""
    check_age = queue.history.checked if queue.history else None
    check_ttl = queue.standstill.checked
    if (
        check_age is None
        or check_ttl is None
        or check_ttl > STALLED_INTERVAL_SECONDS
        or check_age < MIN_CLOCK_SKEW_SECONDS
    ):
        return None
    skew = f"a worker's current check for stalled jobs is dated {format_duration(check_age)} ago"
    return Diagnosis.create(
        id="workers.clock",
        severity=Severity.SERIOUS,
        title="delayed jobs are overdue, and a worker's clock seems to be behind",
        **evidence,
        impact="Workers use their own clock to decide whether a delayed job is due. Unless "
        "stalledInterval is that long, this worker's clock is behind the server's.",
        steps=(
            "synchronize the clocks of your workers and the Redis server with NTP",
            make_step("check the server's clock", commands.redis("time")),
        ),
    ).extend(evidence=[skew])


def _find_known_bugs(
    queue: QueueSamples, activity: ServerActivity
) -> Sequence[bullmq_versions.BullmqBug]:
    return bullmq_versions.find_worker_hang_bugs(
        queue.after.release, by_sentinels=activity.has_sentinels
    )


def _describe_circumstances(queue: QueueSamples, activity: ServerActivity) -> Iterator[str]:
    """Yield the observations that may bear on why workers do not pick up jobs."""
    if activity.host_addresses[1:]:
        addresses = format_ids(activity.host_addresses)
        yield f"the server's host name has several addresses ({addresses}), and one was checked"
    has_worked = queue.standstill.checked is not None or activity.get_workers(queue.queue)
    if has_worked or queue.best_history.last_activity_age is not None:
        for bug in _find_known_bugs(queue, activity):
            yield (
                f"BullMQ {queue.after.release} has a known bug that could explain this: {bug.what} "
                f"({bug.reference}). It is fixed in {bug.better}"
            )


def _suggest_following_failover(library: ClientLibrary) -> StepsLike:
    """Return advice on making workers follow the new master after a failover."""
    disconnect = "after a failover, you can also run CLIENT KILL TYPE normal on the former master"
    return library.format_option_advice("follow_failover") or disconnect


def _diagnose_missed_failover(
    queue: QueueSamples, activity: ServerActivity, replica: str
) -> Diagnosis:
    return Diagnosis.create(
        id="workers.replica",
        depends_on_order=True,
        severity=Severity.CRITICAL,
        title="jobs are waiting, and workers seem to write to the former master",
        **describe_stuck_queue(
            queue,
            activity,
            _describe_connections(activity.get_workers(queue.queue)),
            "no worker checks for stalled jobs on this server",
            replica,
        ),
        impact="A failover ends a worker's blocking read, "
        "so that connection moves to the new master. The "
        "worker's other connection stays open to the former master, which answers READONLY. If the "
        "workers' log has no such error, they are paused or suspended instead.",
        steps=(
            suggest_start(RESTART_WORKERS_ADVICE),
            _suggest_following_failover(detect_library(queue, activity)),
        ),
    )


def _diagnose_silent_workers(queue: QueueSamples, activity: ServerActivity) -> Diagnosis | None:
    """Diagnose workers that have sent nothing since their last blocking read returned."""
    seconds = connections.get_worker_idle_seconds(queue, activity)
    if seconds is None:
        return None
    return Diagnosis.create(
        id="workers.idle",
        severity=Severity.CRITICAL,
        title="jobs are waiting, and the workers' connections have gone silent",
        **describe_stuck_queue(
            queue,
            activity,
            _describe_connections(activity.get_workers(queue.queue)),
            (
                "no worker has asked for a job or checked for stalled jobs for "
                f"{format_duration(seconds)}"
            ),
            *_describe_circumstances(queue, activity),
        ),
        impact="The server has answered the workers' last read, and an idle worker would "
        f"read again immediately. {SILENT_FAILURE_MESSAGE}",
        causes=UNCONFIRMED,
        steps=(
            (
                "check whether the worker process still logs anything, or answers requests. If it "
                "does, the connection was dropped or the worker is paused"
            ),
            detect_library(queue, activity).format_option_advice("dead_connections"),
        ),
    )


def _diagnose_idle_workers(queue: QueueSamples, activity: ServerActivity) -> Diagnosis:
    workers = activity.get_workers(queue.queue)
    evidence = [
        "a worker checked for stalled jobs while these jobs waited, but it is not connected"
    ]
    check = "check whether the workers are running, keep restarting, or were paused by your code"
    if workers:
        evidence = [_describe_connections(workers)]
    if workers and not any(worker.has_fetched for worker in workers):
        evidence.append("none of these connections has asked for a job")
        check = "check whether your code starts the workers, and look for errors at their start"
    elif workers and queue.is_stalled_check_missing:
        evidence.append("no worker checks for stalled jobs on this server")
        if any(worker.is_blocked for worker in workers):
            check = (
                "a worker has two connections. Check that its host name leads both to this server"
            )
    return Diagnosis.create(
        id="workers.idle",
        severity=Severity.CRITICAL,
        title="jobs are waiting, but the running workers do not pick them up",
        **describe_stuck_queue(
            queue, activity, *evidence, *_describe_circumstances(queue, activity)
        ),
        impact=SILENT_FAILURE_MESSAGE,
        causes=UNCONFIRMED,
        steps=check,
    )


def _describe_connections(workers: Sequence[ClientConnection]) -> str:
    descriptions = (
        f"{worker.address} {'blocked in' if worker.is_blocked else 'idle since'} "
        f"{worker.command.upper()} for {format_duration(worker.idle)}"
        for worker in workers[:MAX_WORKERS_SHOWN]
    )
    return f"{pluralize(len(workers), 'worker connection')}: {', '.join(descriptions)}"


def _diagnose_queue_mismatch(queue: QueueSamples, activity: ServerActivity) -> Diagnosis | None:
    """Diagnose workers that are listening on an unused queue with a similar name."""
    job_queue = queue.queue
    unused = activity.never_used_queues
    same_name_queues = [other for other in unused if other.name == job_queue.name]
    worker_queue = suggest.find_closest_queue(
        job_queue, (same_name_queues or unused)[:MAX_SPELLING_CANDIDATES]
    )
    if worker_queue is None:
        return None
    differences = (
        (worker_queue.db != job_queue.db, "database"),
        (worker_queue.prefix != job_queue.prefix, "prefix"),
        (worker_queue.name != job_queue.name, "queue name"),
    )
    mismatch = " and ".join(what for is_different, what in differences if is_different)
    location = (
        str(worker_queue)
        if worker_queue.db == job_queue.db or worker_queue.db is not None
        else f"{worker_queue} (this database)"
    )
    advice = f"if those workers should process these jobs, give them the producer's {mismatch}"
    if worker_queue.prefix != job_queue.prefix:
        advice += f" (prefix: {job_queue.prefix!r})"
        if ClientLibrary(
            detect_common_client(activity.get_named_clients(worker_queue))
        ).may_be_ioredis:
            advice += ", and do not set keyPrefix on any connection"
    return Diagnosis.create(
        id="workers.none",
        severity=Severity.CRITICAL,
        title=f"jobs are waiting, but the workers use another {mismatch}",
        **describe_stuck_queue(
            queue,
            activity,
            "no worker is connected to this queue",
            f"workers are waiting on {location}, to which no job was ever added",
        ),
        impact="A worker only sees jobs with exactly the same database, "
        "prefix and queue name, including "
        "case and braces.",
        steps=map(suggest_start, (advice, "otherwise, start the workers of this queue")),
    )


def _diagnose_no_workers(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis:
    history = queue.short_history
    failover = connections.describe_missed_failover(queue, activity, has_workers=False)
    facts = select_facts(
        only_producers=queue.queue in activity.producer_only_queues,
        missed_failover=failover,
        repeated_stalls=crashes.count_stall_episodes(history) > 1 and queue.after.active,
    )
    start = suggest_start(
        "if it is stopped, start the workers. Otherwise, check its log for crashes and "
        "connection errors"
    )
    assessment = assess_causes(
        _iter_no_worker_causes(queue, activity, failover),
        facts,
        ("check whether the worker process is running, stopped, or in a crash loop", start),
        then=make_step("list the connected clients", commands.redis("client", "list")),
    )
    return Diagnosis.create(
        id="workers.none",
        severity=Severity.CRITICAL,
        title=NO_WORKER_MESSAGE,
        **describe_stuck_queue(queue, activity, *_iter_no_worker_evidence(queue, activity)),
        causes=assessment.causes,
        steps=assessment.steps,
        variant="disconnected",
    )


def _iter_no_worker_causes(
    queue: QueueSamples, activity: ServerActivity, failover: str
) -> Iterator[Candidate]:
    follow_failover = _suggest_following_failover(detect_library(queue, activity))
    yield Candidate("the workers keep crashing and restarting", confirmed_by=("repeated_stalls",))
    yield Candidate(
        "queue.process() was not called, or its connection has the lazyConnect option",
        suggest_start("start the workers. They must call queue.process(), without lazyConnect"),
        confirmed_by=("only_producers",),
    )
    yield Candidate(
        f"the workers are still connected to the former master, which answers READONLY: {failover}",
        (suggest_start("restart the workers, or start them"), follow_failover),
        confirmed_by=("missed_failover",),
    )


def _iter_no_worker_evidence(queue: QueueSamples, activity: ServerActivity) -> Iterator[str]:
    """Yield evidence that no worker is running, including any caveats."""
    if isinstance(activity.clients, Unavailable):
        yield "the server's connections could not be listed"
    elif queue.queue in activity.producer_only_queues:
        yield "connections have the queue's name, like Bull 3 producers, but none asked for a job"
    elif activity.clients:
        yield f"0 workers are connected ({pluralize(len(activity.clients), 'other client')})"
    else:
        yield "no client is connected"
    if others := activity.queues_with_workers:
        suffix = f" and {len(others) - MAX_IDS_SHOWN} more" if len(others) > MAX_IDS_SHOWN else ""
        yield f"workers are connected to {format_ids(map(str, others[:MAX_IDS_SHOWN]))}{suffix}"
    elif connections.has_no_blocking_reads(activity):
        yield "no worker of any queue has waited for a job since the server started"
    if replicas := ", ".join(connections.get_replica_addresses(activity)):
        yield f"the server has a replica ({replicas}), whose connections are not counted here"
    if unnamed := activity.nameless_workers:
        yield f"{pluralize(unnamed, 'unnamed worker is', 'unnamed workers are')} waiting for jobs"
    if (episodes := crashes.count_stall_episodes(queue.short_history)) > 1:
        yield f"jobs stalled on {episodes} separate occasions recently"
    if queue.standstill.checked is not None:
        yield "a worker was running a moment ago, or is running without picking up jobs"
    elif isinstance(activity.clients, Unavailable):
        yield f"no worker checked for stalled jobs in the last {STALLED_INTERVAL_SECONDS}s"
    yield from _describe_circumstances(queue, activity)
