"""Tests for distinguishing the causes of queue problems and avoiding false positives."""

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.duplicate_jobs import BacklogContents
from sturdis.health.doctor.facts import KeyCheck, StuckQueueTimes
from sturdis.health.doctor.history import HistoryEvent, QueueLimits, RecentQueueHistory, SampledJob
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules import advice
from sturdis.health.doctor.rules.queues import integrity, loops, outcomes
from sturdis.health.doctor.rules.queues.jobs import diagnose_queues
from sturdis.model.bullmq.failures import format_error_line
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import MemoryShare, Queue
from sturdis.model.bullmq.signature import signature_id
from sturdis.model.commands import Commands
from sturdis.text.units import format_duration
from tests.support import healthy_facts as healthy
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    IDLE,
    MAILS,
    NAME,
    WORKER,
    client,
    get_diagnoses,
    get_diagnosis_ids,
    get_notes,
    get_only_diagnosis,
    make_info_change,
    make_load,
    make_running_server,
    queue,
)

pytestmark = pytest.mark.pure

BUSY = client(NAME, command="evalsha", age=5000)


def make_backlog_facts(arrivals, fetches, waiting=600, **live):
    """A queue that moves, whose events have these ages."""
    events = [HistoryEvent(age, "waiting", f"new-{age}") for age in arrivals]
    events += [HistoryEvent(age, "active", f"old-{age}") for age in fetches]
    history = RecentQueueHistory(
        sorted(events, key=lambda event: -event.age), waiting=[SampledJob("7", added=100)]
    )
    before = replace(HEALTHY_SAMPLE, counts={"waiting": waiting, "active": 1})
    moving = queue(before, replace(before, next_jobs=("8",)), history=history, seconds=2)
    return make_running_server(queues=moving, clients=[BUSY], **live)


def test_growing_backlog_estimates_time_until_memory_is_full():
    shares = [MemoryShare(what="waiting", queue=MAILS, kind="waiting", count=600, size=600_000)]
    info = healthy.INFO | {"used_memory": "1000000", "maxmemory": "4600000"}
    facts = make_backlog_facts(
        [n / 2 for n in range(201)], range(1, 101), memory=shares, after=info
    )
    finding = get_only_diagnosis(facts)
    assert "arrived at 2/s and were picked up at 1/s" in finding.seen
    assert "will reach maxmemory in 59m" in finding.seen


def test_single_burst_is_reported_as_draining_backlog():
    facts = make_backlog_facts([100] * 700, range(1, 101))
    assert get_diagnosis_ids(facts) == []
    assert "will clear in about 10m" in get_notes(facts)[0]


def test_few_seconds_of_work_is_not_a_backlog():
    facts = make_backlog_facts(
        [n / 20 for n in range(2000)], [n / 10 for n in range(1000)], waiting=100
    )
    assert get_diagnosis_ids(facts) == []
    assert get_notes(facts) == ()


def test_without_events_the_two_samples_give_the_rates():
    before = replace(HEALTHY_SAMPLE, counts={"waiting": 600, "active": 1}, counter=1000)
    after = replace(before, counts={"waiting": 630, "active": 1}, counter=1040, next_jobs=("8",))
    finding = get_only_diagnosis(
        make_running_server(
            queues=queue(before, after, history=RecentQueueHistory(), seconds=2), clients=[BUSY]
        )
    )
    assert "arrived at 20/s and were picked up at 5/s" in finding.seen


def test_limiter_next_to_busy_workers_confirms_no_cause():
    before = replace(
        HEALTHY_SAMPLE, counts={"waiting": 600, "active": 4}, counter=1000, is_limited=True
    )
    after = replace(before, counts={"waiting": 630, "active": 4}, counter=1040, next_jobs=("8",))
    finding = get_only_diagnosis(
        make_running_server(
            queues=queue(
                before, after, history=RecentQueueHistory(), seconds=2, backlog=BacklogContents(600)
            ),
            clients=[BUSY],
            load=make_load(0.1),
        )
    )
    assert "The cause is not confirmed" in finding.why
    assert "as fast as the rate limit allows" in finding.steps[0].text


