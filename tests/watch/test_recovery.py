"""The end of findings whose cure doctor's report does not show."""

import pytest

from sturdis.bullmq.coverage import Coverage
from sturdis.bullmq.queues import Queue
from sturdis.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.doctor.facts import Client, QueueSample, QueueSamples, ServerActivity
from sturdis.doctor.history import Event, History, Job
from sturdis.report import Severity
from sturdis.watch.recovery import is_past, recovery
from sturdis.watch.rounds import Round
from sturdis.watch.tracking import advance

pytestmark = pytest.mark.pure

MAILS = Queue("bull", "mails")

BAD = {
    "jobs.aborted": lambda age: {"failed": [Job("bad", finished=age, error="Promise timed out")]},
    "jobs.failing": lambda age: {"failed": [Job("bad", finished=age)]},
    "jobs.stalling": lambda age: {"waiting": [Job("bad", started=age, stalls=1)]},
    "jobs.moved": lambda age: {"failed": [Job("bad", started=age, error="Missing lock for job 1")]},
    "clients.clock": lambda age: {"failed": [Job("bad", added=-3600, started=age)]},
}


def completed(*ages):
    return [Job(str(age), added=age, started=age, finished=age) for age in ages]


@pytest.mark.parametrize("finding", BAD)
def test_recovery_requires_enough_newer_jobs(finding):
    def after(*ages):
        return recovery(finding, History(completed=completed(*ages), **BAD[finding](50)))

    assert after(1, 2, 3, 4).seconds == 50
    assert not after()
    assert not after(1, 2, 60, 61, 62, 63)
    assert not recovery(finding, History(completed=completed(1, 2, 3, 4)))


@pytest.mark.parametrize("finding", BAD)
def test_past_problem_is_sent_only_if_recent_and_during_the_watch(finding):
    def history(age, *completions):
        return History(completed=completed(*completions), **BAD[finding](age))

    assert is_past(finding, history(480, 1, 2, 3, 4), watched=3600, every=30)
    assert is_past(finding, history(50, 1, 2, 3, 4), watched=30, every=30)
    assert not is_past(finding, history(50, 1, 2, 3, 4), watched=3600, every=30)
    assert not is_past(finding, history(480), watched=30, every=30)


def test_completion_after_a_stall_is_not_recovery():
    kinds = ((9, "stalled"), (5, "completed"))
    events = [Event(age, kind, job) for age, kind in kinds for job in "abcd"]
    assert not recovery("jobs.stalling", History(events))


def test_a_clock_that_is_still_ahead_has_not_recovered():
    history = History(completed=completed(1, 2, 3, 4), checked=-3600, **BAD["clients.clock"](50))
    assert not recovery("clients.clock", history)


def test_rare_problem_needs_a_longer_recovery():
    def after(good):
        kinds = ["stalled", *["completed"] * 20, "stalled", *["completed"] * good]
        events = [Event(100 - n, kind, str(n)) for n, kind in enumerate(kinds)]
        return recovery("jobs.stalling", History(events))

    assert not after(20)
    assert after(40)


def told(pattern):
    """Return kinds by round, while doctor reports. s: a stall; c: completions; b: both; -: away."""
    finding = Diagnosis("jobs.stalling", Severity.SERIOUS, "stall", "", "", "").about(MAILS)
    sample = QueueSample(MAILS)
    tracked, kinds, past = {}, {}, []
    for number, sign in enumerate(pattern, 1):
        now = 60.0 * number
        past += [(now - 30, "stalled")] * (sign in "sb")
        past += [(now - 20, "completed")] * 4 * (sign in "cb")
        events = [Event(now - at, kind, str(n)) for n, (at, kind) in enumerate(past)]
        queue = QueueSamples(sample, sample, history=History(events))
        masters = [] if sign == "-" else [ServerActivity(2.0, {}, {}, queues=(queue,))]
        found = [finding] if masters else []
        seen = Round(now, now, Diagnoses("", found, []), masters)
        tracked, notices = advance(tracked, seen, found, 1e9)
        kinds.update((number, one.kind) for one in notices)
    return kinds


