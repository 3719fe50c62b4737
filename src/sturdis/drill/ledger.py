"""Determine the outcome of every job from the drill's events and a final scan of Redis.

Each acknowledged job has exactly one `Fate`, so losses can be counted and named. Events are treated
as a set: reading a log twice, or in another order, changes nothing.

The final scan reads all of the drill's jobs from Redis after the load has stopped.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import pairwise

from sturdis.drill.events import (
    Acknowledged,
    Destroyed,
    Done,
    Event,
    FailedOnPurpose,
    InDoubt,
    Intent,
    JobEvent,
    JobState,
    Killed,
    PowerCut,
    Rejected,
    Served,
    ServerEvent,
    Started,
    Survey,
    SurveyedJob,
)
from sturdis.drill.scenario import Figures


@dataclass(frozen=True)
class History:
    """The events and final state of one job. Events are in chronological order."""

    uuid: str
    intent: Intent | None
    """The event logged before adding the job, or None if no producer logged it."""
    acknowledged: Acknowledged | None
    """The first acknowledgement, or None if the job was never acknowledged."""
    rejected: Rejected | None
    in_doubt: InDoubt | None
    started: tuple[Started, ...]
    failed_on_purpose: tuple[FailedOnPurpose, ...]
    done: tuple[Done, ...]
    surveyed: tuple[SurveyedJob, ...]
    """The job's copies in Redis: usually one, none if it is gone, several after a double add."""

    @property
    def was_added(self) -> bool:
        """Whether the job ran or exists in Redis, even if it was never acknowledged."""
        return bool(self.started or self.failed_on_purpose or self.done or self.surveyed)

    @property
    def worker_events(self) -> tuple[Started | FailedOnPurpose | Done, ...]:
        """All events that workers logged for the job."""
        return (*self.started, *self.failed_on_purpose, *self.done)

    @property
    def seen_at(self) -> int:
        """When the job was last known to be in Redis (ms since 1970); 0 if never.

        Completion does not count, because a worker finishes a job from its own memory.
        """
        sightings = (self.acknowledged, *self.started)
        return max((event.at for event in sightings if event), default=0)

    @property
    def due_at(self) -> int:
        """The job's earliest start time in epoch milliseconds, or 0 if unknown."""
        return self.intent.at + self.intent.delay if self.intent else 0


def by_job(events: Iterable[Event], survey: Survey) -> Mapping[str, History]:
    """Return the history of every job in the events or the final scan, keyed by UUID."""
    events_by_uuid: defaultdict[str, list[JobEvent]] = defaultdict(list)
    for event in events:
        if not isinstance(event, ServerEvent):
            events_by_uuid[event.uuid].append(event)
    copies_by_uuid: defaultdict[str, list[SurveyedJob]] = defaultdict(list)
    for job in survey.jobs:
        copies_by_uuid[job.uuid].append(job)
    return {
        uuid: _history(uuid, events_by_uuid[uuid], copies_by_uuid[uuid])
        for uuid in {*events_by_uuid, *copies_by_uuid}
    }


def _history(uuid: str, events: list[JobEvent], copies: list[SurveyedJob]) -> History:
    events.sort(key=_sort_key)
    return History(
        uuid=uuid,
        intent=next((event for event in events if isinstance(event, Intent)), None),
        acknowledged=next((event for event in events if isinstance(event, Acknowledged)), None),
        rejected=next((event for event in events if isinstance(event, Rejected)), None),
        in_doubt=next((event for event in events if isinstance(event, InDoubt)), None),
        started=tuple(event for event in events if isinstance(event, Started)),
        failed_on_purpose=tuple(event for event in events if isinstance(event, FailedOnPurpose)),
        done=tuple(event for event in events if isinstance(event, Done)),
        surveyed=tuple(sorted(copies, key=lambda job: (job.job_id, job.state.value))),
    )


