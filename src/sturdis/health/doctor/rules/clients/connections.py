"""Infers the state of workers and producers from a server's connections.

A worker opens two connections at the same time: a named connection for blocking reads and an
unnamed connection for scripts. A producer opens a single connection that looks like a worker's
script connection.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import median

from sturdis.health.doctor.clients import ClientLibrary, detect_common_client
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import (
    SETTLE_SECONDS,
    ClientConnection,
    QueueSamples,
    ServerActivity,
)
from sturdis.health.doctor.history import MIN_PATTERN_JOBS, RecentQueueHistory, SampledJob
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import format_ids
from sturdis.model import replies
from sturdis.model.bullmq.queues import (
    FINISHED_STATES,
    WORKER_BLOCKING_COMMANDS,
    Queue,
    count_unfinished,
)
from sturdis.model.report import Severity
from sturdis.text.units import format_duration, make_printable, pluralize

MAX_BLOCKING_READ_SECONDS = 12
"""The longest blocking read of a worker with default options, plus a margin."""

AGE_TOLERANCE_SECONDS = 2
"""Maximum age difference between two connections from the same worker."""

WRITE_COMMANDS = frozenset({"eval", "evalsha", "exec", "hset", "hmset"})
"""Commands that identify a producer or worker script connection when seen as its last command."""

REPLICA_FLAG = "S"
"""The CLIENT LIST flag for a replica connection."""


def has_unique_address(client: ClientConnection) -> bool:
    """Return whether CLIENT KILL ADDR closes only this connection, unlike on a Unix socket."""
    return not client.address.endswith(":0")


def is_in_first_read(client: ClientConnection) -> bool:
    """Return whether a connection has been blocked since it was opened."""
    return client.is_blocked and client.age is not None and client.age - client.idle <= 1


def find_reopened_readers(clients: Sequence[ClientConnection]) -> list[ClientConnection]:
    """Return the blocking connections that running workers have just reopened.

    A new worker also opens a script connection, so a blocking connection is considered reopened
    only if its host has an older script connection and none of the same age.
    """
    ages: dict[str, set[int]] = {}
    for client in clients:
        if client.command in WRITE_COMMANDS and client.age is not None:
            ages.setdefault(client.host, set()).add(client.age)
    reopened = []
    for client in clients:
        if (
            not (client.name and client.has_fetched)
            or client.age is None
            or client.age > MAX_BLOCKING_READ_SECONDS
        ):
            continue
        script_ages = ages.get(client.host, set())
        similar_ages = range(
            client.age - AGE_TOLERANCE_SECONDS, client.age + AGE_TOLERANCE_SECONDS + 1
        )
        if script_ages.isdisjoint(similar_ages) and max(script_ages, default=0) > client.age:
            reopened.append(client)
    return reopened


def diagnose_timeouts(activity: ServerActivity) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each queue whose workers time out during blocking reads."""
    periods = {reconnect.client.address: reconnect.seconds for reconnect in activity.reconnects}
    reconnected_by_name: dict[str, list[ClientConnection]] = {}
    for client in activity.reconnects:
        reconnected_by_name.setdefault(client.client.name.partition(":w:")[0], []).append(
            client.client
        )
    for queue in dict.fromkeys(
        (*activity.queues_with_workers, *(queue.queue for queue in activity.visible_queues))
    ):
        affected = [
            client for name in queue.worker_names for client in reconnected_by_name.get(name, ())
        ]
        if affected := [client for client in affected if client.db == queue.db]:
            yield _diagnose_socket_timeout(
                queue, affected, min(periods[client.address] for client in affected)
            ).with_queue(queue)
        elif timed_out_workers := [
            worker for worker in activity.get_workers(queue) if _has_queued_commands(worker)
        ]:
            yield _diagnose_command_timeout(queue, timed_out_workers).with_queue(queue)


def _has_queued_commands(worker: ClientConnection) -> bool:
    """Return whether a worker has commands queued behind BZPOPMIN, as after a client timeout."""
    return worker.is_blocked and worker.command == "bzpopmin" and worker.queued > 0


BLOCKING_READ_MESSAGE = (
    "An idle worker blocks for drainDelay (5s by default) while it waits for a job, or for up to "
    "10s if there are delayed jobs."
)


def _diagnose_socket_timeout(
    queue: Queue, workers: Sequence[ClientConnection], seconds: float
) -> Diagnosis:
    library = ClientLibrary(detect_common_client(workers))
    return Diagnosis.create(
        id="workers.timeout",
        severity=Severity.SERIOUS,
        title="workers are disconnected during every blocking read",
        subject=str(queue),
        summary=f"the blocking connection of {pluralize(len(workers), 'worker')} (at "
        f"{format_ids({worker.host for worker in workers})}) was closed during its "
        f"first read, and reopened {format_duration(seconds)} after the previous "
        "connection was opened",
        evidence=["the workers' other connections stayed open"],
        impact=f"{BLOCKING_READ_MESSAGE} If the client or a proxy has a shorter read timeout, "
        "it treats the "
        "connection as dead. The worker logs an error each time, and may pick up jobs late.",
        steps=(
            library.format_option_advice("socket_timeout"),
            "if you use a proxy, increase its timeout too",
        ),
    )


