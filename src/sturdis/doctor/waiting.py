"""Finds out why jobs wait and nobody takes them."""

import math
from collections.abc import Sequence

from sturdis.bullmq import releases
from sturdis.commands import Commands
from sturdis.doctor import memory
from sturdis.doctor.diagnosis import Diagnosis
from sturdis.doctor.facts import Client, QueueSamples, ServerActivity
from sturdis.facts import Unseen
from sturdis.report import Severity
from sturdis.units import lasting

LONG_SECONDS = 600
"""How long a rate limit may hold jobs back, or the same jobs keep all workers busy, before that is
a problem; until then it is a note."""

CHECK_SECONDS = 30
"""Time between two checks for stalled jobs, unless a worker has another `stalledInterval`."""

RECONNECT_SECONDS = 20
"""Longest time after which a worker reconnects to a server that is back: BullMQ's own pause."""

WORKERS_SHOWN = 3
"""Connections that a message names."""

NOT_NOW = (
    "free memory first, as memory.used says: a worker that starts now cannot fetch jobs, and "
    "retries in a loop"
)
"""Advice about workers while memory is full."""


def explain(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | str | None:
    """Return why nobody takes the jobs of a queue.

    Returns:
        A diagnosis, or a note if that may be intended; None: jobs are fetched, or none waits.
    """
    if not queue.stands_still or queue.after.is_paused:
        return _paused(queue) if queue.stands_still else None
    workers, still = activity.workers_of(queue.queue), queue.standstill
    runs = bool(workers) or still.checked is not None
    if runs and memory.is_full(activity):
        return _refused(queue, activity)
    if queue.after.is_worked_on or (queue.after.active and _may_compute(workers)):
        return _busy(queue, commands)
    if runs and still.limited is not None:
        return _limited(queue, still.limited, commands)
    if workers or _is_alive(queue, activity):
        return _idle(queue, activity, commands)
    return _none(queue, activity, commands)


def _may_compute(workers: Sequence[Client]) -> bool:
    """Return whether workers may be busy although no active job has a lock.

    One that computes without a pause renews none, and does not wait for the next job either.
    """
    return bool(workers) and not any(worker.blocks for worker in workers)


def _is_alive(queue: QueueSamples, activity: ServerActivity) -> bool:
    """Return whether a worker runs that has no connection with its name."""
    if queue.standstill.checked is None:
        return False
    return bool(releases.defects(queue.after.release)) or _checker(queue, activity) is not None


def _seen(queue: QueueSamples, activity: ServerActivity) -> str:
    still = queue.standstill
    parts = [f"{queue.name}: {_jobs(queue.after.waiting)} waiting"]
    if still.waited:
        parts.append(f"the next one was added {lasting(still.waited)} ago")
    parts.append(f"none was fetched in {activity.seconds:.1f} s")
    if still.finished is not None:
        parts.append(f"the last one finished {lasting(still.finished)} ago")
    return "; ".join(parts)


def _jobs(count: int) -> str:
    return "1 job is" if count == 1 else f"{count} jobs are"


def _paused(queue: QueueSamples) -> Diagnosis:
    since = queue.standstill.waited
    oldest = f"; the next one was added {lasting(since)} ago" if since else ""
    by = queue.after.paused_by
    quoted = by.replace("`", "'")  # in backticks it is not wrapped, so it cannot start a line
    who = f"It was paused `{quoted}`" if by else "Somebody paused it"
    return Diagnosis(
        "queue.paused",
        Severity.MINOR,
        "jobs are waiting in a paused queue",
        f"{queue.name}: {_jobs(queue.after.held)} waiting{oldest}",
        f"{who}. It stays paused until it is resumed, also if workers or the server are restarted.",
        "if nobody needs the pause any more, call queue.resume() in your application",
    )


def _refused(queue: QueueSamples, activity: ServerActivity) -> Diagnosis:
    return Diagnosis(
        "workers.refused",
        Severity.CRITICAL,
        "jobs are waiting, and memory is too full to fetch them",
        f"{_seen(queue, activity)}; {memory.used(activity)} are in use",
        "To fetch a job a worker writes. At maxmemory that is refused.",
        NOT_NOW,
    )


def _busy(queue: QueueSamples, commands: Commands) -> Diagnosis | str | None:
    still, active = queue.standstill, queue.after.counts.get("active", 0)
    if still.busy is None:
        return None
    seen = (
        f"{queue.name}: {_jobs(queue.after.waiting)} waiting while its workers are busy with "
        f"{active}; the last of these was fetched {lasting(still.busy)} ago"
    )
    if still.busy < LONG_SECONDS:
        return seen
    look = commands.redis("lrange", queue.queue.key("active"), "0", "-1", db=queue.queue.db)
    return Diagnosis(
        "workers.busy",
        Severity.SERIOUS,
        "jobs are waiting, and all workers are busy with long jobs",
        seen,
        "The workers renew the locks of these jobs, so they are running. Whether they make "
        "progress or hang, for example in a request without a timeout, the server cannot show."
        if queue.after.is_worked_on
        else "The locks of these jobs have expired, and the workers are connected: they compute "
        "without a pause, or hang.",
        f"{look}    lists them. If they hang, set timeouts in the job and restart the workers: the "
        "jobs are then processed again, but one that stalls twice fails (maxStalledCount). If they "
        "are meant to take so long, run more workers, or raise their concurrency",
    )


def _limited(queue: QueueSamples, seconds: float, commands: Commands) -> Diagnosis | str:
    ends = "never ends" if math.isinf(seconds) else f"ends in {lasting(seconds)}"
    seen = f"{queue.name}: {_jobs(queue.after.waiting)} waiting for its rate limit, which {ends}"
    if seconds < LONG_SECONDS:
        return seen
    end = commands.redis("del", queue.queue.key("limiter"), db=queue.queue.db)
    return Diagnosis(
        "queue.limited",
        Severity.CRITICAL if math.isinf(seconds) else Severity.MINOR,
        "a rate limit holds jobs back",
        seen,
        "The queue has had as many jobs as its limiter allows, or queue.rateLimit() was called."
        if math.isfinite(seconds)
        else "The key of the limit has lost its expiry, so that no job is ever fetched again.",
        f"if that is not meant, {end}    ends the limit now; limiter in the worker's options sets "
        "the next one",
    )


def _idle(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis:
    workers = activity.workers_of(queue.queue)[:WORKERS_SHOWN]
    known = releases.defects(queue.after.release)
    why = (
        "A worker that hangs, is suspended or paused, or lost a reply when its connection was cut "
        "stays connected, but fetches no jobs. Its log says nothing, and its health checks pass."
    )
    do = "restart these workers: nothing else makes them fetch again"
    if known:
        release = f"BullMQ {queue.after.release}"
        why = f"{release} has a defect: {known[0].what} ({known[0].reference})."
        do = f"restart its workers, then upgrade BullMQ to {known[0].better} or newer"
    elif workers:
        kills = (commands.redis("client", "kill", "addr", worker.address) for worker in workers)
        do = f"restart these workers; or only make them reconnect: {'; '.join(kills)}"
    return Diagnosis(
        "workers.idle",
        Severity.CRITICAL,
        "jobs are waiting, and workers run but fetch nothing",
        f"{_seen(queue, activity)}; {_evidence(queue, activity)}",
        why,
        do,
    )


def _evidence(queue: QueueSamples, activity: ServerActivity) -> str:
    """Return for people what shows that workers run."""
    if workers := activity.workers_of(queue.queue):
        shown = "; ".join(map(_shown, workers[:WORKERS_SHOWN]))
        return f"connections of its workers: {len(workers)} ({shown})"
    where = _checker(queue, activity)
    at = f" at {where.address}" if where else ""
    return (
        f"a worker{at} looked for stalled jobs within the last {CHECK_SECONDS} s, but none has a "
        "connection to fetch jobs with"
    )


def _checker(queue: QueueSamples, activity: ServerActivity) -> Client | None:
    """Return the connection that looked for stalled jobs last; None: it is not recognised.

    It is known by its last command, a script that ran when the mark of that check was set.
    """
    if queue.standstill.checked is None or isinstance(activity.clients, Unseen):
        return None
    idle = CHECK_SECONDS - queue.standstill.checked
    return next(
        (
            client
            for client in activity.clients
            if client.command in ("eval", "evalsha") and abs(client.idle - idle) <= 1
        ),
        None,
    )


def _shown(client: Client) -> str:
    doing = "blocked" if client.blocks else "idle"
    return f"{client.address}, {doing} for {client.idle} s since {client.command.upper()}"


def _none(queue: QueueSamples, activity: ServerActivity, commands: Commands) -> Diagnosis | str:
    uptime = activity.number("uptime_in_seconds")
    if queue.standstill.checked is not None and 0 < uptime <= RECONNECT_SECONDS:
        return (
            f"{queue.name}: {_jobs(queue.after.waiting)} waiting for its workers, which may take "
            f"{RECONNECT_SECONDS} s to reconnect to a server that was restarted {uptime} s ago"
        )
    return Diagnosis(
        "workers.none",
        Severity.CRITICAL,
        "jobs are waiting, and no worker is connected",
        f"{_seen(queue, activity)}; {_absence(queue, activity)}",
        "The queue's workers have stopped, cannot connect, or use another server, database or "
        "prefix.",
        NOT_NOW if memory.is_full(activity) else _start(queue, commands),
    )


def _absence(queue: QueueSamples, activity: ServerActivity) -> str:
    """Return for people what shows that no worker runs, and what leaves that open."""
    if isinstance(activity.clients, Unseen):
        return (
            f"no worker looked for stalled jobs within the last {CHECK_SECONDS} s, and connections "
            "are not visible"
        )
    connected = len(activity.clients)
    names = f"none of {connected} connections has the name of one of its workers"
    parts = [names if connected else "nobody is connected"]
    if elsewhere := sorted({str(client.db) for client in activity.named_for(queue.queue)}):
        parts.append(f"those with its name use database {', '.join(elsewhere)}")
    if activity.nameless_workers:
        parts.append(f"{activity.nameless_workers} without a name wait for jobs of some queue")
    if queue.standstill.checked is not None:
        parts.append("one ran until a moment ago, or runs without fetching")
    return "; ".join(parts)


def _start(queue: QueueSamples, commands: Commands) -> str:
    start = "start its workers; their log says why they do not connect"
    if queue.standstill.checked is not None:
        start = "start its workers, or restart them if they run"
    return f"{start}. {commands.redis('client', 'list')}    shows who is connected"
