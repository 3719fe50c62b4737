"""Compares consecutive checks to detect restarts, failovers, flushes and lost jobs.

Invariant: a job is only considered lost if no event explains its disappearance. If events were
missed, the count is a lower bound.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import HOUR, RecentQueueHistory
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.rounds import CheckRound
from sturdis.model import replies, servers
from sturdis.model.bullmq.queues import Queue, count_unfinished
from sturdis.model.commands import Commands
from sturdis.model.precautions import (
    RESTART_PRECAUTION,
)
from sturdis.model.report import Severity
from sturdis.model.steps import (
    Step,
    keep_together,
    make_step,
)
from sturdis.text.logs import Logger
from sturdis.text.units import format_duration, format_list

logger = Logger(__name__)

RESTARTED_ID = "server.restarted"
FAILOVER_ID = "server.failover"
FLUSHED_ID = "server.flushed"
JOBS_LOST_ID = "jobs.lost"

SERVER_CHANGE_IDS = (RESTARTED_ID, FAILOVER_ID)

MIN_LOST_JOBS = 10
MIN_LOST_PERCENT = 25
"""Minimum count and percentage of unfinished jobs that must disappear to report a loss.

Both thresholds must be met. After a restart, failover or flush, any loss is reported."""

FINAL_EVENTS = ("completed", "failed", "removed")
"""BullMQ events that mark a job as finished or removed."""

MAX_DETECTION_LAG_SECONDS = 30
"""How long an export-mode backup may take to detect a loss."""

MAX_SIMILAR_EVENTS_PER_HOUR = 3
"""Rate limit for repeated notifications, for example from a crash-looping server."""

SCHEDULER_ADVICE = "if you use job schedulers, have your application add them again"

THROTTLE_MESSAGE = (
    "This is the third such alert in an hour. More are sent only for a much larger loss."
)


class NodeCheckpoint(Struct, frozen=True):
    """A snapshot of a master's counters, saved for comparison with the next check."""

    at: float
    uptime: int
    port: str
    role: str
    flushes: int
    syncs: int | None = 0
    """Number of REPLICAOF calls on Dragonfly. None for a Dragonfly replica and 0 for other servers.

    Dragonfly counts a full sync as a FLUSHALL, which must not be reported as a flush.
    """
    replication_id: str = ""


class QueueCheckpoint(Struct, frozen=True, array_like=True):
    """A snapshot of a queue's counters, saved for comparison with the next check."""

    queue: Queue
    at: float
    """Start time of the check."""
    ended: float
    """End time of the check."""
    unfinished: int
    failed: int
    counter: int
    events: int
    events_added: int | None = None
    last_event_ms: int | None = None
    """Timestamp of the latest event, read after counting jobs, or None if not read."""


class CounterBaseline(Struct, frozen=True):
    """The last known counters for each master (by run_id) and each queue (by name)."""

    nodes: dict[str, NodeCheckpoint] = {}
    queues: dict[str, QueueCheckpoint] = {}

    @property
    def unfinished(self) -> int:
        """The total number of unfinished jobs across all queues."""
        return sum(counters.unfinished for counters in self.queues.values())


class DetectedEvent(Struct, frozen=True):
    """A restart, failover, flush or job loss that occurred between two checks."""

    finding: Diagnosis
    lost: Sequence[Queue] = ()
    """The queues that lost jobs."""
    jobs: int = 0
    """The number of lost jobs."""
    cause: Diagnosis | None = None
    """The restart, failover or flush, without any job counts."""