def diagnose_backlog(history):
    before = replace(HEALTHY_SAMPLE, counts={"waiting": 600, "active": 1}, counter=1000)
    after = replace(before, counts={"waiting": 630, "active": 1}, counter=1040, next_jobs=("8",))
    return get_only_diagnosis(
        make_running_server(queues=queue(before, after, history=history, seconds=2), clients=[BUSY])
    )


def test_backlog_uses_duration_of_the_newest_jobs():
    fast = [(75 + number, 0.15) for number in range(200)]
    slow = [(2.5 * number, 2.5) for number in range(30)]
    events = [HistoryEvent(number / 2, "waiting", f"new-{number}") for number in range(600)]
    for job, (end, seconds) in enumerate(fast + slow):
        events += [
            HistoryEvent(end + seconds, "active", str(job)),
            HistoryEvent(end, "completed", str(job)),
        ]
    events.sort(key=lambda event: -event.age)
    finding = diagnose_backlog(RecentQueueHistory(events, waiting=[SampledJob("7", added=200)]))
    assert f"A typical job takes {format_duration(2.5)}" in finding.why


def test_backlog_ignores_duration_of_old_jobs():
    kept = [SampledJob(str(number), started=480.15, finished=480) for number in range(5)]
    assert "A typical job takes" not in diagnose_backlog(RecentQueueHistory(completed=kept)).why


def get_no_workers_evidence(history):
    still = StuckQueueTimes(waited=15, finished=480)
    return get_only_diagnosis(
        make_running_server(queues=queue(IDLE, IDLE, history=history, standstill=still))
    ).seen


def test_last_completion_time_includes_removed_jobs():
    assert "finished 20s ago" in get_no_workers_evidence(
        RecentQueueHistory([HistoryEvent(20, "completed", "6")])
    )


def test_last_completion_time_is_unknown_if_jobs_were_removed():
    assert "finished 8m ago" in get_no_workers_evidence(
        RecentQueueHistory(waiting=[SampledJob("7")])
    )
    assert "finished" not in get_no_workers_evidence(
        RecentQueueHistory(waiting=[SampledJob("7", is_kept=False)])
    )


def test_last_failure_time_includes_removed_jobs():
    history = RecentQueueHistory(
        [HistoryEvent(20, "failed", str(job), "no route") for job in range(20)]
    )
    failing = queue(HEALTHY_SAMPLE, HEALTHY_SAMPLE, history=history)
    assert (
        "latest failure was 20s ago"
        in get_only_diagnosis(make_running_server(queues=failing, clients=[WORKER])).seen
    )


def test_detects_stuck_lifo_jobs():
    after = replace(IDLE, counts=IDLE.counts | {"waiting": 5}, counter=11, next_jobs=("11",))
    assert get_diagnosis_ids(make_running_server(queues=queue(IDLE, after))) == ["workers.none"]


def test_lock_of_a_killed_worker_does_not_make_it_busy():
    assert get_diagnosis_ids(
        make_running_server(queues=queue(HEALTHY_SAMPLE, standstill=StuckQueueTimes(busy=5)))
    ) == ["workers.none"]


def test_workers_are_not_judged_on_a_replica():
    assert "workers.none" not in get_diagnosis_ids(
        make_running_server(queues=queue(IDLE), **make_info_change(role="slave"))
    )


def test_workers_of_a_similar_active_queue_are_not_misdirected():
    staging = replace(IDLE, queue=Queue("staging", "mails"), counts={}, next_jobs=())
    worker = replace(WORKER, name=NAME.replace("bull", "staging"))
    finding = get_only_diagnosis(
        make_running_server(queues=(*queue(IDLE), *queue(staging)), clients=[worker])
    )
    assert finding.what.endswith("no worker is connected") is True
    assert "staging:mails" in finding.seen


OVERDUE = replace(IDLE, counts={"delayed": 2}, due=2, next_jobs=())


@pytest.mark.parametrize(
    ("history", "others", "name"),
    [
        (RecentQueueHistory(needs_scheduler=True), [], "workers.scheduler"),
        (RecentQueueHistory(needs_scheduler=True), [client(f"{NAME}:qs")], "workers.idle"),
        (RecentQueueHistory(checked=600), [], "workers.clock"),
        (RecentQueueHistory(checked=10), [], "workers.idle"),
    ],
)
def test_reports_overdue_jobs_with_an_idle_worker(history, others, name):
    overdue = queue(OVERDUE, history=history, standstill=StuckQueueTimes(checked=20))
    assert get_diagnosis_ids(make_running_server(queues=overdue, clients=[WORKER, *others])) == [
        name
    ]


