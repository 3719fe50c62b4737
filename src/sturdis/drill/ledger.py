"""The ledger: what became of every job that was added, by the drill's events and a survey.

Each acknowledged job has exactly one `Fate`, so losses have a number, and lost jobs a name. Events
are counted as a set: a log read twice, or in another order, changes nothing.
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
    """Everything that is known of one job; events in the order of their times."""

    uuid: str
    intent: Intent | None
    """None: no producer logged that it would add the job."""
    acknowledged: Acknowledged | None
    """The first acknowledgement; None: there was none."""
    rejected: Rejected | None
    in_doubt: InDoubt | None
    started: tuple[Started, ...]
    failed_on_purpose: tuple[FailedOnPurpose, ...]
    done: tuple[Done, ...]
    surveyed: tuple[SurveyedJob, ...]
    """What Redis holds of it: one, none, or several after a double add."""

    @property
    def there(self) -> bool:
        """Whether the job was added, acknowledged or not: it was seen to run, or is in Redis."""
        return bool(self.started or self.failed_on_purpose or self.done or self.surveyed)

    @property
    def ran(self) -> tuple[Started | FailedOnPurpose | Done, ...]:
        """What workers logged about it."""
        return (*self.started, *self.failed_on_purpose, *self.done)

    @property
    def seen_at(self) -> int:
        """When the job was last known to be in Redis (ms since 1970); 0: never.

        The end of a run proves nothing: a worker goes on with what it has in memory.
        """
        seen = (self.acknowledged, *self.started)
        return max((event.at for event in seen if event), default=0)

    @property
    def due(self) -> int:
        """When the job may start at the earliest, in milliseconds since 1970; 0: unknown."""
        return self.intent.at + self.intent.delay if self.intent else 0


def by_job(events: Iterable[Event], survey: Survey) -> Mapping[str, History]:
    """Return the history of every job in the events or the survey, by its UUID."""
    logged: defaultdict[str, list[JobEvent]] = defaultdict(list)
    for event in events:
        if not isinstance(event, ServerEvent):
            logged[event.uuid].append(event)
    surveyed: defaultdict[str, list[SurveyedJob]] = defaultdict(list)
    for job in survey.jobs:
        surveyed[job.uuid].append(job)
    return {uuid: _history(uuid, logged[uuid], surveyed[uuid]) for uuid in {*logged, *surveyed}}


def _history(uuid: str, logged: list[JobEvent], surveyed: list[SurveyedJob]) -> History:
    logged.sort(key=_when)
    return History(
        uuid=uuid,
        intent=next((event for event in logged if isinstance(event, Intent)), None),
        acknowledged=next((event for event in logged if isinstance(event, Acknowledged)), None),
        rejected=next((event for event in logged if isinstance(event, Rejected)), None),
        in_doubt=next((event for event in logged if isinstance(event, InDoubt)), None),
        started=tuple(event for event in logged if isinstance(event, Started)),
        failed_on_purpose=tuple(event for event in logged if isinstance(event, FailedOnPurpose)),
        done=tuple(event for event in logged if isinstance(event, Done)),
        surveyed=tuple(sorted(surveyed, key=lambda job: (job.job_id, job.state.value))),
    )


def _when(event: JobEvent) -> tuple[int, int, str]:
    """Return the order: by time, within a millisecond by starts, then in any fixed way."""
    starts = event.starts if isinstance(event, Started | FailedOnPurpose | Done) else 0
    return event.at, starts, repr(event)


class Cause(Enum):
    """What made a start a duplicate."""

    DOUBLE_ADD = "double add"
    """The job ran under two job ids: its add was sent again after its reply was lost."""
    REDELIVERY = "redelivery"
    """Redis gave the job to a worker again, because the first one had lost it."""
    REPLAY = "replay"
    """Redis counted a start that it had counted before: it was rolled back in between."""


def duplicate_causes(job: History) -> Counter[Cause]:
    """Count the job's duplicate starts by cause.

    A start after a failure that Redis counted as an attempt is a retry, and no duplicate.
    """
    starts_by_id: dict[str, list[Started]] = {}
    for start in job.started:
        starts_by_id.setdefault(start.job_id, []).append(start)
    found = Counter({Cause.DOUBLE_ADD: max(0, len(starts_by_id) - 1)})
    for starts in starts_by_id.values():
        found.update(_again(starts))
    return +found  # without zeros


def _again(starts: Sequence[Started]) -> Counter[Cause]:
    """Count the duplicates among the starts of one job id, in the order of their times.

    A worker that reads its reply late logs a start after the next one; that is no rollback.
    """
    found: Counter[Cause] = Counter()
    counted = set[int]()
    for before, start in pairwise(starts):
        counted.add(before.starts)
        if start.starts in counted:
            found[Cause.REPLAY] += 1
        elif start.attempts <= before.attempts:
            found[Cause.REDELIVERY] += 1
    return found


class Fate(Enum):
    """What became of an acknowledged job."""

    PROCESSED = "processed"
    """A processor logged that it did the work."""
    UNLOGGED = "completed, not logged"
    """Completed in Redis, but not by the log: the log has a gap."""
    PENDING = "pending"
    """It is in Redis, where a worker will get it."""
    HELD = "held by a failed child"
    """It is in Redis, and waits for a child that BullMQ put into `failed`."""
    STALLED = "failed as stalled"
    """BullMQ gave it up, because workers lost it more often than `maxStalledCount`."""
    FAILED = "failed"
    """It failed for another reason, and is in Redis."""
    ORPHAN = "orphan hash"
    """Its hash is in Redis, but in no list or set: no worker will ever get it."""
    LOST = "LOST"
    """It is not in Redis, and no processor did it."""


BEST_FIRST = (
    Fate.UNLOGGED, Fate.PENDING, Fate.HELD, Fate.STALLED, Fate.FAILED, Fate.ORPHAN,
)  # fmt: skip
"""Which fate counts if Redis holds a job twice. A gap in the log comes first."""

ROUNDING = 1
"""Milliseconds: clients round a time to whole ones, up or down."""

STALLED_REASON = "job stalled more than allowable limit"
"""BullMQ's reason for giving up a job; measured on Node 6.7.0 and Python 3.4.4."""