@pytest.mark.parametrize(
    ("pattern", "kinds"),
    [
        ("s.......", {2: "problem"}),
        ("s..c....", {2: "problem", 5: "resolved"}),
        ("bccc", {2: "problem", 4: "resolved"}),
        ("bbbbbbbb", {2: "problem"}),
        ("s.c.b.", {2: "problem", 4: "resolved", 6: "problem"}),
        ("s.c." + "." * 70 + "--...", {2: "problem", 4: "resolved"}),
    ],
)
def test_old_evidence_does_not_hold_or_reopen_a_finding(pattern, kinds):
    assert told(pattern) == kinds


def ends(name, rounds, *, events=1):
    """Return the first words of the ends of a finding, after two rounds with it."""
    finding = Diagnosis(name, Severity.CRITICAL, "stuck", "", "", "").about(MAILS)
    worker = Client("127.0.0.1:1", MAILS.worker_names[0], 0, "bzpopmin", "b", "", 0)
    tracked, found = {}, []
    for number, words in enumerate(map(str.split, ("found", "found", *rounds)), 1):
        counts = {"waiting": 5 * ("waiting" in words)}
        sample = QueueSample(MAILS, counts=counts, is_paused="paused" in words, events=events)
        history = History([Event(1, kind) for kind in ("active", "completed") if kind in words])
        queue = QueueSamples(sample, sample, history=history)
        master = ServerActivity(2.0, {}, {}, clients=[worker] * ("worker" in words), queues=[queue])
        now = [finding] * ("found" in words)
        result = Diagnoses("", now, [], coverage=Coverage())
        tracked, notices = advance(
            tracked, Round(60.0 * number, 60.0 * number, result, [master]), now, 1e9
        )
        found += [one.ending for one in notices if one.kind == "resolved"]
    return found


RESOLVED, DOUBTFUL = ["Resolved"], ["Ended, perhaps without a cure"]


@pytest.mark.parametrize(
    ("name", "rounds", "told"),
    [
        ("workers.none", ["", ""], DOUBTFUL),
        ("workers.none", ["waiting"] * 5, []),
        ("workers.none", ["worker", "worker"], RESOLVED),
        ("workers.none", ["active waiting", "waiting"], RESOLVED),
        ("workers.idle", ["worker waiting"] * 5, []),
        ("workers.prefix", ["worker", "worker"], DOUBTFUL),
        ("jobs.failing", ["worker", "worker"], DOUBTFUL),
        ("jobs.failing", ["active waiting"] * 5, []),
        ("jobs.failing", ["completed", ""], RESOLVED),
        ("queue.paused", ["", ""], RESOLVED),
        ("schedulers.dead", ["", ""], RESOLVED),
    ],
)
def test_resolution_requires_a_working_queue(name, rounds, told):
    assert ends(name, rounds) == told


def test_idle_bull_worker_on_an_empty_queue_counts_as_recovery():
    assert ends("workers.idle", ["worker", "worker"], events=0) == RESOLVED
    assert ends("jobs.failing", ["worker", "worker"], events=0) == DOUBTFUL


def test_resolution_mentions_open_problem_with_the_same_id():
    behind = Diagnosis("archive", Severity.SERIOUS, "the backup is not current", "", "", "")
    lost = Diagnosis("archive", Severity.SERIOUS, "the server has lost data", "", "", "", now=True)
    tracked, ends = {}, []
    for at, findings in enumerate([[behind, lost]] * 2 + [[lost]] * 2 + [[]] * 2):
        diagnoses = Diagnoses("server", findings, [], coverage=Coverage())
        seen = Round(at, at, diagnoses, [ServerActivity(2.0, {}, {})])
        tracked, notices = advance(tracked, seen, findings, 1e9)
        ends += [notice for notice in notices if notice.kind == "resolved"]
    first, last = ends
    assert first.ending == "Over, but another problem is open"
    assert first.note == "Still open: the server has lost data."
    assert "Still open" not in last.note
