"""Counts one queue's BullMQ events by job name and by scheduler.

Timestamps are in Unix seconds, according to the server's clock.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import islice
from operator import attrgetter

from msgspec import Struct

from sturdis.health.doctor.history import DAY
from sturdis.health.doctor.rules.queues.outcomes import PUBLISHED_STALL_ERROR, STALLED_ERROR
from sturdis.health.watch.activity import UNNAMED, JobStats, QueueActivity, SchedulerStats
from sturdis.health.watch.stats.backoff import BackoffStats
from sturdis.health.watch.stats.delay_baseline import DelayTotals
from sturdis.health.watch.stats.failure_baseline import RunStats
from sturdis.health.watch.stats.record import MIN_REPEATED_STALLS, QueueStatsRecord, SchedulerRecord
from sturdis.model.bullmq import layout, n8n
from sturdis.model.bullmq.events import STATE_CHANGE_EVENTS, TERMINAL_EVENTS, Event
from sturdis.model.bullmq.queues import QueueSnapshot, count_unfinished
from sturdis.model.bullmq.schedulers import Scheduler
from sturdis.model.bullmq.signature import signature_id
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.text.units import truncate

MAX_NAMES = 50

OVERFLOW_JOB_NAME = "*"
"""Catch-all job name used once a queue has `MAX_NAMES` distinct names."""

MAX_RETRYING = 5_000
"""The maximum number of retrying job IDs that are tracked per queue."""

MAX_DELAY_SECONDS = 365 * DAY
"""Upper limit on recorded delays, so that a single outlier cannot dominate the average."""

MAX_EXTRA_JOBS = 200
"""Maximum number of jobs tracked in excess of the queue's unfinished job count.

Also limits how many failed jobs are remembered in order to detect retries."""

STALLED_SIGNATURE = signature_id(STALLED_ERROR)

_ID_PATTERN = re.compile(
    r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?=[a-f]*\d)[0-9a-f]{12,}|\d{3,}", re.IGNORECASE
)


@lru_cache(maxsize=1024)
def normalize_job_name(name: str) -> str:
    """Replace IDs in a job name with `*`, so `invoice-1042` becomes `invoice-*`."""
    name = truncate(name, 100)
    return name if n8n.is_workflow_name(name) else _ID_PATTERN.sub("*", name)


class _Job(Struct, gc=False):
    name: str
    round: int = -1
    """Number of the check that read the job's `added` event, or -1 if the event was missed."""
    ready: float | None = None
    started: float | None = None
    waited: float = 0.0
    failed_at: float = 0.0
    is_named_late: bool = False
    """Whether the name was read from the job hash after the job finished."""
    was_put_back: bool = False


