"""Tests for the rules that trace problems to connections, library versions or load."""

import re

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import KeyCheck, ServerLoadSample, SlowCommand, StuckQueueTimes
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory, SampledJob
from sturdis.health.doctor.rules.clients import connections
from sturdis.health.doctor.rules.redis import memory
from sturdis.model.bullmq import bullmq_versions
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import MemoryShare, Queue
from sturdis.model.report import Severity
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    IDLE,
    MAILS,
    NAME,
    WORKER,
    client,
    diagnose_full_memory,
    get_diagnosis_ids,
    get_notes,
    get_only_diagnosis,
    make_info_change,
    make_running_server,
    queue,
)

pytestmark = pytest.mark.pure

SCRIPTS = client(command="evalsha", age=900)
EMPTY = replace(IDLE, counts={"completed": 5}, next_jobs=())


@pytest.mark.parametrize(("ages", "count"), [([900], 1), ([900, 4], 0), ([], 0)])
def test_starting_worker_is_detected_by_two_new_connections(ages, count):
    clients = [replace(WORKER, age=3), *(replace(SCRIPTS, age=age) for age in ages)]
    assert len(connections.find_reopened_readers(clients)) == count


@pytest.mark.parametrize(
    ("waited", "worked", "may_settle"),
    [(2, 30, True), (60, 3, True), (60, 30, False), (2, 9000, False)],
)
def test_queue_is_sampled_again_if_its_workers_may_be_restarting(waited, worked, may_settle):
    history = RecentQueueHistory([HistoryEvent(worked, "completed", "1")])
    (samples,) = queue(IDLE, history=history, standstill=StuckQueueTimes(waited))
    assert samples.needs_another_sample == may_settle


@pytest.mark.parametrize(
    ("command", "queued", "is_reported"),
    [("brpop", 90, True), ("xread", 90, True), ("brpop", 0, False), ("evalsha", 90, False)],
)
def test_notes_commands_that_wait_behind_a_blocking_read(command, queued, is_reported):
    shared = replace(client(flags="b", command=command), queued=queued)
    server = make_running_server(queues=queue(HEALTHY_SAMPLE), clients=[WORKER, shared])
    assert (f"{command.upper()} from {shared.address}" in str(get_notes(server))) == is_reported


def test_finished_burst_is_not_a_growing_backlog():
    events = [HistoryEvent(n / 100, "waiting", str(n)) for n in range(200, 900)]
    events += [HistoryEvent(n, "active", f"old-{n}") for n in range(9)]
    history = RecentQueueHistory(
        sorted(events, key=lambda event: -event.age), waiting=[SampledJob("7", added=9)]
    )
    before = replace(HEALTHY_SAMPLE, counts={"waiting": 700, "active": 1})
    for waiting, names in ((698, []), (800, ["queue.backlog"])):
        after = replace(before, counts={"waiting": waiting, "active": 1}, next_jobs=("8",))
        samples = queue(before, after, history=history, seconds=2)
        assert get_diagnosis_ids(make_running_server(queues=samples, clients=[WORKER])) == names


PROMOTED = make_info_change(
    master_replid2="bfe2", cmdstat_replicaof="calls=1", uptime_in_seconds="9000"
)
READER = replace(WORKER, flags="N", idle=4)


@pytest.mark.parametrize(
    ("worked", "live", "mark", "name"),
    [
        (50, PROMOTED, None, "workers.replica"),
        (20, PROMOTED, None, "workers.idle"),
        (50, PROMOTED, 9, "workers.idle"),
        (50, make_info_change(master_replid2="bfe2", uptime_in_seconds="45"), None, "workers.idle"),
    ],
    ids=["failover", "served since", "commands arrive", "restart"],
)
def test_former_master_is_only_blamed_after_a_failover(worked, live, mark, name):
    history = RecentQueueHistory([HistoryEvent(worked, "completed", "1")])
    samples = queue(IDLE, history=history, standstill=StuckQueueTimes(30, checked=mark))
    assert get_diagnosis_ids(
        make_running_server(queues=samples, clients=[READER, client(flags="S", age=40)], **live)
    ) == [name]


@pytest.mark.parametrize(("checked", "is_silent"), [(None, True), (5, False)])
def test_worker_running_stall_checks_is_not_disconnected(checked, is_silent):
    samples = queue(IDLE, history=RecentQueueHistory(checked=checked))
    assert (
        "gone silent"
        in get_only_diagnosis(
            make_running_server(queues=samples, clients=[replace(READER, idle=35)])
        ).title
    ) == is_silent


@pytest.mark.parametrize(("writers", "added", "count"), [(1, 60, 1), (2, 60, 0), (1, 3, 0)])
def test_notes_workers_without_producer(writers, added, count):
    samples = queue(EMPTY, history=RecentQueueHistory([HistoryEvent(added, "added", "5")]))
    facts = make_running_server(queues=samples, clients=[WORKER, *[SCRIPTS] * writers])
    assert get_diagnosis_ids(facts) == []
    assert sum("no separate producer" in note for note in get_notes(facts)) == count


