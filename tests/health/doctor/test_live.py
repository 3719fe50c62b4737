"""Tests for the `doctor` rules that compare two samples of a server."""

import math
import re
from typing import Any

import pytest
from msgspec.structs import replace

from sturdis.cli.doctor.report import format_report
from sturdis.health.doctor import run
from sturdis.health.doctor.facts import (
    Latency,
    QueueSamples,
    ServerActivity,
    StuckQueueTimes,
)
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory
from sturdis.health.doctor.rules.redis import memory
from sturdis.model.bullmq.queues import MemoryShare, Queue
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from tests.support import healthy_facts as healthy
from tests.support.examining import advised_commands
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    IDLE,
    MAILS,
    MEMORY_SHARES,
    NAME,
    WORKER,
    client,
    diagnose_full_memory,
    disk_samples,
    get_diagnoses,
    get_diagnosis_ids,
    get_notes,
    get_only_diagnosis,
    make_info_change,
    make_outcomes,
    make_running_server,
    queue,
)

pytestmark = pytest.mark.pure


COUNTS = {"waiting": 3, "active": 1, "completed": 5}


def test_healthy_busy_server_has_no_findings():
    report = run.diagnose_server(
        Spec(), make_running_server(queues=queue(HEALTHY_SAMPLE), clients=[WORKER])
    )
    assert report.found == ()
    assert report.unseen == ()
    assert report.exit_status == 0


@pytest.mark.parametrize("word", ["OOM", "READONLY", "NOREPLICAS", "MISCONF"])
def test_error_counts_only_while_increasing(word):
    field = f"errorstat_{word}"
    finding = get_only_diagnosis(make_running_server(**make_info_change(**{field: "count=20000"})))
    assert finding.id == "errors.rising"
    assert finding.severity == Severity.CRITICAL
    assert "(10,000/s), so clients are retrying without a delay" in finding.seen
    same = healthy.INFO | {field: "count=20000"}
    assert get_diagnosis_ids(make_running_server(before=same, after=same)) == []
    slowly = get_only_diagnosis(make_running_server(**make_info_change(**{field: "count=2"})))
    assert "(1/s)" in slowly.seen
    assert "without a delay" not in slowly.seen


def test_missing_replicas_get_no_advice_that_risks_writes():
    finding = get_only_diagnosis(
        make_running_server(**make_info_change(errorstat_NOREPLICAS="count=2"))
    )
    assert "config set" not in finding.do
    assert "no other server has become the master" in finding.do


def test_reports_paused_queue_only_with_waiting_jobs():
    paused = get_only_diagnosis(
        make_running_server(queues=queue(replace(IDLE, is_paused=True)), clients=[WORKER])
    )
    assert paused.id == "queue.paused"
    assert paused.severity == Severity.MINOR
    older = replace(IDLE, is_paused=True, counts={"paused": 7})
    assert (
        "bull:mails: 7 jobs are waiting"
        in get_only_diagnosis(make_running_server(queues=queue(older))).seen
    )
    assert get_diagnosis_ids(make_running_server(queues=queue(replace(older, counts={})))) == [], (
        "nothing waits"
    )


@pytest.mark.parametrize(
    ("still", "name"),
    [
        (StuckQueueTimes(limited=40), None),
        (StuckQueueTimes(limited=4000), "queue.limited"),
    ],
)
def test_rate_limit_is_a_problem_only_if_it_persists(still, name):
    facts = make_running_server(queues=queue(IDLE, standstill=still), clients=[WORKER])
    assert get_diagnosis_ids(facts) == ([name] if name else [])
    assert len(get_notes(facts)) == (not name)
    assert get_diagnosis_ids(make_running_server(queues=queue(IDLE, standstill=still))) == [
        "workers.none"
    ]


def test_limiter_key_without_ttl_does_not_block_jobs():
    """BullMQ only waits for a positive PTTL."""
    facts = make_running_server(
        queues=queue(IDLE, standstill=StuckQueueTimes(limited=math.inf)), clients=[WORKER]
    )
    assert get_diagnosis_ids(facts) == ["workers.idle"]