def _sort_key(event: JobEvent) -> tuple[int, int, str]:
    """Order events by time, then by start number, then arbitrarily but deterministically."""
    starts = event.starts if isinstance(event, Started | FailedOnPurpose | Done) else 0
    return event.at, starts, repr(event)


class Cause(Enum):
    """The reason that a job was started more than once."""

    DOUBLE_ADD = "double add"
    """The job ran under two IDs because the client retried the add after losing the reply."""
    REDELIVERY = "redelivery"
    """The job stalled, and Redis gave it to a worker again."""
    REPLAY = "replay"
    """The same start number occurred twice, because Redis was rolled back in between."""


def duplicate_causes(job: History) -> Counter[Cause]:
    """Count the job's duplicate starts by cause.

    A start that follows a failed attempt recorded in Redis is a retry, not a duplicate.
    """
    starts_by_id: dict[str, list[Started]] = {}
    for start in job.started:
        starts_by_id.setdefault(start.job_id, []).append(start)
    causes = Counter({Cause.DOUBLE_ADD: max(0, len(starts_by_id) - 1)})
    for starts in starts_by_id.values():
        causes.update(_repeated_starts(starts))
    return +causes  # Unary plus drops zero counts.


def _repeated_starts(starts: Sequence[Started]) -> Counter[Cause]:
    """Count the duplicates among the chronologically sorted starts of one job ID.

    A worker that reads its reply late may log starts out of order. This does not indicate a
    rollback.
    """
    causes: Counter[Cause] = Counter()
    seen = set[int]()
    for previous, start in pairwise(starts):
        seen.add(previous.starts)
        if start.starts in seen:
            causes[Cause.REPLAY] += 1
        elif start.attempts <= previous.attempts:
            causes[Cause.REDELIVERY] += 1
    return causes


class Fate(Enum):
    """The final outcome of an acknowledged job."""

    PROCESSED = "processed"
    """A processor logged that it did the work."""
    UNLOGGED = "completed, not logged"
    """Completed in Redis, but no worker logged it: the log has a gap."""
    PENDING = "pending"
    """The job is in Redis, waiting for a worker."""
    HELD = "held by a failed child"
    """The job is in Redis, waiting for a child that has failed."""
    STALLED = "failed as stalled"
    """BullMQ failed it because it stalled more than `maxStalledCount` times."""
    FAILED = "failed"
    """The job failed for another reason and is still in Redis."""
    ORPHAN = "orphan hash"
    """The job's hash exists but is not in any list or set, so no worker will fetch it."""
    LOST = "LOST"
    """The job is missing from Redis and was never processed."""


BEST_FIRST = (
    Fate.UNLOGGED, Fate.PENDING, Fate.HELD, Fate.STALLED, Fate.FAILED, Fate.ORPHAN,
)  # fmt: skip
"""Precedence of outcomes for a job stored twice in Redis. A gap in the log ranks first."""

ROUNDING = 1
"""Tolerance in milliseconds, since clients round times up or down."""

STALLED_REASON = "job stalled more than allowable limit"
"""BullMQ's failure reason for a stalled job, as seen in 6.7.0 (Node) and 3.4.4 (Python)."""


@dataclass(frozen=True)
class AccountedJob:
    """An acknowledged job, with its acknowledgement time (epoch ms) and outcome."""

    uuid: str
    acknowledged_at: int
    fate: Fate
    seen_at: int
    """When it was last known to be in Redis: its acknowledgement, or its latest start."""
    detail: str = ""
    """The state of a pending job, or the failure reason of a failed job."""
    asked_at: int = 0
    """When the producer logged its intent to add the job, or 0 if it never did."""
    taken_for: str = ""
    """UUID of an older job with the same id that a worker ran in its place after a kill."""


@dataclass(frozen=True)
class Unpromised:
    """Counts of unacknowledged jobs, including how many were added anyway.

    Even a rejected job may exist: a client that loses the reply retries the add, and only the retry
    is rejected.
    """

    in_doubt: int
    in_doubt_there: int
    rejected: int
    rejected_there: int


