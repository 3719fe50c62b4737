"""A queue with made-up events and a made-up clock, under the real rules and tracking."""

from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.facts import (
    ClientConnection,
    QueueSample,
    QueueSamples,
    ServerActivity,
    StuckQueueTimes,
)
from sturdis.health.doctor.history import RecentQueueHistory
from sturdis.health.watch.alerting import rules, tracking
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.stats.event_counts import QueueEventCounter
from sturdis.health.watch.stats.record import QueueStatsRecord
from sturdis.model import formats
from sturdis.model.bullmq import expectations
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.schedulers import Scheduler
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.report import Severity

MINUTE = 60
HOUR = 3600
DAY = 86_400
START = 20_000 * DAY
MAILS = Queue("bull", "mails")

SEVERITIES = {
    "workers.none": Severity.CRITICAL,
    "jobs.failing": Severity.CRITICAL,
    "queue.paused": Severity.MINOR,
    "queue.limited": Severity.MINOR,
}


class Story:
    """A queue whose jobs run in order. `notices` collects its alerts, and `unusual` its digest."""

    def __init__(self, *statements, every=MINUTE):
        self.now = START
        self.every = every
        self.tally = QueueEventCounter(QueueStatsRecord.create(START, START), every)
        self.expected = expectations.parse(statements)
        self.waiting = []
        self.delayed = 0
        self.added = 0
        self.failed = 0
        self.worker_age = HOUR
        self.tracked = {}
        self.notices = []
        self.unusual = {}
        self.errors = {}
        self.limited_seconds = 0
        self.ignored_ids = set()
        self.history = RecentQueueHistory()

    def event(self, kind, job, **fields):
        fields = {name.encode(): text.encode() for name, text in {"event": kind, **fields}.items()}
        event = Event(f"{round(1000 * self.now)}-0", kind, job.encode(), fields)
        self.tally.count([event], {}, room=10_000)
        self.tally.record_errors(
            {job: self.errors[job] for job in self.tally.find_jobs_with_unread_errors()}
        )

    def add(self, name="mail", job=None):
        self.added += 1
        self.waiting.append(job or str(self.added))
        self.event("added", self.waiting[-1], name=name)
        self.event("waiting", self.waiting[-1])

    def add_delayed(self, seconds):
        self.added += 1
        self.delayed += 1
        self.event("added", str(self.added), name="mail")
        self.event("delayed", str(self.added), delay=str(round(1000 * (self.now + seconds))))

    def work(self, end="completed", seconds=0.0, error="timed out"):
        job = self.waiting.pop(0)
        self.event("active", job)
        self.now += seconds
        self.errors[job] = error
        self.event(end, job, failedReason=error)
        self.failed += end == "failed"
        self.delayed += end == "delayed"

    def run(self, name="mail", end="completed", job=None, error="timed out"):
        self.add(name, job)
        self.work(end, error=error)

    def retry(self, jobs):
        for job in map(str, jobs):
            self.event("waiting", job, prev="failed")
            self.waiting.append(job)
            self.failed -= 1
            self.work()

    def schedulers(self, *ids, name=None, period=MINUTE):
        due = {scheduler_id.encode(): 1000 * (round(self.now) + period) for scheduler_id in ids}
        new = [
            Scheduler(
                scheduler_id.encode(),
                0,
                (name or scheduler_id).encode(),
                every=1000 * period,
                has_template=True,
            )
            for scheduler_id in ids
            if scheduler_id not in self.tally.record.schedules
        ]
        self.tally.update_schedulers(self.now, due, new, is_all=True)

    def restart(self):
        self.tally = QueueEventCounter(
            formats.decode(formats.encode(self.tally.record), QueueStatsRecord), self.every
        )

    def round(self, *of_doctor, after=None):
        """Let time pass, and return the kinds and ids of the notices, given doctor's findings."""
        self.now += self.every if after is None else after
        counts = {"waiting": len(self.waiting), "delayed": self.delayed, "failed": self.failed}
        is_paused = "queue.paused" in of_doctor
        sample = QueueSample(
            MAILS,
            counts,
            is_paused=is_paused,
            is_limited=self.limited_seconds > 0,
            next_jobs=(*self.waiting[:1],),
        )
        worker = ClientConnection(
            address="h:1",
            name=MAILS.worker_names[0],
            idle=0,
            command="bzpopmin",
            flags="b",
            library="",
            pending=0,
            age=self.worker_age,
        )
        clients = [] if "workers.none" in of_doctor else [worker]
        standstill = StuckQueueTimes(limited=self.limited_seconds or None)
        queues = [QueueSamples(sample, sample, standstill=standstill, history=self.history)]
        findings = [
            Diagnosis(
                name,
                SEVERITIES.get(name, Severity.SERIOUS),
                *[name] * 4,
                since=START,
            ).with_queue(MAILS)
            for name in of_doctor
        ]
        diagnoses = Diagnoses("", findings, [], coverage=SearchCoverage())
        seen = CheckRound(
            self.now,
            self.now,
            diagnoses,
            [ServerActivity(2.0, {}, {}, clients=clients, queues=queues)],
        )
        notified = [entry.finding for entry in self.tracked.values() if entry.notified_urgency]
        tallies = {str(MAILS): (self.tally, self.now)}
        seen = rules.apply_alert_rules(
            round_=seen,
            tallies=tallies,
            notified=notified,
            expectations=self.expected,
            commands=DEFAULT_COMMANDS,
            is_ignored=lambda finding: finding.id in self.ignored_ids,
        )
        alerts = [finding for finding in seen.diagnoses.found if finding.id not in self.ignored_ids]
        self.tracked, notices = tracking.update_tracked_findings(self.tracked, seen, alerts, 1e9)
        self.activity = seen.activity[str(MAILS)]
        self.notices += notices
        self.unusual |= {finding.id: finding for finding in seen.unusual}
        return [(notice.kind, notice.finding.id) for notice in notices]

    def steadily(self, rounds, jobs=4, end_of=lambda: "completed", error="timed out"):
        """Run jobs at an even pace, and return the notices meanwhile."""
        notices = []
        for _round in range(rounds):
            for _job in range(jobs):
                self.now += self.every / jobs
                self.run(end=end_of(), error=error)
            notices += self.round(after=0)
        return notices

    def quietly(self, rounds, *of_doctor):
        return [notice for _round in range(rounds) for notice in self.round(*of_doctor)]