def test_busy_workers_are_healthy_until_stuck_on_the_same_jobs():
    facts = make_running_server(
        queues=queue(HEALTHY_SAMPLE, standstill=StuckQueueTimes(busy=30)), clients=[WORKER]
    )
    assert get_diagnosis_ids(facts) == []
    assert "3 jobs are waiting while the workers are busy with 1 active job" in get_notes(facts)[0]
    computing = replace(HEALTHY_SAMPLE, unlocked=frozenset({"6"}))
    facts = make_running_server(
        queues=queue(computing, standstill=StuckQueueTimes(busy=50)),
        clients=[client(NAME, flags="N")],
    )
    assert get_diagnosis_ids(facts) == ["jobs.stalled"]
    assert len(get_notes(facts)) == 1
    long = make_running_server(
        queues=queue(HEALTHY_SAMPLE, standstill=StuckQueueTimes(busy=3000)), clients=[WORKER]
    )
    assert get_only_diagnosis(long).id == "workers.busy"
    assert get_notes(long) == ()


def test_detects_worker_that_runs_stall_checks_but_does_not_fetch():
    mark = StuckQueueTimes(waited=60, checked=22)
    history = RecentQueueHistory(checked=8)
    finding = get_only_diagnosis(
        make_running_server(
            queues=queue(IDLE, standstill=mark, history=history), clients=[client()]
        )
    )
    assert finding.id == "workers.idle"
    defective = replace(IDLE, release="6.3.0")
    finding = get_only_diagnosis(
        make_running_server(queues=queue(defective, standstill=mark, history=history))
    )
    assert finding.id == "workers.idle"
    assert "It is fixed in 6.3.3" in finding.seen


@pytest.mark.parametrize(
    ("waited", "events"),
    [(3, ()), (60, [HistoryEvent(5, "completed", "1")])],
    ids=["before", "during"],
)
def test_stalled_check_key_does_not_prove_worker_is_alive(waited, events):
    killed = queue(
        replace(IDLE, release="6.3.0"),
        standstill=StuckQueueTimes(waited=waited, checked=22),
        history=RecentQueueHistory(events, checked=8),
    )
    finding = get_only_diagnosis(
        make_running_server(queues=killed, clients=[client(command="evalsha", idle=8)])
    )
    assert finding.id == "workers.none"
    assert finding.why.startswith("The cause is not confirmed")
    restarted = make_running_server(
        queues=killed, clients=[client()], **make_info_change(uptime_in_seconds="3")
    )
    assert get_diagnosis_ids(restarted) == []
    assert len(get_notes(restarted)) == 1


def test_sentinel_bug_is_reported_only_with_sentinels():
    stuck = queue(replace(IDLE, release="5.56.5"))
    assert (
        "Sentinel"
        not in get_only_diagnosis(make_running_server(queues=stuck, clients=[WORKER])).seen
    )
    watched = [WORKER, client("sentinel-0a1b2c3d-cmd")]
    assert "Sentinel" in get_only_diagnosis(make_running_server(queues=stuck, clients=watched)).seen


def test_reports_unknown_worker_state():
    hidden = get_diagnoses(
        make_running_server(queues=queue(IDLE), clients=Unavailable("CLIENT LIST is refused"))
    )[0]
    assert "connections could not be listed" in hidden.seen
    nameless = client(flags="b", command="brpoplpush")
    findings = get_diagnoses(make_running_server(queues=queue(IDLE), clients=[nameless]))
    assert "1 unnamed worker is waiting for jobs" in findings[0].seen
    elsewhere = get_only_diagnosis(
        make_running_server(queues=queue(IDLE), clients=[replace(WORKER, db=3)])
    )
    assert elsewhere.id == "workers.none"
    assert "bull:mails (database 3)" in elsewhere.seen