@dataclass(frozen=True)
class Account:
    """The outcomes of all jobs in a drill."""

    asked: int
    """Number of jobs that producers attempted to add."""
    entries: tuple[AccountedJob, ...]
    """One entry per acknowledged job, sorted by acknowledgement time."""
    unpromised: Unpromised
    duplicates: Mapping[Cause, int]
    """Number of duplicate job starts, by cause."""
    done_twice: int
    """Jobs whose work was done more than once."""
    parents_early: tuple[str, ...]
    """Parent jobs that started before all of their children had completed."""
    delayed_early: tuple[str, ...]
    """Delayed jobs started before they were due."""
    strangers: tuple[str, ...]
    """UUIDs of jobs that no producer logged, which means that the log has a gap."""
    faults: tuple[Killed, ...]
    """The server kill events, in chronological order."""
    served: Mapping[int, int]
    """When the server became available again (epoch ms), by round number."""
    destroyed: tuple[Destroyed, ...]
    """The data destruction events, in chronological order."""
    power_cuts: Mapping[int, PowerCut]
    """The power cut events, by round number."""
    last_due: int
    """When the last job was due (ms since 1970); 0 without jobs."""

    @property
    def outcome_counts(self) -> Mapping[Fate, int]:
        """The number of acknowledged jobs with each outcome."""
        return Counter(entry.fate for entry in self.entries)

    def filter_by_outcome(self, fate: Fate) -> tuple[AccountedJob, ...]:
        """Return the acknowledged jobs with the given outcome."""
        return tuple(entry for entry in self.entries if entry.fate is fate)


def account(events: Iterable[Event], survey: Survey) -> Account:
    """Build a ledger of every job that appears in the events or the final scan."""
    sorted_events = sorted(set(events), key=lambda event: event.at)
    histories = by_job(sorted_events, survey)
    jobs = [histories[uuid] for uuid in sorted(histories)]
    kills = [event for event in sorted_events if isinstance(event, Killed)]
    kills.sort(key=lambda kill: (kill.at, kill.round))
    entries = _entries(jobs, [kill.at for kill in kills])
    return Account(
        asked=sum(job.intent is not None for job in jobs),
        entries=tuple(sorted(entries, key=lambda entry: (entry.acknowledged_at, entry.uuid))),
        unpromised=_unpromised(jobs),
        duplicates=sum(map(duplicate_causes, jobs), Counter[Cause]()),
        done_twice=sum(len(job.done) > 1 for job in jobs),
        parents_early=tuple(_parents_early(histories)),
        delayed_early=tuple(job.uuid for job in jobs if _started_before_due(job)),
        strangers=tuple(job.uuid for job in jobs if job.intent is None),
        faults=tuple(kills),
        served={event.round: event.at for event in sorted_events if isinstance(event, Served)},
        destroyed=tuple(event for event in sorted_events if isinstance(event, Destroyed)),
        power_cuts={event.round: event for event in sorted_events if isinstance(event, PowerCut)},
        last_due=max((job.due_at for job in jobs), default=0),
    )


def _entries(jobs: Sequence[History], kills: Sequence[int]) -> Iterator[AccountedJob]:
    blocked_parents = {
        child.intent.parent
        for child in jobs
        if child.intent and any(copy.state is JobState.FAILED for copy in child.surveyed)
    }
    id_collisions = _id_confusions(jobs, kills)
    for job in jobs:
        if job.acknowledged:
            outcome, detail = _fate(job)
            if detail == JobState.WAITING_CHILDREN.value and job.uuid in blocked_parents:
                outcome = Fate.HELD
            yield AccountedJob(
                uuid=job.uuid, acknowledged_at=job.acknowledged.at, fate=outcome, seen_at=job.seen_at, detail=detail,
                asked_at=job.intent.at if job.intent else 0, taken_for=id_collisions.get(job.uuid, ""),
            )  # fmt: skip


