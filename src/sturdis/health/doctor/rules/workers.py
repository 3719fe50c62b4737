"""Diagnose waiting jobs caused by missing, misconfigured or idle workers."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.clients import Library, library_of, of_connections
from sturdis.health.doctor.diagnosis import OTHERWISE, Diagnosis
from sturdis.health.doctor.facts import Client, QueueSamples, ServerActivity
from sturdis.health.doctor.history import History
from sturdis.health.doctor.rules import connections, crashes, memory
from sturdis.health.doctor.rules.advice import (
    SHOWN,
    jobs_are,
    likely,
    possible,
    sentences,
    since,
    some,
    steps,
)
from sturdis.health.doctor.rules.connections import POLL_SECONDS
from sturdis.model.bullmq import bullmq_versions, suggest
from sturdis.model.commands import Commands
from sturdis.model.facts import Unseen
from sturdis.model.report import Severity
from sturdis.text.units import counted, lasting

CHECK_SECONDS = 30
"""The default `stalledInterval`: the time between checks for stalled jobs."""

RECONNECT_SECONDS = 20
"""BullMQ's longest delay between two attempts to reconnect."""

CLOCK_SECONDS = 90
"""Minimum clock skew between a client and the server that is reported."""

SPELLINGS = 20
"""Maximum number of queue names checked for a misspelling, since fuzzy matching is slow."""

WORKERS_SHOWN = 3
"""Maximum number of connections listed in a message."""

NO_WORKER = "jobs are waiting, but no worker is connected"

ONLY_PRODUCERS = "the workers have stopped, and these connections are producers, as in Bull 3"

NEVER_RUN = "run() was never called (autorun: false)"

KEEP_ALIVE = "keep the server's tcp-keepalive below the idle timeout of any NAT or firewall"

RESTART_SAFELY = "restart the workers. The waiting jobs are not affected"

CRASH_LOOP = "the workers keep crashing and restarting"

NOT_NOW = (
    "free memory first (see the memory.used finding). A worker that starts now cannot pick up "
    "jobs, and retries in a loop"
)
"""Advice about workers while memory is full."""


def standstill(queue: QueueSamples, activity: ServerActivity) -> str:
    """Describe the evidence that jobs are waiting but not being fetched."""
    waiting, finished = f"{jobs_are(queue.after.waiting)} waiting", _last_finished(queue)
    if queue.after.due:
        waiting += f" ({queue.after.due:,} delayed and overdue)"
    if queue.standstill.waited:
        waiting += f", and the next in line was added {lasting(queue.standstill.waited)} ago"
    return f"{queue.name}: " + sentences(
        waiting,
        f"no job was picked up during a {activity.seconds:.1f}s sample",
        "" if finished is None else f"the last job finished {lasting(finished)} ago",
    )


def _last_finished(queue: QueueSamples) -> float | None:
    """Return the seconds since a job last finished, or None if auto-removal may hide one."""
    history, retained_age = queue.history or History(), queue.standstill.finished
    if finish_events := history.filter_events("completed", "failed"):
        return max(
            0,
            finish_events[-1].age
            if retained_age is None
            else min(finish_events[-1].age, retained_age),
        )
    jobs = (*history.pending, *history.failed)
    return retained_age if all(job.is_kept for job in jobs) else None