@pytest.mark.parametrize(
    ("failures", "severities"),
    [
        (make_outcomes(50, 50, 9), [Severity.CRITICAL]),
        (make_outcomes(25, 50, 9), [Severity.CRITICAL]),
        (make_outcomes(24, 50, 9), [Severity.SERIOUS]),
        (make_outcomes(10, 50, 9), [Severity.SERIOUS]),
        (make_outcomes(10, 51, 9), []),
        (make_outcomes(9, 30, 9), []),
        (make_outcomes(24, 50, 4000), []),
        (make_outcomes(50, 50, 9_000_000), []),
    ],
)
def test_reports_queue_if_many_recent_jobs_failed(failures, severities):
    findings = get_diagnoses(
        make_running_server(queues=queue(HEALTHY_SAMPLE, history=failures), clients=[WORKER])
    )
    assert [(finding.id, finding.severity) for finding in findings] == [
        ("jobs.failing", severity) for severity in severities
    ]


@pytest.mark.parametrize(
    "after",
    [
        replace(IDLE, next_jobs=("8",)),
        replace(IDLE, counts=COUNTS | {"completed": 6}),
        HEALTHY_SAMPLE,
        replace(IDLE, counts={"waiting": 0}),
    ],
)
def test_queue_that_processes_jobs_is_healthy(after):
    assert get_diagnosis_ids(make_running_server(queues=queue(IDLE, after))) == []


def test_jobs_without_workers_are_reported_with_client_list():
    stuck = queue(IDLE)
    assert (
        get_only_diagnosis(make_running_server(queues=stuck, clients=[client()])).id
        == "workers.none"
    )
    finding = get_only_diagnosis(make_running_server(queues=stuck, clients=[WORKER, client()]))
    assert finding.id == "workers.idle"
    assert finding.severity == Severity.CRITICAL
    assert "1 worker connection: 10.0.0.7:4000 blocked in BZPOPMIN for 1s" in finding.seen
    assert not any(step.effect for step in finding.steps)


@pytest.mark.slow
def test_same_problem_in_many_queues_prints_one_entry():
    many = [replace(IDLE, queue=Queue("bull", f"mails-{number}")) for number in range(5_000)]
    facts = make_running_server(
        queues=[QueueSamples(sample, sample) for sample in many], clients=[client()] * 5_000
    )
    report = run.diagnose_server(Spec(), facts)
    assert [(finding.id, finding.queue) for finding in report.found] == [
        ("workers.none", sample.queue.name) for sample in many
    ]
    text = format_report(report, verbose=False)
    assert text.startswith("5,000 of 5,000 queues have a problem")
    assert text.count("[workers.none]") == 1
    assert "The same applies to 4,990 more queues: mails-10, " in text
    assert len(text.splitlines()) < 120


def test_same_problem_in_few_queues_prints_a_line_each():
    few = [replace(IDLE, queue=Queue("bull", name)) for name in ("mails", "bills")]
    facts = make_running_server(queues=[QueueSamples(sample, sample) for sample in few], clients=[])
    text = format_report(run.diagnose_server(Spec(), facts), verbose=False)
    assert text.count("[workers.none]") == 1
    assert re.findall(r"(\w+): 3 jobs are waiting", text) == ["mails", "bills"]


def test_queue_with_unread_active_jobs_may_be_healthy():
    assert get_diagnosis_ids(make_running_server(queues=queue(replace(IDLE, active=None)))) == []


def test_suggested_commands_include_database_number():
    elsewhere = replace(HEALTHY_SAMPLE, queue=Queue("bull", "mails", 2), highest=12)
    finding = get_only_diagnosis(make_running_server(queues=queue(elsewhere), clients=[client()]))
    assert finding.seen.startswith("bull:mails (database 2): ")
    assert advised_commands(finding.do) == ["sturdis cli --db 2 incrby bull:mails:id 1000003"]