@dataclass(frozen=True)
class AccountedJob:
    """One acknowledged job: when it was acknowledged (ms since 1970), and what became of it."""

    uuid: str
    acknowledged_at: int
    fate: Fate
    seen_at: int
    """When it was last known to be there: acknowledged, started, or failed on purpose."""
    detail: str = ""
    """The state of a pending job, the reason of a failed one."""
    asked_at: int = 0
    """When its producer logged that it would add it; 0: it did not."""
    taken_for: str = ""
    """An earlier job with its id, if a worker continued that one after a kill."""


@dataclass(frozen=True)
class Unpromised:
    """Adds without an acknowledgement, and how many of those jobs exist all the same.

    Even a refused job may exist: a client that lost the reply sends the add again, and the second
    one is refused.
    """

    in_doubt: int
    in_doubt_there: int
    rejected: int
    rejected_there: int


@dataclass(frozen=True)
class Account:
    """Every job of a drill, accounted for."""

    asked: int
    """Jobs that producers logged they would add."""
    entries: tuple[AccountedJob, ...]
    """One for each acknowledged job, in the order of the acknowledgements."""
    unpromised: Unpromised
    duplicates: Mapping[Cause, int]
    """Starts that a run without faults would not have had, by cause."""
    done_twice: int
    """Jobs whose work was done more than once."""
    parents_early: tuple[str, ...]
    """Parents started before each of their children was done."""
    delayed_early: tuple[str, ...]
    """Delayed jobs started before they were due."""
    strangers: tuple[str, ...]
    """Jobs that no producer logged: the log has a gap."""
    faults: tuple[Killed, ...]
    """In the order of their times."""
    served: Mapping[int, int]
    """Round to when the server served again (ms since 1970)."""
    destroyed: tuple[Destroyed, ...]
    """In the order of their times."""
    power_cuts: Mapping[int, PowerCut]
    """By round, those kills that were power cuts."""
    last_due: int
    """When the last job was due (ms since 1970); 0 without jobs."""

    @property
    def fates(self) -> Mapping[Fate, int]:
        """How many acknowledged jobs had each fate."""
        return Counter(entry.fate for entry in self.entries)

    def of(self, fate: Fate) -> tuple[AccountedJob, ...]:
        """Return the acknowledged jobs with this fate."""
        return tuple(entry for entry in self.entries if entry.fate is fate)


