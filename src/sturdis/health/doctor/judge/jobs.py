"""Finds problems of queues, their workers, and other clients."""

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.clients import library_of
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import Client, KeyCheck, QueueSamples, ServerActivity
from sturdis.health.doctor.judge import (
    abandoned,
    connections,
    defects,
    expected,
    failed,
    held,
    integrity,
    load,
    misuse,
    outcomes,
    trends,
    waiting,
    workers,
)
from sturdis.health.doctor.judge.advice import SHOWN, on_key, possible, queue_task, some
from sturdis.health.doctor.judge.outcomes import FAILED_SECONDS, FAILING_PERCENT
from sturdis.model import replies
from sturdis.model.bullmq.problems import Kind, Problem
from sturdis.model.bullmq.queues import SPARE_IDS, Queue
from sturdis.model.commands import Commands
from sturdis.model.facts import Unseen
from sturdis.model.precautions import RESTORE_FIRST
from sturdis.model.render.haproxy_conf import CONNECTIONS_PER_ROLE
from sturdis.model.report import Severity
from sturdis.text.logs import Logger
from sturdis.text.units import human_bytes, printable

logger = Logger(__name__)

__all__ = [
    "FAILED_SECONDS", "FAILING_PERCENT", "SHOWN", "diagnose_clients", "diagnose_queues",
    "queue_notes",
]  # fmt: skip

QUEUES_SHOWN = 5
"""Unused; kept because earlier releases exported it."""

NOTES_SHOWN = 8

REFUSED_WRITES = ("MISCONF", "OOM", "READONLY", "NOREPLICAS")