def test_idle_worker_within_drain_delay_is_healthy():
    fresh = queue(IDLE, history=RecentQueueHistory(), standstill=StuckQueueTimes(waited=3))
    assert get_diagnosis_ids(make_running_server(queues=fresh, clients=[WORKER])) == []
    assert get_diagnosis_ids(
        make_running_server(queues=fresh, clients=[replace(WORKER, idle=40)])
    ) == ["workers.release"]


@pytest.mark.parametrize(
    ("age", "uptime", "names"), [(5000, 9000, []), (60, 9000, ["jobs.locked"]), (60, 65, [])]
)
def test_long_lock_is_blamed_only_if_its_worker_is_gone(age, uptime, names):
    history = RecentQueueHistory(active=[SampledJob("6", started=500, lock=3000)])
    working = queue(replace(HEALTHY_SAMPLE, counts={"active": 1}), history=history)
    live = make_info_change(uptime_in_seconds=str(uptime))
    assert (
        get_diagnosis_ids(
            make_running_server(queues=working, clients=[replace(WORKER, age=age)], **live)
        )
        == names
    )


def test_locks_of_a_possibly_replaced_worker_are_a_note():
    history = RecentQueueHistory(active=[SampledJob(job, started=70.4, lock=3000) for job in "56"])
    working = queue(replace(HEALTHY_SAMPLE, counts={"active": 2}), history=history)
    live = make_info_change(uptime_in_seconds="9000")
    facts = make_running_server(queues=working, clients=[replace(WORKER, age=70)], **live)
    assert get_diagnosis_ids(facts) == []
    assert "del bull:mails:5:lock bull:mails:6:lock" in get_notes(facts)[0]


def test_retry_covers_only_the_most_common_error():
    errors = ("no route", "no route", "no route", "cancelled")
    history = RecentQueueHistory(
        [HistoryEvent(5, "failed", str(job), why) for job, why in enumerate(errors)]
    )
    failing = queue(
        replace(HEALTHY_SAMPLE, counts=HEALTHY_SAMPLE.counts | {"failed": 4}), history=history
    )
    advice = get_only_diagnosis(make_running_server(queues=failing, clients=[BUSY])).do
    assert f"retry bull:mails --signature {signature_id('no route')}" in advice


def test_bull_repeatable_is_not_reported_as_legacy():
    of_bull = replace(HEALTHY_SAMPLE, has_settings=False, legacy=("a::::0 1 * * *",))
    assert get_diagnosis_ids(make_running_server(queues=queue(of_bull), clients=[BUSY])) == []


@pytest.mark.parametrize(("age", "names"), [(20, []), (5000, ["jobs.stalling"])])
def test_stalls_from_one_restart_are_only_a_note(age, names):
    fetched = [HistoryEvent(80, "active", job) for job in "123"]
    history = RecentQueueHistory([*fetched, *(HistoryEvent(10, "stalled", job) for job in "123")])
    facts = make_running_server(
        queues=queue(HEALTHY_SAMPLE, history=history), clients=[replace(BUSY, age=age)]
    )
    assert get_diagnosis_ids(facts) == names
    assert len(get_notes(facts)) == 1 - len(names)
    assert all("killed" not in finding.why for finding in get_diagnoses(facts))


def test_removed_failures_are_read_from_events():
    history = RecentQueueHistory([HistoryEvent(5, "failed", job, "no route") for job in "1234"])
    finding = get_only_diagnosis(
        make_running_server(queues=queue(HEALTHY_SAMPLE, history=history), clients=[BUSY])
    )
    assert finding.id == "jobs.failing"
    assert "no route" in finding.seen
    assert "queues retry" not in finding.do


