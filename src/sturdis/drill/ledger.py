"""Determine the outcome of every job from the drill's events and a final scan of Redis.

Each acknowledged job has exactly one `JobOutcome`, so losses can be counted and named. Events are
treated as a set: reading a log twice, or in another order, changes nothing.

The final scan reads all of the drill's jobs from Redis after the load has stopped.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import pairwise

from sturdis.drill.events import (
    AddAcknowledged,
    AddAttempted,
    AddOutcomeUnknown,
    AddRejected,
    DataDestroyed,
    Event,
    JobEvent,
    JobProcessed,
    JobScan,
    JobStarted,
    JobState,
    PlannedJobFailure,
    PowerCutEvent,
    ScannedJob,
    ServerEvent,
    ServerKilled,
    ServerRecovered,
)
from sturdis.drill.scenario import Measurements


@dataclass(frozen=True)
class DrillJobHistory:
    """The events and final state of one job. Events are in chronological order."""

    uuid: str
    intent: AddAttempted | None
    """The event logged before adding the job, or None if no producer logged it."""
    acknowledged: AddAcknowledged | None
    """The first acknowledgement, or None if the job was never acknowledged."""
    rejected: AddRejected | None
    in_doubt: AddOutcomeUnknown | None
    started: tuple[JobStarted, ...]
    failed_on_purpose: tuple[PlannedJobFailure, ...]
    completions: tuple[JobProcessed, ...]
    surveyed: tuple[ScannedJob, ...]
    """Copies of the job found in Redis. Usually one, but none if gone or several if added twice."""

    @property
    def was_added(self) -> bool:
        """Whether the job ran or exists in Redis, even if it was never acknowledged."""
        return bool(self.started or self.failed_on_purpose or self.completions or self.surveyed)

    @property
    def worker_events(self) -> tuple[JobStarted | PlannedJobFailure | JobProcessed, ...]:
        """All events that workers logged for the job."""
        return (*self.started, *self.failed_on_purpose, *self.completions)

    @property
    def seen_at(self) -> int:
        """When the job was last seen in Redis (Unix time in milliseconds), or 0 if never.

        Completion does not count, because a worker can finish a job that is only in its memory.
        """
        sightings = (self.acknowledged, *self.started)
        return max((event.at for event in sightings if event), default=0)

    @property
    def due_at(self) -> int:
        """The job's earliest start time in epoch milliseconds, or 0 if unknown."""
        return self.intent.at + self.intent.delay if self.intent else 0


def build_job_histories(events: Iterable[Event], survey: JobScan) -> Mapping[str, DrillJobHistory]:
    """Return the history of every job in the events or the final scan, keyed by UUID."""
    events_by_uuid: defaultdict[str, list[JobEvent]] = defaultdict(list)
    for event in events:
        if not isinstance(event, ServerEvent):
            events_by_uuid[event.uuid].append(event)
    copies_by_uuid: defaultdict[str, list[ScannedJob]] = defaultdict(list)
    for job in survey.jobs:
        copies_by_uuid[job.uuid].append(job)
    return {
        uuid: _build_history(uuid, events_by_uuid[uuid], copies_by_uuid[uuid])
        for uuid in {*events_by_uuid, *copies_by_uuid}
    }


def _build_history(uuid: str, events: list[JobEvent], copies: list[ScannedJob]) -> DrillJobHistory:
    events.sort(key=_sort_key)
    return DrillJobHistory(
        uuid=uuid,
        intent=next((event for event in events if isinstance(event, AddAttempted)), None),
        acknowledged=next((event for event in events if isinstance(event, AddAcknowledged)), None),
        rejected=next((event for event in events if isinstance(event, AddRejected)), None),
        in_doubt=next((event for event in events if isinstance(event, AddOutcomeUnknown)), None),
        started=tuple(event for event in events if isinstance(event, JobStarted)),
        failed_on_purpose=tuple(event for event in events if isinstance(event, PlannedJobFailure)),
        completions=tuple(event for event in events if isinstance(event, JobProcessed)),
        surveyed=tuple(sorted(copies, key=lambda job: (job.job_id, job.state.value))),
    )


def _sort_key(event: JobEvent) -> tuple[int, int, str]:
    """Order events by time, then by start number, then arbitrarily but deterministically."""
    starts = event.starts if isinstance(event, JobStarted | PlannedJobFailure | JobProcessed) else 0
    return event.at, starts, repr(event)


