"""The rules on a queue's history, with made-up events and a made-up clock."""

import random

import pytest

from sturdis import formats
from sturdis.bullmq import expectations
from sturdis.bullmq.events import Event
from sturdis.bullmq.queues import Queue
from sturdis.bullmq.schedulers import Scheduler
from sturdis.commands import PLAIN
from sturdis.doctor.diagnosis import Diagnosis
from sturdis.doctor.facts import QueueSample, QueueSamples
from sturdis.report import Severity
from sturdis.watch import rules
from sturdis.watch.habits import Lives
from sturdis.watch.tally import MAX_NAMES, SPARE_JOBS, Record, Tally

pytestmark = pytest.mark.pure

MINUTE, HOUR, DAY = 60, 3600, 86_400
START = 20_000 * DAY
MAILS = Queue("bull", "mails")


class Story:
    """A queue whose jobs run in order. A finding is told in its second round."""

    def __init__(self, *statements, every=MINUTE, is_new=False):
        self.now, self.every = START, every
        self.tally = Tally(Record.begin(START, START, is_new=is_new), every)
        self.expected = expectations.parse(statements).of(MAILS)
        self.waiting, self.added, self.current, self.told = [], 0, {}, {}

    def event(self, kind, job, **fields):
        encoded = {
            name.encode(): value.encode() for name, value in {"event": kind, **fields}.items()
        }
        event = Event(f"{round(1000 * self.now)}-0", kind, job.encode(), encoded)
        self.tally.count([event], {}, room=10_000)

    def add(self, name="mail", job=None):
        self.added += 1
        self.waiting.append(job or str(self.added))
        self.event("added", self.waiting[-1], name=name)
        self.event("waiting", self.waiting[-1])

    def work(self, end="completed", seconds=0.0):
        job = self.waiting.pop(0)
        self.event("active", job)
        self.now += seconds
        self.event(end, job)

    def run(self, name="mail", end="completed", job=None):
        self.add(name, job)
        self.work(end)

    def schedulers(self, *ids, name=None):
        known = self.tally.record.schedules
        due = {one.encode(): 1000 * (round(self.now) + self.every) for one in ids}
        new = [
            Scheduler(one.encode(), 0, (name or one).encode(), every=1000, has_template=True)
            for one in ids
            if one not in known
        ]
        self.tally.see_schedulers(self.now, due, new, is_all=True)

    def round(self, *of_doctor, after=None):
        """Let time pass, and return the ids of the findings."""
        self.now += self.every if after is None else after
        sample = QueueSample(MAILS, {"waiting": len(self.waiting)}, next_jobs=(*self.waiting[:1],))
        activity = self.activity = self.tally.end_round(sample, self.now)
        queue = QueueSamples(sample, sample, expected=self.expected)
        self.case = rules.Case(
            queue, self.tally.record, activity, self.now, self.every, PLAIN, self.told
        )
        found = [
            Diagnosis(name, Severity.SERIOUS, "", "", "", "", since=self.now) for name in of_doctor
        ]
        current = {finding.id: finding for finding in rules.judge(self.case, found)}
        self.told = {name: finding for name, finding in current.items() if name in self.current}
        self.current = current
        return [*current]

    def steadily(self, rounds, jobs=4):
        """Run jobs at an even pace, and return the ids of all findings meanwhile."""
        ids = set()
        for _round in range(rounds):
            for _job in range(jobs):
                self.now += self.every / jobs
                self.run()
            ids.update(self.round(after=0))
        return ids

    def quietly(self, rounds):
        return {name for _round in range(rounds) for name in self.round()}


def test_nightly_job_alerts_on_third_failure_and_resolves_on_success():
    story = Story()
    ends = ["completed"] * 9 + ["failed", "completed"] + ["failed"] * 3 + ["completed"]
    told = []
    for end in ends:
        story.run("nightly", end)
        story.run("other")
        told.append(bool(story.round(after=DAY)))
    assert told == [False] * 13 + [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.03, 0.1, 0.3])
def test_usual_failure_rate_never_alerts(share):
    story, chance = Story(), random.Random(1)  # noqa: S311
    for number in range(300):
        for _job in range(20):
            story.run(chance.choice("ab"), "failed" if chance.random() < share else "completed")
            story.now += 3
        assert not story.round(after=0) or number < 5


