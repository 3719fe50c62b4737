"""Causes that the evidence rules out, errors that are over, and advice for each library."""

import pytest
from msgspec.structs import replace

from sturdis.cli.doctor.report import format_report
from sturdis.health.doctor.diagnosis import OUTCOMES_UNKNOWN_MESSAGE, Diagnoses
from sturdis.health.doctor.facts import (
    AclDenial,
    QueueSample,
    QueueSamples,
    ServerLoadSample,
    SlowCommand,
)
from sturdis.health.doctor.history import HistoryEvent, QueueLimits, RecentQueueHistory, SampledJob
from sturdis.health.doctor.rules.queues.outcomes import STALLED_ERROR
from sturdis.model.bullmq.queues import Queue
from tests.support import healthy_facts as healthy
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    IDLE,
    WORKER,
    client,
    get_diagnoses,
    get_diagnosis_ids,
    get_notes,
    get_only_diagnosis,
    make_running_server,
    queue,
)

pytestmark = pytest.mark.pure

BULL = replace(HEALTHY_SAMPLE, has_settings=False, is_checked=True)
SILENT = replace(WORKER, flags="N", idle=35)


@pytest.mark.parametrize(
    ("worker", "options"),
    [
        (replace(SILENT, library="ioredis(bullmq)"), ["socketTimeout"]),
        (replace(SILENT, library=""), ["socketTimeout", "If you use ioredis"]),
        (replace(SILENT, library="redis-py"), ["socket_timeout"]),
        (replace(SILENT, library="", name="bull:mails"), ["socket_timeout"]),
        (replace(SILENT, library="node-redis"), []),
        (replace(SILENT, library="GlideJS"), []),
        (replace(SILENT, library="", is_anonymous_resp3=True), []),
    ],
)
def test_advice_names_only_options_of_the_workers_client(worker, options):
    advice = get_only_diagnosis(
        make_running_server(queues=queue(IDLE, history=RecentQueueHistory()), clients=[worker])
    ).do
    _check, code = advice.split("\n", 1)
    candidates = ("socketTimeout", "socket_timeout", "If you use ioredis")
    assert [option for option in candidates if option in code] == options
    assert "Restart the workers" not in advice


@pytest.mark.parametrize("name", ["jobs", "mails"])
def test_stalls_in_bull_get_the_options_of_bull(name):
    sample = replace(BULL, queue=Queue("bull", name), counts={"failed": 1})
    history = RecentQueueHistory(
        failed=[SampledJob("1", started=65, finished=5, error=STALLED_ERROR)]
    )
    new_worker = replace(WORKER, name=sample.queue.worker_names[0], age=0, command="brpoplpush")
    server = make_running_server(queues=queue(sample, history=history), clients=[new_worker])
    finding = get_only_diagnosis(server)
    assert "settings.lockDuration" in finding.do
    assert "worker.close" not in finding.do
    assert "skipLockRenewal" not in finding.why
    assert ("QUEUE_WORKER_LOCK_DURATION" in finding.do) == (name == "jobs")


def test_worker_that_has_fetched_is_not_suspected_of_never_running():
    assert (
        "autorun"
        not in get_only_diagnosis(make_running_server(queues=queue(IDLE), clients=[WORKER])).why
    )


def make_rate_limited_facts(added, **activity):
    before = replace(BULL, counts={"waiting": 9000, "delayed": 1000}, counter=10_000)
    counts = {"waiting": 5000 + added, "delayed": 4990}
    after = replace(before, counts=counts, counter=10_000 + added, next_jobs=("8",))
    history = RecentQueueHistory(
        delayed=[SampledJob("9", due=1000)], limits=QueueLimits(deferred=4990)
    )
    return make_running_server(
        queues=queue(before, after, history=history), clients=[WORKER], **activity
    )


def test_rate_limited_backlog_is_growing_only_if_jobs_arrive():
    assert get_diagnosis_ids(make_rate_limited_facts(0)) == []
    assert "No job was added" in get_notes(make_rate_limited_facts(0))[0]
    assert "Jobs arrive faster" in get_only_diagnosis(make_rate_limited_facts(50)).why


@pytest.mark.parametrize(("locks", "expected"), [(10, ["load.costly"]), (3900, [])])
def test_limiter_is_blamed_for_load_only_if_few_fetched_jobs_run(locks, expected):
    calls = {"brpoplpush": 4000, "lrem": 4000, "set": locks}
    before = {"used_cpu_user": "0", "used_cpu_sys": "0"}
    after = {f"cmdstat_{name}": f"calls={count},usec=1" for name, count in calls.items()}
    assert (
        get_diagnosis_ids(
            make_rate_limited_facts(
                0, load=ServerLoadSample(2, before, before | after | {"used_cpu_sys": "1"})
            )
        )
        == expected
    )