def test_duplicate_id_of_unfinished_job_is_not_a_problem():
    history = RecentQueueHistory(
        [HistoryEvent(9, "added", "a"), HistoryEvent(5, "duplicated", "a")],
        duplicated=[SampledJob("a")],
    )
    facts = make_running_server(queues=queue(HEALTHY_SAMPLE, history=history), clients=[BUSY])
    assert get_diagnosis_ids(facts) == []
    assert "1 of the last 2 adds had no effect" in get_notes(facts)[0]


@pytest.mark.parametrize(("noscript", "names"), [(0, ["scripts.failing"]), (9, [])])
def test_script_reloads_are_not_failures(noscript, names):
    live = make_info_change(
        cmdstat_evalsha="calls=9,failed_calls=9",
        errorstat_WRONGTYPE="count=9",
        errorstat_NOSCRIPT=f"count={noscript}",
    )
    finding_ids = get_diagnosis_ids(
        make_running_server(queues=queue(HEALTHY_SAMPLE), clients=[BUSY], **live)
    )
    assert [name for name in finding_ids if name != "errors.rising"] == names


def test_reports_flush_only_if_server_has_queues():
    assert get_diagnosis_ids(make_running_server(flushes={"flushdb": 1})) == []
    assert get_diagnosis_ids(
        make_running_server(flushes={"flushdb": 1}, queues=queue(HEALTHY_SAMPLE), clients=[BUSY])
    ) == ["keys.flushed"]


def test_notes_worker_much_older_than_the_others():
    facts = make_running_server(
        queues=queue(HEALTHY_SAMPLE), clients=[BUSY, replace(BUSY, age=30, address="10.0.0.8:1")]
    )
    assert "the worker at 10.0.0.7:4000 has been connected for 83m" in get_notes(facts)[0]


def test_displaced_jobs_are_not_also_called_missing():
    check = KeyCheck(
        [QueueProblem(ProblemKind.JOB_DISPLACED, MAILS, 3, related=Queue("b", "mails"))]
    )
    lacking = queue(replace(IDLE, missing=frozenset({"7"})))
    assert get_diagnosis_ids(make_running_server(queues=lacking, check=check)) == ["jobs.displaced"]


def test_jobs_in_groups_are_a_note_while_some_are_active():
    check = KeyCheck([QueueProblem(ProblemKind.JOB_GROUPED, MAILS, 200)])
    assert (
        "BullMQ Pro"
        in get_notes(
            make_running_server(queues=queue(HEALTHY_SAMPLE), clients=[BUSY], check=check)
        )[0]
    )
    maxed = queue(
        replace(IDLE, counts={}), history=RecentQueueHistory(limits=QueueLimits(maxed_groups=1))
    )
    assert get_diagnosis_ids(make_running_server(queues=maxed, clients=[WORKER], check=check)) == [
        "groups.idle"
    ]


def test_partial_key_check_is_noted():
    check = KeyCheck(gaps=["only 20,000 of 90,000 keys were checked"])
    (note,) = get_notes(
        make_running_server(queues=queue(HEALTHY_SAMPLE), clients=[BUSY], check=check)
    )
    assert "only 20,000 of 90,000 keys" in note
    assert "sturdis queues check" in note


@pytest.mark.parametrize("kind", ProblemKind)
def test_every_harmful_queue_problem_becomes_a_finding(kind):
    problem = QueueProblem(kind, MAILS, 2, ("1",))
    is_note = isinstance(integrity.report(problem, Commands()), Note)
    assert is_note == (problem.severity.value == "note")


def test_advice_includes_database_number():
    commands = Commands(address="redis://db.example:6380")
    command = advice.queue_command(commands, "retry", Queue("bull", "mails", 2))
    assert command == "sturdis queues retry redis://db.example:6380/2 bull:mails"


OF_BULL = replace(IDLE, has_settings=False)
PRODUCER = client(NAME, command="evalsha")


@pytest.mark.parametrize(
    ("sample", "others", "name"),
    [
        (OF_BULL, [], "workers.none"),
        (replace(OF_BULL, is_checked=True), [], "workers.idle"),
        (OF_BULL, [client(command="brpoplpush")], "workers.idle"),
        (IDLE, [], "workers.idle"),
    ],
)
def test_connection_name_alone_is_not_a_bull_worker(sample, others, name):
    assert name in get_diagnosis_ids(
        make_running_server(queues=queue(sample), clients=[PRODUCER, *others])
    )