def _id_confusions(jobs: Sequence[History], kills: Sequence[int]) -> dict[str, str]:
    """Map each acknowledged job to an older job with the same id that a worker ran instead.

    The value is empty if there is none. The evidence is that a worker started or finished the older
    job after the kill.
    """
    jobs_by_id: defaultdict[tuple[str, str], list[History]] = defaultdict(list)
    for job in jobs:
        for job_id in {event.job_id for event in job.worker_events}:
            jobs_by_id[_queue(job), job_id].append(job)
    older_jobs = {}
    for job in jobs:
        if job.acknowledged:
            acknowledged_at, job_id = job.acknowledged.at, job.acknowledged.job_id
            earlier_kills = [kill for kill in kills if kill <= acknowledged_at]
            candidates = jobs_by_id[_queue(job), job_id] if earlier_kills else []
            colliding_uuids = (
                candidate.uuid
                for candidate in candidates
                if candidate != job and _was_continued(candidate, job_id, earlier_kills[-1])
            )
            older_jobs[job.uuid] = next(colliding_uuids, "")
    return older_jobs


def _was_continued(job: History, job_id: str, killed_at: int) -> bool:
    """Return whether a job added before the kill ran under `job_id` after the kill."""
    older = job.intent is not None and job.intent.at < killed_at
    return older and any(
        event.job_id == job_id and event.at >= killed_at for event in job.worker_events
    )


def _queue(job: History) -> str:
    return job.intent.queue if job.intent else ""


def _fate(job: History) -> tuple[Fate, str]:
    if job.done:
        return Fate.PROCESSED, ""
    copies = [_fate_of_copy(copy) for copy in job.surveyed]
    if not copies:
        return Fate.LOST, ""
    return min(copies, key=lambda copy: BEST_FIRST.index(copy[0]))


def _fate_of_copy(copy: SurveyedJob) -> tuple[Fate, str]:
    match copy.state:
        case JobState.COMPLETED:
            return Fate.UNLOGGED, ""
        case JobState.ORPHAN:
            return Fate.ORPHAN, ""
        case JobState.FAILED if copy.failed_reason.startswith(STALLED_REASON):
            return Fate.STALLED, copy.failed_reason
        case JobState.FAILED:
            return Fate.FAILED, copy.failed_reason
    return Fate.PENDING, copy.state.value


def _unpromised(jobs: Iterable[History]) -> Unpromised:
    """Count unacknowledged jobs. A job that got no reply at all counts as in doubt."""
    in_doubt: list[History] = []
    rejected: list[History] = []
    for job in jobs:
        if job.intent and not job.acknowledged:
            is_rejected = job.rejected is not None and job.in_doubt is None
            (rejected if is_rejected else in_doubt).append(job)
    return Unpromised(
        in_doubt=len(in_doubt),
        in_doubt_there=sum(job.was_added for job in in_doubt),
        rejected=len(rejected),
        rejected_there=sum(job.was_added for job in rejected),
    )


def _parents_early(jobs: Mapping[str, History]) -> list[str]:
    early_parents = set()
    for child in jobs.values():
        parent = jobs.get(child.intent.parent) if child.intent else None
        if parent and parent.started:
            done_at = child.done[0].at if child.done else None
            if done_at is None or parent.started[0].at < done_at:
                early_parents.add(parent.uuid)
    return sorted(early_parents)


def _started_before_due(job: History) -> bool:
    if not (job.intent and job.intent.delay and job.started):
        return False
    return job.started[0].at < job.due_at - ROUNDING


READ_WITHIN = 1000
"""Milliseconds after a restart in which a client may still read a reply from before the kill.

Measured: 155, on two processors with a load average of 30.
"""

BEGUN_WITHIN = 300
"""Milliseconds after a restart in which a worker may start a job fetched before the kill.

Measured: 167, on two processors with a load average of 14.
"""