def _diagnose_command_timeout(queue: Queue, workers: Sequence[ClientConnection]) -> Diagnosis:
    library = ClientLibrary(detect_common_client(workers))
    return Diagnosis.create(
        id="workers.timeout",
        severity=Severity.SERIOUS,
        title="workers time out on their blocking read before the server replies",
        subject=str(queue),
        summary=f"{pluralize(len(workers), 'worker')} (at "
        f"{format_ids({worker.host for worker in workers})}) sent more commands while "
        "a blocking read was still pending",
        impact=f"{BLOCKING_READ_MESSAGE} With a shorter command timeout, "
        "the worker logs an error and starts a new "
        "read. The abandoned read consumes the signal for the next job, so that job starts late.",
        steps=library.format_option_advice("command_timeout"),
    )


def get_worker_idle_seconds(queue: QueueSamples, activity: ServerActivity) -> float | None:
    """Return how long a queue's workers have been silent, or None if any is active."""
    readers = [worker for worker in activity.get_workers(queue.queue) if worker.has_fetched]
    if not readers or queue.history is None or any(worker.is_blocked for worker in readers):
        return None
    seconds = min(worker.idle for worker in readers)
    checked = queue.history.checked
    has_checked = checked is not None and checked < seconds - 1
    return seconds if seconds >= MAX_BLOCKING_READ_SECONDS and not has_checked else None


def get_replica_addresses(activity: ServerActivity) -> list[str]:
    """Return `host:port` for each connected replica, excluding backup processes (port 0)."""
    addresses = []
    for number in range(activity.get_info_number("connected_slaves")):
        replica = replies.parse_subfields(activity.after.get(f"slave{number}", ""))
        if "ip" in replica and replica.get("port", "0") != "0":
            addresses.append(f"{replica['ip']}:{replica['port']}")
    return addresses


def describe_missed_failover(
    queue: QueueSamples, activity: ServerActivity, *, has_workers: bool = True
) -> str:
    """Describe evidence that job fetching stopped at a failover, or return an empty string.

    `master_replid2` is set after a promotion, but also after a master's restart. REPLICAOF in the
    command statistics, or a replica that connected well after the start, indicates a promotion.
    """
    info = activity.after
    history = queue.history
    was_replica = bool({"cmdstat_replicaof", "cmdstat_slaveof"} & info.keys())
    has_former_id = bool(info.get("master_replid2", "").strip("0"))
    replicas = [
        client
        for client in activity.visible_clients
        if REPLICA_FLAG in client.flags and client.age is not None
    ]
    if history is None or not (has_former_id and replicas) or queue.standstill.checked is not None:
        return ""
    newest = min(replicas, key=lambda replica: replica.age or 0)
    age = newest.age or 0
    # Managed providers hide REPLICAOF, so require a replica that connected well after startup.
    if not was_replica and age > activity.get_info_number("uptime_in_seconds") - RESYNC_SECONDS:
        return ""
    if history.last_activity_age is not None and history.last_activity_age < age - 1:
        return ""
    idle_seconds = history.last_activity_age
    if not has_workers and (idle_seconds is None or idle_seconds > age + RESYNC_SECONDS):
        return ""  # nothing shows that the workers were still running at the failover
    return (
        f"this server used to be a replica, and no job has been picked up since {newest.host} "
        f"became its replica {format_duration(age)} ago"
    )


RESYNC_SECONDS = 60
"""Maximum expected time for replicas to reconnect after a master restart."""


def has_no_blocking_reads(activity: ServerActivity) -> bool:
    """Return whether the command statistics show scripts but no blocking reads by workers."""
    command_names = {name.removeprefix("cmdstat_") for name in activity.after}
    return bool(command_names & {"eval", "evalsha"}) and command_names.isdisjoint(
        WORKER_BLOCKING_COMMANDS
    )


