"""What becomes of the jobs of a queue under deployments and incidents: a stand-in for BullMQ."""

import heapq
from collections import Counter
from dataclasses import dataclass
from random import Random

from tests.health.watch.weeks.applications import APPLICATIONS
from tests.health.watch.weeks.traffic import (
    DAY,
    HOUR,
    START,
    USUAL_ERRORS,
    WEEK,
    Traffic,
    office_hours,
)

FAILING = {"20% fail": 0.2, "30% fail": 0.3, "all fail": 1, "name fails": 1, "rare job fails": 1}
SLOWING = ("jobs slower", "workers slower")
ANYWHERE = ["20% fail", "30% fail", "all fail", "workers gone", "producer gone", *SLOWING]

BUG = "TypeError: cannot read properties of undefined"

BACKOFF = 0.5
"""Minutes before the second attempt. It doubles with each further one."""


@dataclass
class Incident:
    kind: str
    start: float
    end: float
    name: str = ""
    """The only job name that it hits, if any."""
    error: str = ""
    harmed: int = 0
    """Jobs that failed for good, were never added, or waited 5 minutes more."""


def plan_incidents(make, jobs):
    """Yield an incident for each week. It begins in a minute with jobs, and lasts 2 to 6 hours."""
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
                yield Incident(kind, run.due - 1, run.due + 2 * HOUR, name, error)
        elif candidates:
            kind = random.choice(ANYWHERE + ["name fails"] * 4 * (len(names) > 1))
            name = random.choice(names[1:]) if kind == "name fails" else ""
            at = random.choice(
                sorted({int(job.due) for job in candidates if name in ("", job.name)})
            )
            yield Incident(kind, at, at + random.randint(2 * HOUR, 6 * HOUR), name, error)


class World:
    """The events of a queue whose jobs run first in, first out, as (time, kind, job, detail)."""

    def __init__(self, concurrency, jobs, deployments, incidents=()):
        self.jobs, self.incidents, self.events = jobs, incidents, []
        self._concurrency, self._random = concurrency, Random(len(jobs))  # noqa: S311  no secret
        gone = [(each.start, each.end) for each in incidents if each.kind == "workers gone"]
        self.without_workers = sorted(deployments + gone)
        self._slowdowns = {each.start: self._slowdown(each) for each in incidents}
        self._errors, ready = {}, []
        for number, job in enumerate(jobs):
            hit = self._incident_at(job.due, job.name)
            if hit and hit.kind in ("producer gone", "rare job missed"):
                hit.harmed += 1
            else:
                self.events.append((job.due, "added", number, job.name))
                ready.append((job.due, number, 1))
        free = [0.0] * concurrency
        while ready:
            due, number, attempt = heapq.heappop(ready)
            started = self._workers_back(max(due + 1 / 30_000, heapq.heappop(free)))
            ended, is_free = self._run(number, attempt, due, started)
            heapq.heappush(free, is_free)
            if self.events[-1][1] == "delayed":
                heapq.heappush(ready, (ended + BACKOFF * 2 ** (attempt - 1), number, attempt + 1))
        self.events.sort(key=lambda event: event[0])

    def _slowdown(self, incident):
        """Return the factor that leaves the workers half of the throughput that they need."""
        needed = sum(
            job.seconds / 60 for job in self.jobs if incident.start <= job.due < incident.end
        )
        return 2 * self._concurrency * (incident.end - incident.start) / needed

    def _run(self, number, attempt, due, started):
        """Add the events of an attempt; return when it ends, and when its worker is free."""
        job = self.jobs[number]
        hit = self._incident_at(due, job.name)
        if hit and hit.kind in ("workers gone", *SLOWING) and attempt == 1:
            hit.harmed += started - due > 5
        minutes = busy = job.seconds / 60
        hit, error = self._incident_at(started, job.name), job.error
        if hit and hit.kind in SLOWING:
            busy = min(minutes * self._slowdowns[hit.start], hit.end - started + minutes)
            minutes = busy if hit.kind == "jobs slower" else minutes
        elif hit and self._errors.setdefault(
            number, self._random.random() < FAILING.get(hit.kind, 0)
        ):
            error = hit.error
            hit.harmed += attempt == job.attempts
        end = "failed" if error else "completed"
        if attempt < job.attempts and (error or (job.is_flaky and attempt == 1)):
            end = "delayed"
        self.events += [(due, "waiting", number, attempt), (started, "active", number, "")]
        self.events.append((started + minutes, end, number, error))
        return started + minutes, started + busy

    def _incident_at(self, at, name):
        for incident in self.incidents:
            if incident.start <= at < incident.end and incident.name in ("", name):
                return incident
        return None

    def _workers_back(self, at):
        for start, end in self.without_workers:
            if start <= at < end:
                at = end
        return at

    def schedulers(self, end):
        """Return the times between which each scheduler exists, with one of its jobs."""
        first = {job.scheduler: job for job in reversed(self.jobs) if job.scheduler}
        last = {job.scheduler: job for job in self.jobs if job.scheduler}
        spans = []
        for name, job in first.items():
            begin, until = job.due - job.period, min(end, last[name].due + job.period - 1)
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
        (at, at + make.random.uniform(0.2, 2)) for at in make.arrivals(office_hours(1 / 400))
    ]
    # The watcher is restarted with every other deployment, and away for longer once a week.
    absences = deployments[::2] + [(at, at + make.random.uniform(5, 180)) for at in make.moments(1)]
    for name, (concurrency, *lists) in APPLICATIONS[application](make).items():
        jobs = sorted(job for jobs in lists for job in jobs)
        setting = concurrency, jobs, deployments
        yield name, World(*setting), World(*setting, [*plan_incidents(make, jobs)]), absences
