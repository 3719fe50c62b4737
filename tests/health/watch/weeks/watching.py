"""Feed simulated events to the real statistics, rules, tracking and digest each minute."""

import heapq
from bisect import bisect_right
from collections import deque
from math import ceil

from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.facts import (
    ClientConnection,
    QueueSample,
    QueueSamples,
    ServerActivity,
    StuckQueueTimes,
)
from sturdis.health.doctor.history import RecentQueueHistory
from sturdis.health.watch.alerting import rules, sampling, tracking
from sturdis.health.watch.digest import Digest
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.state import WatchState
from sturdis.health.watch.stats.event_counts import QueueEventCounter
from sturdis.health.watch.stats.record import QueueStatsRecord
from sturdis.model import formats
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.expectations import Expectations, QueueExpectation
from sturdis.model.bullmq.queues import DEFAULT_MAX_EVENTS, Queue
from sturdis.model.bullmq.schedulers import Scheduler
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.report import Severity
from tests.health.watch.weeks.traffic import START

EPOCH = 20_003 * 86_400
"""A Monday's midnight."""

QUEUE = Queue("bull", "queue")
WORKER = ClientConnection("10.0.0.1:1", QUEUE.worker_names[0], 0, "bzpopmin", "b", "", 0, age=3600)

IDLE_MINUTES = 15
"""To save time, a queue in which nothing happens gets a round only this often."""

EVERY = 60
REPEAT = 4 * 3600


def seconds(minute):
    return EPOCH + 60 * minute


class Server:
    """A stand-in for the server and for doctor, whose thresholds it follows."""

    def __init__(self, world, end):
        self._world = world
        self._read = 0
        self._times = [event[0] for event in world.events]
        self.spans = world.schedulers(end)
        self.waiting = {}
        self._order = []
        self._delayed = {}
        self._active = set()
        self._outcomes = deque(maxlen=50)
        self._failed = 0
        self._fetched = self._completed = START
        self.names = {}
        self.errors = {}
        self._in_backoff = {}

    def has_news(self, minute):
        return bisect_right(self._times, minute, self._read) > self._read

    def events_until(self, minute):
        last = bisect_right(self._times, minute, self._read)
        events = []
        for event_minute, kind, number, detail in self._world.events[self._read : last]:
            job = self._world.jobs[number]
            fields = {b"event": b""}
            job_id = f"repeat:{job.scheduler}:{number}" if job.scheduler else str(number)
            if kind == "added":
                fields[b"name"] = self.names[job_id.encode()] = detail.encode()
            elif kind == "failed":
                fields[b"failedReason"] = detail.encode()
            elif kind == "delayed":
                due, error = detail
                fields[b"delay"] = b"%d" % (1000 * seconds(due))
                self.errors[job_id] = error
            self._apply(event_minute, kind, job_id, job)
            events.append(
                Event(f"{round(1000 * seconds(event_minute))}-0", kind, job_id.encode(), fields)
            )
        self._read = last
        return events

    def _apply(self, at, kind, job_id, job):
        if kind == "waiting":
            self.waiting[job_id] = job.due
            heapq.heappush(self._order, (job.rank(at), job_id))
            self._delayed.pop(job_id, None)
            self._in_backoff.pop(job_id, None)
        elif kind == "active":
            del self.waiting[job_id]
            while self._order and self._order[0][1] not in self.waiting:
                heapq.heappop(self._order)
            self._active.add(job_id)
            self._fetched = at
        elif kind != "added":
            self._active.discard(job_id)
            if kind == "delayed":
                self._delayed[job_id] = at
                if self.errors[job_id]:
                    self._in_backoff[job_id] = at
                return
            self._outcomes.append(kind == "failed")
            self._failed += kind == "failed"
            self._completed = at if kind == "completed" else self._completed

    def has_workers(self, minute):
        return not any(start <= minute < end for start, end in self._world.without_workers)

    def limited_seconds(self, minute):
        return 60 * self._world.limited_for(minute)

    def sample(self, minute):
        counts = {"waiting": len(self.waiting), "active": len(self._active), "failed": self._failed}
        counts["delayed"] = len(self._delayed)
        for _rank, job_id in self._order[:1]:
            return QueueSample(
                QUEUE,
                counts,
                is_limited=self.limited_seconds(minute) > 0,
                next_jobs=(job_id,),
                added_ms=1000 * seconds(self.waiting[job_id]),
            )
        return QueueSample(QUEUE, counts)

    def diagnose(self, minute):
        oldest = next(iter(self.waiting.values()), minute)
        findings = {}
        if self.waiting and not self.has_workers(minute):
            findings["workers.none"] = Severity.CRITICAL
        elif self.waiting and self.limited_seconds(minute) >= 600:
            findings["queue.limited"] = Severity.MINOR
        elif self.waiting and self._active and minute - self._fetched >= 10:
            findings["workers.busy"] = Severity.SERIOUS
        elif len(self.waiting) >= 20 and minute - oldest >= 1:
            findings["queue.backlog"] = Severity.SERIOUS
        if sum(self._outcomes) >= max(3, len(self._outcomes) / 2):
            findings["jobs.failing"] = Severity.CRITICAL
        if len(self._in_backoff) >= 3 and self._completed < min(self._in_backoff.values()) - 1:
            findings["jobs.retrying"] = Severity.SERIOUS
        since = seconds(max(oldest, self._fetched))
        return [
            Diagnosis(
                id=name, severity=severity, what=name, seen="", why="", do="", since=since
            ).with_queue(QUEUE)
            for name, severity in findings.items()
        ]