@pytest.mark.parametrize(
    ("ages", "is_noted"),
    [((5000, 30), True), ((5000, 4900, 30, 9), True), ((5000, 4900, 9), False)],
)
def test_detects_leftover_workers_by_fetching_connections(ages, is_noted):
    workers = [replace(WORKER, age=age) for age in ages]
    facts = make_running_server(
        queues=queue(HEALTHY_SAMPLE), clients=[*workers, *(replace(BUSY, age=n) for n in ages)]
    )
    assert any("left over" in note for note in get_notes(facts)) == is_noted


@pytest.mark.parametrize(
    ("job", "option", "words"),
    [
        ("1", "removeOnFailed", "may have meant removeOnFail"),
        ("1", "retries", "may have meant attempts"),
        ("1", "timeout", "only Bull supports"),
        ("1", "lockDuration", "Pass it to the worker"),
        ("1", "repeat", "addBulk()"),
        ("repeat:a:1", "repeat", ""),
        ("1", "repeatJobKey", ""),
        ("1", "tenant", ""),
    ],
)
def test_notes_job_option_without_effect(job, option, words):
    history = RecentQueueHistory(
        completed=[SampledJob(job, options=frozenset({option, "attempts"}))]
    )
    facts = make_running_server(queues=queue(HEALTHY_SAMPLE, history=history), clients=[BUSY])
    assert get_diagnosis_ids(facts) == []
    assert [words in note for note in get_notes(facts)] == ([True] if words else [])


@pytest.mark.parametrize(("stalls", "started"), [(1, 5), (0, 5000)])
def test_old_or_stall_lock_errors_are_not_blamed_on_the_processor(stalls, started):
    job = SampledJob("1", started=started, stalls=stalls, error="Missing lock for job 1 finished")
    assert (
        get_diagnosis_ids(
            make_running_server(
                queues=queue(HEALTHY_SAMPLE, history=RecentQueueHistory(completed=[job])),
                clients=[BUSY],
            )
        )
        == []
    )


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("mail", "one process has the handler"),
        ("sms", "only processes jobs without a name"),
        ("__default__", "findings.md#jobsaborted"),
    ],
)
def test_identifies_worker_without_handler_from_completed_jobs(name, words):
    failed = SampledJob("2", name, finished=5, error=f"Missing process handler for job type {name}")
    history = RecentQueueHistory(completed=[SampledJob("1", "mail", finished=9)], failed=[failed])
    assert (
        words
        in get_only_diagnosis(
            make_running_server(queues=queue(HEALTHY_SAMPLE, history=history), clients=[BUSY])
        ).why
    )


def test_missing_handler_is_explained_for_a_name_that_the_error_cuts_off():
    name = "send-welcome-mail-to-new-customer"
    error = format_error_line(f"Missing process handler for job type {name}")
    history = RecentQueueHistory(
        completed=[SampledJob("1", name, finished=9)],
        failed=[SampledJob("2", name, finished=5, error=error)],
    )
    server = make_running_server(queues=queue(HEALTHY_SAMPLE, history=history), clients=[BUSY])
    assert "one process has the handler" in get_only_diagnosis(server).why


@pytest.mark.parametrize("is_bull", [True, False])
def test_timeout_is_only_blamed_on_the_timeout_option_in_bull(is_bull):
    failed = SampledJob("2", "mail", finished=5, error="Promise timed out after 500 milliseconds")
    sample = replace(HEALTHY_SAMPLE, has_settings=not is_bull, events=0)
    (samples,) = queue(sample, history=RecentQueueHistory(failed=[failed]))
    prefixes = outcomes.get_recent_error_prefixes(samples, outcomes.get_recent_failures(samples))
    assert bool(prefixes) == is_bull


@pytest.mark.parametrize(("job", "is_cause"), [("repeat:tick:1", True), ("7", False)])
def test_detects_scheduler_stopped_by_deduplication(job, is_cause):
    check = KeyCheck([QueueProblem(ProblemKind.SCHEDULER_DEAD, MAILS, 1, ("tick",))])
    merged = queue(
        HEALTHY_SAMPLE, history=RecentQueueHistory([HistoryEvent(5, "deduplicated", job, "tick")])
    )
    finding = get_only_diagnosis(make_running_server(queues=merged, clients=[BUSY], check=check))
    assert ("Remove deduplication" in finding.do) == is_cause