def test_alternating_failures_are_one_incident():
    story, chance = Story(), random.Random(2)  # noqa: S311
    story.steadily(20)
    told = []
    for _round in range(15):
        for _job in range(20):
            story.run("mail", chance.choice(["failed", "completed"]))
        told.append(bool(story.round()))
    assert all(told[1:])


def test_failing_scheduler_supersedes_findings_of_its_queue():
    story = Story()
    story.schedulers("digest", "invoices")
    for run in range(3):
        story.run("invoices", "failed", f"repeat:invoices:{run}")
        story.now += 1
        story.run("digest", job=f"repeat:digest:{run}")
    assert story.round("jobs.failing") == ["jobs.name_failing"]
    assert (
        "scheduler invoices (every 1 s): the last 3 failed"
        in story.current["jobs.name_failing"].seen
    )
    for run in range(3, 6):
        story.run("invoices", job=f"repeat:invoices:{run}")
    assert story.round("jobs.failing") == story.round("jobs.failing") == []
    assert [(one.jobs.completed, one.jobs.failed) for one in story.activity.schedulers] == [
        (3, 0),
        (3, 3),
    ]


def test_an_outage_of_the_whole_queue_is_left_to_doctor():
    story = Story()
    for name in "abc" * 5:
        story.run(name, "failed")
    assert story.round("jobs.failing") == story.round("jobs.failing") == ["jobs.failing"]
    story.run("a")
    assert story.round() == story.round() == []


def test_job_name_that_stops_running_expires():
    story = Story()
    for _job in range(3):
        story.run("old", "failed")
    assert story.round() == ["jobs.name_failing"]
    assert story.round(after=2 * DAY) == []
    assert "jobs.name_failing" in story.case.lapsed


def test_unnamed_successes_may_belong_to_a_failing_name():
    story = Story()
    for job in range(100):
        end = "completed" if job % 20 else "failed"
        event = Event(f"{1000 * (START + job)}-0", end, b"%d" % job, {})
        story.tally.count([event], {event.job: b"mail"} if end == "failed" else {}, room=10)
    assert story.round() == []


def test_names_with_ids_are_capped_and_evict_no_real_name():
    story = Story()
    story.run("digest")
    story.run("digest")
    for number in range(1000, 1300):
        story.run(f"invoice-{number}")
        story.run("".join(chr(97 + int(digit)) for digit in str(number)))
    story.round()
    names = story.activity.names
    assert (names["invoice-*"].completed, names["digest"].completed) == (300, 2)
    assert len(names) <= MAX_NAMES + 1
    assert story.activity.total.completed == 602
    stored = formats.encode(story.tally.record)
    assert formats.decode(stored, Record) == story.tally.record


def test_missing_scheduler_is_reported_until_it_returns():
    story = Story()
    for ids, findings in ((["a"], []), (["a"], []), ([], ["schedulers.gone"]), (["a"], [])):
        story.schedulers(*ids)
        assert story.round() == findings


@pytest.mark.parametrize(
    ("before", "after"), [(["v1"], ["v2"]), ([*"abcdefg"], [*"abcdef"])], ids=["renamed", "tenants"]
)
def test_removed_scheduler_is_fine_if_its_job_is_still_added(before, after):
    story = Story()
    for ids in (before, before, after, after):
        story.schedulers(*ids, name="sync")
        assert story.round() == []


def test_reports_every_stop_of_a_steady_producer():
    story = Story()
    for _time in range(2):
        assert story.steadily(60) == set()
        assert story.quietly(4) == set()
        assert story.quietly(3) == {"producer.stopped"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "hours", [[(4, 20)] * 4, [(10, 14)] * 4 + [(10, 62)], [(120, 48)] * 2],
    ids=["nightly batch", "office hours", "weekends"],
)  # fmt: skip
def test_a_producer_that_has_paused_before_may_pause_again(hours):
    story = Story(every=1200)
    story.quietly(3 * hours[0][1])
    for busy, quiet in hours:
        assert story.steadily(3 * busy) | story.quietly(3 * quiet) == set()


def test_a_new_queue_may_stop_on_its_first_day():
    story = Story(is_new=True)
    assert story.steadily(60) | story.quietly(60) == set()


def test_missed_events_are_not_a_stopped_producer():
    story = Story()
    story.steadily(60)
    story.now += HOUR
    story.tally.miss_events(story.now)
    assert story.round() == []


