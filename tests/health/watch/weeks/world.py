"""Simulate a BullMQ queue during deployments and incidents."""

import heapq
from bisect import bisect_right
from collections import Counter
from dataclasses import dataclass
from random import Random

from sturdis.health.watch.notices import FAILING_SYMPTOM, WAITING_SYMPTOM
from tests.health.watch.weeks.applications import APPLICATIONS, LIMITERS, OVERLAPPING
from tests.health.watch.weeks.traffic import (
    DAY,
    HOUR,
    START,
    USUAL_ERRORS,
    WEEK,
    Traffic,
    office_hours,
)

OF_ONE_NAME = ("name fails", "name in backoff")
FAILING = {
    "20% fail": 0.2,
    "30% fail": 0.3,
    "failures creep": 0.6,
    **dict.fromkeys(("all fail", "rare job fails", *OF_ONE_NAME), 1),
}
LONGER_RUNS = ("jobs slower", "durations creep")
SLOWING = (*LONGER_RUNS, "workers slower", "waits creep")
STOPPING = ("workers gone", "rate limited")
GRADUAL = ("failures creep", "durations creep", "waits creep")
ANYWHERE = [
    *("20% fail", "30% fail", "all fail", "failures creep", "producer gone", "delayed pile up"),
    *STOPPING,
    *SLOWING,
]

BUG = "TypeError: cannot read properties of undefined"


@dataclass
class Incident:
    kind: str
    start: float
    end: float
    name: str = ""
    """The only job name that it hits, if any."""
    error: str = ""
    harmed: int = 0
    """Jobs that failed after all attempts, were never added, or waited 5 minutes more."""
    symptom: str = ""
    """If it overlaps another incident, only alerts with this symptom count for it."""

    def strength(self, at, first, last):
        """Return `last`, or for a gradual incident a value that grows to it exponentially."""
        if self.kind not in GRADUAL:
            return last
        return first * (last / first) ** ((at - self.start) / (self.end - self.start))


def plan_incidents(make, jobs):
    """Yield an incident for each week. It lasts 2 to 6 hours, or up to 4 days if it is gradual.

    A sudden incident begins in a minute with jobs, and a gradual one is at its worst after one.
    """
    random = make.random
    for week in range(START, make.end, WEEK):
        candidates = [job for job in jobs if week + 2 * HOUR < job.due < week + 6 * DAY]
        names = [name for name, _jobs in Counter(job.name for job in candidates).most_common()]
        # Half of the incidents have an error that the healthy weeks have too.
        error = random.choice([BUG, USUAL_ERRORS[0]])
        if rare := [job for job in candidates if job.period >= DAY and job.scheduler == job.name]:
            name = random.choice(sorted({job.name for job in rare}))
            run = random.choice([job for job in rare if job.name == name])
            kind = random.choice(["rare job fails", "rare job fails", "rare job missed"])
            if not run.error:  # otherwise it fails in the healthy weeks too
                yield Incident(
                    kind=kind, start=run.due - 1, end=run.due + 2 * HOUR, name=name, error=error
                )
        elif candidates:
            kind = random.choice(ANYWHERE + ([*OF_ONE_NAME] * 3 if len(names) > 1 else []))
            name = random.choice(names[1:]) if kind in OF_ONE_NAME else ""
            minute = random.choice(
                sorted({int(job.due) for job in candidates if name in ("", job.name)})
            )
            end = minute + random.randint(2 * HOUR, 6 * HOUR)
            if kind in GRADUAL:
                minute = max(week + 2 * HOUR, minute - random.randint(0, 4 * DAY))
            yield Incident(kind=kind, start=minute, end=end, name=name, error=error)


def plan_overlapping_incidents(make, jobs):
    """Yield two unrelated incidents for each week. The second lies within the first."""
    name, _jobs = Counter(job.name for job in jobs).most_common()[-1]
    for week in range(START, make.end, WEEK):
        start = week + make.random.randint(DAY, 5 * DAY)
        kind = make.random.choice(["workers slower", "jobs slower", "workers gone"])
        yield Incident("name fails", start, start + 8 * HOUR, name, BUG, symptom=FAILING_SYMPTOM)
        yield Incident(kind, start + 3 * HOUR, start + 5 * HOUR, symptom=WAITING_SYMPTOM)