def explain(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis | str:
    """Return a diagnosis or note on why no worker fetches the jobs that are ready."""
    finding = _explain(queue, activity, commands)
    if isinstance(finding, str):
        return finding
    return replace(finding, since=since(activity, unserved_for(queue)))


def unserved_for(queue: QueueSamples) -> float | None:
    """Return how many seconds jobs have waited without any being fetched, or None."""
    times, history = queue.standstill, queue.history or History()
    # A job with a delay was added long before it began to wait.
    ready = max((job.wait_seconds for job in history.waiting), default=times.waited)
    waited = max(ready, history.overdue_seconds)
    ages = (age for age in (times.finished, history.last_activity_age) if age is not None)
    return min((waited, *ages)) if waited > 0 else None


def _explain(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis | str:
    workers = activity.get_workers(queue.queue)
    if _lacks_scheduler(queue, activity):
        return _no_scheduler(queue, activity)
    if workers and (replica := connections.former_master(queue, activity)):
        return _on_former_master(queue, activity, replica)
    if any(worker.is_blocked for worker in workers):
        return _not_woken(queue, activity, commands) or _idle(queue, activity, commands)
    if workers:
        return _silent(queue, activity) or _idle(queue, activity, commands)
    return _unconnected(queue, activity, commands)


def _unconnected(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | str:
    """Explain waiting jobs when CLIENT LIST shows no worker of their queue."""
    uptime = activity.get_info_number("uptime_in_seconds")
    is_ignored = _ignores_jobs(queue)
    may_reconnect = 0 < uptime <= RECONNECT_SECONDS and not (
        is_ignored and _defects(queue, activity)
    )
    if queue.standstill.checked is not None and may_reconnect:
        return (
            f"{queue.name}: {jobs_are(queue.after.waiting)} waiting. The server restarted "
            f"{uptime}s ago, and workers can take {RECONNECT_SECONDS}s to reconnect"
        )
    if is_ignored:
        return _idle(queue, activity, commands)
    return _elsewhere(queue, activity) or _none(queue, activity, commands)


def _ignores_jobs(queue: QueueSamples) -> bool:
    """Return whether a worker ran a stalled check while jobs waited, but fetched none.

    The `stalled-check` key alone is not proof, because it outlives a killed worker by up to 30s.
    """
    history, times = queue.history, queue.standstill
    if history is None or history.checked is None or times.checked is None:
        return False
    waited, last_work_age = max(times.waited, history.overdue_seconds), history.last_activity_age
    return history.checked + 2 < waited and (
        last_work_age is None or last_work_age > history.checked + 2
    )


def _only_overdue(queue: QueueSamples) -> bool:
    return queue.after.waiting == queue.after.due


def _lacks_scheduler(queue: QueueSamples, activity: ServerActivity) -> bool:
    if queue.history is None or not queue.history.needs_scheduler or not _only_overdue(queue):
        return False
    names = (f"{name}:qs" for name in queue.queue.worker_names)
    return bool(activity.get_workers(queue.queue)) and not any(map(activity.workers.get, names))


def _no_scheduler(queue: QueueSamples, activity: ServerActivity) -> Diagnosis:
    return Diagnosis(
        id="workers.scheduler",
        severity=Severity.CRITICAL,
        what="delayed jobs are overdue, and no QueueScheduler is connected",
        seen=sentences(standstill(queue, activity), "the queue has the delay stream of BullMQ 1"),
        why="In BullMQ 1, only a QueueScheduler promotes delayed, repeatable, rate-limited and retried "
        "jobs, and recovers stalled jobs. Since BullMQ 2, workers do that themselves.",
        do="run `new QueueScheduler(name, {connection})` for the queue, or upgrade BullMQ",
    )


def _not_woken(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | str | None:
    """Explain why workers stay blocked although jobs are waiting; None if no cause is evident."""
    history, counts = queue.history, queue.after.counts
    if history is None:
        return None
    blocked = [worker for worker in activity.get_workers(queue.queue) if worker.is_blocked]
    is_blocked_on_list = all(worker.command != "bzpopmin" for worker in blocked)
    evidence = sentences(standstill(queue, activity), _connections(blocked))
    if _only_overdue(queue):
        return _late_clock(queue, evidence, commands)
    if counts.get("waiting") if is_blocked_on_list else history.has_marker:
        return _other_keys(evidence, library_of(queue, activity))
    min_idle = min(worker.idle for worker in blocked)
    if max(min_idle, queue.standstill.waited) < POLL_SECONDS:
        return (
            f"{evidence}. Nothing woke the workers, so they will pick up jobs after their "
            "drainDelay (5s by default)"
        )
    if is_blocked_on_list:
        why = (
            "The jobs have a priority, so they are in the prioritized set that BullMQ 4 "
            "introduced. The workers wait only on the waiting list, like workers of Bull and of "
            "BullMQ 1 to 3, and never see these jobs."
        )
    elif min_idle >= POLL_SECONDS:
        why = (
            "The producer did not set the marker that wakes workers, so they sleep until their "
            "drainDelay is over. Bull and BullMQ 1 to 4 do not set that marker."
        )
    else:
        return None
    return Diagnosis(
        id="workers.release",
        severity=Severity.CRITICAL,
        what="producers and workers use different major versions",
        seen=evidence,
        why=why,
        do="use the same major version of BullMQ in producers and workers. The waiting jobs are not "
        "affected",
    )


def _other_keys(evidence: str, library: Library) -> Diagnosis:
    option = "the ioredis keyPrefix option" if library.may_be_ioredis else "the client's key prefix"
    return Diagnosis(
        id="workers.prefix",
        severity=Severity.CRITICAL,
        what="workers use the queue's name, but wait on different keys",
        seen=evidence,
        why="The key that wakes this queue's workers is not empty, so a worker that read it would not "
        f"be blocked. With {option}, a worker has the same name but uses other keys.",
        do=f"remove {option} from the workers' connection, and give workers and producers the "
        "same prefix option. The waiting jobs are not affected",
    )


def _late_clock(queue: QueueSamples, evidence: str, commands: Commands) -> Diagnosis | None:
    """Diagnose a slow worker clock from a fresh `stalled-check` key with an old timestamp."""
    check_age, check_ttl = (
        queue.history.checked if queue.history else None,
        queue.standstill.checked,
    )
    if (
        check_age is None
        or check_ttl is None
        or check_ttl > CHECK_SECONDS
        or check_age < CLOCK_SECONDS
    ):
        return None
    return Diagnosis(
        id="workers.clock",
        severity=Severity.SERIOUS,
        what="delayed jobs are overdue, and a worker's clock seems to be behind",
        seen=f"{evidence}. A worker's current check for stalled jobs is dated {lasting(check_age)} ago",
        why="Workers use their own clock to decide whether a delayed job is due. Unless "
        "stalledInterval is that long, this worker's clock is behind the server's.",
        do="synchronize the clocks of your workers and the Redis server with NTP\n"
        f"Check the server's clock:\n  {commands.redis('time')}",
    )


def _defects(queue: QueueSamples, activity: ServerActivity) -> Sequence[bullmq_versions.Defect]:
    return bullmq_versions.defects(queue.after.release, by_sentinels=activity.has_sentinels)


def _defect_causes(queue: QueueSamples, activity: ServerActivity) -> Iterator[str]:
    for bug in _defects(queue, activity):
        yield f"a known bug in BullMQ {queue.after.release}: {bug.what} ({bug.reference})"


def _upgrade(queue: QueueSamples, activity: ServerActivity) -> str:
    bugs = _defects(queue, activity)
    return f"upgrade BullMQ to {bugs[0].better} or later" if bugs else ""


def _follow(library: Library) -> str:
    """Return the advice that moves workers to the new master after the next failover."""
    disconnect = "after a failover, you can also run CLIENT KILL TYPE normal on the former master"
    return library.format_option_advice("follow_failover") or disconnect


def _on_former_master(queue: QueueSamples, activity: ServerActivity, replica: str) -> Diagnosis:
    return Diagnosis(
        id="workers.replica",
        severity=Severity.CRITICAL,
        what="jobs are waiting, and workers seem to write to the former master",
        seen=sentences(
            standstill(queue, activity),
            _connections(activity.get_workers(queue.queue)),
            "no worker checks for stalled jobs on this server",
            replica,
        ),
        why="A failover ends a worker's blocking read, so that connection moves to the new master. The "
        "worker's other connection stays open to the former master, which answers READONLY. If the "
        "workers' log has no such error, they are paused or suspended instead.",
        do=steps(RESTART_SAFELY, _follow(library_of(queue, activity))),
    )


def _silent(queue: QueueSamples, activity: ServerActivity) -> Diagnosis | None:
    """Explain workers that got the reply to a blocking read, and have sent nothing since."""
    seconds = connections.silence(queue, activity)
    if seconds is None:
        return None
    causes = [
        "a NAT, firewall or load balancer dropped the connections without notifying either side",
        "the process is suspended, as on a serverless platform between requests",
        "the worker's event loop is blocked",
    ]
    if not queue.after.is_bull:  # Bull still checks for stalled jobs while paused.
        causes.append("worker.pause(true) was called")
    causes += _defect_causes(queue, activity)
    return Diagnosis(
        id="workers.idle",
        severity=Severity.CRITICAL,
        what="jobs are waiting, and the workers' connections have gone silent",
        seen=sentences(
            standstill(queue, activity),
            _connections(activity.get_workers(queue.queue)),
            f"no worker has asked for a job or checked for stalled jobs for {lasting(seconds)}",
        ),
        why="The server has answered the workers' last read, and an idle worker would read again "
        f"immediately. {UNNOTICED}\n{possible(causes)}",
        do=steps(
            "check whether the worker process still logs anything, or answers requests. If it "
            "does, the connection was dropped or the worker is paused",
            RESTART_SAFELY,
            library_of(queue, activity).format_option_advice("dead_connections"),
            _upgrade(queue, activity),
            OTHERWISE,
            "on a serverless platform, move the workers to a process that always runs",
            KEEP_ALIVE,
        ),
    )


UNNOTICED = "A worker in this state logs nothing, and passes its health checks."


def _idle_causes(queue: QueueSamples, activity: ServerActivity) -> Iterator[str]:
    workers = activity.get_workers(queue.queue)
    if not workers:  # a worker that is paused or suspended keeps its connection
        yield from _defect_causes(queue, activity)
        yield "the worker did not reconnect after it lost its connection"
        yield CRASH_LOOP
        if isinstance(activity.clients, Unseen) or activity.nameless_workers:
            yield "the worker is paused, or its event loop is blocked"
        return
    if queue.after.is_bull:
        yield "queue.pause(true) was called"
        yield "the connection has the lazyConnect option, which Bull does not support"
        yield "createClient returns a shared connection for bclient"
        if not any(worker.has_fetched for worker in workers):
            yield ONLY_PRODUCERS
    else:
        if _has_never_run(queue, workers):
            yield NEVER_RUN
        yield "worker.pause() was called"
    if not _ignores_jobs(queue):  # a check for stalled jobs needs a running event loop
        yield "the process is suspended, or its event loop is blocked"
    yield "a reply was lost when the worker's connection was interrupted"
    yield from _defect_causes(queue, activity)


def _has_never_run(queue: QueueSamples, workers: Sequence[Client]) -> bool:
    return not (queue.after.is_bull or all(worker.has_fetched for worker in workers))


def _idle(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis:
    workers, is_bull = activity.get_workers(queue.queue), queue.after.is_bull
    causes = list(_idle_causes(queue, activity))
    restart = "restart the workers"
    if not workers:
        restart = "check whether the workers keep restarting. If they do not, restart them"
    elif is_bull and not any(worker.has_fetched for worker in workers):
        restart += ", or start them if they are not running"
    elif not is_bull:
        restart += ", unless your application paused them and will call worker.resume()"
    if blocked := [worker for worker in workers[:WORKERS_SHOWN] if worker.is_blocked]:
        kills = (commands.redis("client", "kill", "addr", worker.address) for worker in blocked)
        restart += "\nOr only make them reconnect:\n  " + "\n  ".join(kills)
    # If it has not run a stalled check either, the worker was probably never started.
    is_unstarted = _has_never_run(queue, workers) and queue.is_stalled_check_missing
    run_advice = (
        "call worker.run(), or remove `autorun: false`" if _has_never_run(queue, workers) else ""
    )
    disconnected_note = (
        "a worker checked for stalled jobs while these jobs waited, but it is not connected"
    )
    return Diagnosis(
        id="workers.idle",
        severity=Severity.CRITICAL,
        what="jobs are waiting, but the running workers do not pick them up",
        seen=sentences(
            standstill(queue, activity), _connections(workers) if workers else disconnected_note
        ),
        why=f"{UNNOTICED}\n{likely(causes[0], causes[1:]) if is_unstarted else possible(causes)}",
        do=steps(
            run_advice,
            f"otherwise, {restart}" if run_advice else restart,
            _upgrade(queue, activity),
            "remove lazyConnect, and give bclient its own connection" if is_bull else "",
        ),
    )


def _connections(workers: Sequence[Client]) -> str:
    descriptions = (
        f"{worker.address} {'blocked in' if worker.is_blocked else 'idle since'} "
        f"{worker.command.upper()} for {lasting(worker.idle)}"
        for worker in workers[:WORKERS_SHOWN]
    )
    return f"{counted(len(workers), 'worker connection')}: {', '.join(descriptions)}"


def _elsewhere(queue: QueueSamples, activity: ServerActivity) -> Diagnosis | None:
    """Diagnose workers that listen to a similarly named queue, which has never had a job."""
    job_queue, unused = queue.queue, activity.never_used_queues
    same_name_queues = [other for other in unused if other.name == job_queue.name]
    worker_queue = suggest.nearest(job_queue, (same_name_queues or unused)[:SPELLINGS])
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
        if worker_queue.db == job_queue.db or worker_queue.db
        else f"{worker_queue} (this database)"
    )
    advice = f"if those workers should process these jobs, give them the producer's {mismatch}"
    if worker_queue.prefix != job_queue.prefix:
        advice += f" (prefix: {job_queue.prefix!r})"
        if Library(of_connections(activity.get_named_clients(worker_queue))).may_be_ioredis:
            advice += ", and do not set keyPrefix on any connection"
    return Diagnosis(
        id="workers.none",
        severity=Severity.CRITICAL,
        what=f"jobs are waiting, but the workers use another {mismatch}",
        seen=sentences(
            standstill(queue, activity),
            "no worker is connected to this queue",
            f"workers are waiting on {location}, to which no job was ever added",
        ),
        why="A worker only sees jobs with exactly the same database, prefix and queue name, including "
        "case and braces.",
        do=_unless_full(steps(advice, "otherwise, start the workers of this queue"), activity),
    )


def _unless_full(advice: str, activity: ServerActivity) -> str:
    return NOT_NOW if memory.is_full(activity) else advice


def _none(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis:
    library, history = library_of(queue, activity), queue.history or History()
    had_workers = history.last_activity_age is not None or queue.standstill.checked is not None
    # Workers with another database, prefix or queue name would be among the connections.
    may_be_connected = (
        isinstance(activity.clients, Unseen)
        or activity.queues_with_workers
        or activity.nameless_workers
    )
    causes = [
        "the workers have stopped" + ("" if had_workers else ", or were never started"),
        "the workers cannot connect" if had_workers else "the workers crash or cannot connect",
        "the workers use another server"
        + (", database, prefix or queue name" * bool(may_be_connected)),
        *([CRASH_LOOP, *_defect_causes(queue, activity)] if had_workers else ()),
    ]
    fix = [
        "check whether the worker process is running, stopped, or in a crash loop",
        (
            "if it is stopped, start the workers. Otherwise, check its log for crashes and "
            "connection errors"
        ),
    ]
    if had_workers or queue.after.is_bull:  # Bull leaves no trace of a removed job
        causes.append("the network dropped the workers' connections, and they have not noticed")
        fix.append("if the workers are running and log nothing, restart them")
        fix += (
            _upgrade(queue, activity),
            library.format_option_advice("dead_connections"),
            KEEP_ALIVE,
        )
    if replicas := ", ".join(connections.replica_addresses(activity)):
        causes.append(f"the workers are connected to a replica ({replicas}), which gives no jobs")
        fix.append("make sure that the workers' address leads only to the master")
    fix.append(f"list the connected clients:\n  {commands.redis('client', 'list')}")
    why = possible(causes)
    if best_guess := _favored_cause(queue, activity):
        why = likely(best_guess[0], (cause for cause in causes if cause != best_guess[0]))
        fix = [best_guess[1], OTHERWISE, *fix]
    return Diagnosis(
        id="workers.none",
        severity=Severity.CRITICAL,
        what=NO_WORKER,
        seen=sentences(standstill(queue, activity), *_absence(queue, activity)),
        why=why,
        do=_unless_full(steps(*fix), activity),
    )


def _favored_cause(queue: QueueSamples, activity: ServerActivity) -> tuple[str, str] | None:
    """Return why no worker is connected, and the fix, if some evidence points to one cause."""
    if queue.queue in activity.producer_only_queues:
        return (
            "queue.process() was not called, or its connection has the lazyConnect option",
            "start the workers. They must call queue.process(), without lazyConnect",
        )
    if replica := connections.former_master(queue, activity):
        return (
            (
                f"the workers are still connected to the former master, which answers READONLY: "
                f"{replica}"
            ),
            steps("restart the workers, or start them", _follow(library_of(queue, activity))),
        )
    if crashes.stall_rounds(queue.history or History()) > 1 and queue.after.active:
        return CRASH_LOOP, steps(crashes.FIND_THE_CRASH, "if you stopped the workers, start them")
    return None


def _absence(queue: QueueSamples, activity: ServerActivity) -> Iterator[str]:
    """Yield the evidence that no worker runs, including any reasons for doubt."""
    if isinstance(activity.clients, Unseen):
        yield "the server's connections could not be listed"
    elif queue.queue in activity.producer_only_queues:
        yield "connections have the queue's name, like Bull 3 producers, but none asked for a job"
    elif activity.clients:
        yield f"0 workers are connected ({counted(len(activity.clients), 'other client')})"
    else:
        yield "no client is connected"
    if others := activity.queues_with_workers:
        suffix = f" and {len(others) - SHOWN} more" if len(others) > SHOWN else ""
        yield f"workers are connected to {some(map(str, others[:SHOWN]))}{suffix}"
    elif connections.was_never_asked(activity):
        yield "no worker of any queue has waited for a job since the server started"
    if unnamed := activity.nameless_workers:
        yield f"{counted(unnamed, 'unnamed worker is', 'unnamed workers are')} waiting for jobs"
    if (episodes := crashes.stall_rounds(queue.history or History())) > 1:
        yield f"jobs stalled on {episodes} separate occasions recently"
    if queue.standstill.checked is not None:
        yield "a worker was running a moment ago, or is running without picking up jobs"
    elif isinstance(activity.clients, Unseen):
        yield f"no worker checked for stalled jobs in the last {CHECK_SECONDS}s"