class Watcher:
    """The parts of `run.Watcher` that decide, for one queue."""

    def __init__(self, server):
        self._server = server
        self.state = WatchState("")
        self._tally = QueueEventCounter(
            QueueStatsRecord.create(seconds(START), seconds(START)), EVERY
        )

    def restart(self):
        self.state = formats.decode(formats.encode(self.state), WatchState)
        self._tally = QueueEventCounter(
            formats.decode(formats.encode(self._tally.record), QueueStatsRecord), EVERY
        )

    def _read(self, minute):
        server = self._server
        tally = self._tally
        now = seconds(minute)
        jobs = [job for begin, end, job in server.spans if begin <= minute < end]
        due = {
            job.scheduler.encode(): 1000
            * (now + 60 * (job.period - (minute - job.due) % job.period))
            for job in jobs
        }
        new = [
            Scheduler(job.scheduler.encode(), 0, job.name.encode(), every=60_000 * job.period)
            for job in jobs
            if job.scheduler not in tally.record.schedules
        ]
        tally.update_schedulers(now, due, new, is_all=True)
        if len(events := server.events_until(minute)) > DEFAULT_MAX_EVENTS:
            tally.mark_events_missed(now)
            events = events[-DEFAULT_MAX_EVENTS:]
        tally.count(
            events, {job: server.names[job] for job in tally.find_unnamed_jobs(events)}, room=10_000
        )
        tally.record_errors(
            {job: server.errors[job] for job in tally.find_jobs_with_unread_errors()}
        )
        tally.limited_seconds = server.limited_seconds(minute)

    def round(self, minute):
        """Return the notices of a round."""
        server = self._server
        state = self.state
        now = seconds(minute)
        self._read(minute)
        sample = server.sample(minute)
        has_workers = server.has_workers(minute)
        is_examined = any(
            entry.is_open for entry in state.findings.values()
        ) or sampling.should_always_sample(
            sample, self._tally, QueueExpectation(), now, has_workers=has_workers
        )
        history = RecentQueueHistory() if is_examined else None
        standstill = StuckQueueTimes(limited=server.limited_seconds(minute) or None)
        queues = [
            QueueSamples(
                sample, sample, standstill=standstill, history=history, is_examined=is_examined
            )
        ]
        master = ServerActivity(2.0, {}, {}, clients=[WORKER] if has_workers else [], queues=queues)
        diagnoses = Diagnoses(
            "", server.diagnose(minute) if is_examined else (), (), coverage=SearchCoverage()
        )
        notified = [entry.finding for entry in state.findings.values() if entry.notified_urgency]
        tallies = {str(QUEUE): (self._tally, now)}
        round_ = CheckRound(now, now, diagnoses, [master])
        round_ = rules.apply_alert_rules(
            round_, tallies, notified, expectations=Expectations(), commands=DEFAULT_COMMANDS
        )
        state.findings, notices = tracking.update_tracked_findings(
            state.findings, round_, round_.diagnoses.found, REPEAT
        )
        state.digest.add(round_, round_.unusual, {})
        if state.digest.is_due(now):
            notices += (
                Notice("digest", now, entry) for entry in state.digest.findings(DEFAULT_COMMANDS)
            )
            state.digest = Digest(now)
        return notices


def watch(world, absences, end):
    """Return the notices of a world, each with its minute, and the entries of the next digest."""
    server = Server(world, end)
    watcher = Watcher(server)
    notices = []
    was_away = False
    away = {minute for start, until in absences for minute in range(ceil(start), ceil(until))}
    restarts = {ceil(start) for start, _until in absences}
    edges = [
        event_minute
        for span in (*world.without_workers, *server.spans)
        for event_minute in span[:2]
    ]
    eventful = {int(event_minute) + step for event_minute in edges for step in range(5)}
    for minute in range(START + 1, end):
        was_away |= minute in restarts
        is_open = any(entry.is_open for entry in watcher.state.findings.values())
        is_busy = is_open or server.waiting or minute in eventful or server.has_news(minute)
        if minute not in away and (is_busy or minute % IDLE_MINUTES == 0):
            if was_away:
                watcher.restart()
            was_away = False
            notices += ((minute, notice) for notice in watcher.round(minute))
    return notices, watcher.state.digest.findings(DEFAULT_COMMANDS)