@pytest.mark.parametrize(
    ("durations", "workers", "count"),
    [((0.001, 0.9), 2, 1), ((0.001, 0.9), 1, 0), ((0.001, 0.05, 0.9), 2, 0)],
)
def test_notes_worker_that_completes_jobs_instantly(durations, workers, count):
    jobs = [
        SampledJob(str(n), "mail", started=9 + took, finished=9)
        for n, took in enumerate(durations * 4)
    ]
    facts = make_running_server(
        queues=queue(HEALTHY_SAMPLE, history=RecentQueueHistory(completed=jobs)),
        clients=[WORKER] * workers,
    )
    assert sum("empty or outdated processor" in note for note in get_notes(facts)) == count


def test_reports_only_failing_worker():
    good, bad = ([SampledJob(f"{by}{n}", finished=9, worker=by) for n in range(9)] for by in "ab")
    history = RecentQueueHistory(completed=good, failed=bad[:3])
    samples = queue(replace(HEALTHY_SAMPLE, counter=900), history=history)
    assert "worker b failed 3" in " ".join(
        get_notes(make_running_server(queues=samples, clients=[WORKER]))
    )


def diagnose_problem(kind, release, history=None, **more):
    samples = queue(replace(HEALTHY_SAMPLE, release=release, **more), history=history)
    check = KeyCheck([QueueProblem(kind, MAILS, 1, ("1",))])
    return get_only_diagnosis(make_running_server(queues=samples, clients=[WORKER], check=check))


FAILS_PARENT = RecentQueueHistory(failed=[SampledJob("2", options=frozenset({"fpof"}))])


@pytest.mark.parametrize(
    ("kind", "release", "history", "reference"),
    [
        (ProblemKind.SCHEDULER_STRAY, "5.34.5", None, "bullmq#2991"),
        (ProblemKind.SCHEDULER_STRAY, "5.53.1", None, ""),
        (ProblemKind.SCHEDULER_DUPLICATE, "5.34.5", None, ""),
        (ProblemKind.FINISHED_ORPHAN, "5.67.0", None, "bullmq#3853"),
        (ProblemKind.FINISHED_ORPHAN, "5.66.5", None, ""),
        (ProblemKind.CHILD_FAILED, "5.40.2", FAILS_PARENT, "bullmq#3098"),
        (ProblemKind.CHILD_FAILED, "5.40.2", RecentQueueHistory(failed=[SampledJob("2")]), ""),
    ],
)
def test_reports_known_bug_if_version_and_symptom_match(kind, release, history, reference):
    finding = diagnose_problem(kind, release, history)
    assert reference in finding.why
    assert ("Known bug" in finding.why) == ("Upgrade BullMQ to" in finding.do) == bool(reference)


def test_bull_bug_is_not_blamed_without_a_known_version():
    finding = diagnose_problem(ProblemKind.SCHEDULER_STRAY, "", has_settings=False)
    assert not re.search(r"(?i)bug|upgrade|\d\.\d+\.\d", finding.why + finding.do)


@pytest.mark.parametrize("defect", bullmq_versions.KNOWN_BUGS, ids=lambda defect: defect.reference)
def test_advised_version_has_no_bug_with_that_symptom(defect):
    assert defect in bullmq_versions.find_bugs_by_symptom(
        ".".join(map(str, defect.first)), defect.symptom
    )
    assert bullmq_versions.find_bugs_by_symptom(defect.better, defect.symptom) == ()


def make_loaded_server(cpu, slow=(), **calls):
    """A server that used a share of a core for 2 s, with (calls, microseconds) by command."""
    stats = {f"cmdstat_{name}": f"calls={n},usec={usec}" for name, (n, usec) in calls.items()}
    before = {"used_cpu_user": "1.0", "used_cpu_sys": "1.0"}
    load = ServerLoadSample(2.0, before, before | {"used_cpu_user": str(1 + 2 * cpu)} | stats, slow)
    long = replace(
        HEALTHY_SAMPLE, queue=Queue("bull", "imports"), counts={"waiting": 90_000}, active=None
    )
    queues = (
        *queue(HEALTHY_SAMPLE, replace(HEALTHY_SAMPLE, counter=909)),
        *queue(long, replace(long, next_jobs=("8",))),
    )
    return make_running_server(
        queues=queues, clients=[replace(WORKER, idle=0), client()], load=load
    )


def test_slow_command_finding_shows_feature_and_longest_queue():
    finding = get_only_diagnosis(
        make_loaded_server(0.9, linsert=(300, 1_500_000), evalsha=(300, 1_700_000))
    )
    assert finding.id == "load.costly"
    assert finding.queue == "imports"
    assert "priority" in finding.why
    assert "probably" in finding.seen


def test_slowlog_identifies_the_queue():
    slow = [SlowCommand(age=1, seconds=0.02, command="lrem", key="bull:mails:wait", host="")]
    finding = get_only_diagnosis(make_loaded_server(0.9, slow, lrem=(80, 1_600_000)))
    assert finding.queue == "mails"
    assert "probably" not in finding.seen