@pytest.mark.parametrize(("waited", "expected"), [(12, []), (90, ["queue.backlog"])])
def test_short_backlog_is_only_a_note_until_it_persists(waited, expected):
    before = replace(HEALTHY_SAMPLE, counts={"waiting": 140, "active": 1}, counter=1000)
    after = replace(before, counts={"waiting": 170, "active": 1}, counter=1040, next_jobs=("8",))
    samples = queue(
        before,
        after,
        history=RecentQueueHistory(waiting=[SampledJob("7", added=waited)]),
        seconds=2,
    )
    assert get_diagnosis_ids(make_running_server(queues=samples, clients=[WORKER])) == expected


@pytest.mark.parametrize(("completed", "is_present"), [(2, True), (12, False)])
def test_failures_are_resolved_once_newer_jobs_succeed(completed, is_present):
    failures = [HistoryEvent(300, "failed", f"old-{number}", "down") for number in range(30)]
    runs = [
        HistoryEvent(9, kind, str(job))
        for job in range(completed)
        for kind in ("active", "completed")
    ]
    finding = get_only_diagnosis(
        make_running_server(
            queues=queue(HEALTHY_SAMPLE, history=RecentQueueHistory(failures + runs)),
            clients=[WORKER],
        )
    )
    assert finding.id == "jobs.failing"
    assert finding.is_active_problem == is_present


@pytest.mark.parametrize(("ages", "is_present"), [([9], True), ([300], False), ([150, 450], True)])
def test_ignores_slow_command_unless_recent_or_recurring(ages, is_present):
    load = ServerLoadSample(
        2,
        {},
        {},
        [SlowCommand(age=age, seconds=2, command="keys", key="*", host="host") for age in ages],
    )
    assert (
        get_only_diagnosis(
            make_running_server(queues=queue(HEALTHY_SAMPLE), clients=[WORKER], load=load)
        ).is_active_problem
        == is_present
    )


def test_evictions_under_an_earlier_policy_rank_below_a_pause():
    server = make_running_server(queues=queue(replace(IDLE, is_paused=True)))
    info = healthy.INFO | {"evicted_keys": "7", "maxmemory_policy": "noeviction"}
    paused, evicted = get_diagnoses(replace(server, server=replace(server.server, info=info)))
    assert paused.id == "queue.paused"
    assert evicted.id == "keys.evicted"
    assert "config set" not in evicted.do


def test_command_in_a_note_keeps_its_own_line():
    result = Diagnoses("server", (), (), notes=["jobs failed\n  sturdis queues retry mails"])
    printed = format_report(result, verbose=False)
    assert "sturdis queues retry mails" in map(str.strip, printed.splitlines())


def make_login_denials(age):
    return [
        AclDenial(
            reason="auth",
            name="AUTH",
            user="app",
            command="auth",
            host="10.0.0.7",
            count=9,
            age=age,
        )
    ]


@pytest.mark.parametrize(("age", "is_present"), [(5, True), (50, False)])
def test_failed_logins_are_resolved_once_they_stop(age, is_present):
    assert (
        get_only_diagnosis(
            make_running_server(clients=[WORKER], denials=make_login_denials(age))
        ).is_active_problem
        == is_present
    )


def test_missing_workers_are_explained_by_refused_logins():
    _denied, missing = get_diagnoses(
        make_running_server(queues=queue(IDLE), denials=make_login_denials(5))
    )
    assert missing.caused_by == "clients.denied"
    assert missing.do.startswith("fix the credentials or permissions of the refused clients")


@pytest.mark.slow
def test_many_empty_queues_are_healthy_while_they_have_workers():
    samples = [QueueSample(Queue("bull", f"shop-{number}"), counter=1) for number in range(1000)]
    queues = [QueueSamples(sample, sample) for sample in samples]
    workers = [client(sample.queue.worker_names[0], command="bzpopmin") for sample in samples]
    assert get_diagnosis_ids(make_running_server(queues=queues, clients=workers)) == []
    assert get_diagnosis_ids(make_running_server(queues=queues)) == ["queues.abandoned"]


def test_outcomes_are_unknown_if_recent_jobs_were_removed():
    sample = replace(BULL, counts={"active": 1, "failed": 1}, counter=5_000_000)
    samples = queue(
        sample, history=RecentQueueHistory(active=[SampledJob("6", drops_failure=True)])
    )
    assert any(
        OUTCOMES_UNKNOWN_MESSAGE in note for note in get_notes(make_running_server(queues=samples))
    )


@pytest.mark.parametrize("workers", [[], [WORKER]])
def test_active_jobs_without_a_worker_get_a_note(workers):
    samples = queue(replace(BULL, counts={"active": 1}, active=frozenset({"6"})))
    text = " ".join(get_notes(make_running_server(queues=samples, clients=workers)))
    assert ("no worker was found for this queue" in text) == (not workers)