@pytest.mark.parametrize(
    ("jobs", "expected"),
    [
        (("repeat:tick:2",), {"schedulers.dead"}),
        (("repeat:tick:2", "7"), {"schedulers.dead", "jobs.orphaned"}),
        (("repeat:other:2",), {"jobs.orphaned"}),
    ],
)
def test_scheduler_with_an_unlisted_job_needs_an_upsert(jobs, expected):
    stopped = QueueProblem(ProblemKind.SCHEDULER_STOPPED, MAILS, 1, ("tick (every 10s)",))
    check = KeyCheck([QueueProblem(ProblemKind.JOB_LOST, MAILS, len(jobs), jobs), stopped])
    findings = get_diagnoses(
        make_running_server(queues=queue(HEALTHY_SAMPLE), clients=[BUSY], check=check)
    )
    by_id = {finding.id: finding for finding in findings}
    assert by_id.keys() == expected
    if dead := by_id.get("schedulers.dead"):
        assert "upsert the scheduler again" in dead.do
        assert ("--lost-jobs drop" in dead.do) == (len(jobs) == 1)


def test_does_not_advise_dropping_orphaned_jobs_that_a_sample_may_have_missed():
    stopped = QueueProblem(ProblemKind.SCHEDULER_STOPPED, MAILS, 1, ("tick (every 10s)",))
    lost = QueueProblem(ProblemKind.JOB_LOST, MAILS, 1, ("repeat:tick:2",))
    check = KeyCheck([lost, stopped], sampled=[MAILS])
    facts = make_running_server(queues=queue(HEALTHY_SAMPLE), clients=[BUSY], check=check)
    by_id = {finding.id: finding for finding in get_diagnoses(facts)}
    assert "--lost-jobs drop" not in by_id["schedulers.dead"].do
    assert "jobs.orphaned" in by_id


@pytest.mark.parametrize(("port", "is_suspect"), [(7001, True), (0, False)])
def test_missing_workers_may_be_on_a_replica(port, is_suspect):
    replica = {"connected_slaves": "1", "slave0": f"ip=10.0.0.9,port={port},state=online"}
    finding = get_only_diagnosis(make_running_server(queues=queue(IDLE), after=replica))
    assert (f"a replica (10.0.0.9:{port})" in finding.seen) == is_suspect


def test_misplaced_job_has_no_confirmed_cause():
    check = KeyCheck([QueueProblem(ProblemKind.SCHEDULER_STRAY, MAILS, 1, ("repeat:a:1",))])
    assert (
        "findings.md#schedulersduplicate"
        in get_only_diagnosis(
            make_running_server(queues=queue(HEALTHY_SAMPLE), clients=[BUSY], check=check)
        ).why
    )


def test_worker_that_was_restarted_at_once_may_have_crashed():
    history = RecentQueueHistory(
        [HistoryEvent(80, "active", "1"), HistoryEvent(10, "stalled", "1")]
    )
    history = replace(history, waiting=[SampledJob("1", started=80, stalls=2)])
    finding = get_only_diagnosis(
        make_running_server(
            queues=queue(HEALTHY_SAMPLE, history=history), clients=[replace(BUSY, age=80)]
        )
    )
    assert "The cause is not confirmed" in finding.why


def test_wrong_key_type_ranks_above_the_workers_it_stopped():
    check = KeyCheck([QueueProblem(ProblemKind.KEY_TYPE, MAILS, 1, ("stalled",))])
    cause, symptom = get_diagnoses(make_running_server(queues=queue(IDLE), check=check))
    assert cause.id == "keys.type"
    assert symptom.caused_by == "keys.type"
    assert symptom.do.startswith("fix the key with the wrong type first")


@pytest.mark.parametrize(
    ("address", "age", "count"),
    [("10.0.0.7:1", 30, 1), ("10.0.0.7:1", 59, 0), ("10.0.0.8:1", 30, 0)],
)
def test_notes_newer_second_worker_on_same_host(address, age, count):
    pair = [replace(WORKER, age=60), replace(WORKER, address=address, age=age)]
    facts = make_running_server(queues=queue(HEALTHY_SAMPLE), clients=pair)
    assert get_diagnosis_ids(facts) == []
    assert sum("two workers" in note for note in get_notes(facts)) == count