def report_missing_producers(activity: ServerActivity) -> Iterator[Note]:
    """Yield a note if workers are idle and no producer seems to be connected."""
    queues = activity.visible_queues
    clients = activity.visible_clients
    worker_queues = [queue for queue in queues if activity.get_workers(queue.queue)]
    # Bull uses the same connection to add and process jobs.
    if any(queue.after.is_bull for queue in worker_queues):
        return
    if not worker_queues or any(count_unfinished(queue.after.counts) for queue in queues):
        return
    if any(
        queue.after.counter != queue.before.counter or not queue.is_examined for queue in queues
    ):
        return
    readers = Counter(client.host for client in clients if client.has_fetched)
    writers = Counter(client.host for client in clients if client.command in WRITE_COMMANDS)
    # With fewer writers than readers, a connection is shared, possibly with producers.
    if not readers or writers != readers:
        return
    ages = [age for queue in queues if (age := _get_last_add_age(queue.short_history)) is not None]
    if ages and min(ages) < SETTLE_SECONDS:
        return
    last_job_note = f"the last job was added {format_duration(min(ages))} ago" if ages else ""
    yield Note.create(
        "no_producers",
        summary="workers are waiting for jobs in "
        f"{format_ids(queue.name for queue in worker_queues)}, but no separate "
        "producer connection was found",
        evidence=[
            last_job_note,
            ("if your application is adding jobs right now, they are going to a different server"),
        ],
        steps="check that the Redis hostname resolves to the same address for your producers and "
        "your workers",
    )


def _get_last_add_age(history: RecentQueueHistory) -> float | None:
    events = (event.age for event in history.filter_events("added", "waiting"))
    jobs = (job.added for job in (*history.completed, *history.failed) if job.added is not None)
    return min((*events, *jobs), default=None)


# A job faster than `MAX_NOOP_SECONDS` probably did nothing, if others of the same name take at
# least `MIN_WORK_SECONDS`.
MAX_NOOP_SECONDS = 0.02
MIN_WORK_SECONDS = 0.2

RECENT_SECONDS = 3600


def report_outlier_workers(queue: QueueSamples, activity: ServerActivity) -> Iterator[Note]:
    """Yield a note if one worker fails all its jobs, or completes them suspiciously fast."""
    history = queue.history
    hosts = [worker.host for worker in activity.get_workers(queue.queue) if worker.has_fetched]
    if history is None:
        return
    completed, failed = (
        [job for job in getattr(history, state) if (job.finished or 0) < RECENT_SECONDS]
        for state in FINISHED_STATES
    )
    failures = Counter(job.worker for job in failed)
    healthy_workers = {job.worker for job in completed}
    for worker, count in failures.most_common(1):
        if (
            count >= MIN_PATTERN_JOBS
            and len(completed) >= MIN_PATTERN_JOBS
            and worker not in healthy_workers
        ):
            yield Note.create(
                "failing_worker",
                subject=queue.name,
                summary=f"{_format_worker_names({worker})} failed {count} recent jobs and "
                "completed "
                f"none, while {_format_worker_names(healthy_workers)} completed jobs",
                steps="compare the workers' code and settings",
            )
    instant_jobs, normal_jobs = _split_by_duration(completed)
    is_identified = {job.worker for job in instant_jobs}.isdisjoint(
        job.worker for job in normal_jobs
    )
    if min(len(instant_jobs), len(normal_jobs)) < MIN_PATTERN_JOBS or not (
        is_identified or len(hosts) > 1
    ):
        return
    suspect = (
        _format_worker_names({job.worker for job in instant_jobs})
        if is_identified
        else "one of the workers"
    )
    yield Note.create(
        "instant_jobs",
        subject=queue.name,
        summary=f"{len(instant_jobs)} recent jobs named {make_printable(instant_jobs[0].name)} "
        f"completed instantly, while {len(normal_jobs)} others took about "
        f"{1000 * median(map(_get_duration, normal_jobs)):.0f}ms",
        evidence=[
            (
                f"if jobs are completing without doing their work, {suspect} is running an "
                "empty or outdated processor"
            ),
            f"worker hosts: {format_ids(set(hosts)) or 'none connected'}",
        ],
    )


def _split_by_duration(
    completed: Sequence[SampledJob],
) -> tuple[list[SampledJob], list[SampledJob]]:
    """Split the jobs with the most common name into instant and normal runs."""
    timed_jobs = [job for job in completed if job.started is not None and job.finished is not None]
    names = Counter(job.name for job in timed_jobs).most_common(1)
    same_name_jobs = [job for job in timed_jobs if job.name == names[0][0]]
    instant_jobs = [job for job in same_name_jobs if _get_duration(job) < MAX_NOOP_SECONDS]
    normal_jobs = [job for job in same_name_jobs if _get_duration(job) >= MIN_WORK_SECONDS]
    # Intermediate durations suggest normal variation within a single processor.
    return (
        (instant_jobs, normal_jobs)
        if len(same_name_jobs) - len(instant_jobs) - len(normal_jobs) <= 1
        else ([], [])
    )


def _get_duration(job: SampledJob) -> float:
    return (job.started or 0) - (job.finished or 0)


def _format_worker_names(workers: set[str]) -> str:
    noun = "worker" if len(workers) == 1 else "workers"
    return f"{noun} {format_ids(worker or '(unnamed)' for worker in workers)}"