def account(events: Iterable[Event], survey: Survey) -> Account:
    """Return the account of every job in the events or the survey."""
    happened = sorted(set(events), key=lambda event: event.at)
    known = by_job(happened, survey)
    jobs = [known[uuid] for uuid in sorted(known)]
    kills = [event for event in happened if isinstance(event, Killed)]
    kills.sort(key=lambda kill: (kill.at, kill.round))
    entries = _entries(jobs, [kill.at for kill in kills])
    return Account(
        asked=sum(job.intent is not None for job in jobs),
        entries=tuple(sorted(entries, key=lambda entry: (entry.acknowledged_at, entry.uuid))),
        unpromised=_unpromised(jobs),
        duplicates=sum(map(duplicate_causes, jobs), Counter[Cause]()),
        done_twice=sum(len(job.done) > 1 for job in jobs),
        parents_early=tuple(_parents_early(known)),
        delayed_early=tuple(job.uuid for job in jobs if _started_before_due(job)),
        strangers=tuple(job.uuid for job in jobs if job.intent is None),
        faults=tuple(kills),
        served={event.round: event.at for event in happened if isinstance(event, Served)},
        destroyed=tuple(event for event in happened if isinstance(event, Destroyed)),
        power_cuts={event.round: event for event in happened if isinstance(event, PowerCut)},
        last_due=max((job.due for job in jobs), default=0),
    )


def _entries(jobs: Sequence[History], kills: Sequence[int]) -> Iterator[AccountedJob]:
    holding = {
        child.intent.parent
        for child in jobs
        if child.intent and any(copy.state is JobState.FAILED for copy in child.surveyed)
    }
    mistaken = _mistaken(jobs, kills)
    for job in jobs:
        if job.acknowledged:
            fate, detail = _fate(job)
            if detail == JobState.WAITING_CHILDREN.value and job.uuid in holding:
                fate = Fate.HELD
            yield AccountedJob(
                job.uuid, job.acknowledged.at, fate, job.seen_at, detail,
                job.intent.at if job.intent else 0, mistaken.get(job.uuid, ""),
            )  # fmt: skip


def _mistaken(jobs: Sequence[History], kills: Sequence[int]) -> dict[str, str]:
    """Return, for each acknowledged job, the earlier one with its id that a worker took it for.

    The evidence is that the worker started or did the earlier job after the kill.
    """
    ran: defaultdict[tuple[str, str], list[History]] = defaultdict(list)
    for job in jobs:
        for job_id in {event.job_id for event in job.ran}:
            ran[_queue(job), job_id].append(job)
    found = {}
    for job in jobs:
        if job.acknowledged:
            at, job_id = job.acknowledged.at, job.acknowledged.job_id
            before = [kill for kill in kills if kill <= at]
            others = ran[_queue(job), job_id] if before else []
            taken_for = (
                other.uuid
                for other in others
                if other != job and _was_continued(other, job_id, before[-1])
            )
            found[job.uuid] = next(taken_for, "")
    return found


def _was_continued(job: History, job_id: str, killed_at: int) -> bool:
    """Return whether a job from before the kill was worked on under this id after it."""
    older = job.intent is not None and job.intent.at < killed_at
    return older and any(event.job_id == job_id and event.at >= killed_at for event in job.ran)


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
    """Count the adds without an acknowledgement: those without any answer are in doubt."""
    there = Counter[tuple[bool, bool]]()
    for job in jobs:
        if job.intent and not job.acknowledged:
            there[job.rejected is not None and job.in_doubt is None, job.there] += 1
    return Unpromised(
        in_doubt=there[False, True] + there[False, False],
        in_doubt_there=there[False, True],
        rejected=there[True, True] + there[True, False],
        rejected_there=there[True, True],
    )