def drain_a_burst(story, arrivals):
    """Add 300 jobs, of which 20 run in a round; return the rounds with a finding."""
    for _job in range(300):
        story.add()
    told = []
    while story.waiting:
        for _job in range(arrivals):
            story.add()
        for _job in range(min(20, len(story.waiting))):
            story.work()
        if story.round():
            told.append(story.current["queue.backlog"])
    return told


def test_reports_burst_that_delays_jobs_unless_nightly():
    story = Story("mails:runsEvery=2d")
    story.steadily(20)
    told = drain_a_burst(story, arrivals=4)
    assert {finding.what for finding in told} == {"a burst of jobs holds up the others"}
    assert "--expect mails:maxWait=1h" in told[0].do
    story.steadily(20)
    assert drain_a_burst(story, arrivals=4)
    story.quietly(1)
    story.now += DAY
    story.steadily(20)
    assert not drain_a_burst(story, arrivals=4)


@pytest.mark.parametrize(("arrivals", "statements"), [(0, ()), (4, ("mails:maxWait=1h",))])
def test_harmless_burst_is_not_reported(arrivals, statements):
    story = Story(*statements, "mails:runsEvery=1d")
    story.steadily(20)
    assert not drain_a_burst(story, arrivals)


@pytest.mark.parametrize(("usual", "is_late"), [(10, True), (2, False)])
def test_reports_slow_jobs_only_if_others_are_late(usual, is_late):
    story, told = Story(), set()
    for number in range(40):
        end = story.now + MINUTE
        for _job in range(4):
            story.add()
        while story.waiting and story.now < end:
            story.work(seconds=usual * (3 if number >= 20 else 1))
        story.round(after=end - story.now)
        told |= {finding.what for finding in story.current.values()}
    assert told == ({"jobs take longer than usual, and others wait for them"} if is_late else set())


def test_harmless_long_job_is_not_reported():
    assert Story().round("jobs.overlong") == []


def lives_after(generations, *, abandons):
    lives = Lives()
    for number, workers in enumerate(generations):
        now = START + number * MINUTE
        if abandons and number:
            lives.stall(now - 5)
        lives.advance(now, dict.fromkeys(workers, 20), MINUTE, has_fetched=True)
    return lives


@pytest.mark.parametrize(
    ("generations", "abandons", "is_loop"),
    [
        (["a", "b", "c", "d"], True, True),
        (["a", "", "", ""], True, True),
        (["a", "b", "c", "d"], False, False),
        (["abc", "Abc", "ABc", "ABC", "ABC"], True, False),
    ],
    ids=["crashes", "crashes between rounds", "on demand", "killed by a deployment"],
)
def test_crash_loop_needs_short_lived_workers_and_abandoned_jobs(generations, abandons, is_loop):
    assert (lives_after(generations, abandons=abandons).looping_since is not None) == is_loop


def test_crash_loop_hides_its_symptoms_until_a_worker_stays_up():
    story = Story()
    lives = story.tally.record.lives = lives_after("abcd", abandons=True)
    assert story.round("workers.none", "jobs.stalling", "queue.backlog", after=3 * MINUTE) == [
        "workers.crashing"
    ]
    lives.calm_down(story.now + MINUTE, story.now + 1, MINUTE)
    assert lives.looping_since is not None
    lives.calm_down(story.now + 4 * MINUTE, story.now + 1, MINUTE)
    assert story.round("jobs.stalling", after=4 * MINUTE) == []


def test_any_failure_alerts_on_request_until_a_job_completes():
    story = Story("mails:failures=none")
    story.run(end="failed")
    story.run()
    assert story.round() == story.round() == ["jobs.failed"]
    assert story.round() == []
    story.run(end="failed")
    assert story.quietly(5) == {"jobs.failed"} == set(story.current)


def test_reports_missed_required_job_although_others_run():
    story = Story("mails:runsEvery.digest=10m")
    story.tally.record.last_completed["digest"] = 0
    assert story.steadily(10) == set()
    assert story.steadily(1) == {"jobs.absent"}
    story.run("digest")
    assert story.round() == []


def test_only_jobs_of_the_last_round_count_as_settled():
    story = Story()
    story.add()
    story.round()
    story.add()
    story.work()
    story.work()
    story.round()
    assert (story.activity.recent.completed, story.activity.settled) == (2, 1)