class DuplicateCause(Enum):
    """The reason that a job was started more than once."""

    DOUBLE_ADD = "double add"
    """The job ran under two IDs because the client retried the add after losing the reply."""
    REDELIVERY = "redelivery"
    """The job stalled and was redelivered to a worker."""
    REPLAY = "replay"
    """The same attempt ran twice because Redis was rolled back in between."""


def count_duplicates_by_cause(job: DrillJobHistory) -> Counter[DuplicateCause]:
    """Count the job's duplicate starts by cause.

    A start that follows a failed attempt recorded in Redis is a retry, not a duplicate.
    """
    starts_by_id: dict[str, list[JobStarted]] = {}
    for start in job.started:
        starts_by_id.setdefault(start.job_id, []).append(start)
    causes = Counter({DuplicateCause.DOUBLE_ADD: max(0, len(starts_by_id) - 1)})
    for starts in starts_by_id.values():
        causes.update(_count_repeated_starts(starts))
    return +causes  # Unary plus drops zero counts.


def _count_repeated_starts(starts: Sequence[JobStarted]) -> Counter[DuplicateCause]:
    """Count the duplicates among the chronologically sorted starts of one job ID.

    A worker that reads its reply late may log starts out of order. This does not indicate a
    rollback.
    """
    causes: Counter[DuplicateCause] = Counter()
    seen = set[int]()
    for previous, start in pairwise(starts):
        seen.add(previous.starts)
        if start.starts in seen:
            causes[DuplicateCause.REPLAY] += 1
        elif start.attempts <= previous.attempts:
            causes[DuplicateCause.REDELIVERY] += 1
    return causes


class JobOutcome(Enum):
    """The final outcome of an acknowledged job."""

    PROCESSED = "processed"
    """A worker logged that it processed the job."""
    UNLOGGED = "completed, not logged"
    """The job completed in Redis but no worker logged it, which means the log is incomplete."""
    PENDING = "pending"
    """The job is in Redis, waiting for a worker."""
    HELD = "held by a failed child"
    """The job is in Redis, waiting for a child that has failed."""
    STALLED = "failed as stalled"
    """BullMQ failed the job after it stalled more than `maxStalledCount` times."""
    FAILED = "failed"
    """The job failed for another reason and is still in Redis."""
    ORPHAN = "orphan hash"
    """The job's hash exists but is not in any list or set, so no worker will fetch it."""
    LOST = "LOST"
    """The job is missing from Redis and was never processed."""


OUTCOME_PRECEDENCE = (
    JobOutcome.UNLOGGED,
    JobOutcome.PENDING,
    JobOutcome.HELD,
    JobOutcome.STALLED,
    JobOutcome.FAILED,
    JobOutcome.ORPHAN,
)
"""Precedence of outcomes for a job stored twice in Redis. A gap in the log ranks first."""

ROUNDING_TOLERANCE_MS = 1
"""Tolerance in milliseconds, since clients round times up or down."""

STALLED_REASON = "job stalled more than allowable limit"
"""BullMQ's failure reason for a stalled job, as seen in 6.7.0 (Node) and 3.4.4 (Python)."""


@dataclass(frozen=True)
class AcknowledgedJob:
    """An acknowledged job, with its acknowledgement time (epoch ms) and outcome."""

    uuid: str
    acknowledged_at: int
    fate: JobOutcome
    seen_at: int
    """When the job was last seen in Redis, based on its acknowledgment or latest start."""
    detail: str = ""
    """The state of a pending job, or the failure reason of a failed job."""
    asked_at: int = 0
    """When the producer logged its intent to add the job, or 0 if it never did."""
    taken_for: str = ""
    """UUID of an older job with the same ID that a worker ran instead after a kill."""


@dataclass(frozen=True)
class UnacknowledgedCounts:
    """Counts of unacknowledged jobs, including how many were added anyway.

    Even a rejected job may exist: a client that loses the reply retries the add, and only the retry
    is rejected.
    """

    in_doubt: int
    in_doubt_there: int
    rejected: int
    rejected_there: int