@dataclass(frozen=True)
class LostJob:
    """A lost job, and its likely cause: the first kill after the job was last seen."""

    entry: AccountedJob
    kill: Killed | None
    destroyed: Destroyed | None = None
    """The event that destroyed the job's bytes, if any."""
    cut: PowerCut | None = None
    """The power cut event, if the server was killed by a power cut."""
    named: bool = False
    """Whether the job is listed as missing from the AOF, or as lost in the power cut."""
    late: bool = False
    """Whether its reply was read only after the restart, so the add may predate the kill."""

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

        A server that is stalled, on a busy machine or in a write, cannot flush its buffer, so that
        time does not count.
        """
        answered_at = self.kill.answered_at if self.kill else None
        return (
            self.age
            if answered_at is None
            else min(self.age, answered_at - self.entry.acknowledged_at)
        )


def losses(account: Account) -> tuple[LostJob, ...]:
    """Return every lost job, with the kill that may have caused its loss."""
    return tuple(_loss(entry, account) for entry in account.filter_by_outcome(Fate.LOST))


def _loss(entry: AccountedJob, account: Account) -> LostJob:
    confirmed_kill = _kill_by_evidence(entry, account)
    kill = confirmed_kill or _kill_by_time(entry, account)
    if kill is None:
        return LostJob(entry, None, _destroyer_of(entry, account))
    cut = account.power_cuts.get(kill.round)
    late = _is_late(kill, entry, account) and not _is_in_power_cut(kill, entry, account)
    return LostJob(
        entry=entry,
        kill=kill,
        destroyed=_destroyer_of(entry, account),
        cut=cut,
        named=confirmed_kill is not None,
        late=late,
    )


def _kill_by_evidence(entry: AccountedJob, account: Account) -> Killed | None:
    """Return the first kill whose evidence lists the job, even if a worker started it later.

    A worker can start a job from its own memory. A job acknowledged long after a kill was sent
    again, so that kill does not explain it. Lost bytes are better evidence than a late reply.
    """
    late_kill, is_first_kill = None, True
    for kill in account.faults:
        if entry.acknowledged_at >= _reply_deadline(kill, account):
            continue
        if _is_in_power_cut(kill, entry, account):
            return kill
        is_late = _is_late(kill, entry, account)
        if is_first_kill and entry.uuid in kill.unwritten:
            if not is_late:
                return late_kill or kill
            late_kill = late_kill or kill
        # A job that survived one kill was not still buffered at the next.
        is_first_kill = is_first_kill and is_late
    return late_kill


def _is_in_power_cut(kill: Killed, entry: AccountedJob, account: Account) -> bool:
    cut = account.power_cuts.get(kill.round)
    return cut is not None and entry.uuid in cut.uuids


def _is_late(kill: Killed, entry: AccountedJob, account: Account) -> bool:
    """Return whether the add's reply was read only after the server had restarted."""
    return entry.acknowledged_at >= account.served.get(kill.round, math.inf)


def _reply_deadline(kill: Killed, account: Account) -> float:
    """Return the latest time (epoch ms) at which a reply sent before the kill may be read."""
    return account.served.get(kill.round, math.inf) + READ_WITHIN


def _destroyer_of(entry: AccountedJob, account: Account) -> Destroyed | None:
    """Return the event that destroyed the job. A match by UUID counts regardless of timing."""
    for event in account.destroyed:
        if entry.uuid in event.uuids or (
            event.everything and _acknowledged_before_restart(entry, event, account)
        ):
            return event
    return None


def _acknowledged_before_restart(entry: AccountedJob, event: Destroyed, account: Account) -> bool:
    """Return whether the job was acknowledged before the server came back up.

    Later worker activity does not prove that the job was still in Redis.
    """
    return entry.acknowledged_at < account.served.get(event.round, event.at)