def detect_events(
    before: CounterBaseline,
    round_: CheckRound,
    commands: Commands,
    is_ignored: Callable[[Diagnosis], bool] = lambda _finding: False,
) -> tuple[CounterBaseline, list[DetectedEvent], set[str]]:
    """Compare a check with the baseline and return (new baseline, events, emptied queues)."""
    nodes, causes = _compare_nodes(before.nodes, round_, commands)
    # Losses become part of their cause, so an ignored cause would hide them.
    causes = [cause for cause in causes if not is_ignored(cause)]
    queues = {} if round_.has_all_queues else dict(before.queues)
    queues |= {
        name: _capture_queue_counters(samples, round_) for name, samples in round_.queues.items()
    }
    losses = {
        name: jobs
        for name, counters in before.queues.items()
        if (jobs := _count_lost_jobs(counters, round_))
    }
    if losses:
        logger.debug("unfinished jobs that are gone without an event: %s", losses)
    events = [
        DetectedEvent(cause if losses else _add_job_counts(cause, before, round_), cause=cause)
        for cause in causes
    ]
    if causes and losses:
        # A restart, failover or flush explains all losses, so they become part of that event.
        affected = [before.queues[name].queue for name in losses]
        finding = _add_losses(causes[0], losses, commands)
        total = sum(losses.values())
        events[0] = DetectedEvent(finding, affected, total, causes[0])
    else:
        for name, jobs in losses.items():
            counters = before.queues[name]
            if jobs >= MIN_LOST_JOBS and 100 * jobs >= MIN_LOST_PERCENT * counters.unfinished:
                finding = _build_loss_finding(counters, jobs, round_, commands)
                events.append(DetectedEvent(finding, [counters.queue], jobs))
            else:
                logger.debug(
                    "%s: %d of %d jobs are gone, too few to report", name, jobs, counters.unfinished
                )
    emptied = {name for name, jobs in losses.items() if jobs == before.queues[name].unfinished}
    emptied.update(str(queue) for event in events for queue in event.lost)
    return CounterBaseline(nodes, queues), events, emptied


def _capture_queue_counters(queue: QueueSamples, round_: CheckRound) -> QueueCheckpoint:
    snapshot = queue.after
    failed = snapshot.counts.get("failed", 0)
    history = queue.history or RecentQueueHistory()
    last_ms = history.time_ms(history.events[-1]) if history.events else None
    return QueueCheckpoint(
        queue.queue,
        at=round_.began,
        ended=round_.at,
        unfinished=count_unfinished(snapshot.counts),
        failed=failed,
        counter=snapshot.counter,
        events=snapshot.events,
        events_added=history.events_added,
        last_event_ms=last_ms,
    )


def _compare_nodes(
    before: Mapping[str, NodeCheckpoint], round_: CheckRound, commands: Commands
) -> tuple[dict[str, NodeCheckpoint], list[Diagnosis]]:
    current = {
        node.after.get("run_id", ""): _capture_node_counters(node, round_.began)
        for node in round_.masters
    }
    missing = {run_id: counters for run_id, counters in before.items() if run_id not in current}
    promoted = {node.after.get("run_id") for node in round_.masters if _was_promoted(node)}
    findings: list[Diagnosis] = []
    for run_id, counters in current.items():
        if run_id in before:
            findings += _compare_same_process(run_id, before[run_id], counters, commands)
        elif missing:  # otherwise, this master was not previously reachable
            same_port = (run_id for run_id, node in missing.items() if node.port == counters.port)
            old = missing.pop(next(same_port, next(iter(missing))))
            is_restart = old.port == counters.port and counters.uptime <= round_.at - old.at + 1
            if is_restart and run_id not in promoted:
                findings.append(_build_restart_finding(old, counters, commands))
            else:
                findings.append(_build_failover_finding(old, counters, commands))
    return missing | current, findings


def _was_promoted(master: ServerActivity) -> bool:
    """Return whether a master began as a replica, as a new pod does during a rollout.

    A single server that restores itself from the backup replicates too, but has no replicas.
    """
    info = master.after
    has_replicated = master.get_info_number("total_net_repl_input_bytes") > 0
    has_replicas = master.get_info_number("connected_slaves") > len(replies.find_archivers(info))
    return info.get("role") == "master" and has_replicated and has_replicas


def _capture_node_counters(master: ServerActivity, at: float) -> NodeCheckpoint:
    info = master.after
    uptime = master.get_info_number("uptime_in_seconds")
    role = info.get("role", "")
    flushes = replies.sum_command_stats(info, "flushall", "flushdb")
    syncs: int | None = 0
    if servers.is_dragonfly(info):
        syncs = (
            replies.sum_command_stats(info, "replicaof", "slaveof") if role == "master" else None
        )
    return NodeCheckpoint(
        at=at,
        uptime=uptime,
        port=info.get("tcp_port", ""),
        role=role,
        flushes=flushes,
        syncs=syncs,
        replication_id=info.get("master_replid", ""),
    )