def _parents_early(jobs: Mapping[str, History]) -> list[str]:
    early = set()
    for child in jobs.values():
        parent = jobs.get(child.intent.parent) if child.intent else None
        if parent and parent.started:
            done = child.done[0].at if child.done else None
            if done is None or parent.started[0].at < done:
                early.add(parent.uuid)
    return sorted(early)


def _started_before_due(job: History) -> bool:
    if not (job.intent and job.intent.delay and job.started):
        return False
    return job.started[0].at < job.due - ROUNDING


READ_WITHIN = 1000
"""Milliseconds. On a busy machine, a client may read a reply from before the kill this long after
the server serves again. Measured: 155, on two processors with a load of 30."""

BEGUN_WITHIN = 300
"""Milliseconds. So long after the server serves again, a worker may begin with a job that it had
fetched before the kill. Measured: 167, on two processors with a load of 14."""


@dataclass(frozen=True)
class LostJob:
    """A lost job, and the kill that may have cost it: the first one after it was last seen."""

    entry: AccountedJob
    kill: Killed | None
    destroyed: Destroyed | None = None
    """What destroyed the bytes that it was in, if anything did."""
    cut: PowerCut | None = None
    """What the kill left of the files, if it was a power cut."""
    named: bool = False
    """Whether the job is named among those that the files lacked, or that the cut took."""
    late: bool = False
    """Whether its reply was read when the server served again: it may be older than the kill."""

    @property
    def mistaken(self) -> bool:
        """Whether a worker took it for another job with its id, and nothing else explains it."""
        return bool(self.entry.taken_for) and not self.named and self.destroyed is None

    @property
    def age(self) -> int:
        """Milliseconds from the acknowledgement to the kill; 0 without one."""
        return max(0, self.kill.at - self.entry.acknowledged_at) if self.kill else 0

    @property
    def held(self) -> int:
        """Milliseconds from the acknowledgement until the server last answered before the kill.

        One that stands still, on a busy machine or in a write, cannot write what it holds back.
        """
        answered = self.kill.answered_at if self.kill else None
        return (
            self.age if answered is None else min(self.age, answered - self.entry.acknowledged_at)
        )


def losses(account: Account) -> tuple[LostJob, ...]:
    """Return every lost job, with the kill that may have cost it."""
    return tuple(_loss(entry, account) for entry in account.of(Fate.LOST))


def _loss(entry: AccountedJob, account: Account) -> LostJob:
    named = _naming(entry, account)
    kill = named or _kill_of(entry, account)
    if kill is None:
        return LostJob(entry, None, _destroyer_of(entry, account))
    cut = account.power_cuts.get(kill.round)
    late = _is_late(kill, entry, account) and not _took(kill, entry, account)
    return LostJob(entry, kill, _destroyer_of(entry, account), cut, named is not None, late)


def _naming(entry: AccountedJob, account: Account) -> Killed | None:
    """Return the first kill that is known to have cost the job, even if a worker started it later.

    A worker continues with what it has in memory. A job that was acknowledged long after the kill
    had been sent again, and existed. Bytes are better evidence than a reply that was read late.
    """
    late, first = None, True
    for kill in account.faults:
        if entry.acknowledged_at >= _read_by(kill, account):
            continue
        if _took(kill, entry, account):
            return kill
        is_late = _is_late(kill, entry, account)
        if first and entry.uuid in kill.unwritten:
            if not is_late:
                return late or kill
            late = late or kill
        first = first and is_late  # what survived one kill was not held back at the next
    return late


def _took(kill: Killed, entry: AccountedJob, account: Account) -> bool:
    cut = account.power_cuts.get(kill.round)
    return cut is not None and entry.uuid in cut.uuids


def _is_late(kill: Killed, entry: AccountedJob, account: Account) -> bool:
    """Return whether the reply was read when the server served again."""
    return entry.acknowledged_at >= account.served.get(kill.round, math.inf)