@dataclass(frozen=True)
class JobLedger:
    """The outcomes of all jobs in a drill."""

    asked: int
    """Number of jobs that producers attempted to add."""
    entries: tuple[AcknowledgedJob, ...]
    """One entry per acknowledged job, sorted by acknowledgement time."""
    unpromised: UnacknowledgedCounts
    duplicates: Mapping[DuplicateCause, int]
    """Number of duplicate job starts, by cause."""
    done_twice: int
    """Number of jobs that were processed more than once."""
    parents_early: tuple[str, ...]
    """Parent jobs that started before all of their children had completed."""
    delayed_early: tuple[str, ...]
    """Delayed jobs started before they were due."""
    strangers: tuple[str, ...]
    """UUIDs of jobs that no producer logged, which means that the log has a gap."""
    faults: tuple[ServerKilled, ...]
    """The server kill events, in chronological order."""
    served: Mapping[int, int]
    """When the server became available again (epoch ms), by round number."""
    destroyed: tuple[DataDestroyed, ...]
    """The data destruction events, in chronological order."""
    power_cuts: Mapping[int, PowerCutEvent]
    """The power cut events, by round number."""
    last_due: int
    """Due time of the last job (Unix time in milliseconds), or 0 if there are no jobs."""

    @property
    def outcome_counts(self) -> Mapping[JobOutcome, int]:
        """The number of acknowledged jobs with each outcome."""
        return Counter(entry.fate for entry in self.entries)

    def filter_by_outcome(self, fate: JobOutcome) -> tuple[AcknowledgedJob, ...]:
        """Return the acknowledged jobs with the given outcome."""
        return tuple(entry for entry in self.entries if entry.fate is fate)


def build_ledger(events: Iterable[Event], survey: JobScan) -> JobLedger:
    """Build a ledger of every job that appears in the events or the final scan."""
    sorted_events = sorted(set(events), key=lambda event: event.at)
    histories = build_job_histories(sorted_events, survey)
    jobs = [histories[uuid] for uuid in sorted(histories)]
    kills = [event for event in sorted_events if isinstance(event, ServerKilled)]
    kills.sort(key=lambda kill: (kill.at, kill.round))
    entries = _build_entries(jobs, [kill.at for kill in kills])
    return JobLedger(
        asked=sum(job.intent is not None for job in jobs),
        entries=tuple(sorted(entries, key=lambda entry: (entry.acknowledged_at, entry.uuid))),
        unpromised=_count_unacknowledged(jobs),
        duplicates=sum(map(count_duplicates_by_cause, jobs), Counter[DuplicateCause]()),
        done_twice=sum(len(job.completions) > 1 for job in jobs),
        parents_early=tuple(_find_early_parents(histories)),
        delayed_early=tuple(job.uuid for job in jobs if _has_started_early(job)),
        strangers=tuple(job.uuid for job in jobs if job.intent is None),
        faults=tuple(kills),
        served={
            event.round: event.at for event in sorted_events if isinstance(event, ServerRecovered)
        },
        destroyed=tuple(event for event in sorted_events if isinstance(event, DataDestroyed)),
        power_cuts={
            event.round: event for event in sorted_events if isinstance(event, PowerCutEvent)
        },
        last_due=max((job.due_at for job in jobs), default=0),
    )


def _build_entries(
    jobs: Sequence[DrillJobHistory], kills: Sequence[int]
) -> Iterator[AcknowledgedJob]:
    blocked_parents = {
        child.intent.parent
        for child in jobs
        if child.intent and any(copy.state is JobState.FAILED for copy in child.surveyed)
    }
    id_collisions = _find_id_collisions(jobs, kills)
    for job in jobs:
        if job.acknowledged:
            outcome, detail = _classify_job(job)
            if detail == JobState.WAITING_CHILDREN.value and job.uuid in blocked_parents:
                outcome = JobOutcome.HELD
            yield AcknowledgedJob(
                uuid=job.uuid,
                acknowledged_at=job.acknowledged.at,
                fate=outcome,
                seen_at=job.seen_at,
                detail=detail,
                asked_at=job.intent.at if job.intent else 0,
                taken_for=id_collisions.get(job.uuid, ""),
            )