def _compare_same_process(
    run_id: str, old: NodeCheckpoint, new: NodeCheckpoint, commands: Commands
) -> Iterator[Diagnosis]:
    if new.flushes > old.flushes and new.syncs is not None and new.syncs == old.syncs:
        yield Diagnosis.create(
            id=FLUSHED_ID,
            severity=Severity.SERIOUS,
            title="a client flushed a database",
            summary="the number of FLUSHALL and FLUSHDB calls rose from "
            f"{old.flushes} to {new.flushes}",
            impact="A flush deletes all jobs and schedulers in the database. "
            "Cache libraries often flush "
            "in clear(), and so does a restore with --replace.",
            steps="give your cache its own Redis server, or deny its user FLUSHALL and FLUSHDB",
            since=old.at,
        )
    if new.uptime < old.uptime and not run_id:  # some providers hide the run ID
        yield _build_restart_finding(old, new, commands)
    elif new.role != old.role:
        yield _build_failover_finding(old, new, commands)


def _build_restart_finding(
    old: NodeCheckpoint, new: NodeCheckpoint, commands: Commands
) -> Diagnosis:
    return Diagnosis.create(
        id=RESTARTED_ID,
        severity=Severity.SERIOUS,
        title="Redis restarted",
        summary=f"the uptime is {format_duration(new.uptime)}, "
        f"and was {format_duration(old.uptime)} at the previous check",
        impact="Active jobs may run twice.",
        steps=(
            "check the Redis log to see why it stopped",
            make_step("check whether a restart can lose jobs", commands.sturdis("verify")),
        ),
        since=old.at,
    )


def _build_failover_finding(
    old: NodeCheckpoint, new: NodeCheckpoint, commands: Commands
) -> Diagnosis:
    role = "a replica" if new.role == "slave" else "the master"
    return Diagnosis.create(
        id=FAILOVER_ID,
        severity=Severity.SERIOUS,
        title="Redis failed over",
        summary=f"a server that has been up for {format_duration(new.uptime)} "
        f"now answers as {role}",
        impact="Writes that had not reached the replica are lost, and active jobs may run twice.",
        steps=make_step("check that the workers have reconnected", commands.sturdis("doctor")),
        since=old.at,
    )


def _count_lost_jobs(counters: QueueCheckpoint, round_: CheckRound) -> int:
    """Count unfinished jobs that disappeared without an event, or return 0 if unknown."""
    queue = round_.queues.get(str(counters.queue))
    if queue is None:
        # An empty Bull queue with a custom prefix is not discovered, so its absence proves nothing.
        is_known_when_empty = counters.events or counters.queue.prefix == "bull"
        return counters.unfinished if round_.has_all_queues and is_known_when_empty else 0
    snapshot = queue.after
    decrease = counters.unfinished - count_unfinished(snapshot.counts)
    if decrease <= 0:
        return 0
    activity = round_.activity.get(queue.name)
    if counters.events and activity and activity.is_complete:
        return max(0, decrease - activity.settled)
    # Bull has no removal event, and events may have been missed, so use the sampled events.
    window = round_.at - counters.at
    history = queue.history or RecentQueueHistory()
    events = history.events
    is_whole_stream = (
        0 < counters.events <= snapshot.events <= len(events)
        and snapshot.events < snapshot.events_limit
    )
    was_reset = snapshot.counter < counters.counter
    reaches_last_round = events and events[0].age > window
    if was_reset or is_whole_stream or reaches_last_round:
        return max(0, decrease - _count_finished_jobs(counters, history, window))
    # The sample does not go back to the previous check. Every finished job writes an event, so use
    # the stream's growth as an upper bound.
    added = history.events_added
    if added is None or counters.events_added is None or added < counters.events_added:
        return 0
    return max(0, decrease - (added - counters.events_added))


def _count_finished_jobs(
    counters: QueueCheckpoint, history: RecentQueueHistory, seconds: float
) -> int:
    """Return how many previously counted jobs may have finished in the last `seconds`."""
    ended = 0
    new_job_ids = set[str]()
    for event in history.events:
        if event.kind == "added":
            if counters.last_event_ms and history.time_ms(event) > counters.last_event_ms:
                new_job_ids.add(event.job)
        elif event.kind in FINAL_EVENTS and event.age <= seconds and event.job not in new_job_ids:
            ended += 1
    return ended


def _add_job_counts(cause: Diagnosis, before: CounterBaseline, round_: CheckRound) -> Diagnosis:
    """Add before and after job counts to an event. These alone cannot rule out job loss."""
    if not round_.has_all_queues:
        return cause
    jobs = sum(count_unfinished(queue.after.counts) for queue in round_.queues.values())
    counts = f"Unfinished jobs: {before.unfinished:,} at the previous check, {jobs:,} now"
    return cause.revise(summary=f"{cause.explanation.summary}. {counts}")