@pytest.mark.parametrize(("address", "names"), [("10.0.0.7:1", []), ("b:1", ["clients.contract"])])
def test_bull_worker_may_be_named_on_another_connection(address, names):
    fetching = client(address=address, command="brpoplpush", flags="b")
    served = queue(replace(HEALTHY_SAMPLE, has_settings=False, counts={"active": 1}))
    assert (
        get_diagnosis_ids(make_running_server(queues=served, clients=[PRODUCER, fetching])) == names
    )


@pytest.mark.parametrize(
    ("info", "expected"),
    [
        ({"used_memory": "960000"}, "workers.busy"),
        ({"used_memory": "960000", "errorstat_OOM": "count=1"}, "workers.refused"),
        ({"used_memory": "2000000"}, "workers.refused"),
    ],
)
def test_blames_memory_for_a_busy_worker_only_if_writes_are_rejected(info, expected):
    info = healthy.INFO | {"maxmemory": "1000000"} | info
    stuck = queue(HEALTHY_SAMPLE, standstill=StuckQueueTimes(busy=900))
    facts = make_running_server(queues=stuck, clients=[BUSY], before=info, after=info)
    assert get_diagnosis_ids(facts) == [expected]


@pytest.mark.parametrize(("db", "is_this_database"), [(None, True), (0, False), (2, False)])
def test_reports_database_of_misplaced_workers(db, is_this_database):
    stuck = queue(replace(IDLE, queue=Queue("bull", "mails", 1)))
    facts = make_running_server(queues=stuck, clients=[replace(WORKER, db=db)])
    (finding,) = diagnose_queues(facts.activity, Commands())
    assert ("(this database)" in finding.seen) == is_this_database


@pytest.mark.parametrize(("address", "is_unique"), [("10.0.0.7:1", True), ("/run/redis:0", False)])
def test_disconnects_by_address_only_if_the_address_is_unique(address, is_unique):
    clients = [replace(WORKER, address=address, flags="O")]
    facts = make_running_server(queues=queue(IDLE), clients=clients)
    advice = " ".join(finding.do for finding in get_diagnoses(facts))
    assert ("client kill addr" in advice) == is_unique


def test_named_bull_connection_counts_as_a_worker_at_full_memory():
    full = healthy.INFO | {"used_memory": "2000000", "maxmemory": "1000000"}
    assert "workers.refused" in get_diagnosis_ids(
        make_running_server(queues=queue(OF_BULL), clients=[PRODUCER], after=full)
    )


@pytest.mark.parametrize("kind", [ProblemKind.SCHEDULER_SIMILAR, ProblemKind.SCHEDULER_DUPLICATE])
@pytest.mark.parametrize("is_bullmq", [True, False])
def test_bull_advice_uses_bull_api_to_remove_repeatable_job(kind, is_bullmq):
    check = KeyCheck([QueueProblem(kind, MAILS, 2, ("a", "b"))])
    mails = queue(replace(HEALTHY_SAMPLE, has_settings=is_bullmq))
    activity = make_running_server(queues=mails, clients=[BUSY], check=check)
    text = str(get_notes(activity)) + " ".join(finding.do for finding in get_diagnoses(activity))
    assert "removeRepeatableByKey" in text
    assert ("removeJobScheduler" in text) == is_bullmq


@pytest.mark.parametrize("completed", [[], [HistoryEvent(1, "completed", "1")]])
def test_looping_job_is_compared_with_completed_jobs_only_if_there_are_any(completed):
    events = [
        HistoryEvent(age, kind, "7") for age in range(200, 1, -1) for kind in ("active", "delayed")
    ]
    history = RecentQueueHistory(
        [*events, *completed], requeued=[SampledJob("7", started=2, starts=199)]
    )
    samples = queue(replace(IDLE, counts={"delayed": 1}), history=history)
    (note,) = loops.diagnose(samples[0], make_running_server(queues=samples).activity, Commands())
    assert ("None of the recently completed" in note.text) == bool(completed)