class World:
    """The events of a queue, as (time, kind, job, detail)."""

    def __init__(self, concurrency, jobs, deployments, incidents=(), limiter=None, *, healthy=None):
        self.jobs = jobs
        self.incidents = incidents
        self.events = []
        self._concurrency = concurrency
        self._random = Random(len(jobs))  # noqa: S311  no secret
        gone = [
            (incident.start, incident.end)
            for incident in incidents
            if incident.kind == "workers gone"
        ]
        self.without_workers = sorted(deployments + gone)
        self._limited = [
            (incident.start, incident.end)
            for incident in incidents
            if incident.kind == "rate limited"
        ]
        self._stops = sorted(self.without_workers + self._limited)
        self._limiter = limiter
        self._window_end = 0
        self._in_window = 0
        self._slowdowns = {incident.start: self._slowdown(incident) for incident in incidents}
        self._errors = {}
        ready = []
        self.waits = {}
        self._healthy = healthy
        for number, job in enumerate(jobs):
            hit = self._incident_at(job.due, job.name)
            if hit and hit.kind in ("producer gone", "rare job missed"):
                hit.harmed += 1
                continue
            self.events.append((job.due, "added", number, job.name))
            delay = job.delay
            if hit and hit.kind == "delayed pile up":
                hit.harmed += 1
                delay += 8 * HOUR
            if delay:
                self.events.append((job.due, "delayed", number, (job.due + delay, "")))
            heapq.heappush(ready, (job.due + delay, number, 0 if job.pause else 1))
        free = [0.0] * concurrency
        waiting = []
        started = 0
        while ready or waiting:
            earliest = started if waiting else ready[0][0] + 1 / 30_000
            started = self._reserve_start_time(max(earliest, heapq.heappop(free)))
            while ready and ready[0][0] + 1 / 30_000 <= started:
                due, number, attempt = heapq.heappop(ready)
                heapq.heappush(waiting, (jobs[number].rank(due), due, number, attempt))
            _rank, due, number, attempt = heapq.heappop(waiting)
            is_free, next_attempt = self._run(number, attempt, due, started)
            heapq.heappush(free, is_free)
            if next_attempt:
                heapq.heappush(ready, (next_attempt, number, attempt + 1))
        self.events.sort(key=lambda event: event[0])
        self._limited.sort()

    def _slowdown(self, incident):
        """Return the factor that leaves the workers half of the throughput that they need."""
        needed = sum(
            job.seconds / 60 for job in self.jobs if incident.start <= job.due < incident.end
        )
        return 2 * self._concurrency * (incident.end - incident.start) / needed

    def _run(self, number, attempt, due, started):
        """Add the events of an attempt; return when its worker is free and the next is due."""
        job = self.jobs[number]
        self.events += [(due, "waiting", number, attempt), (started, "active", number, "")]
        hit = self._incident_at(due, job.name)
        if number not in self.waits:
            self.waits[number] = started - due
            if hit and hit.kind in (*STOPPING, *SLOWING):
                hit.harmed += self.waits[number] - self._healthy.waits[number] > 5
        if attempt == 0:
            self.events.append((started, "delayed", number, (started + job.pause, "")))
            return started, started + job.pause
        minutes = busy = job.seconds / 60
        hit = self._incident_at(started, job.name)
        error = job.error
        if hit and hit.kind in SLOWING:
            factor = hit.strength(started, 1, self._slowdowns[hit.start])
            busy = min(minutes * factor, hit.end - started + minutes)
            minutes = busy if hit.kind in LONGER_RUNS else minutes
        elif hit and hit.kind == "name in backoff":
            error = hit.error
            job = job._replace(attempts=10, backoff=HOUR)
            hit.harmed += attempt == 1
        elif hit and hit.kind in FAILING:
            share = hit.strength(started, 0.005, FAILING[hit.kind])
            if self._errors.setdefault(number, self._random.random() < share):
                error = hit.error
                hit.harmed += attempt == job.attempts
        ended = started + minutes
        if attempt < job.attempts and (error or (job.is_flaky and attempt == 1)):
            next_attempt = ended + job.backoff * 2 ** (attempt - 1)
            self.events.append((ended, "delayed", number, (next_attempt, error or USUAL_ERRORS[0])))
            return started + busy, next_attempt
        self.events.append((ended, "failed" if error else "completed", number, error))
        return started + busy, None

    def _incident_at(self, at, name):
        for incident in self.incidents:
            if incident.start <= at < incident.end and incident.name in ("", name):
                return incident
        return None

    def _reserve_start_time(self, at):
        """Return when a job can start, and count it against the rate limit."""
        limiter = self._limiter
        if limiter and self._in_window >= limiter.jobs:
            at = max(at, self._window_end)
        elif limiter:
            at = max(at, self._window_end - limiter.minutes)
        for start, end in self._stops:
            if start <= at < end:
                at = end
        if limiter:
            if at >= self._window_end:
                self._window_end = at + limiter.minutes
                self._in_window = 0
            self._in_window += 1
            if self._in_window == limiter.jobs:
                self._limited.append((at, self._window_end))
        return at

    def limited_for(self, at):
        """Return the minutes until the rate limit expires; 0 if there is none."""
        begun = bisect_right(self._limited, (at, at))
        return max(0, self._limited[begun - 1][1] - at) if begun else 0

    def schedulers(self, end):
        """Return the times between which each scheduler exists, with one of its jobs."""
        first = {job.scheduler: job for job in reversed(self.jobs) if job.scheduler}
        last = {job.scheduler: job for job in self.jobs if job.scheduler}
        spans = []
        for name, job in first.items():
            begin = job.due - job.period
            until = min(end, last[name].due + job.period - 1)
            for lost in self.incidents:
                if lost.kind == "rare job missed" and lost.name == name:
                    spans.append((begin, lost.start, job))
                    begin = lost.end
            spans.append((begin, until if until < end - 1 else end + 1, job))
        return spans


def generate(application, seed, weeks):
    """Yield each queue's name, its healthy and its troubled world, and the watcher's absences."""
    make = Traffic(Random(f"{application} {seed}"), weeks)  # noqa: S311  no secret
    deployments = [
        (minute, minute + make.random.uniform(0.2, 2))
        for minute in make.arrivals(office_hours(1 / 400))
    ]
    # The watcher is restarted with every other deployment, and away for longer once a week.
    absences = deployments[::2] + [
        (minute, minute + make.random.uniform(5, 180)) for minute in make.moments(1)
    ]
    for name, (concurrency, *lists) in APPLICATIONS[application](make).items():
        jobs = sorted(job for jobs in lists for job in jobs)
        setting = concurrency, jobs, deployments
        healthy = World(*setting, (), LIMITERS.get(name))
        plan = plan_overlapping_incidents if name in OVERLAPPING else plan_incidents
        troubled = World(*setting, [*plan(make, jobs)], LIMITERS.get(name), healthy=healthy)
        yield name, healthy, troubled, absences