def _read_by(kill: Killed, account: Account) -> float:
    """Return until when a reply from before the kill may be read, in milliseconds since 1970."""
    return account.served.get(kill.round, math.inf) + READ_WITHIN


def _destroyer_of(entry: AccountedJob, account: Account) -> Destroyed | None:
    """Return what destroyed the job. One that the bytes name was in them, whatever the times."""
    for event in account.destroyed:
        if entry.uuid in event.uuids or (event.everything and _before(entry, event, account)):
            return event
    return None


def _before(entry: AccountedJob, event: Destroyed, account: Account) -> bool:
    """Return whether the job was acknowledged before the server served again.

    That a worker was busy with it later does not mean that it was in Redis.
    """
    return entry.acknowledged_at < account.served.get(event.round, event.at)


def _kill_of(entry: AccountedJob, account: Account) -> Killed | None:
    """Return the kill that cost the job, which may come before its client read the reply."""
    for kill in account.faults:
        served = account.served.get(kill.round, math.inf)
        if entry.seen_at < served + (BEGUN_WITHIN if entry.acknowledged_at < served else 0):
            return kill
        late = 0 < entry.asked_at < kill.at and entry.seen_at == entry.acknowledged_at
        if late and entry.acknowledged_at < _read_by(kill, account):
            return kill
    return None


def mistaken_jobs(account: Account) -> int:
    """Count the jobs that were not done because a worker took them for others with their ids."""
    lost = sum(loss.mistaken for loss in losses(account))
    return lost + sum(bool(entry.taken_for) for entry in account.of(Fate.UNLOGGED))


LOST_TO_REUSED_IDS = "lost_to_reused_ids"
"""Figure: jobs that a worker took for others, from before a rollback, that had their ids."""


def figures(account: Account, events: Sequence[Event]) -> Figures:
    """Return the figures of a ledger; docs/drill-reference.md explains each."""
    fates, rest = account.fates, account.unpromised
    return {
        "acknowledged": len(account.entries),
        "processed": fates[Fate.PROCESSED],
        "lost": fates[Fate.LOST],
        "pending": fates[Fate.PENDING],
        "failed_as_stalled": fates[Fate.STALLED],
        "refused": rest.rejected,
        "refused_there": rest.rejected_there,
        "in_doubt": rest.in_doubt,
        "in_doubt_there": rest.in_doubt_there,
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
"""Milliseconds of load after the last fault from which idle workers are counted."""


def _idle_workers(events: Sequence[Event]) -> int | None:
    """Count the queues whose workers in some load process took no more jobs after the last fault.

    Those that hang may still work off what had gathered meanwhile, so the second half of the load
    after the fault decides. None: that was too short.
    """
    served = max((event.at for event in events if isinstance(event, Served)), default=0)
    added = max((event.at for event in events if isinstance(event, Acknowledged)), default=0)
    if not served or added - served < WATCHED:
        return None
    queues = {event.uuid: event.queue for event in events if isinstance(event, Intent)}
    done = [event for event in events if isinstance(event, Done) and event.uuid in queues]
    busy = {(one.worker, queues[one.uuid]) for one in done if one.at > (served + added) / 2}
    return len({one.worker for one in done}) * len(set(queues.values())) - len(busy)


def _ids_reused(events: Sequence[Event]) -> int:
    """Count the job ids that BullMQ gave to a second job, because its counter was rolled back."""
    queues = {event.uuid: event.queue for event in events if isinstance(event, Intent)}
    holders: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for event in events:
        if isinstance(event, Acknowledged):
            holders[queues.get(event.uuid, ""), event.job_id].add(event.uuid)
    return sum(len(jobs) > 1 for jobs in holders.values())


def _downtime(events: Iterable[Event]) -> float | None:
    """Return the longest time between two acknowledged adds, in seconds."""
    times = sorted(event.at for event in events if isinstance(event, Acknowledged))
    return max((after - before for before, after in pairwise(times)), default=0) / 1000 or None