def _kill_by_time(entry: AccountedJob, account: Account) -> Killed | None:
    """Infer from timing which kill lost the job. The kill may precede the acknowledgement."""
    for kill in account.faults:
        restarted_at = account.served.get(kill.round, math.inf)
        if entry.seen_at < restarted_at + (
            BEGUN_WITHIN if entry.acknowledged_at < restarted_at else 0
        ):
            return kill
        late = 0 < entry.asked_at < kill.at and entry.seen_at == entry.acknowledged_at
        if late and entry.acknowledged_at < _reply_deadline(kill, account):
            return kill
    return None


def mistaken_jobs(account: Account) -> int:
    """Count the jobs that never ran because a worker ran an older job with the same id."""
    lost = sum(loss.is_id_collision for loss in losses(account))
    return lost + sum(bool(entry.taken_for) for entry in account.filter_by_outcome(Fate.UNLOGGED))


LOST_TO_REUSED_IDS = "lost_to_reused_ids"
"""Name of the metric for jobs lost because a rollback made BullMQ reuse their IDs."""


def figures(account: Account, events: Sequence[Event]) -> Figures:
    """Return the ledger's metrics, which are described in docs/drills.md."""
    outcomes, unacknowledged = account.outcome_counts, account.unpromised
    return {
        "acknowledged": len(account.entries),
        "processed": outcomes[Fate.PROCESSED],
        "lost": outcomes[Fate.LOST],
        "pending": outcomes[Fate.PENDING],
        "failed_as_stalled": outcomes[Fate.STALLED],
        "refused": unacknowledged.rejected,
        "refused_there": unacknowledged.rejected_there,
        "in_doubt": unacknowledged.in_doubt,
        "in_doubt_there": unacknowledged.in_doubt_there,
        "double_adds": account.duplicates.get(Cause.DOUBLE_ADD, 0),
        "redeliveries": account.duplicates.get(Cause.REDELIVERY, 0),
        "replays": account.duplicates.get(Cause.REPLAY, 0),
        "done_twice": account.done_twice,
        "ids_reused": _ids_reused(events),
        LOST_TO_REUSED_IDS: mistaken_jobs(account),
        "downtime": _downtime(events),
        "idle_workers": _idle_workers(events),
    }


WATCHED = 10_000
"""Minimum milliseconds of load after the last fault for idle workers to be counted."""


def _idle_workers(events: Sequence[Event]) -> int | None:
    """Count the (load process, queue) pairs that processed no jobs after the last fault.

    A worker that hangs may first drain the backlog, so only the second half of the load after the
    fault counts. Return None if that load was too short.
    """
    restarted_at = max((event.at for event in events if isinstance(event, Served)), default=0)
    last_added_at = max(
        (event.at for event in events if isinstance(event, Acknowledged)), default=0
    )
    if not restarted_at or last_added_at - restarted_at < WATCHED:
        return None
    queues = {event.uuid: event.queue for event in events if isinstance(event, Intent)}
    done = [event for event in events if isinstance(event, Done) and event.uuid in queues]
    busy = {
        (event.worker, queues[event.uuid])
        for event in done
        if event.at > (restarted_at + last_added_at) / 2
    }
    return len({event.worker for event in done}) * len(set(queues.values())) - len(busy)


def _ids_reused(events: Sequence[Event]) -> int:
    """Count the job ids that BullMQ gave to a second job, because its counter was rolled back."""
    queues = {event.uuid: event.queue for event in events if isinstance(event, Intent)}
    uuids_by_job_id: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for event in events:
        if isinstance(event, Acknowledged):
            uuids_by_job_id[queues.get(event.uuid, ""), event.job_id].add(event.uuid)
    return sum(len(jobs) > 1 for jobs in uuids_by_job_id.values())


def _downtime(events: Iterable[Event]) -> float | None:
    """Return the longest time between two acknowledged adds, in seconds."""
    times = sorted(event.at for event in events if isinstance(event, Acknowledged))
    return max((after - before for before, after in pairwise(times)), default=0) / 1000 or None