@pytest.mark.parametrize(
    ("name", "own"),
    [
        (NAME, True),
        (f"{NAME}:w:a", True),
        (f"{NAME}:qe", False),
        ("bull:mails", True),
        ("bull:mails:w:a", True),
        ("", False),
        ("bull:eA==", False),
    ],
)
def test_identifies_worker_by_connection_name(name, own):
    live = make_running_server(clients=[client(name)]).activity
    assert isinstance(live, ServerActivity)
    assert bool(live.get_workers(MAILS)) is own


JOBS = [
    ({"highest": 12}, "ids.behind", "incrby bull:mails:id 1000003"),
    ({"missing": frozenset({"4"})}, "jobs.missing", "queues check bull:mails"),
    ({"twice": frozenset({"4"})}, "jobs.twice", "queues check bull:mails"),
    ({"legacy": ("a::::0 1 * * *",)}, "repeat.legacy", "upsertJobScheduler"),
]


@pytest.mark.parametrize(("change", "name", "do"), JOBS)
def test_misplaced_job_is_reported_with_a_fix(change, name, do):
    finding = get_only_diagnosis(
        make_running_server(queues=queue(replace(HEALTHY_SAMPLE, **change)), clients=[WORKER])
    )
    assert finding.id == name, finding
    assert do in finding.do, finding


@pytest.mark.parametrize("field", ["missing", "twice", "unlocked"])
def test_ignores_anomaly_in_only_one_sample(field):
    change: dict[str, Any] = {field: frozenset({"4"})}
    odd = replace(HEALTHY_SAMPLE, active=frozenset({"4", "6"}), **change)
    assert get_diagnosis_ids(make_running_server(queues=queue(odd, HEALTHY_SAMPLE))) == []
    assert get_diagnosis_ids(make_running_server(queues=queue(HEALTHY_SAMPLE, odd))) == []


def test_only_a_worker_can_recover_a_stalled_job():
    stalled = replace(HEALTHY_SAMPLE, active=frozenset({"4"}), unlocked=frozenset({"4"}), counts={})
    assert (
        get_only_diagnosis(make_running_server(queues=queue(stalled), clients=[WORKER])).severity
        is Severity.MINOR
    )
    alone = get_only_diagnosis(make_running_server(queues=queue(stalled)))
    assert alone.id == "jobs.stalled"
    assert alone.severity == Severity.CRITICAL
    assert "no lock on 1 of 1 active job (IDs: 4)" in alone.seen


@pytest.mark.parametrize(
    ("live", "sign"),
    [
        (make_info_change(aof_delayed_fsync="2"), "increased by 2"),
        ({"disk_samples": disk_samples(12, 20)}, "12 of 20 samples"),
        (
            {"latencies": {"aof-fsync-always": Latency(3, 2500, 4000)}},
            "2500ms for aof-fsync-always 3s ago",
        ),
    ],
)
def test_detects_slow_disk_from_each_of_three_signals(live, sign):
    findings = get_diagnoses(make_running_server(**live))
    assert findings[0].id == "disk.slow"
    assert sign in findings[0].seen


def test_ignores_past_disk_slowness():
    assert (
        get_diagnosis_ids(
            make_running_server(
                disk_samples=disk_samples(2, 20), latencies={"aof-write": Latency(600, 2500, 4000)}
            )
        )
        == []
    )
    assert get_diagnosis_ids(make_running_server(disk_samples=disk_samples(3, 4))) == []


def test_full_memory_shows_usage_and_what_can_be_deleted():
    finding = diagnose_full_memory()
    assert finding.id == "memory.used"
    assert "events of bull:mails (10,000): 54 MiB\n" in finding.seen
    assert "completed of bull:mails (90,000): 40 MiB ± 1 MiB" in finding.seen
    assert finding.seen.index("events of") < finding.seen.index("waiting of")
    assert finding.do.startswith("delete completed jobs")
    assert advised_commands(finding.do) == [
        "sturdis doctor --free-memory",
        "sturdis cli config set maxmemory 768mb",
        "sturdis queues clean bull:mails",
    ]
    assert "Do not delete the failed of bull:mails" in finding.do
    assert "children of flows (2)" in finding.do
    assert "waiting" not in finding.do
    assert (
        "queues were searched among"
        in diagnose_full_memory(skipped="queues were searched among 5 keys").seen
    )