def _find_id_collisions(jobs: Sequence[DrillJobHistory], kills: Sequence[int]) -> dict[str, str]:
    """Map each acknowledged job to an older job with the same ID that ran instead.

    The value is empty if there is none. The evidence is that a worker started or finished the older
    job after the kill.
    """
    jobs_by_id: defaultdict[tuple[str, str], list[DrillJobHistory]] = defaultdict(list)
    for job in jobs:
        for job_id in {event.job_id for event in job.worker_events}:
            jobs_by_id[_get_queue_name(job), job_id].append(job)
    older_jobs = {}
    for job in jobs:
        if job.acknowledged:
            acknowledged_at = job.acknowledged.at
            job_id = job.acknowledged.job_id
            earlier_kills = [kill for kill in kills if kill <= acknowledged_at]
            candidates = jobs_by_id[_get_queue_name(job), job_id] if earlier_kills else []
            colliding_uuids = (
                candidate.uuid
                for candidate in candidates
                if candidate != job and _was_run_after_kill(candidate, job_id, earlier_kills[-1])
            )
            older_jobs[job.uuid] = next(colliding_uuids, "")
    return older_jobs


def _was_run_after_kill(job: DrillJobHistory, job_id: str, killed_at: int) -> bool:
    """Return whether a job added before the kill ran under `job_id` after the kill."""
    older = job.intent is not None and job.intent.at < killed_at
    return older and any(
        event.job_id == job_id and event.at >= killed_at for event in job.worker_events
    )


def _get_queue_name(job: DrillJobHistory) -> str:
    return job.intent.queue if job.intent else ""


def _classify_job(job: DrillJobHistory) -> tuple[JobOutcome, str]:
    if job.completions:
        return JobOutcome.PROCESSED, ""
    copies = [_classify_copy(copy) for copy in job.surveyed]
    if not copies:
        return JobOutcome.LOST, ""
    return min(copies, key=lambda copy: OUTCOME_PRECEDENCE.index(copy[0]))


def _classify_copy(copy: ScannedJob) -> tuple[JobOutcome, str]:
    match copy.state:
        case JobState.COMPLETED:
            return JobOutcome.UNLOGGED, ""
        case JobState.ORPHAN:
            return JobOutcome.ORPHAN, ""
        case JobState.FAILED if copy.failed_reason.startswith(STALLED_REASON):
            return JobOutcome.STALLED, copy.failed_reason
        case JobState.FAILED:
            return JobOutcome.FAILED, copy.failed_reason
    return JobOutcome.PENDING, copy.state.value


def _count_unacknowledged(jobs: Iterable[DrillJobHistory]) -> UnacknowledgedCounts:
    """Count unacknowledged jobs. A job that got no reply at all counts as in doubt."""
    in_doubt: list[DrillJobHistory] = []
    rejected: list[DrillJobHistory] = []
    for job in jobs:
        if job.intent and not job.acknowledged:
            is_rejected = job.rejected is not None and job.in_doubt is None
            (rejected if is_rejected else in_doubt).append(job)
    return UnacknowledgedCounts(
        in_doubt=len(in_doubt),
        in_doubt_there=sum(job.was_added for job in in_doubt),
        rejected=len(rejected),
        rejected_there=sum(job.was_added for job in rejected),
    )


def _find_early_parents(jobs: Mapping[str, DrillJobHistory]) -> list[str]:
    early_parents = set()
    for child in jobs.values():
        parent = jobs.get(child.intent.parent) if child.intent else None
        if parent and parent.started:
            done_at = child.completions[0].at if child.completions else None
            if done_at is None or parent.started[0].at < done_at:
                early_parents.add(parent.uuid)
    return sorted(early_parents)


def _has_started_early(job: DrillJobHistory) -> bool:
    if not (job.intent and job.intent.delay and job.started):
        return False
    return job.started[0].at < job.due_at - ROUNDING_TOLERANCE_MS


MAX_REPLY_DELAY_MS = 1000
"""How long after a restart a client can still read a reply sent before the kill.

Measured at 155 ms on two CPUs with a load average of 30."""

MAX_START_DELAY_MS = 300
"""How long after a restart a worker can still start a job fetched before the kill.

Measured at 167 ms on two CPUs with a load average of 14."""


