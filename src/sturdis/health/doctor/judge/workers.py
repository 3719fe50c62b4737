"""Diagnoses waiting jobs that no pause or limit explains: workers are gone, elsewhere or idle."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from msgspec.structs import replace

from sturdis.health.doctor.clients import Library, library_of, of_connections
from sturdis.health.doctor.diagnosis import OTHERWISE, Diagnosis
from sturdis.health.doctor.facts import Client, QueueSamples, ServerActivity
from sturdis.health.doctor.history import History
from sturdis.health.doctor.judge import connections, memory
from sturdis.health.doctor.judge.advice import SHOWN, jobs_are, possible, since, some
from sturdis.health.doctor.judge.connections import POLL_SECONDS
from sturdis.model.bullmq import releases, suggest
from sturdis.model.commands import Commands
from sturdis.model.facts import Unseen
from sturdis.model.report import Severity
from sturdis.text.units import lasting

CHECK_SECONDS = 30
"""Time between two checks for stalled jobs, unless a worker has another `stalledInterval`."""

RECONNECT_SECONDS = 20
"""BullMQ's longest delay between two attempts to reconnect."""

CLOCK_SECONDS = 90
"""Minimum clock skew between a client and the server that is reported."""

SPELLINGS = 20
"""Maximum number of queue names checked for a misspelling, since fuzzy matching is slow."""

WORKERS_SHOWN = 3
"""Maximum number of connections listed in a message."""

NO_WORKER = "jobs are waiting, and no worker is connected"

ONLY_PRODUCERS = "its workers have stopped, and these are producers, which Bull 3 also names"

NEVER_RUN = "run() was never called (autorun: false)"

KEEP_ALIVE = "keep the server's tcp-keepalive below the idle timeout of any NAT or firewall"

NOT_NOW = (
    "free memory first, as memory.used says: a worker that starts now cannot fetch jobs, and "
    "retries in a loop"
)
"""Advice about workers while memory is full."""


def standstill(queue: QueueSamples, activity: ServerActivity) -> str:
    """Return the evidence that jobs wait and none is fetched."""
    still = queue.standstill
    parts = [f"{queue.name}: {jobs_are(queue.after.waiting)} waiting"]
    if queue.after.due:
        parts[0] += f", {queue.after.due} of them delayed and overdue"
    if still.waited:
        parts.append(f"the next one was added {lasting(still.waited)} ago")
    parts.append(f"none was fetched in {activity.seconds:.1f}s")
    if (finished := _last_finished(queue)) is not None:
        parts.append(f"the last one finished {lasting(finished)} ago")
    return "; ".join(parts)


def _last_finished(queue: QueueSamples) -> float | None:
    """Return the seconds since a job finished; None if a later one may have left no trace."""
    history, last_kept = queue.history or History(), queue.standstill.finished
    if ends := history.of_kind("completed", "failed"):
        return max(0, ends[-1].age if last_kept is None else min(ends[-1].age, last_kept))
    jobs = (*history.pending, *history.failed)
    return last_kept if all(job.is_kept for job in jobs) else None