def test_shows_memory_usage_without_maxmemory():
    facts = make_running_server(memory=MEMORY_SHARES)
    config = healthy.CONFIG | {"maxmemory": "0"}
    findings = get_diagnoses(replace(facts, server=replace(facts.server, config=config)))
    (unset,) = (finding for finding in findings if finding.id == "memory.maxmemory")
    assert "events of bull:mails (10,000): 54 MiB" in unset.seen
    assert advised_commands(unset.do)[0].startswith("sturdis cli config set maxmemory ")


@pytest.mark.parametrize("workers", [(), (WORKER,)])
def test_no_advice_to_start_workers_while_memory_is_full(workers):
    info = healthy.INFO | {"used_memory": "640000000"}
    facts = make_running_server(queues=queue(IDLE), clients=workers, before=info, after=info)
    facts = replace(facts, server=replace(facts.server, info=info))
    (stuck,) = (finding for finding in get_diagnoses(facts) if finding.id.startswith("workers."))
    assert stuck.do.startswith("free memory first")


def test_advice_never_deletes_unfinished_jobs():
    kinds = ("waiting", "delayed", "active", "prioritized", "failed", "completed", "events")
    shares = [
        MemoryShare(what=f"{kind} of x", queue=MAILS, kind=kind, count=9, size=9 << 20)
        for kind in kinds
    ]
    shares.append(MemoryShare(what="keys", queue=None, kind="keys", count=9, size=9 << 20))
    assert {share.kind for _queue, share in memory.find_deletable_data(shares)} == {
        "completed",
        "events",
    }


@pytest.mark.parametrize(
    ("live", "name"),
    [
        (make_info_change(total_connections_received="100"), "clients.churn"),
        ({"clients": [client(idle=100) for _ in range(100)]}, "clients.leak"),
        ({"clients": [client(pending=20 << 20)]}, "clients.slow"),
        ({"clients": [client(flags="O", command="monitor")]}, "clients.slow"),
        ({"clients": [client(flags="b", command="bzpopmin")]}, "clients.contract"),
        ({"clients": [client(flags="b", command="brpoplpush")]}, "clients.contract"),
        ({"after": healthy.INFO | {"mem_clients_normal": str(90 << 20)}}, "memory.buffers"),
        (
            {"after": healthy.INFO | {"used_memory": "900000000", "used_memory_rss": "1800000000"}},
            "memory.fragmented",
        ),
    ],
)
def test_reports_connection_costs(live, name):
    assert get_diagnosis_ids(make_running_server(**live)) == [name]


@pytest.mark.parametrize(("connections", "names"), [(90, []), (130, ["clients.churn"])])
def test_proxy_health_checks_neither_cause_nor_hide_churn(connections, names):
    counters = make_info_change(
        total_connections_received=str(connections), cmdstat_role="calls=40,usec=9"
    )
    assert get_diagnosis_ids(make_running_server(**counters)) == names


def test_growing_connection_pool_is_not_reported_as_churn():
    grown = make_info_change(total_connections_received="100", connected_clients="104")
    assert get_diagnosis_ids(make_running_server(**grown)) == []


def test_reports_denied_reads_and_judges_the_rest():
    hidden = Unavailable("CLIENT LIST is refused: NOPERM")
    report = run.diagnose_server(
        Spec(), make_running_server(clients=hidden, queues=queue(HEALTHY_SAMPLE))
    )
    assert report.unseen == (hidden,)
    assert report.exit_status == 3
    lost = Unavailable("LOADING")
    report = run.diagnose_server(Spec(), replace(make_running_server(), activity=lost))
    assert report.unseen == (lost,)