def test_findings_list_their_subjects_with_the_newest_first():
    story = Story()
    for ids in (["kpi", "cleanup"], ["kpi", "cleanup"], ["cleanup"], []):
        story.schedulers(*ids)
        story.round()
    for name in ["crm"] * 3 + ["invoice"] * 3:
        story.run(name, "failed")
        story.now += 1
    story.round()
    assert story.current["jobs.name_failing"].subjects == ("job invoice", "job crm")
    assert story.current["schedulers.gone"].subjects == (
        "scheduler cleanup (every 1 s)",
        "scheduler kpi (every 1 s)",
    )


def test_reports_each_missed_required_job():
    story = Story("mails:runsEvery.digest=1m", "mails:runsEvery.report=1m")
    story.round(after=HOUR)
    subjects = [finding.subjects for finding in rules.judge(story.case, [])]
    assert subjects == [("job named digest",), ("job named report",)]


@pytest.mark.parametrize(("gap", "burst"), [(0.7, 5), (0.001, 262)])
def test_burst_requires_jobs_added_together(gap, burst):
    story = Story(every=3)
    for _job in range(262):
        story.now += gap
        story.add()
    story.round(after=10)
    assert story.tally.record.waits.burst == burst


def retry(story, jobs):
    for job in map(str, jobs):
        story.event("waiting", job, prev="failed")
        story.waiting.append(job)
        story.work()


@pytest.mark.parametrize("jobs", [1, 41, SPARE_JOBS + 50])
def test_retried_failures_are_not_reported(jobs):
    story = Story("mails:failures=none")
    for _job in range(jobs):
        story.run(end="failed")
    retry(story, range(1, jobs + 1))
    assert story.round() == []
    assert story.activity.recent.retried == jobs


def test_retry_of_another_job_cancels_no_failure():
    story = Story("mails:failures=none")
    story.run(end="failed")
    story.run(end="failed")
    retry(story, [1, 77, 78])
    assert story.round() == ["jobs.failed"]
    assert "1 job failed" in story.current["jobs.failed"].seen


def outage(story, *ends, name="mail"):
    """Restart the watcher with its record after jobs have ended so, and return when they began."""
    story.tally = Tally(formats.decode(formats.encode(story.tally.record), Record), story.every)
    story.tally.begin_round(story.now + len(ends) + 1)
    began = story.now + 1
    for end in ends:
        story.now += 1
        story.run(name, end)
    return began


def test_failures_during_watch_downtime_are_one_event_each_time():
    story = Story()
    for _time in range(2):
        story.steadily(4)
        began = outage(story, *["failed"] * 11, *["completed"] * 3)
        assert story.round("jobs.failing") == []
        (event,) = story.case.events
        assert event.since == began
        assert "11 jobs failed for good (named mail)" in event.seen
        assert story.round("jobs.failing") == story.case.events == []


def test_failures_that_end_before_the_alert_are_an_event():
    story = Story()
    outage(story, *["failed"] * 11)
    assert (story.round(), story.case.events) == (["jobs.name_failing"], [])
    story.steadily(1)
    assert len(story.case.events) == 1


def test_reported_or_retried_failures_are_not_an_event():
    story = Story()
    outage(story, *["failed"] * 11)
    story.quietly(2)
    story.steadily(1)
    assert story.case.events == []
    outage(story, *["failed"] * 5, *["completed"] * 3)
    retry(story, range(story.added - 7, story.added - 2))
    assert story.round() == story.case.events == []


def test_second_outage_has_its_own_start_time():
    story = Story()
    for _time in range(2):
        story.steadily(4)
        began = outage(story, *["failed"] * 11)
    story.round()
    of_doctor = Diagnosis("jobs.failing", Severity.CRITICAL, "", "", "", "", since=START)
    assert [finding.since for finding in rules.judge(story.case, [of_doctor])] == [began]


@pytest.mark.parametrize(("name", "job_names"), [("crm", ("crm",)), ("crm-1042", ())])
def test_only_a_name_without_an_id_can_select_failed_jobs(name, job_names):
    story = Story()
    for _job in range(3):
        story.run(name, "failed")
    story.round()
    assert story.current["jobs.name_failing"].job_names == job_names


@pytest.mark.parametrize(("name", "has_hint"), [("cleanpu", True), ("cleanup", False)])
def test_misspelled_job_name_gets_a_suggestion(name, has_hint):
    story = Story(f"mails:runsEvery.{name}=20s")
    story.run("cleanup")
    story.round()
    assert ('did you mean "cleanup"?' in story.current["jobs.absent"].do) == has_hint