@dataclass(frozen=True)
class LostJob:
    """A lost job, and its likely cause: the first kill after the job was last seen."""

    entry: AcknowledgedJob
    kill: ServerKilled | None
    destroyed: DataDestroyed | None = None
    """The event that destroyed the job's data, if any."""
    cut: PowerCutEvent | None = None
    """The power cut event, if the server was killed by a power cut."""
    named: bool = False
    """Whether the job is listed as missing from the AOF, or as lost in the power cut."""
    late: bool = False
    """Whether the reply was read after the restart, though the job might predate the kill."""

    @property
    def is_id_collision(self) -> bool:
        """Whether the loss is explained only by a collision with an older job's ID."""
        return bool(self.entry.taken_for) and not self.named and self.destroyed is None

    @property
    def age(self) -> int:
        """Milliseconds from the acknowledgement to the kill, or 0 if there was no kill."""
        return max(0, self.kill.at - self.entry.acknowledged_at) if self.kill else 0

    @property
    def buffered_ms(self) -> int:
        """Milliseconds from the acknowledgement to the server's last reply before the kill.

        Time after the last reply is excluded, because a server stalled by a busy machine or a slow
        write cannot flush its buffer.
        """
        answered_at = self.kill.answered_at if self.kill else None
        return (
            self.age
            if answered_at is None
            else min(self.age, answered_at - self.entry.acknowledged_at)
        )


def find_lost_jobs(account: JobLedger) -> tuple[LostJob, ...]:
    """Return every lost job, with the kill that may have caused its loss."""
    return tuple(
        _build_lost_job(entry, account) for entry in account.filter_by_outcome(JobOutcome.LOST)
    )


def _build_lost_job(entry: AcknowledgedJob, account: JobLedger) -> LostJob:
    confirmed_kill = _find_kill_by_evidence(entry, account)
    kill = confirmed_kill or _find_kill_by_time(entry, account)
    if kill is None:
        return LostJob(entry, None, _find_destruction_event(entry, account))
    cut = account.power_cuts.get(kill.round)
    late = _is_late_reply(kill, entry, account) and not _is_in_power_cut(kill, entry, account)
    return LostJob(
        entry=entry,
        kill=kill,
        destroyed=_find_destruction_event(entry, account),
        cut=cut,
        named=confirmed_kill is not None,
        late=late,
    )


def _find_kill_by_evidence(entry: AcknowledgedJob, account: JobLedger) -> ServerKilled | None:
    """Return the first kill that lists the job as lost, even if a worker started it later.

    A worker can start a job from its own memory. A job acknowledged long after a kill was sent
    again, so that kill does not explain it. Lost bytes are better evidence than a late reply.
    """
    late_kill = None
    is_first_kill = True
    for kill in account.faults:
        if entry.acknowledged_at >= _reply_deadline(kill, account):
            continue
        if _is_in_power_cut(kill, entry, account):
            return kill
        is_late = _is_late_reply(kill, entry, account)
        if is_first_kill and entry.uuid in kill.unwritten:
            if not is_late:
                return late_kill or kill
            late_kill = late_kill or kill
        # A job that survived one kill was not still buffered at the next.
        is_first_kill = is_first_kill and is_late
    return late_kill


def _is_in_power_cut(kill: ServerKilled, entry: AcknowledgedJob, account: JobLedger) -> bool:
    cut = account.power_cuts.get(kill.round)
    return cut is not None and entry.uuid in cut.uuids


def _is_late_reply(kill: ServerKilled, entry: AcknowledgedJob, account: JobLedger) -> bool:
    """Return whether the job's acknowledgment was read after the server restarted."""
    return entry.acknowledged_at >= account.served.get(kill.round, math.inf)


def _reply_deadline(kill: ServerKilled, account: JobLedger) -> float:
    """Return the latest time (epoch ms) at which a reply sent before the kill may be read."""
    return account.served.get(kill.round, math.inf) + MAX_REPLY_DELAY_MS


def _find_destruction_event(entry: AcknowledgedJob, account: JobLedger) -> DataDestroyed | None:
    """Return the event that destroyed the job. A match by UUID counts regardless of timing."""
    for event in account.destroyed:
        if entry.uuid in event.uuids or (
            event.everything and _was_acked_before_restart(entry, event, account)
        ):
            return event
    return None


def _was_acked_before_restart(
    entry: AcknowledgedJob, event: DataDestroyed, account: JobLedger
) -> bool:
    """Return whether the job was acknowledged before the server came back up.

    Later worker activity does not prove that the job was still in Redis.
    """
    return entry.acknowledged_at < account.served.get(event.round, event.at)