def test_commands_delayed_by_a_busy_host_are_not_load():
    facts = make_loaded_server(0.05, lrem=(80, 1_600_000))
    assert get_diagnosis_ids(facts) == []
    assert get_notes(facts) == ()


def test_notes_high_job_volume_for_queue():
    facts = make_loaded_server(0.6, incr=(900, 900), lrem=(900, 900), rpoplpush=(900, 900))
    assert get_diagnosis_ids(facts) == []
    assert "100% of the new jobs were added to bull:mails" in get_notes(facts)[0]


def test_reports_polling_that_finds_no_job():
    finding = get_only_diagnosis(
        make_loaded_server(0.3, bzpopmin=(1500, 9000), rpoplpush=(1500, 900))
    )
    assert finding.id == "load.polling"
    assert finding.queue == "mails"
    assert "drainDelay" in finding.do


def test_idle_workers_with_a_tiny_drain_delay_are_a_note():
    facts = make_loaded_server(0.01, bzpopmin=(20, 90), evalsha=(20, 900), zrangebyscore=(200, 90))
    assert get_diagnosis_ids(facts) == []
    assert (
        "10,400,000 commands per day. The workers of bull:mails poll 10 times"
        in get_notes(facts)[0]
    )


def test_memory_advice_includes_prevention():
    assert "removeOnComplete: {count: 1000}" in diagnose_full_memory().do
    assert "removeOnFail: {count: 90}" in diagnose_full_memory().do
    assert "streams: {events: {maxLen: 1000}}" in diagnose_full_memory().do


def test_after_a_flush_the_schedulers_have_to_be_added_again():
    finding = get_only_diagnosis(
        make_running_server(
            flushes={"flushdb": 1}, queues=queue(HEALTHY_SAMPLE), clients=[client(NAME)]
        )
    )
    assert "Restart the application that adds your job schedulers" in finding.do


def test_bull_producer_needs_only_one_connection():
    history = RecentQueueHistory(completed=[SampledJob("5", added=60)])
    samples = queue(replace(EMPTY, has_settings=False), history=history)
    assert get_notes(make_running_server(queues=samples, clients=[WORKER, SCRIPTS])) == ()


@pytest.mark.parametrize(
    ("errors", "is_named"), [({}, False), ({"errorstat_OOM": "count=4"}, True)]
)
def test_empty_server_note_mentions_rejected_writes(errors, is_named):
    info = make_info_change(**errors)["after"]
    (note,) = get_notes(make_running_server(clients=[WORKER], before=info, after=info))
    assert ("The server has refused writes" in note) == is_named


@pytest.mark.parametrize(
    ("is_of_bull", "completed", "is_named"), [(True, 0, True), (True, 5, False), (False, 0, False)]
)
def test_suggests_missing_done_callback_if_no_bull_job_completes(is_of_bull, completed, is_named):
    sample = replace(
        HEALTHY_SAMPLE,
        has_settings=not is_of_bull,
        counts=HEALTHY_SAMPLE.counts | {"completed": completed},
    )
    early, late = (
        make_running_server(
            queues=queue(sample, standstill=StuckQueueTimes(busy=busy)), clients=[WORKER]
        )
        for busy in (30, 3000)
    )
    assert ("second parameter" in get_notes(early)[0]) == is_named
    assert ("second parameter" in get_only_diagnosis(late).do) == is_named


def test_first_stall_produces_note_with_fix():
    history = RecentQueueHistory(
        [HistoryEvent(80, "active", "6"), HistoryEvent(20, "stalled", "6")]
    )
    facts = make_running_server(queues=queue(HEALTHY_SAMPLE, history=history), clients=[WORKER])
    assert get_diagnosis_ids(facts) == []
    assert any("may run twice" in note and "lockDuration" in note for note in get_notes(facts))


@pytest.mark.parametrize(("size", "is_advised"), [(2 << 20, False), (100 << 20, True)])
def test_missing_maxmemory_advice_also_stops_growth(size, is_advised):
    share = MemoryShare(
        what="completed jobs of bull:mails", queue=MAILS, kind="completed", count=20_000, size=size
    )
    unlimited = Diagnosis(
        id="memory.maxmemory", severity=Severity.SERIOUS, what="", seen="", why="", do="set a limit"
    )
    advice = memory.add_retention_advice(unlimited, make_running_server(memory=[share]).activity).do
    assert advice.startswith("set a limit")
    assert ("removeOnComplete: {count: 1000}" in advice) == is_advised


@pytest.mark.parametrize(("worked", "is_blamed"), [(45, True), (220, False), (8000, False)])
def test_workers_that_left_before_a_failover_are_not_on_the_former_master(worked, is_blamed):
    history = RecentQueueHistory([HistoryEvent(worked, "completed", "1")])
    samples = queue(IDLE, history=history, standstill=StuckQueueTimes(worked))
    facts = make_running_server(queues=samples, clients=[client(flags="S", age=40)], **PROMOTED)
    assert ("former master" in get_only_diagnosis(facts).why) == is_blamed