def diagnose_queues(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield the problems that both samples of a queue show, one for each queue."""
    for queue, finding in _findings(activity, commands):
        if isinstance(finding, Diagnosis):
            yield finding.about(queue)
    yield from connections.diagnose_timeouts(activity)
    yield from (
        finding for finding in load.diagnose(activity, commands) if isinstance(finding, Diagnosis)
    )
    yield from _flushed(activity, commands)
    yield from abandoned.diagnose(activity, commands)
    yield from _failing_scripts(activity, commands)


def next_steps(activity: ServerActivity | Unseen, commands: Commands) -> tuple[str, ...]:
    """Return what to try if jobs are stuck and the server shows no cause."""
    logs = f"{commands.sturdis('doctor', '--logs', 'FILE')}    explains the application's errors"
    if not isinstance(activity, Unseen) and activity.coverage.is_complete and not activity.queues:
        return "compare the address with the application's: this server has no queue", logs
    return (
        logs,
        f"{commands.sturdis('queues show', 'QUEUE')}    shows whose workers take its jobs",
        f"{commands.sturdis('queues show', 'QUEUE', 'JOB')}    says where one job is, and why",
    )


def queue_notes(activity: ServerActivity, commands: Commands) -> tuple[str, ...]:
    """Return notes on behaviour of the queues that is unusual but may be intended."""
    queues = activity.seen_queues
    notes: list[str] = []
    finding_ids: dict[Queue, set[str]] = {}
    for queue, finding in _findings(activity, commands):
        if isinstance(finding, str):
            notes.append(finding)
        else:
            finding_ids.setdefault(queue, set()).add(finding.id)
    if (more := len(notes) - NOTES_SHOWN) > 0:
        notes[NOTES_SHOWN:] = [f"{more} more notes on queues are not shown"]
    left = {queue.queue for queue in abandoned.unused_queues(activity)}
    used = [queue for queue in queues if queue.queue not in left or queue.failed_jobs]
    notes += failed.notes(used, finding_ids, commands)
    notes += workers.second_workers(queues, activity)
    unused = activity.unused_by_producers
    # Adds that the server refuses leave no job either.
    is_refusing = any(replies.errors(activity.after, word) for word in REFUSED_WRITES)
    is_empty = activity.coverage.is_complete and not any(queue.after.counter for queue in queues)
    if activity.flushes and is_empty:
        if not _has_had_queues(activity):  # otherwise `keys.flushed` says it
            notes.append(
                f"this server has no queue, and a client has emptied it ({_flush_calls(activity)})"
                f"; {RESTORE_FIRST}"
            )
    elif unused and is_empty:
        refused = "it has refused writes, " if is_refusing else ""
        notes.append(
            f"workers listen to {some(map(str, unused))}, but no job was ever added on this "
            f"server: {refused}producers may use another one, or it has lost its data, and with it "
            "the schedulers, which the application then has to add again"
        )
    else:
        notes += connections.missing_producers(activity)
    notes += (finding for finding in load.diagnose(activity, commands) if isinstance(finding, str))
    if isinstance(activity.check, KeyCheck) and queues:
        notes += integrity.coverage_note(activity.check, commands)
    return tuple(notes)


def is_only_paused(activity: ServerActivity) -> bool:
    """Return whether all legacy-format keys are just the normal pause of Bull or BullMQ 1 to 5."""
    queues = activity.seen_queues
    older = [queue.after for queue in queues if queue.after.older]
    return bool(older) and all(
        sample.is_paused and (sample.is_of_bull or sample.major in range(1, 6)) for sample in older
    )


def _findings(
    activity: ServerActivity, commands: Commands
) -> Iterator[tuple[Queue, Diagnosis | str]]:
    """Yield the diagnoses and notes of all queues."""
    problems: dict[Queue, list[Problem]] = {}
    summarized = {queue.queue for queue in abandoned.unused_queues(activity)}
    for problem in activity.check.problems if isinstance(activity.check, KeyCheck) else ():
        if problem.kind is not Kind.QUEUE_ABANDONED or problem.queue not in summarized:
            problems.setdefault(problem.queue, []).append(problem)
    for queue in activity.seen_queues:
        own_problems = problems.pop(queue.queue, [])
        if not queue.is_examined:
            continue
        findings = _of_queue(queue, own_problems, activity, commands)
        for finding in expected.obey(findings, queue, activity, commands):
            if isinstance(finding, Diagnosis):
                yield queue.queue, defects.with_defects(finding, queue, activity)
            else:
                yield queue.queue, finding
    for name, left in problems.items():
        yield from ((name, integrity.report(problem, commands)) for problem in left)


def _of_queue(
    queue: QueueSamples, problems: Sequence[Problem], activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | str]:
    kinds = {problem.kind for problem in problems}
    is_displaced = not kinds.isdisjoint((Kind.JOB_DISPLACED, Kind.JOB_CONFLICT))
    # Workers connect to the master; with keyPrefix they have another name, and other locks.
    sees_workers = activity.after.get("role") != "slave" and not is_displaced
    if not sees_workers:
        logger.debug("%s: workers are not checked on a replica, or with keyPrefix", queue.name)
    flow = list(_of_flow(queue, activity, commands)) if sees_workers else []
    ended = list(outcomes.diagnose(queue, activity, commands))
    flow = _one_stall(flow, ended)
    if Kind.KEY_TYPE not in kinds:
        yield from flow
    yield from ended
    yield from misuse.diagnose(queue, activity)
    yield from connections.uneven_workers(queue, activity)
    blocked, problems = integrity.blocked_schedulers(problems, queue, commands)
    checked: list[Diagnosis | str] = [*blocked]
    for problem in problems:
        if problem.kind is Kind.JOB_GROUPED and sees_workers:
            idle = list(integrity.idle_groups(problem, queue, activity, commands))
            checked += idle or [integrity.report(problem, commands)]
        elif problem.kind is not Kind.SCHEDULER_OVERDUE or not flow:  # `flow` has the cause
            checked.append(integrity.with_causes(problem, queue, activity, commands))
    yield from checked
    if Kind.KEY_TYPE in kinds:  # the probable cause goes first
        yield from map(_after_wrong_type, flow)
    known = {finding.id for finding in checked if isinstance(finding, Diagnosis)}
    if is_displaced:
        known.add("jobs.missing")
    sampled = (*_counter(queue, commands), *_misplaced(queue, activity, commands), *_legacy(queue))
    yield from (finding for finding in sampled if finding.id not in known)


def _one_stall(flow: list[Diagnosis | str], ended: list[Diagnosis | str]) -> list[Diagnosis | str]:
    """Drop the finding of a job that is just stalling, if that is known to happen in its queue."""
    present = {item.id for item in ended if isinstance(item, Diagnosis) and item.is_wrong_now}
    symptom = ("jobs.stalled", Severity.MINOR) if "jobs.stalling" in present else None
    return [item for item in flow if isinstance(item, str) or (item.id, item.severity) != symptom]


def _after_wrong_type(finding: Diagnosis | str) -> Diagnosis | str:
    if isinstance(finding, str) or finding.id not in ("workers.none", "workers.idle"):
        return finding
    return replace(
        finding,
        why=f"A script that fails on the key of the wrong type can stop a worker. {finding.why}",
        do=f"first do as keys.type says; then {finding.do}",
    )


def _of_flow(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | str]:
    """Yield why the jobs of a queue do not move, or too slowly; a cause replaces its symptoms."""
    holding = list(held.diagnose(queue, activity, commands))
    why = waiting.explain(queue, activity, commands)
    is_locked = any(
        isinstance(finding, Diagnosis) and finding.id == "jobs.locked" for finding in holding
    )
    if is_locked and isinstance(why, Diagnosis) and why.id == "workers.busy":
        logger.debug("%s on %s: not reported, because jobs.locked explains it", why.id, queue.name)
        why = None
    overlong = [] if is_locked else list(trends.overlong(queue, commands, activity))
    if isinstance(why, Diagnosis):
        yield why
        yield from (finding for finding in overlong if isinstance(finding, Diagnosis))
    else:
        hangs = queue.stands_still and any(isinstance(finding, Diagnosis) for finding in overlong)
        if not (hangs or is_locked):
            backlog = trends.backlog(queue, activity, commands)
            why = backlog if isinstance(backlog, Diagnosis) else why or backlog
        if why and not (hangs and not queue.is_at_concurrency):
            yield why
        yield from overlong
        yield from trends.starved(queue, commands, activity)
        yield from workers.odd_ones(queue, activity)
    yield from holding


def _failing_scripts(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield a diagnosis if scripts fail now, or have failed and a queue is not served."""
    before, after = activity.script_errors
    queues = activity.seen_queues
    wrong_type = replies.errors(activity.after, "WRONGTYPE")
    is_stopped = any(queue.stands_still and not queue.after.is_worked_on for queue in queues)
    if not queues or not (after > before or (after and wrong_type and is_stopped)):
        return
    causes = ["different releases of BullMQ or Bull use one queue"]
    # Redis 6 counts every error within a script as ERR.
    if wrong_type or activity.after.get("redis_version", "").startswith("6."):
        causes.append("another program or a jobId has taken a key of a queue")
    problems = activity.check.problems if isinstance(activity.check, KeyCheck) else ()
    if not any(problem.kind is Kind.KEY_TYPE for problem in problems):
        causes.append("the scripts are another application's")
    yield Diagnosis(
        "scripts.failing",
        Severity.SERIOUS if after > before else Severity.MINOR,
        "Lua scripts fail on the server" if after > before else "Lua scripts have failed earlier",
        f"{after} have failed, {max(0, after - before)} of them within {activity.seconds:.1f}s",
        f"A job is then not added, fetched or finished, and its worker may end. {possible(causes)}",
        f"{commands.sturdis('queues check')}    names keys that do not belong\n"
        "the log of workers and producers may have the message; run one release everywhere",
        is_over=after <= before,
    )


def _has_had_queues(activity: ServerActivity) -> bool:
    """Return whether the server has queues, or its command statistics show that it had some."""
    if activity.seen_queues or activity.listened_to:
        return True

    def was_called(*names: str) -> bool:
        return replies.calls(activity.after, *names) > 0

    # An add takes an id, writes the job's hash, enqueues the id and announces it.
    steps_of_add = (("incr",), ("hmset",), ("lpush", "rpush", "zadd"), ("xadd", "publish"))
    has_added = all(was_called(*names) for names in steps_of_add)
    return was_called("eval", "evalsha") and (has_added or was_called("bzpopmin", "brpoplpush"))


def _flush_calls(activity: ServerActivity) -> str:
    return ", ".join(f"{name.upper()}: {count}" for name, count in activity.flushes.items())


def _flushed(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    if not activity.flushes or not _has_had_queues(activity):
        return
    calls = _flush_calls(activity)
    if not activity.queues and activity.coverage.is_complete:
        calls += "; the server has served queues, and none is left"
    queues = activity.seen_queues
    schedules = "calls upsertJobScheduler() or adds repeatable jobs"
    limits = ". Set a global concurrency or rate limit again, too"
    has_bullmq = any(not queue.after.is_of_bull for queue in queues)
    has_bull = bool(queues) or "cmdstat_publish" in activity.after
    if has_bull and not has_bullmq and "cmdstat_xadd" not in activity.after:
        schedules, limits = "adds repeatable jobs", ""
    yield Diagnosis(
        "keys.flushed",
        Severity.SERIOUS,
        "a client has emptied a database",
        f"calls since the server's statistics began: {calls}",
        "That deletes all jobs and schedulers without a trace; the server does not record when, "
        "nor in which database. The reset() or clear() of a cache library often does it. "
        "So does a restore with --replace, and then nothing is wrong.",
        "give caches another server, or deny flushall and flushdb to their user\n"
        f"restart the application that {schedules}: until it does so again, no scheduled job "
        f"runs{limits}\n"
        f"{commands.redis('config', 'resetstat')}    ends this finding if it was intended",
    )


def _counter(queue: QueueSamples, commands: Commands) -> Iterator[Diagnosis]:
    highest = max(queue.before.highest, queue.after.highest)
    behind = highest - queue.after.counter
    if behind <= 0:
        return
    causes = ("a restore or power cut set it back", "it was deleted or evicted")
    yield Diagnosis(
        "ids.behind",
        Severity.CRITICAL,
        "new jobs will overwrite old ones",
        f"{queue.name}: its id counter is at {queue.after.counter}, but a job has id {highest}",
        "The counter hands out ids that are in use, and a new job then replaces the data of the "
        f"old one. {possible(causes)}",
        on_key(commands, queue.queue, "incrby", "id", str(behind + SPARE_IDS)),
        kind=Kind.COUNTER_BEHIND.value,
    )


def _misplaced(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    """Yield missing and duplicate jobs at the ends of the lists, which a key sample may miss."""
    check = f"{queue_task(commands, 'check', queue.queue)}    finds all of them, and the repair"
    if ids := queue.before.missing & queue.after.missing:
        causes = ["it was deleted, evicted or has expired"]
        if library_of(queue, activity).may_be_ioredis:
            causes.append("ioredis' keyPrefix put it elsewhere")
        yield Diagnosis(
            "jobs.missing",
            Severity.SERIOUS,
            "lists contain jobs without data",
            f"{queue.name}: {len(ids)} ids without a job's hash: {some(ids)}",
            f"A worker that fetches such a job cannot finish it. {possible(causes)}",
            check,
            kind=Kind.JOB_MISSING.value,
        )
    if ids := queue.before.twice & queue.after.twice:
        causes = ["the id counter was set back", "the job's data was lost and its id added again"]
        yield Diagnosis(
            "jobs.twice",
            Severity.SERIOUS,
            "jobs are in the lists twice",
            f"{queue.name}: {len(ids)} ids more than once in wait or active: {some(ids)}",
            f"Such a job runs twice. {possible(causes)}",
            check,
            kind=Kind.JOB_TWICE.value,
        )


def _legacy(queue: QueueSamples) -> Iterator[Diagnosis]:
    if not queue.after.legacy or queue.after.is_of_bull:
        return
    yield Diagnosis(
        "repeat.legacy",
        Severity.MINOR,
        "repeatable jobs have the format of an older BullMQ",
        f"{queue.name}: {len(queue.after.legacy)}: "
        + ", ".join(map(printable, queue.after.legacy[:2])),
        "BullMQ 6 refuses them (Legacy repeatable job metadata is not supported).",
        "with BullMQ 5, before you switch to 6: queue.upsertJobScheduler for each, then "
        "queue.removeRepeatableByKey",
    )


REMOVE_MISSING = (
    "if redis.call('exists', KEYS[3]) == 1 then return 0 end "
    "return redis.call('lrem', KEYS[1], 0, ARGV[1]) + redis.call('lrem', KEYS[2], 0, ARGV[1])"
)
REMOVE_SECOND = (
    "local waiting = #redis.call('lpos', KEYS[1], ARGV[1], 'count', 0) "
    "local active = #redis.call('lpos', KEYS[2], ARGV[1], 'count', 0) "
    "local more = math.min(waiting, waiting + active - 1) "
    "return more > 0 and redis.call('lrem', KEYS[1], more, ARGV[1]) or 0"
)
"""Scripts that earlier releases advised; `queues repair` has taken their place."""

CHURN = 10.0
"""Minimum reconnects per second that are reported. BullMQ's connections are long-lived."""

LEAKED = 100
"""Minimum number of unnamed idle connections from one host that is reported as a leak. The alert
RedisConnectionsHigh has the same threshold."""

LEAK_IDLE = 60
"""Seconds without a command from which a connection is idle."""

UNREAD = 16 << 20
"""Minimum size of a client's output buffer that is reported, in bytes."""

MONITOR = "O"
"""The flag of a connection in MONITOR mode."""


def diagnose_clients(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield the problems of clients: too many connections, unread replies, missing names."""
    clients = activity.seen_clients
    yield from _churn(activity, commands)
    yield from _leak(clients, commands)
    yield from _unread(clients, commands)
    # Early releases of Bull 3 name another connection of a worker than the one that fetches.
    queues = activity.seen_queues
    of_bull = (activity.workers_of(queue.queue) for queue in queues if queue.after.is_of_bull)
    hosts = {client.host for named in of_bull for client in named}
    others = [
        client for client in clients if client.host not in hosts or client.command != "brpoplpush"
    ]
    yield from _nameless(others, commands)


def _churn(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    more = activity.number("connected_clients") - int(activity.before.get("connected_clients", "0"))
    ended = activity.risen("total_connections_received") - more  # a growing pool is no churn
    ended -= _health_checks(activity)
    if not activity.seconds or ended / activity.seconds < CHURN:
        return
    yield Diagnosis(
        "clients.churn",
        Severity.MINOR,
        "clients reconnect all the time",
        f"{ended} connections were closed and reopened within {activity.seconds:.1f}s",
        "An application creates a Queue per request, a probe runs without a pause, or workers keep "
        "losing their connection. Each connection costs a handshake, and over TLS much more.",
        "create one Queue and keep it\n"
        f"{commands.redis('client', 'list')}    shows new ones with age=0",
    )


def _health_checks(activity: ServerActivity) -> int:
    """Return at most how many of the new connections were proxies' checks; BullMQ sends no ROLE."""
    calls = replies.calls(activity.after, "role") - replies.calls(activity.before, "role")
    return round(CONNECTIONS_PER_ROLE * max(0, calls))


def _leak(clients: Sequence[Client], commands: Commands) -> Iterator[Diagnosis]:
    idle = [
        client
        for client in clients
        if not client.name and not client.blocks and client.idle >= LEAK_IDLE
    ]
    for host, count in Counter(client.host for client in idle).most_common(1):
        if count < LEAKED:
            return
        limit = commands.redis("config", "set", "timeout", "N")
        yield Diagnosis(
            "clients.leak",
            Severity.MINOR,
            "one host holds many idle connections",
            f"{count} of {len(clients)} connections are from {host}, have no name, and have been "
            f"idle for {LEAK_IDLE}s",
            "BullMQ uses one connection for a Queue and two for a Worker. If the number keeps "
            "growing, an application creates a Queue per request and never closes it.",
            "create one Queue and keep it\n"
            f"until then, restart that application: {limit} would disconnect workers too",
        )


def _unread(clients: Sequence[Client], commands: Commands) -> Iterator[Diagnosis]:
    slow = [client for client in clients if client.pending >= UNREAD or MONITOR in client.flags]
    if not slow:
        return
    worst = max(slow, key=lambda client: client.pending)
    doing = "watches every command (MONITOR)" if MONITOR in worst.flags else "does not read"
    yield Diagnosis(
        "clients.slow",
        Severity.SERIOUS if worst.pending >= UNREAD else Severity.MINOR,
        "a client makes the server buffer replies",
        f"{worst.address} {worst.name} {doing}: {human_bytes(worst.pending)} are buffered for it",
        "Unread replies stay in the server's memory, and take room from jobs.",
        commands.redis("client", "kill", "addr", worst.address),
    )


def _nameless(clients: Sequence[Client], commands: Commands) -> Iterator[Diagnosis]:
    nameless = [client for client in clients if client.is_nameless_worker]
    if not nameless:
        return
    kinds = Counter(
        f"{client.command} by {client.library or 'an unknown library'}" for client in nameless
    )
    yield Diagnosis(
        "clients.contract",
        Severity.MINOR,
        "workers have no name",
        f"{len(nameless)} connections: "
        + ", ".join(f"{count} in {kind}" for kind, count in kinds.most_common(2)),
        "BullMQ names its workers' connections, so that they can be counted by queue. Bull 3, a "
        "client without CLIENT SETNAME, or an ACL that forbids it leaves them unnamed, and nobody "
        "can see whether a queue has workers.",
        f"{commands.redis('client', 'list')}    shows where they come from; if an ACL applies "
        "to them, allow +client|setname\nlet the library open its own connections",
    )