def _find_kill_by_time(entry: AcknowledgedJob, account: JobLedger) -> ServerKilled | None:
    """Infer from timing which kill lost the job. The kill may precede the acknowledgement."""
    for kill in account.faults:
        restarted_at = account.served.get(kill.round, math.inf)
        if entry.seen_at < restarted_at + (
            MAX_START_DELAY_MS if entry.acknowledged_at < restarted_at else 0
        ):
            return kill
        late = 0 < entry.asked_at < kill.at and entry.seen_at == entry.acknowledged_at
        if late and entry.acknowledged_at < _reply_deadline(kill, account):
            return kill
    return None


def count_id_collisions(account: JobLedger) -> int:
    """Count jobs that never ran because a worker ran an older job with the same ID."""
    lost = sum(loss.is_id_collision for loss in find_lost_jobs(account))
    return lost + sum(
        bool(entry.taken_for) for entry in account.filter_by_outcome(JobOutcome.UNLOGGED)
    )


ID_REUSE_LOSS_METRIC = "lost_to_reused_ids"
"""Name of the metric for jobs lost because a rollback made BullMQ reuse their IDs."""


def compute_metrics(account: JobLedger, events: Sequence[Event]) -> Measurements:
    """Return the ledger's metrics, which are described in docs/drills.md."""
    outcomes = account.outcome_counts
    unacknowledged = account.unpromised
    return {
        "acknowledged": len(account.entries),
        "processed": outcomes[JobOutcome.PROCESSED],
        "lost": outcomes[JobOutcome.LOST],
        "pending": outcomes[JobOutcome.PENDING],
        "failed_as_stalled": outcomes[JobOutcome.STALLED],
        "refused": unacknowledged.rejected,
        "refused_there": unacknowledged.rejected_there,
        "in_doubt": unacknowledged.in_doubt,
        "in_doubt_there": unacknowledged.in_doubt_there,
        "double_adds": account.duplicates.get(DuplicateCause.DOUBLE_ADD, 0),
        "redeliveries": account.duplicates.get(DuplicateCause.REDELIVERY, 0),
        "replays": account.duplicates.get(DuplicateCause.REPLAY, 0),
        "done_twice": account.done_twice,
        "ids_reused": _count_reused_ids(events),
        ID_REUSE_LOSS_METRIC: count_id_collisions(account),
        "downtime": _compute_downtime(events),
        "idle_workers": _count_idle_workers(events),
    }


MIN_OBSERVATION_MS = 10_000
"""Minimum load duration after the last fault needed to detect idle workers."""


def _count_idle_workers(events: Sequence[Event]) -> int | None:
    """Count the (load process, queue) pairs that processed no jobs after the last fault.

    A worker that hangs may first drain the backlog, so only the second half of the load after the
    fault counts. Return None if that load was too short.
    """
    restarted_at = max(
        (event.at for event in events if isinstance(event, ServerRecovered)), default=0
    )
    last_added_at = max(
        (event.at for event in events if isinstance(event, AddAcknowledged)), default=0
    )
    if not restarted_at or last_added_at - restarted_at < MIN_OBSERVATION_MS:
        return None
    queues = {event.uuid: event.queue for event in events if isinstance(event, AddAttempted)}
    processed = [
        event for event in events if isinstance(event, JobProcessed) and event.uuid in queues
    ]
    busy = {
        (event.worker, queues[event.uuid])
        for event in processed
        if event.at > (restarted_at + last_added_at) / 2
    }
    return len({event.worker for event in processed}) * len(set(queues.values())) - len(busy)


def _count_reused_ids(events: Sequence[Event]) -> int:
    """Count the job IDs that BullMQ reused after its counter was rolled back."""
    queues = {event.uuid: event.queue for event in events if isinstance(event, AddAttempted)}
    uuids_by_job_id: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for event in events:
        if isinstance(event, AddAcknowledged):
            uuids_by_job_id[queues.get(event.uuid, ""), event.job_id].add(event.uuid)
    return sum(len(jobs) > 1 for jobs in uuids_by_job_id.values())


def _compute_downtime(events: Iterable[Event]) -> float | None:
    """Return the longest gap between successful job submissions, in seconds."""
    times = sorted(event.at for event in events if isinstance(event, AddAcknowledged))
    return max((after - before for before, after in pairwise(times)), default=0) / 1000 or None