class QueueEventCounter:
    """Updates a queue's statistics record from its events.

    Args:
        record: Statistics saved by previous `watch` runs, or an empty record.
        every: The check interval in seconds.
    """

    def __init__(self, record: QueueStatsRecord, every: float) -> None:
        self.record = record
        self.every = every
        self.kinds: Counter[str] = Counter()
        """Event counts by kind since the last check."""
        self.was_idle = False
        """Whether the last check saw no events, including any read after the jobs were counted."""
        self.is_complete = True
        self.settled = record.carried_ends
        self.limited_seconds = 0.0
        """Seconds until the queue's rate limit expires, or 0 if no jobs are rate limited."""
        self._delays = DelayTotals()
        self._first_failure: float | None = None
        self._latest_wait = 0.0
        self._round = self._removed = self._retried = 0
        self._failed_names: Counter[str] = Counter()
        self._round_started_at = float("inf")
        self._jobs: dict[bytes, _Job] = {}
        self._failed: dict[bytes, _Job] = {}
        self._new_failures: set[bytes] = set()
        self._stall_failures = 0
        self._retried_new_failures = 0
        self._forgotten_failures = record.total.failed
        """Number of counted failures whose job IDs are not in `_failed`."""
        self._named_late: set[str] = set()
        self._schedules_by_prefix: dict[bytes, SchedulerRecord] = {}
        self._index_schedules()

    @property
    def tracked_job_count(self) -> int:
        """The number of unfinished jobs tracked in memory."""
        return len(self._jobs)

    def find_unnamed_jobs(self, events: Sequence[Event]) -> list[bytes]:
        """Return the IDs of jobs in these events whose names are unknown, failed jobs first."""
        added = {event.job for event in events if event.kind == "added"}
        jobs = [event.job for event in events if event.kind == "failed"]
        jobs += [event.job for event in events if event.kind in ("waiting", "active", "completed")]
        return self.exclude_known_jobs(job for job in jobs if job and job not in added)

    def exclude_known_jobs(self, jobs: Iterable[bytes]) -> list[bytes]:
        """Return the IDs of the jobs that are not tracked, once each."""
        unique = dict.fromkeys(jobs)
        return [job for job in unique if job not in self._jobs and job not in self._failed]

    def count(
        self,
        events: Sequence[Event],
        names: Mapping[bytes, bytes],
        *,
        room: int,
        clock_offset: float = 0.0,
    ) -> None:
        """Update the statistics with a batch of events.

        Args:
            events: The events, oldest first.
            names: Job names by ID for the results of `find_unnamed_jobs`, where available.
            room: Maximum number of additional jobs to keep in memory.
            clock_offset: Server time minus event time, in seconds.
        """
        limit = len(self._jobs) + max(0, room)
        finished_ids = (
            {event.job for event in events if event.kind in TERMINAL_EVENTS} if names else set()
        )
        for job_id, name in names.items():
            self._jobs[job_id] = _Job(
                normalize_job_name(to_text(name)), is_named_late=job_id in finished_ids
            )
        for event in events:
            self.kinds[event.kind] += 1
            at = event.time_ms / 1000 + clock_offset
            if event.job is not None:
                self._count_event(event, event.job, at)
            elif event.kind == "delayed":  # Bull reports neither the job ID nor the reason
                self._count_delay(event, at)
                self._record_reschedule(at)
        while len(self._jobs) > limit:  # drop the newest: the oldest run next
            self._jobs.popitem()

    def _count_event(self, event: Event, job_id: bytes, at: float) -> None:
        retrying = self.record.retrying
        if retrying and event.kind in STATE_CHANGE_EVENTS and to_text(job_id) in retrying:
            retrying.remove(to_text(job_id))
            self._get_or_create_job(job_id).was_put_back = True
        if event.kind == "added":
            self._failed.pop(job_id, None)  # the ID has been reused
            self._new_failures.discard(job_id)
            name = normalize_job_name(to_text(event.fields.get(b"name", b"")))
            self._jobs[job_id] = _Job(name, self._round)
            self._record_arrival(job_id, at)
        elif event.kind == "waiting":
            self._enqueue(event, job_id, at)
        elif event.kind == "active":
            self._on_active(job_id, at)
        elif event.kind == "delayed":
            self._on_delayed(job_id, at)
            if not job_id.startswith(layout.SCHEDULED_JOB_PREFIX):
                self._count_delay(event, at)
        elif event.kind == "stalled" and at - max(self.record.stalls, default=0) >= 1:
            self.record.stalls = [*self.record.stalls, at][-MIN_REPEATED_STALLS:]
        elif event.kind in TERMINAL_EVENTS:
            self._on_finished(event, job_id, at)

    def _get_or_create_job(self, job_id: bytes) -> _Job:
        if job_id not in self._jobs:
            retried = self._failed.pop(job_id, None)
            self._jobs[job_id] = _Job(retried.name if retried else UNNAMED)
        return self._jobs[job_id]

    def _enqueue(self, event: Event, job_id: bytes, at: float) -> None:
        failed = self._failed.get(job_id)
        self._retried_new_failures += job_id in self._new_failures
        self._new_failures.discard(job_id)
        job = self._get_or_create_job(job_id)
        # Some versions also set `prev` to failed between attempts of an active job.
        if job.started is not None:
            self._record_reschedule(at)
        elif failed:
            self._retried += 1
            for runs in self._get_stats_for_job(job_id, job):
                runs.retry(failed.failed_at)
        elif event.fields.get(b"prev") == b"failed":
            # Retrying a job that failed before counting started does not offset a counted failure.
            self._retried += self._forgotten_failures > 0
            self._forgotten_failures = max(0, self._forgotten_failures - 1)
        elif not event.fields and job.ready is None:  # Bull has no `added` event
            self._record_arrival(job_id, at)
        job.ready = at
        job.started = None

    def _record_arrival(self, job_id: bytes, at: float) -> None:
        if not job_id.startswith(layout.SCHEDULED_JOB_PREFIX):
            self.record.arrivals.add(at)
            self._delays.jobs += 1

    def _count_delay(self, event: Event, at: float) -> None:
        due_ms = event.detail.partition(b".")[0]
        if due_ms.isdigit():
            self._delays.seconds += min(max(0.0, float(due_ms) / 1000 - at), MAX_DELAY_SECONDS)

    def _on_delayed(self, job_id: bytes, at: float) -> None:
        if job := self._jobs.get(job_id):
            if job.started is None:
                return  # it was added with a delay
            # Count each job once, since a few repeatedly failing jobs are not representative.
            if not job.was_put_back and job.name != UNNAMED:
                runs = self._get_stats_for_name(job.name)
                runs.backoff = runs.backoff or BackoffStats(job.started)
                runs.backoff.add(to_text(job_id), job.started, at)
            elif backoff := self._get_stats_for_name(job.name).backoff:
                backoff.record_retry(to_text(job_id))
            job.was_put_back = True
            job.started = None
        if len(self.record.retrying) < MAX_RETRYING:
            self.record.retrying.add(to_text(job_id))
        self._record_reschedule(at)

    def find_jobs_with_unread_errors(self) -> list[str]:
        """Return the IDs of retrying jobs whose error messages still need to be read."""
        suspects = (backoff for backoff in self._get_backoffs() if backoff.is_large)
        return [
            job for backoff in suspects for job, error in backoff.errors.items() if error is None
        ]

    def record_errors(self, errors: Mapping[str, str]) -> None:
        """Record error messages by job ID. An empty message means the job has no error."""
        for backoff in self._get_backoffs():
            for job in backoff.errors.keys() & errors.keys():
                backoff.errors[job] = signature_id(errors[job]) if errors[job] else ""

    def _get_backoffs(self) -> list[BackoffStats]:
        return [runs.backoff for runs in self.record.names.values() if runs.backoff]

    def _reset_unconfirmed_backoffs(self) -> None:
        """Reset retry streaks that are not yet incidents, as a success may have been missed."""
        for runs in self.record.names.values():
            if runs.backoff and not runs.backoff.is_incident:
                runs.backoff = None

    def _record_reschedule(self, at: float) -> None:
        self.record.first_put_back = self.record.first_put_back or at

    def _on_active(self, job_id: bytes, at: float) -> None:
        job = self._get_or_create_job(job_id)
        wait = None if job.ready is None else max(0.0, at - job.ready)
        self.record.waits.add(at, wait, self.every)
        if wait is not None:
            job.waited = wait
            self._latest_wait = max(wait, 0.001)  # 0 stands for unknown
            for runs in self._get_stats_for_job(job_id, job):
                runs.record_wait(wait)
        job.ready = None
        job.started = at
        if schedule := self._find_schedule(job_id):
            schedule.last_run = at

    def _on_finished(self, event: Event, job_id: bytes, at: float) -> None:
        if event.kind == "removed" and event.fields.get(b"prev") in (b"completed", b"failed"):
            return
        job = self._get_or_create_job(job_id)
        record = self.record
        del self._jobs[job_id]
        self.settled += job.round != self._round
        record.carried_ends += at >= self._round_started_at
        all_runs = self._get_stats_for_job(job_id, job)
        if event.kind == "failed":
            message = to_text(event.detail)
            error = signature_id(STALLED_ERROR if message == PUBLISHED_STALL_ERROR else message)
            self._stall_failures += error == STALLED_SIGNATURE and at >= record.watched_since
            total, name_stats, *scheduled = all_runs
            total.record_failure(at, error)
            name_stats.record_failure(at, error)
            for runs in scheduled:
                runs.record_failure(at, error, is_scheduler=True)
            self._record_failure(job_id, job, at)
        elif event.kind == "completed":
            for runs in all_runs:
                runs.record_success(at, all_runs[1])
                if job.started is not None:
                    runs.record_duration(
                        max(0.0, at - job.started), is_behind=bool(record.waits.backlog)
                    )
            schedule = self._find_schedule(job_id)
            self._record_success(job.name or (schedule.job_name if schedule else UNNAMED), at)
        else:
            self._removed += 1

    def _record_failure(self, job_id: bytes, job: _Job, at: float) -> None:
        self._failed_names[job.name if job.name in self.record.names else OVERFLOW_JOB_NAME] += 1
        job.failed_at = at
        self._first_failure = self._first_failure or at
        self.record.record_outcome(has_failed=True)
        self._failed[job_id] = job
        if len(self._new_failures) < MAX_RETRYING:
            self._new_failures.add(job_id)
        if len(self._failed) > MAX_EXTRA_JOBS:
            del self._failed[next(iter(self._failed))]
            self._forgotten_failures += 1
        if job.is_named_late and job.name in self.record.names:
            self._named_late.add(job.name)

    def _record_success(self, name: str, at: float) -> None:
        record = self.record
        record.first_put_back = 0
        record.record_outcome(has_failed=False)
        stored_name = n8n.JOB_NAME if n8n.is_workflow_name(name) else name
        for expected in record.last_completed.keys() & {name, stored_name}:
            record.last_completed[expected] = at
        if name == UNNAMED and not self._round:  # an earlier process may have known its name
            record.last_gap = max(record.last_gap, at)
        if name == UNNAMED:
            # With removeOnComplete, only failed jobs can be named afterwards. This success may
            # belong to any of those names, so their failure streaks prove nothing.
            for late_name in self._named_late & record.names.keys():
                record.names[late_name].reset_failures()
            self._named_late.clear()
            self._reset_unconfirmed_backoffs()

    def _get_stats_for_job(self, job_id: bytes, job: _Job) -> list[RunStats]:
        runs = [self.record.total, self._get_stats_for_name(job.name)]
        if schedule := self._find_schedule(job_id):
            schedule.runs = schedule.runs or RunStats()
            runs.append(schedule.runs)
        return runs

    def _get_stats_for_name(self, name: str) -> RunStats:
        names = self.record.names
        if name not in names and len(names) >= MAX_NAMES:
            # A name that has only run once probably contains an ID.
            one_off_names = (
                old for old, runs in names.items() if runs.completed + runs.failed <= 1
            )
            if (oldest := next(one_off_names, None)) is None:
                name = OVERFLOW_JOB_NAME
            else:
                del names[oldest]
        if name not in names:
            names[name] = RunStats()
        return names[name]

    def _find_schedule(self, job_id: bytes) -> SchedulerRecord | None:
        return (
            self._schedules_by_prefix.get(job_id.rpartition(b":")[0])
            if self._schedules_by_prefix
            else None
        )

    def _index_schedules(self) -> None:
        self._schedules_by_prefix = {
            job_id.rpartition(b":")[0]: schedule
            for member, schedule in self.record.schedules.items()
            for job_id in layout.next_job_ids(to_bytes(member), 0)
        }

    def update_schedulers(
        self, now: float, due_ms: Mapping[bytes, int], new: Sequence[Scheduler], *, is_all: bool
    ) -> None:
        """Update the queue's schedulers from their due times, and store the `new` ones.

        `is_all` indicates that `due_ms` is complete, in which case missing schedulers are marked as
        removed.
        """
        schedules = self.record.schedules
        for scheduler in new:
            name = normalize_job_name(to_text(scheduler.name or scheduler.id))
            schedule = schedules.setdefault(
                to_text(scheduler.id),
                SchedulerRecord("", name, first_seen=now, last_seen=now, next_run=0),
            )
            schedule.title = str(scheduler)
            schedule.job_name = name
            schedule.is_finite = bool(scheduler.limit or scheduler.end_ms)
        for member, schedule in [*schedules.items()]:
            due = due_ms.get(to_bytes(member))
            schedule.is_gone = due is None
            if due is not None:
                schedule.last_seen = now
                schedule.next_run = due / 1000
            elif not is_all:
                del schedules[member]
        if new:
            self._index_schedules()

    def mark_events_missed(self, now: float) -> None:
        """Record that events were missed, so that no finding is based on their absence."""
        self.is_complete = False
        record = self.record
        record.last_gap = now
        record.arrivals.last = max(record.arrivals.last, now)
        record.waits.last_fetch = now
        record.waits.usual_jobs = 0
        self._reset_unconfirmed_backoffs()
        self._jobs.clear()  # job IDs may be reused

    def _list_waiting_jobs(self, snapshot: QueueSnapshot) -> list[_Job]:
        """Return the tracked jobs that are waiting, oldest first."""
        if not snapshot.waiting:
            return []
        # Drained jobs stay tracked. Assuming that they are the oldest never overstates a wait.
        since = self.record.last_empty
        jobs = [job for job in self._jobs.values() if job.ready and job.ready >= since]
        return sorted(jobs, key=attrgetter("ready"))[-snapshot.waiting :]

    def wait(self, snapshot: QueueSnapshot, now: float) -> float:
        """Return the longest known wait. With `lifo` or priorities, the next job is a newer one."""
        record = self.record
        waits = [0.0]
        for job_id in snapshot.next_jobs:
            job = self._jobs.get(to_bytes(job_id))
            if job and job.ready is not None:
                waits.append(now - job.ready)
            elif job and job.waited:  # it was fetched after the snapshot
                waits.append(job.waited)
            elif snapshot.added_ms and job_id == snapshot.next_jobs[0]:
                waits.append(now - max(snapshot.added_ms / 1000, self.record.last_empty))
        if waits[1:]:  # otherwise the wait is unknown, since older jobs are not tracked
            waits += (now - (job.ready or now) for job in self._list_waiting_jobs(snapshot)[:1])
        is_idle = self.is_complete and now - record.waits.last_fetch > self.every
        if snapshot.waiting and record.waiting_since and is_idle:
            waits.append(now - max(record.waiting_since, record.waits.last_fetch))
        return max(waits)

    def earliest_start(self, active: int) -> float | None:
        """Return the start time of the oldest running job, or None if unknown."""
        starts = sorted(job.started for job in self._jobs.values() if job.started is not None)
        if self.kinds["active"] and len(starts) < active:
            # Short jobs can finish between counting jobs and reading events, so some are missing.
            return min(starts, default=self.record.waits.last_fetch)
        return starts[-active] if 0 < active <= len(starts) else None

    def start_round(self, began: float) -> None:
        """Record the start of a check, which may count jobs that end later as unfinished."""
        self._round_started_at = began
        self.record.carried_ends = 0

    def end_round(self, snapshot: QueueSnapshot, now: float) -> QueueActivity:
        """Return this check's statistics, and reset the counters for the next check."""
        record = self.record
        wait = self.wait(snapshot, now)
        backlog = record.waits.backlog
        had_outage = backlog is not None and (backlog.is_late or backlog.is_explained)
        # On a busy queue, the next job may always be fetched before its age can be read.
        known_wait = (wait or self._latest_wait) if snapshot.waiting else wait
        record.waits.advance(now, known_wait, snapshot.waiting, self.every)
        self._commit_or_discard_timings(had_outage=had_outage)
        if not (delayed := snapshot.counts.get("delayed", 0)):
            record.retrying.clear()  # drain and clean remove jobs without an event
        if not snapshot.waiting:
            record.last_empty = now
        record.waiting_since = (record.waiting_since or now) if snapshot.waiting else 0
        record.last_round = now
        names = sorted(record.names.items(), key=lambda item: -item[1].completed - item[1].failed)
        completed = self.kinds["completed"]
        failed = self.kinds["failed"]
        not_due = delayed - snapshot.due
        record.delays.advance(now, not_due, self._delays, completed=completed, every=self.every)
        activity = QueueActivity(
            since=record.since,
            total=record.total.snapshot(),
            recent=JobStats(completed, failed, self._removed, retried=self._retried),
            started=self.kinds["active"],
            names={name: runs.snapshot() for name, runs in names},
            schedulers=[_build_scheduler_stats(schedule) for schedule in record.schedules.values()],
            wait=wait,
            is_complete=self.is_complete,
            settled=self.settled,
            failed_names=self._failed_names,
            failed_lately=max(runs.recent_failures for runs in record.get_all_run_stats()),
            retrying=None if snapshot.is_bull else min(delayed, len(record.retrying)),
            first_failure=self._first_failure,
            stall_failures=self._stall_failures,
            new_failures=failed - self._retried_new_failures,
            waiting_names=Counter(job.name for job in self._list_waiting_jobs(snapshot)),
        )
        self.was_idle = not self.kinds
        self.kinds = Counter()
        self.is_complete = True
        self.settled = record.carried_ends
        self._failed_names = Counter()
        self._delays = DelayTotals()
        self._first_failure = None
        self._latest_wait = 0.0
        self._removed = 0
        self._retried = 0
        self._new_failures.clear()
        self._stall_failures = 0
        self._retried_new_failures = 0
        self._round += 1
        self._round_started_at = float("inf")
        # Drained or cleaned jobs have no terminal event.
        surplus = len(self._jobs) - count_unfinished(snapshot.counts) - MAX_EXTRA_JOBS
        for job_id in [*islice(self._jobs, max(0, surplus))]:
            del self._jobs[job_id]
        has_run = record.total.last_run or activity.started or snapshot.counts.get("active")
        if not (has_run or record.last_completed):
            # save memory on a queue that never had a worker; names can be read again
            self._jobs = {}
        return activity

    def _commit_or_discard_timings(self, *, had_outage: bool) -> None:
        """Update the baseline wait and run times, excluding incidents.

        A backlog can still turn into an incident.
        """
        record = self.record
        for runs in record.get_all_run_stats():
            if had_outage or record.total.failing or runs.has_incident:
                runs.discard_timings()
            elif record.waits.backlog is None:
                runs.commit_timings()


def _build_scheduler_stats(schedule: SchedulerRecord) -> SchedulerStats:
    jobs = schedule.runs.snapshot() if schedule.runs else JobStats()
    next_run = None if schedule.is_gone else schedule.next_run
    return SchedulerStats(schedule.title, jobs, schedule.last_run, next_run)
