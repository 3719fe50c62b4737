"""Tests for the rules that trace problems to connections, library versions or load."""

import re

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import KeyCheck, Load, SlowCommand, Standstill
from sturdis.health.doctor.history import Event, History, Job
from sturdis.health.doctor.rules import connections, memory
from sturdis.model.bullmq import bullmq_versions
from sturdis.model.bullmq.problems import Kind, Problem
from sturdis.model.bullmq.queues import MemoryShare, Queue
from sturdis.model.report import Severity
from tests.support.live_facts import (
    CALM,
    IDLE,
    MAILS,
    NAME,
    WORKER,
    client,
    full,
    ids,
    notes,
    only,
    queue,
    risen,
    sight,
)  # fmt: skip

pytestmark = pytest.mark.pure

SCRIPTS = client(command="evalsha", age=900)
EMPTY = replace(IDLE, counts={"completed": 5}, next_jobs=())


@pytest.mark.parametrize(("ages", "count"), [([900], 1), ([900, 4], 0), ([], 0)])
def test_a_worker_that_starts_opens_both_its_connections(ages, count):
    clients = [replace(WORKER, age=3), *(replace(SCRIPTS, age=age) for age in ages)]
    assert len(connections.reopened_readers(clients)) == count


@pytest.mark.parametrize(
    ("waited", "worked", "may_settle"),
    [(2, 30, True), (60, 3, True), (60, 30, False), (2, 9000, False)],
)
def test_a_queue_is_sampled_again_if_its_workers_may_be_restarting(waited, worked, may_settle):
    history = History([Event(worked, "completed", "1")])
    (samples,) = queue(IDLE, history=history, standstill=Standstill(waited))
    assert samples.needs_another_sample == may_settle


def test_a_burst_that_has_ended_is_no_growing_backlog():
    events = [Event(n / 100, "waiting", str(n)) for n in range(200, 900)]
    events += [Event(n, "active", f"old-{n}") for n in range(9)]
    history = History(sorted(events, key=lambda event: -event.age), waiting=[Job("7", added=9)])
    before = replace(CALM, counts={"waiting": 700, "active": 1})
    for waiting, names in ((698, []), (800, ["queue.backlog"])):
        after = replace(before, counts={"waiting": waiting, "active": 1}, next_jobs=("8",))
        samples = queue(before, after, history=history, seconds=2)
        assert ids(sight(queues=samples, clients=[WORKER])) == names


PROMOTED = risen(master_replid2="bfe2", cmdstat_replicaof="calls=1", uptime_in_seconds="9000")
READER = replace(WORKER, flags="N", idle=4)


@pytest.mark.parametrize(
    ("worked", "live", "mark", "name"),
    [
        (50, PROMOTED, None, "workers.replica"),
        (20, PROMOTED, None, "workers.idle"),
        (50, PROMOTED, 9, "workers.idle"),
        (50, risen(master_replid2="bfe2", uptime_in_seconds="45"), None, "workers.idle"),
    ],
    ids=["failover", "served since", "commands arrive", "restart"],
)
def test_the_former_master_is_only_blamed_after_a_failover(worked, live, mark, name):
    history = History([Event(worked, "completed", "1")])
    samples = queue(IDLE, history=history, standstill=Standstill(30, checked=mark))
    assert ids(sight(queues=samples, clients=[READER, client(flags="S", age=40)], **live)) == [name]


@pytest.mark.parametrize(("checked", "is_silent"), [(None, True), (5, False)])
def test_worker_running_stall_checks_is_not_disconnected(checked, is_silent):
    samples = queue(IDLE, history=History(checked=checked))
    assert (
        "NAT" in only(sight(queues=samples, clients=[replace(READER, idle=35)])).why
    ) == is_silent


@pytest.mark.parametrize(("writers", "added", "count"), [(1, 60, 1), (2, 60, 0), (1, 3, 0)])
def test_workers_without_any_producer_are_a_note(writers, added, count):
    samples = queue(EMPTY, history=History([Event(added, "added", "5")]))
    facts = sight(queues=samples, clients=[WORKER, *[SCRIPTS] * writers])
    assert (ids(facts), sum("no separate producer" in note for note in notes(facts))) == ([], count)


