"""Counts one queue's BullMQ events by job name and by scheduler.

Times are Unix seconds by the server's clock.

A round is one periodic run of `doctor` by `watch`.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import islice

from msgspec import Struct

from sturdis.bullmq import layout
from sturdis.bullmq.events import ENDS, Event
from sturdis.bullmq.queues import QueueSnapshot, unfinished
from sturdis.bullmq.schedulers import Scheduler
from sturdis.bullmq.text import to_bytes, to_text
from sturdis.units import shortened
from sturdis.watch.activity import UNNAMED, JobFigures, QueueActivity, SchedulerFigures
from sturdis.watch.habits import Arrivals, Failing, Lives, Runs, Waits

MAX_NAMES = 50

OTHER_NAMES = "*"
"""The name under which jobs are counted once a queue has `MAX_NAMES` distinct names."""

ALL_NAMES = "**"
"""The key for the whole queue in `Record.missed_failures`."""

SPARE_JOBS = 200
"""How many jobs stay in memory beyond the queue's unfinished ones.

The same number of failed jobs is remembered, to recognise their retries.
"""

_ID = re.compile(
    r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?=[a-f]*\d)[0-9a-f]{12,}|\d{3,}", re.IGNORECASE
)


@lru_cache(maxsize=1024)
def without_ids(name: str) -> str:
    """Return the name under which a job is counted: `invoice-*` for `invoice-1042`."""
    return _ID.sub("*", shortened(name, 100))


class Schedule(Struct, omit_defaults=True):
    """The stored history of one job scheduler."""

    title: str
    job_name: str
    first_seen: float
    last_seen: float
    next_run: float
    is_finite: bool = False
    """Whether it has a limit or an end date."""
    is_gone: bool = False
    last_run: float | None = None
    runs: Runs | None = None


class Record(Struct, omit_defaults=True):
    """The stored history of one queue."""

    since: float
    """The time of the first event that was counted."""
    watched_since: float
    is_new: bool
    """Whether the queue appeared while `watch` was running."""
    total: Runs
    arrivals: Arrivals
    waits: Waits
    lives: Lives
    names: dict[str, Runs] = {}
    schedules: dict[str, Schedule] = {}
    last_completed: dict[str, float] = {}
    """The last completion of each job name with a `runsEvery` expectation.

    It is kept apart from `names`, whose size is limited.
    """
    cursor: str = ""
    last_round: float = 0
    last_empty: float = 0
    """The time of the last round in which no job was waiting."""
    last_gap: float = 0
    """The last time that events were missed."""
    visible_since: float = 0
    """Since when every round has read the queue."""
    untold_failures: int = 0
    """The number of failed jobs that have not been retried or accounted for yet."""
    first_untold_failure: float = 0
    """When the first of those jobs failed."""
    last_name_failing: float = 0
    """The time of the last round in which a history-based finding covered the failures."""
    carried_ends: int = 0
    """Jobs that ended while the last round ran, and that it may have counted as unfinished."""
    missed_failures: dict[str, Failing] = {}
    """Unreported failure periods from while `watch` was not running, by name or `ALL_NAMES`."""

    @classmethod
    def begin(cls, since: float, now: float, *, is_new: bool) -> "Record":
        """Return the record of a queue that is first seen now, with events from `since` on."""
        habits = Runs(), Arrivals(last=since), Waits(), Lives()
        return cls(since, now, is_new, *habits, last_round=now, last_empty=since, visible_since=now)


class _Job(Struct, gc=False):
    name: str
    round: int = -1
    """The round counter when its `added` event was read; -1 if that event was missed."""
    ready: float | None = None
    started: float | None = None
    waited: float = 0.0
    failed_at: float = 0.0
    is_named_late: bool = False
    """Whether its name was read from its hash after it had finished."""


class Tally:
    """Keeps the `record` of a queue up to date.

    Args:
        record: What earlier runs of `watch` have counted, or a new one.
        every: Seconds between rounds.
    """

    def __init__(self, record: Record, every: float) -> None:
        self.record, self._every = record, every
        self.kinds: Counter[str] = Counter()
        """The number of events of each kind since the last round."""
        self.is_complete = True
        self.settled = record.carried_ends
        self._round = self._removed = self._retried = 0
        self._arrived: list[tuple[float, int]] = []
        """For each round-long interval since the last round: its start, and the jobs added."""
        self._round_began = float("inf")
        self._is_catching_up = False
        self._jobs: dict[bytes, _Job] = {}
        self._failed: dict[bytes, _Job] = {}
        self._forgotten_failures = record.total.failed
        """Failed jobs that were counted, and whose ids are not in `_failed`."""
        self._named_late: set[str] = set()
        self._by_stem: dict[bytes, Schedule] = {}
        self._index_schedules()

    @property
    def remembered(self) -> int:
        """How many unfinished jobs are in memory."""
        return len(self._jobs)

    def nameless(self, events: Sequence[Event]) -> list[bytes]:
        """Return the IDs of jobs in these events whose names are unknown, failed jobs first."""
        added = {event.job for event in events if event.kind == "added"}
        jobs = [event.job for event in events if event.kind == "failed"]
        jobs += [event.job for event in events if event.kind in ("waiting", "active", "completed")]
        return [
            job
            for job in dict.fromkeys(jobs)
            if job and job not in added and job not in self._jobs and job not in self._failed
        ]

    def count(
        self,
        events: Sequence[Event],
        names: Mapping[bytes, bytes],
        *,
        room: int,
        clock_offset: float = 0.0,
    ) -> None:
        """Count the next events.

        Args:
            events: The oldest first.
            names: The names of the `nameless` jobs by ID, as far as they could be read.
            room: How many more jobs may stay in memory afterwards.
            clock_offset: Seconds that the server's clock is ahead of that of the events.
        """
        limit = len(self._jobs) + max(0, room)
        ended = {event.job for event in events if event.kind in ENDS} if names else set()
        for job_id, name in names.items():
            self._jobs[job_id] = _Job(without_ids(to_text(name)), is_named_late=job_id in ended)
        for event in events:
            self.kinds[event.kind] += 1
            if event.job is not None:
                self._count(event, event.job, event.time_ms / 1000 + clock_offset)
        while len(self._jobs) > limit:  # drop the newest: the oldest run next
            self._jobs.popitem()

    def _count(self, event: Event, job_id: bytes, at: float) -> None:
        if event.kind == "added":
            self._failed.pop(job_id, None)  # its id is given to another job
            self._jobs[job_id] = _Job(
                without_ids(to_text(event.fields.get(b"name", b""))), self._round
            )
            self._arrive(job_id, at)
        elif event.kind == "waiting":
            failed = self._failed.get(job_id)
            job = self._job(job_id)
            # Some releases also write `prev` failed between two attempts of an active job.
            if failed or (event.fields.get(b"prev") == b"failed" and job.started is None):
                self._note_retry(job_id, failed)
            elif not event.fields and job.ready is None and job.started is None:
                # Bull has no `added` event.
                self._arrive(job_id, at)
            job.ready, job.started = at, None
        elif event.kind == "active":
            self._start(job_id, at)
        elif event.kind == "delayed" and job_id in self._jobs:
            self._jobs[job_id].started = None
        elif event.kind == "stalled":
            self.record.lives.stall(at)
        elif event.kind in ENDS:
            self._end(event, job_id, at)

    def _job(self, job_id: bytes) -> _Job:
        if job_id not in self._jobs:
            retried = self._failed.pop(job_id, None)
            self._jobs[job_id] = _Job(retried.name if retried else UNNAMED)
        return self._jobs[job_id]

    def _arrive(self, job_id: bytes, at: float) -> None:
        # One read may bring the events of hours, so only their times show a burst.
        is_same_span = self._arrived and at - self._arrived[-1][0] <= self._every
        start, jobs = self._arrived.pop() if is_same_span else (at, 0)
        self._arrived.append((start, jobs + 1))
        if not job_id.startswith(layout.SCHEDULED):
            self.record.arrivals.add(at, self._every)

    def _start(self, job_id: bytes, at: float) -> None:
        job = self._job(job_id)
        if job.ready is not None:
            wait = job.waited = max(0.0, at - job.ready)
            self.record.waits.add(at, wait, self._every)
            for runs in self._runs_of(job_id, job):
                runs.waited(wait)
        job.ready, job.started = None, at
        if schedule := self._schedule_of(job_id):
            schedule.last_run = at

    def _end(self, event: Event, job_id: bytes, at: float) -> None:
        if event.kind == "removed" and event.fields.get(b"prev") in (b"completed", b"failed"):
            return
        job, record = self._job(job_id), self.record
        del self._jobs[job_id]
        self.settled += job.round != self._round
        record.carried_ends += at >= self._round_began
        for runs in self._runs_of(job_id, job):
            if event.kind == "failed":
                runs.fail(at)
                if runs.failing and self._is_catching_up:
                    runs.failing.is_unwatched = True
            elif event.kind == "removed":
                runs.removed += 1
            else:
                failing = runs.failing
                runs.complete(at)
                if failing and failing.is_unwatched and not runs.failing:
                    self._note_missed(runs, job.name, failing)
                if job.started is not None:
                    runs.ran(max(0.0, at - job.started))
        if event.kind == "failed":
            self._note_failure(job_id, job, at)
        elif event.kind == "completed":
            self._note_success(job.name, at)
        else:
            self._removed += 1

    def _note_failure(self, job_id: bytes, job: _Job, at: float) -> None:
        if not self.record.untold_failures:
            self.record.first_untold_failure = at
        self.record.untold_failures += 1
        job.failed_at, self._failed[job_id] = at, job
        if len(self._failed) > SPARE_JOBS:
            del self._failed[next(iter(self._failed))]
            self._forgotten_failures += 1
        if job.is_named_late and job.name in self.record.names:
            self._named_late.add(job.name)

    def _note_missed(self, runs: Runs, name: str, failing: Failing) -> None:
        if runs is self.record.total:
            name = ALL_NAMES
        elif runs is not self.record.names.get(name):
            return  # the jobs of a scheduler also count for their name
        if earlier := self.record.missed_failures.get(name):
            earlier.failed += failing.failed
            earlier.retried += failing.retried
        else:
            self.record.missed_failures[name] = failing

    def _note_retry(self, job_id: bytes, job: _Job | None) -> None:
        """Count the retry of a failed job; `job` is None if it is no longer in memory."""
        record = self.record
        if job:
            is_unreported = job.failed_at >= record.first_untold_failure
            for runs in self._runs_of(job_id, job):
                runs.retry(job.failed_at)
            for name in (job.name, ALL_NAMES):
                missed = record.missed_failures.get(name)
                if missed and job.failed_at >= missed.since:
                    missed.retried += 1
        elif self._forgotten_failures:
            self._forgotten_failures -= 1
            is_unreported = record.untold_failures > len(self._failed)
        else:
            return  # it failed before the counting began
        self._retried += 1
        if is_unreported and record.untold_failures:
            record.untold_failures -= 1

    def _note_success(self, name: str, at: float) -> None:
        record = self.record
        for expected in record.last_completed:
            if name in (UNNAMED, expected):
                record.last_completed[expected] = at
        if name == UNNAMED:
            # With removeOnComplete, only failed jobs can be named afterwards. This success may
            # belong to any of those names, so their failure streaks prove nothing.
            for doubtful in self._named_late & record.names.keys():
                record.names[doubtful].excuse()
            self._named_late.clear()

    def _runs_of(self, job_id: bytes, job: _Job) -> list[Runs]:
        runs = [self.record.total, self._runs_named(job.name)]
        if schedule := self._schedule_of(job_id):
            schedule.runs = schedule.runs or Runs()
            runs.append(schedule.runs)
        return runs

    def _runs_named(self, name: str) -> Runs:
        names = self.record.names
        if name not in names and len(names) >= MAX_NAMES:
            # A name that has run only once probably has an id in it.
            single = (old for old, runs in names.items() if runs.completed + runs.failed <= 1)
            if (oldest := next(single, None)) is None:
                name = OTHER_NAMES
            else:
                del names[oldest]
        if name not in names:
            names[name] = Runs()
        return names[name]

    def _schedule_of(self, job_id: bytes) -> Schedule | None:
        return self._by_stem.get(job_id.rpartition(b":")[0]) if self._by_stem else None

    def _index_schedules(self) -> None:
        self._by_stem = {
            job_id.rpartition(b":")[0]: schedule
            for member, schedule in self.record.schedules.items()
            for job_id in layout.next_job_ids(to_bytes(member), 0)
        }

    def see_schedulers(
        self, now: float, due_ms: Mapping[bytes, int], new: Sequence[Scheduler], *, is_all: bool
    ) -> None:
        """Update the queue's schedulers from their due times, and add the `new` ones.

        `is_all` says whether `due_ms` is complete. Only then is a missing scheduler marked as gone.
        """
        schedules = self.record.schedules
        for scheduler in new:
            name = without_ids(to_text(scheduler.name or scheduler.id))
            is_finite = bool(scheduler.limit or scheduler.end_ms)
            schedules[to_text(scheduler.id)] = Schedule(
                str(scheduler), name, now, now, 0, is_finite
            )
        for member, schedule in [*schedules.items()]:
            due = due_ms.get(to_bytes(member))
            schedule.is_gone = due is None
            if due is not None:
                schedule.last_seen, schedule.next_run = now, due / 1000
            elif not is_all:
                del schedules[member]
        if new:
            self._index_schedules()

    def miss_events(self, now: float) -> None:
        """Record that events were missed, so that no finding is based on their absence."""
        self.is_complete, record = False, self.record
        record.last_gap = now
        record.arrivals.last = max(record.arrivals.last, now)
        self._jobs.clear()  # their ids may be given out again

    def wait(self, snapshot: QueueSnapshot, now: float) -> float:
        """Return for how long the next job of the queue has been waiting."""
        waits = [0.0]
        for job_id in snapshot.next_jobs:
            job = self._jobs.get(to_bytes(job_id))
            if job and job.ready is not None:
                waits.append(now - job.ready)
            elif job and job.started is not None:  # it was fetched after the snapshot
                waits.append(job.waited)
            elif snapshot.added_ms and job_id == snapshot.next_jobs[0]:
                waits.append(now - max(snapshot.added_ms / 1000, self.record.last_empty))
        return max(waits)

    def earliest_start(self, active: int) -> float | None:
        """Return when the oldest of the `active` running jobs started; None if unknown."""
        starts = sorted(job.started for job in self._jobs.values() if job.started is not None)
        return starts[-active] if 0 < active <= len(starts) else None

    def begin_round(self, began: float) -> None:
        """Record a round's start. Jobs that end from now on may be counted as unfinished by it."""
        self._round_began, self.record.carried_ends = began, 0
        pause = began - self.record.last_round
        self._is_catching_up = pause > (2 * self._every if self._round else 0)

    def end_round(self, snapshot: QueueSnapshot, now: float) -> QueueActivity:
        """Return the figures of the round, and begin to count for the next."""
        record, wait = self.record, self.wait(snapshot, now)
        drained_until = now - wait - 2 * self._every
        arrived = max((jobs for start, jobs in self._arrived if start >= drained_until), default=0)
        record.waits.advance(now, wait, arrived, self._every)
        if not snapshot.waiting:
            record.last_empty = now
        if now - record.last_round > 2 * self._every:
            record.visible_since = now
        record.last_round = now
        by_frequency = sorted(
            record.names.items(), key=lambda item: -item[1].completed - item[1].failed
        )
        activity = QueueActivity(
            record.since,
            record.total.figures(),
            JobFigures(
                self.kinds["completed"], self.kinds["failed"], self._removed, retried=self._retried
            ),
            self.kinds["active"],
            {name: runs.figures() for name, runs in by_frequency},
            [_scheduler_figures(schedule) for schedule in record.schedules.values()],
            wait,
            is_wait_normal=record.waits.backlog is None,
            is_complete=self.is_complete,
            settled=self.settled,
        )
        self.start_anew()
        # Jobs that were drained or cleaned have no event that ends them.
        surplus = len(self._jobs) - unfinished(snapshot.counts) - SPARE_JOBS
        for job_id in [*islice(self._jobs, max(0, surplus))]:
            del self._jobs[job_id]
        if not record.total.last_run and not activity.started and not snapshot.counts.get("active"):
            # save memory on a queue that never had a worker; names can be read again
            self._jobs = {}
        return activity

    def start_anew(self) -> None:
        """Reset the per-round counters, so that the next round counts only later events."""
        self.kinds, self.is_complete, self.settled = Counter(), True, self.record.carried_ends
        self._arrived, self._removed, self._retried = [], 0, 0
        self._round, self._is_catching_up = self._round + 1, False
        self._round_began = float("inf")


def _scheduler_figures(schedule: Schedule) -> SchedulerFigures:
    jobs = schedule.runs.figures() if schedule.runs else JobFigures()
    next_run = None if schedule.is_gone else schedule.next_run
    return SchedulerFigures(schedule.title, jobs, schedule.last_run, next_run)