def _add_losses(cause: Diagnosis, losses: Mapping[str, int], commands: Commands) -> Diagnosis:
    by_loss = sorted(losses, key=lambda name: -losses[name])
    names = format_list([f"{losses[name]:,} in {name}" for name in by_loss], 10)
    finding = cause.revise(
        summary=f"unfinished jobs lost since the previous check: at least {names}",
        evidence=[cause.explanation.summary],
        steps=(keep_together(_suggest_manual_restore(commands), SCHEDULER_ADVICE), cause.steps),
    )
    return replace(finding, severity=Severity.CRITICAL, what=f"{cause.title}, and jobs were lost")


def _build_loss_finding(
    counters: QueueCheckpoint, jobs: int, round_: CheckRound, commands: Commands
) -> Diagnosis:
    name = str(counters.queue)
    detail = (
        "no event shows that they finished" if name in round_.queues else "the queue is gone too"
    )
    fields = (field for master in round_.masters for field in master.after)
    flush = "" if any(field.startswith("cmdstat_") for field in fields) else "FLUSHALL, "
    return Diagnosis.create(
        id=JOBS_LOST_ID,
        severity=Severity.CRITICAL,
        title="jobs were lost",
        subject=name,
        summary=f"{'' if jobs == counters.unfinished else 'at least '}{jobs:,} of the "
        f"{counters.unfinished:,} jobs that were unfinished at the previous check are gone",
        evidence=[detail],
        impact="Jobs disappear like this after obliterate(), drain(), clean(), "
        f"{flush}a manual DEL, or "
        "eviction.",
        steps=_suggest_manual_restore(commands),
        since=counters.at,
    ).with_queue(counters.queue)


def _suggest_manual_restore(commands: Commands) -> Step:
    purpose = "restore the jobs from a backup, or add them again. To see what is left, run"
    return make_step(purpose, commands.sturdis("queues")).with_precautions(RESTART_PRECAUTION)


def is_covered_by_event(finding: Diagnosis, sent: Sequence[Notice]) -> bool:
    """Return whether a finding only shows the traces of a flush or loss that was reported."""
    if finding.id == "keys.flushed":
        return any(notice.finding.id == FLUSHED_ID for notice in sent)
    if finding.id == "server.emptied":
        restarts = [notice for notice in sent if notice.finding.id == RESTARTED_ID]
        return bool(restarts and restarts[-1].lost_jobs)
    return False


def is_already_reported(
    notice: Notice, sent: Sequence[Notice], seconds: float, notified: Collection[str] = ()
) -> bool:
    """Return whether all new losses were already reported within the last `seconds`.

    `notified` lists the subjects covered by earlier notices for this finding.
    """
    recent = [
        event
        for event in sent
        if event.finding.severity is Severity.CRITICAL and notice.at - event.at <= seconds
    ]
    new = [loss for loss in notice.finding.losses if loss.subject not in notified]
    for loss in new:
        matching_events = (event for event in recent if event.finding.queue_label in loss.places)
        if not any(loss.at <= event.at + MAX_DETECTION_LAG_SECONDS for event in matching_events):
            return False
    return bool(notice.kind == "problem" and new)


def throttle_event(
    event: Diagnosis, at: float, sent: Sequence[Notice], lost_jobs: int = 0
) -> Notice | None:
    """Return an event's notice, or None if too many similar ones were sent in the last hour.

    A loss that the backup has, or that is over twice as large as the others, is always reported.
    """
    if event.losses:
        return Notice(kind="event", at=at, finding=event, lost_jobs=lost_jobs)
    earlier_losses = [
        earlier.lost_jobs
        for earlier in sent
        if at - earlier.at < HOUR and _get_event_type(earlier.finding) == _get_event_type(event)
    ]
    if len(earlier_losses) >= MAX_SIMILAR_EVENTS_PER_HOUR and lost_jobs <= 2 * max(earlier_losses):
        logger.debug("%s: not sent, because it was sent too often in the last hour", event.id)
        return None
    logger.debug(
        "%s on %s: to be sent, lost_jobs=%d", event.id, event.queue_label or "the server", lost_jobs
    )
    note = THROTTLE_MESSAGE if len(earlier_losses) == MAX_SIMILAR_EVENTS_PER_HOUR - 1 else ""
    return Notice(kind="event", at=at, finding=event, note=note, lost_jobs=lost_jobs)


def _get_event_type(event: Diagnosis) -> tuple[str, Severity, str]:
    return event.id, event.severity, event.queue_label