@pytest.mark.parametrize(
    ("durations", "workers", "count"),
    [((0.001, 0.9), 2, 1), ((0.001, 0.9), 1, 0), ((0.001, 0.05, 0.9), 2, 0)],
)
def test_jobs_that_one_worker_completes_at_once_are_a_note(durations, workers, count):
    jobs = [
        Job(str(n), "mail", started=9 + took, finished=9) for n, took in enumerate(durations * 4)
    ]
    facts = sight(queues=queue(CALM, history=History(completed=jobs)), clients=[WORKER] * workers)
    assert sum("empty or outdated processor" in note for note in notes(facts)) == count


def test_names_the_only_failing_worker():
    good, bad = ([Job(f"{by}{n}", finished=9, worker=by) for n in range(9)] for by in "ab")
    history = History(completed=good, failed=bad[:3])
    samples = queue(replace(CALM, counter=900), history=history)
    assert "worker b failed 3" in " ".join(notes(sight(queues=samples, clients=[WORKER])))


def with_problem(kind, release, history=None, **more):
    samples = queue(replace(CALM, release=release, **more), history=history)
    check = KeyCheck([Problem(kind, MAILS, 1, ("1",))])
    return only(sight(queues=samples, clients=[WORKER], check=check))


FAILS_PARENT = History(failed=[Job("2", options=frozenset({"fpof"}))])


@pytest.mark.parametrize(
    ("kind", "release", "history", "reference"),
    [
        (Kind.SCHEDULER_STRAY, "5.34.5", None, "bullmq#2991"),
        (Kind.SCHEDULER_STRAY, "5.53.1", None, ""),
        (Kind.SCHEDULER_DUPLICATE, "5.34.5", None, ""),
        (Kind.FINISHED_ORPHAN, "5.67.0", None, "bullmq#3853"),
        (Kind.FINISHED_ORPHAN, "5.66.5", None, ""),
        (Kind.CHILD_FAILED, "5.40.2", FAILS_PARENT, "bullmq#3098"),
        (Kind.CHILD_FAILED, "5.40.2", History(failed=[Job("2")]), ""),
    ],
)
def test_a_defect_is_named_if_release_and_symptom_fit(kind, release, history, reference):
    finding = with_problem(kind, release, history)
    assert reference in finding.why
    assert ("Known bug" in finding.why) == ("Upgrade BullMQ to" in finding.do) == bool(reference)


def test_bull_defect_is_not_blamed_without_a_known_release():
    finding = with_problem(Kind.SCHEDULER_STRAY, "", has_settings=False)
    assert not re.search(r"(?i)bug|upgrade|\d\.\d+\.\d", finding.why + finding.do)


@pytest.mark.parametrize("defect", bullmq_versions.OF_BULLMQ, ids=lambda defect: defect.reference)
def test_the_advised_release_has_no_defect_with_that_symptom(defect):
    assert defect in bullmq_versions.with_symptom(".".join(map(str, defect.first)), defect.symptom)
    assert bullmq_versions.with_symptom(defect.better, defect.symptom) == ()


def loaded(cpu, slow=(), **calls):
    """A server that used a share of a core for 2 s, with (calls, microseconds) by command."""
    stats = {f"cmdstat_{name}": f"calls={n},usec={usec}" for name, (n, usec) in calls.items()}
    before = {"used_cpu_user": "1.0", "used_cpu_sys": "1.0"}
    load = Load(2.0, before, before | {"used_cpu_user": str(1 + 2 * cpu)} | stats, slow)
    long = replace(CALM, queue=Queue("bull", "imports"), counts={"waiting": 90_000}, active=None)
    queues = (
        *queue(CALM, replace(CALM, counter=909)),
        *queue(long, replace(long, next_jobs=("8",))),
    )
    return sight(queues=queues, clients=[replace(WORKER, idle=0), client()], load=load)


def test_a_costly_command_names_its_feature_and_the_longest_queue():
    finding = only(loaded(0.9, linsert=(300, 1_500_000), evalsha=(300, 1_700_000)))
    assert (finding.id, finding.queue, "priority" in finding.why) == (
        "load.costly",
        "imports",
        True,
    )
    assert "probably" in finding.seen