def explain(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis | str:
    """Return a diagnosis or note on why no worker fetches the jobs that are ready."""
    finding = _explain(queue, activity, commands)
    if isinstance(finding, str):
        return finding
    return replace(finding, since=since(activity, unserved_for(queue)))


def unserved_for(queue: QueueSamples) -> float | None:
    """Return for how many seconds a job has waited while none was fetched; None if unknown."""
    still, history = queue.standstill, queue.history or History()
    # A job with a delay was added long before it began to wait.
    ready = max((job.waited for job in history.waiting), default=still.waited)
    waited = max(ready, history.overdue)
    ages = (age for age in (still.finished, history.last_work) if age is not None)
    return min((waited, *ages)) if waited > 0 else None


def _explain(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis | str:
    workers = activity.workers_of(queue.queue)
    if _lacks_scheduler(queue, activity):
        return _no_scheduler(queue, activity)
    if workers and (replica := connections.former_master(queue, activity)):
        return _on_former_master(queue, activity, replica)
    if any(worker.blocks for worker in workers):
        return _not_woken(queue, activity, commands) or _idle(queue, activity, commands)
    if workers:
        return _silent(queue, activity) or _idle(queue, activity, commands)
    return _unconnected(queue, activity, commands)


def _unconnected(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | str:
    """Explain waiting jobs when CLIENT LIST shows no worker of their queue."""
    uptime = activity.number("uptime_in_seconds")
    is_ignored = _ignores_jobs(queue)
    may_reconnect = 0 < uptime <= RECONNECT_SECONDS and not (
        is_ignored and _defects(queue, activity)
    )
    if queue.standstill.checked is not None and may_reconnect:
        return (
            f"{queue.name}: {jobs_are(queue.after.waiting)} waiting for its workers, which may "
            f"take {RECONNECT_SECONDS}s to reconnect to a server that was restarted {uptime}s ago"
        )
    if is_ignored:
        return _idle(queue, activity, commands)
    return _elsewhere(queue, activity) or _none(queue, activity, commands)


def _ignores_jobs(queue: QueueSamples) -> bool:
    """Return whether a worker checked for stalled jobs while these waited, and fetched none.

    The `stalled-check` key alone shows nothing: it outlives a killed worker by up to 30 s.
    """
    history, still = queue.history, queue.standstill
    if history is None or history.checked is None or still.checked is None:
        return False
    waited, worked = max(still.waited, history.overdue), history.last_work
    return history.checked + 2 < waited and (worked is None or worked > history.checked + 2)


def _only_overdue(queue: QueueSamples) -> bool:
    return queue.after.waiting == queue.after.due


def _lacks_scheduler(queue: QueueSamples, activity: ServerActivity) -> bool:
    if queue.history is None or not queue.history.needs_scheduler or not _only_overdue(queue):
        return False
    names = (f"{name}:qs" for name in queue.queue.worker_names)
    return bool(activity.workers_of(queue.queue)) and not any(map(activity.workers.get, names))


def _no_scheduler(queue: QueueSamples, activity: ServerActivity) -> Diagnosis:
    return Diagnosis(
        "workers.scheduler",
        Severity.CRITICAL,
        "delayed jobs are overdue, and no QueueScheduler is connected",
        f"{standstill(queue, activity)}; the queue has the delay stream of BullMQ 1",
        "In BullMQ 1 only a QueueScheduler moves delayed, repeatable, rate-limited and retried "
        "jobs on, and recovers stalled ones. Workers do that themselves from BullMQ 2.",
        "run new QueueScheduler(name, {connection}) for the queue, or upgrade BullMQ",
    )


def _not_woken(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | str | None:
    """Explain why workers stay blocked although jobs are waiting; None if no cause is evident."""
    history, counts = queue.history, queue.after.counts
    if history is None:
        return None
    blocked = [worker for worker in activity.workers_of(queue.queue) if worker.blocks]
    on_list = all(worker.command != "bzpopmin" for worker in blocked)
    evidence = f"{standstill(queue, activity)}; {_connections(blocked)}"
    if _only_overdue(queue):
        return _late_clock(queue, evidence, commands)
    if counts.get("waiting") if on_list else history.has_marker:
        return _other_keys(evidence, library_of(queue, activity))
    longest = min(worker.idle for worker in blocked)
    if max(longest, queue.standstill.waited) < POLL_SECONDS:
        return f"{evidence}; nothing woke them, so they fetch when drainDelay (5s) is over"
    if on_list:
        why = (
            "The jobs have a priority, and are in the set that BullMQ 4 introduced. The workers "
            "wait on the list alone, as those of Bull and of BullMQ 1 to 3 do, and never see them."
        )
    elif longest >= POLL_SECONDS:
        why = (
            "The producer set no marker, so the workers sleep until their drainDelay is over. Bull "
            "and BullMQ 1 to 4 set none."
        )
    else:
        return None
    return Diagnosis(
        "workers.release",
        Severity.CRITICAL,
        "producers and workers use different releases",
        evidence,
        why,
        "run the same major release of BullMQ in producers and workers; the jobs are intact",
    )


def _other_keys(evidence: str, library: Library) -> Diagnosis:
    option = (
        "the keyPrefix option of ioredis" if library.may_be_ioredis else "a client's key prefix"
    )
    return Diagnosis(
        "workers.prefix",
        Severity.CRITICAL,
        "workers have the queue's name, but wait on other keys",
        evidence,
        "The key that wakes this queue's workers is not empty, so a read of it would not block. "
        f"With {option}, a worker has other keys but the same name.",
        f"remove {option} from the workers' connection, and give workers and producers the "
        "same prefix option; the jobs are intact",
    )


def _late_clock(queue: QueueSamples, evidence: str, commands: Commands) -> Diagnosis | None:
    """Diagnose a late worker clock: `stalled-check` was just set, but holds an old timestamp."""
    marked, left = queue.history.checked if queue.history else None, queue.standstill.checked
    if marked is None or left is None or left > CHECK_SECONDS or marked < CLOCK_SECONDS:
        return None
    return Diagnosis(
        "workers.clock",
        Severity.SERIOUS,
        "delayed jobs are overdue, and a worker's clock seems to be late",
        f"{evidence}; a worker dated its current check for stalled jobs {lasting(marked)} ago",
        "Workers decide by their own clock whether a delayed job is due. Unless stalledInterval "
        "is that long, this worker's clock is behind the server's.",
        "synchronize the clocks of workers and server (NTP)\n"
        f"{commands.redis('time')}    shows the server's",
    )


def _defects(queue: QueueSamples, activity: ServerActivity) -> Sequence[releases.Defect]:
    return releases.defects(queue.after.release, by_sentinels=activity.has_sentinels)


def _defect_causes(queue: QueueSamples, activity: ServerActivity) -> Iterator[str]:
    for defect in _defects(queue, activity):
        yield (
            f"a defect of BullMQ {queue.after.release}, which last opened the queue: {defect.what} "
            f"({defect.reference})"
        )


def _upgrade(queue: QueueSamples, activity: ServerActivity) -> str:
    known = _defects(queue, activity)
    return f"\nupgrade BullMQ to {known[0].better} or newer" if known else ""


def _follow(library: Library) -> str:
    """Return the advice that moves workers to the new master after the next failover."""
    disconnect = "after a failover, CLIENT KILL TYPE normal on the former master moves them too"
    return library.change("follow_failover") or disconnect


def _on_former_master(queue: QueueSamples, activity: ServerActivity, replica: str) -> Diagnosis:
    return Diagnosis(
        "workers.replica",
        Severity.CRITICAL,
        "jobs are waiting, and workers seem to write to the former master",
        f"{standstill(queue, activity)}; {_connections(activity.workers_of(queue.queue))}, but "
        f"none checks for stalled jobs here; {replica}",
        "A failover ends a worker's blocking read, so that connection follows the new master. The "
        "one for its commands stays open to the former master, which answers READONLY. If the "
        "workers' log has no such error, they are paused or suspended instead.",
        f"restart the workers; the jobs are intact\n{_follow(library_of(queue, activity))}",
    )


def _silent(queue: QueueSamples, activity: ServerActivity) -> Diagnosis | None:
    """Explain workers that got the reply to a blocking read, and have sent nothing since."""
    seconds = connections.silence(queue, activity)
    if seconds is None:
        return None
    causes = [
        "a NAT, firewall or load balancer has dropped its connections without telling either side",
        "the process is suspended, as serverless platforms do between requests",
        "its event loop is blocked",
    ]
    if not queue.after.is_of_bull:  # Bull goes on checking for stalled jobs during a pause
        causes.append("worker.pause(true) was called")
    return Diagnosis(
        "workers.idle",
        Severity.CRITICAL,
        "jobs are waiting, and the workers' connections have gone silent",
        f"{standstill(queue, activity)}; {_connections(activity.workers_of(queue.queue))}; no "
        f"worker has read or checked for stalled jobs for {lasting(seconds)}",
        "The server has answered their last read, and an idle worker would read again at once. "
        f"Such a worker logs nothing, and passes its health checks. {possible(causes)}",
        "restart the workers; the jobs are intact\n"
        f"{library_of(queue, activity).change('dead_connections')}\n{OTHERWISE}\n"
        f"on a serverless platform, move the workers to a process that always runs\n{KEEP_ALIVE}",
    )


def _idle_causes(queue: QueueSamples, activity: ServerActivity) -> Iterator[str]:
    workers = activity.workers_of(queue.queue)
    if not workers:  # a worker that is paused or suspended keeps its connection
        yield from _defect_causes(queue, activity)
        yield "it did not reconnect after losing the server"
        if isinstance(activity.clients, Unseen) or activity.nameless_workers:
            yield "it is paused, or its event loop is blocked"
        return
    if queue.after.is_of_bull:
        yield "queue.pause(true) was called"
        yield "the connection has lazyConnect, which Bull does not support"
        yield "createClient returns a shared connection for bclient"
        if not any(worker.has_fetched for worker in workers):
            yield ONLY_PRODUCERS
    else:
        if not all(worker.has_fetched for worker in workers):
            yield NEVER_RUN
        yield "worker.pause() was called"
    if not _ignores_jobs(queue):  # a check for stalled jobs needs a running event loop
        yield "the process is suspended, or its event loop is blocked"
    yield "a reply was lost when its connection was cut"
    yield from _defect_causes(queue, activity)


def _idle(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis:
    workers = activity.workers_of(queue.queue)
    causes = list(_idle_causes(queue, activity))
    do = "restart the workers"
    if causes[0] == NEVER_RUN:
        do = f"call worker.run(), or remove autorun: false\n{OTHERWISE}\n{do}"
    if ONLY_PRODUCERS in causes:
        do += ", or start them"
    elif workers and not queue.after.is_of_bull:
        do += ", unless the application has paused them and will call worker.resume()"
    if blocked := [worker for worker in workers[:WORKERS_SHOWN] if worker.blocks]:
        kills = (commands.redis("client", "kill", "addr", worker.address) for worker in blocked)
        do += f"; or only make them reconnect: {'; '.join(kills)}"
    do += _upgrade(queue, activity)
    if queue.after.is_of_bull:
        do += "\nremove lazyConnect, and give bclient a connection of its own"
    evidence = (
        _connections(workers)
        if workers
        else "a worker looked for stalled jobs while they waited, but no connection has its name"
    )
    return Diagnosis(
        "workers.idle",
        Severity.CRITICAL,
        "jobs are waiting, and workers run but fetch nothing",
        f"{standstill(queue, activity)}; {evidence}",
        f"Such a worker logs nothing, and passes its health checks. {possible(causes)}",
        do,
    )


def _connections(workers: Sequence[Client]) -> str:
    shown = (
        f"{worker.address}, {'blocked' if worker.blocks else 'idle'} for {worker.idle}s since "
        f"{worker.command.upper()}"
        for worker in workers[:WORKERS_SHOWN]
    )
    return f"connections of its workers: {len(workers)} ({'; '.join(shown)})"


def _elsewhere(queue: QueueSamples, activity: ServerActivity) -> Diagnosis | None:
    """Diagnose workers that listen to a similarly named queue, which has never had a job."""
    ours, unused = queue.queue, activity.unused_by_producers
    namesakes = [other for other in unused if other.name == ours.name]
    theirs = suggest.nearest(ours, (namesakes or unused)[:SPELLINGS])
    if theirs is None:
        return None
    differences = (
        (theirs.db != ours.db, "database"),
        (theirs.prefix != ours.prefix, "prefix"),
        (theirs.name != ours.name, "queue name"),
    )
    differs = " and ".join(what for is_different, what in differences if is_different)
    there = str(theirs) if theirs.db == ours.db or theirs.db else f"{theirs} (this database)"
    do = f"if these workers are meant for these jobs, give them the producer's {differs}"
    if theirs.prefix != ours.prefix:
        do += f": prefix: {ours.prefix!r}"
        if Library(of_connections(activity.named_for(theirs))).may_be_ioredis:
            do += ", and no keyPrefix on any connection"
    return Diagnosis(
        "workers.none",
        Severity.CRITICAL,
        f"jobs are waiting, and workers listen under another {differs}",
        f"{standstill(queue, activity)}; no worker is connected to it, but workers listen to "
        f"{there}, to which no job was ever added",
        "A worker only sees jobs with exactly its database, prefix and queue name, including case "
        "and braces.",
        NOT_NOW if memory.is_full(activity) else f"{do}; otherwise start this queue's workers",
    )


def _none(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis:
    library = library_of(queue, activity)
    was_served = queue.history is not None and queue.history.last_work is not None
    # Workers with another database, prefix or queue name would be among the connections.
    may_be_here = (
        isinstance(activity.clients, Unseen) or activity.listened_to or activity.nameless_workers
    )
    causes = [
        "its workers have stopped" + ("" if was_served else ", or were never started"),
        "they cannot connect",
        "they use another server" + (", database, prefix or queue name" if may_be_here else ""),
    ]
    start = "start its workers; if they run, look for connection errors in their log"
    otherwise = [f"{commands.redis('client', 'list')}    shows who is connected"]
    if was_served or queue.after.is_of_bull:  # Bull leaves no trace of a removed job
        causes.append("their connections were dropped on the way, and they have not noticed")
        otherwise += ["if they run and log nothing, restart them"]
        otherwise += [library.change("dead_connections"), KEEP_ALIVE]
    if queue.standstill.checked is not None and _defects(queue, activity):
        causes += _defect_causes(queue, activity)
        start = f"start its workers, or restart them if they run{_upgrade(queue, activity)}"
    if replica := connections.former_master(queue, activity):
        causes.insert(0, f"they are still on the former master, which answers READONLY: {replica}")
        start = f"restart the workers, or start them\n{_follow(library)}"
    elif replicas := ", ".join(connections.replica_addresses(activity)):
        causes.insert(1, f"they are connected to a replica ({replicas}), which gives out no jobs")
        start += "\nmake sure that the workers' address leads only to the master, never a replica"
    if queue.queue in activity.only_named:
        causes.insert(0, "queue.process() was not called, or has a connection with lazyConnect")
        start = "start its workers: they must call queue.process(), without lazyConnect"
    return Diagnosis(
        "workers.none",
        Severity.CRITICAL,
        NO_WORKER,
        f"{standstill(queue, activity)}; {_absence(queue, activity)}",
        possible(causes),
        NOT_NOW if memory.is_full(activity) else "\n".join((start, OTHERWISE, *otherwise)),
    )


def _absence(queue: QueueSamples, activity: ServerActivity) -> str:
    """Describe the evidence that no worker runs, including any reasons for doubt."""
    connected = len(activity.seen_clients)
    if isinstance(activity.clients, Unseen):
        parts = ["connections are not visible"]
    elif queue.queue in activity.only_named:
        parts = ["connections have its name, as producers of Bull 3 do, but none asked for a job"]
    elif connected:
        parts = [f"none of {connected} connections has the name of one of its workers"]
    else:
        parts = ["nobody is connected"]
    if others := activity.listened_to:
        more = f" and {len(others) - SHOWN} more" if len(others) > SHOWN else ""
        parts.append(f"workers listen to {some(map(str, others[:SHOWN]))}{more}")
    elif connections.was_never_asked(activity):
        parts.append("no worker of any queue has waited for a job on this server since its start")
    if activity.nameless_workers:
        parts.append(f"{activity.nameless_workers} without a name wait for jobs of some queue")
    if queue.standstill.checked is not None:
        parts.append("one ran until a moment ago, or runs without fetching")
    elif isinstance(activity.clients, Unseen):
        parts.append(f"no worker looked for stalled jobs within the last {CHECK_SECONDS}s")
    return "; ".join(parts)


LEFTOVER_SECONDS, LEFTOVER_FACTOR = 600, 10
"""A worker may be left from an old deployment if it is older than `LEFTOVER_SECONDS`, and
`LEFTOVER_FACTOR` times as old as the others."""


def odd_ones(queue: QueueSamples, activity: ServerActivity) -> Iterator[str]:
    """Yield a note on workers that differ from the rest: they may take jobs unnoticed."""
    workers = _oldest_first(queue, activity)
    reads = {worker.command for worker in workers if worker.has_fetched}
    if "bzpopmin" in reads and len(reads) > 1:
        yield f"{queue.name}: workers of BullMQ 5 or later share it with older ones, or Bull's"
    elif old := _leftovers(workers):
        yield (
            f"{queue.name}: its worker at {old[0].address} has been connected for "
            f"{lasting(old[0].age or 0)}"
            + (f", {len(old) - 1} more for at least {lasting(old[-1].age or 0)}" if old[1:] else "")
            + f", the others for at most {lasting(workers[len(old)].age or 0)}; if it is a "
            "leftover, it takes a share of the jobs"
        )


APART_SECONDS = 4
"""Workers that connect this far apart were not started together."""


def second_workers(queues: Sequence[QueueSamples], activity: ServerActivity) -> Iterator[str]:
    """Yield one note on queues with two workers of one host: often one is a forgotten process."""
    pairs = {
        queue.name: workers
        for queue in queues
        if _started_apart(workers := _oldest_first(queue, activity)) and not _leftovers(workers)
    }
    if pairs:
        name = min(pairs)
        old, new = pairs[name]
        more = f" and {len(pairs) - 1} more" if len(pairs) > 1 else ""
        yield (
            f"{name}{more}: two workers of one host share the jobs, connected for "
            f"{lasting(old.age or 0)} ({old.address}) and {lasting(new.age or 0)}; if jobs "
            "complete without reaching your code, end the one that is not meant"
        )


def _started_apart(workers: Sequence[Client]) -> bool:
    match workers:
        case [old, new]:
            return old.host == new.host and (old.age or 0) - (new.age or 0) >= APART_SECONDS
    return False


def _oldest_first(queue: QueueSamples, activity: ServerActivity) -> list[Client]:
    """Return one connection for each worker: Bull 3 names three, and those of producers."""
    named = activity.workers_of(queue.queue)
    fetching = [worker for worker in named if worker.has_fetched]
    return sorted(fetching or named, key=lambda worker: -(worker.age or 0))


def _leftovers(workers: Sequence[Client]) -> Sequence[Client]:
    """Return the workers that are far older than the rest; `workers` is sorted oldest first."""
    for count, (older, newer) in enumerate(pairwise(workers), 1):
        if (older.age or 0) >= max(LEFTOVER_SECONDS, LEFTOVER_FACTOR * (newer.age or 0)):
            # A few new ones beside many old ones were only added or restarted.
            return workers[:count] if 2 * count <= len(workers) else ()
    return ()