def test_slowlog_identifies_the_queue():
    slow = [SlowCommand(age=1, seconds=0.02, command="lrem", key="bull:mails:wait", host="")]
    finding = only(loaded(0.9, slow, lrem=(80, 1_600_000)))
    assert (finding.queue, "probably" in finding.seen) == ("mails", False)


def test_commands_delayed_by_a_busy_host_are_not_load():
    facts = loaded(0.05, lrem=(80, 1_600_000))
    assert (ids(facts), notes(facts)) == ([], ())


def test_high_job_volume_is_a_note_on_its_queue():
    facts = loaded(0.6, incr=(900, 900), lrem=(900, 900), rpoplpush=(900, 900))
    assert ids(facts) == []
    assert "100% of the new jobs were added to bull:mails" in notes(facts)[0]


def test_reports_polling_that_finds_no_job():
    finding = only(loaded(0.3, bzpopmin=(1500, 9000), rpoplpush=(1500, 900)))
    assert (finding.id, finding.queue, "drainDelay" in finding.do) == (
        "load.polling",
        "mails",
        True,
    )


def test_idle_workers_with_a_tiny_drain_delay_are_a_note():
    facts = loaded(0.01, bzpopmin=(20, 90), evalsha=(20, 900), zrangebyscore=(200, 90))
    assert ids(facts) == []
    assert "10,400,000 commands per day. The workers of bull:mails poll 10 times" in notes(facts)[0]


def test_memory_advice_includes_prevention():
    assert "removeOnComplete: {count: 1000}" in full().do
    assert "removeOnFail: {count: 90}" in full().do
    assert "streams: {events: {maxLen: 1000}}" in full().do


def test_after_a_flush_the_schedulers_have_to_be_added_again():
    finding = only(sight(flushes={"flushdb": 1}, queues=queue(CALM), clients=[client(NAME)]))
    assert "Restart the application that adds your job schedulers" in finding.do


def test_bull_producer_needs_only_one_connection():
    history = History(completed=[Job("5", added=60)])
    samples = queue(replace(EMPTY, has_settings=False), history=history)
    assert notes(sight(queues=samples, clients=[WORKER, SCRIPTS])) == ()


@pytest.mark.parametrize(
    ("errors", "is_named"), [({}, False), ({"errorstat_OOM": "count=4"}, True)]
)
def test_a_server_without_jobs_may_have_refused_them(errors, is_named):
    info = risen(**errors)["after"]
    (note,) = notes(sight(clients=[WORKER], before=info, after=info))
    assert ("the server has refused writes" in note) == is_named


@pytest.mark.parametrize(
    ("is_of_bull", "completed", "is_named"), [(True, 0, True), (True, 5, False), (False, 0, False)]
)
def test_suspects_done_callback_if_bull_completes_nothing(is_of_bull, completed, is_named):
    sample = replace(
        CALM, has_settings=not is_of_bull, counts=CALM.counts | {"completed": completed}
    )
    early, late = (
        sight(queues=queue(sample, standstill=Standstill(busy=busy)), clients=[WORKER])
        for busy in (30, 3000)
    )
    assert ("second parameter" in notes(early)[0]) == is_named
    assert ("second parameter" in only(late).do) == is_named


def test_first_stall_is_a_note_with_a_fix():
    history = History([Event(80, "active", "6"), Event(20, "stalled", "6")])
    facts = sight(queues=queue(CALM, history=history), clients=[WORKER])
    assert ids(facts) == []
    assert any("may run twice" in note and "lockDuration" in note for note in notes(facts))


@pytest.mark.parametrize(("size", "is_advised"), [(2 << 20, False), (100 << 20, True)])
def test_missing_maxmemory_advice_also_stops_growth(size, is_advised):
    share = MemoryShare(
        what="completed jobs of bull:mails", queue=MAILS, kind="completed", count=20_000, size=size
    )
    unlimited = Diagnosis(
        id="memory.maxmemory", severity=Severity.SERIOUS, what="", seen="", why="", do="set a limit"
    )
    advice = memory.with_retention(unlimited, sight(memory=[share]).activity).do
    assert advice.startswith("set a limit")
    assert ("removeOnComplete: {count: 1000}" in advice) == is_advised
