import pytest
from msgspec.structs import replace

from sturdis.health.verify import checks
from sturdis.health.verify.checks.memory import suggest_higher_limit
from sturdis.model.facts import (
    FeatureSupport,
    JobRun,
    KeySample,
    NotVisible,
    PingResult,
    RefusedAttempt,
    RestartTestResult,
    RoundTrip,
    ScrapeFailure,
    ScrapeResult,
    Unavailable,
)
from sturdis.model.report import Verdict
from sturdis.model.spec import Engine, Memory, Persistence, Spec
from sturdis.model.steps import render_steps
from tests.support.healthy_facts import (
    CONFIG,
    GIB,
    HEALTHY,
    INFO,
    USUAL_CHECKS,
    get_check_finding,
    get_non_passing,
    with_config,
    with_info,
    with_machine,
    with_queue,
)
from tests.support.running import extract_commands

pytestmark = pytest.mark.pure


def test_healthy_server_passes_every_check():
    report = checks.check(Spec(), HEALTHY)
    assert get_non_passing(HEALTHY) == {}
    assert report.exit_status == 0
    assert report.counts == f"{USUAL_CHECKS} checks passed"


def test_redis_bugs_do_not_apply_to_compatible_servers():
    facts = replace(HEALTHY, info=INFO | {"keydb_version": "6.3.4"})
    assert get_non_passing(facts) == {
        "server.version": Verdict.WARN,
        "server.defects": Verdict.NOT_APPLICABLE,
    }


def test_findings_have_unique_id_description_evidence_and_reason():
    report = checks.check(Spec(), HEALTHY)
    assert {entry.check for entry in report.findings} == {
        entry.id
        for entry in checks.CHECKS
        if entry.id
        not in {
            checks.RESTART_CHECK_ID,
            "quota",
            *checks.KUBERNETES_CHECK_IDS,
            "cluster.placement",
            "cluster.lost_node",
            *checks.SENTINEL_CHECK_IDS,
            *checks.SLOT_CHECK_IDS,
        }
    }
    assert len({entry.id for entry in checks.CHECKS}) == len(checks.CHECKS)
    assert all(entry.promise and entry.seen and entry.why for entry in report.findings)


@pytest.mark.parametrize(
    ("facts", "check"),
    [
        (replace(HEALTHY, ping=PingResult("LOADING Redis is loading", 1)), "ping"),
        (replace(HEALTHY, round_trip=RefusedAttempt("OOM command not allowed")), "roundtrip"),
        (replace(HEALTHY, round_trip=RoundTrip("k", "x", None, 0)), "roundtrip"),
        (replace(HEALTHY, round_trip=RoundTrip("k", "x", "y", 1)), "roundtrip"),
        (with_config(appendfsync="no"), "persistence.appendfsync"),
        (with_config(maxmemory_policy="allkeys-lru"), "memory.policy"),
        (with_config(maxmemory="0"), "memory.maxmemory"),
        (replace(HEALTHY, scrape=ScrapeFailure("http://x", "connection refused")), "metrics"),
        (replace(HEALTHY, scrape=ScrapeResult("http://x", {"redis_up": 0})), "metrics"),
        (replace(HEALTHY, scrape=ScrapeResult("http://x", {})), "metrics"),
        (with_info(role="slave", master_host="h", master_port=1, master_link_status="up"), "role"),
        (with_info(aof_last_write_status="err"), "persistence.write"),
        (with_info(aof_last_bgrewrite_status="err"), "persistence.rewrite"),
        (with_machine(disk_free=1000), "persistence.disk"),
        (with_info(used_memory=644_000_000), "memory.used"),
        (with_machine(memory_limit=GIB // 2), "memory.room"),
        (with_info(connected_clients=9600), "clients"),
        (
            replace(HEALTHY, features=FeatureSupport({"LPOS": "ERR unknown command"}, 15)),
            "bullmq.features",
        ),
        (replace(HEALTHY, job=RefusedAttempt("READONLY")), "bullmq.job"),
        (replace(HEALTHY, job=JobRun("q", "1", "failed", "x", "x", 1)), "bullmq.job"),
        (replace(HEALTHY, job=JobRun("q", "1", "completed", "x", "y", 1)), "bullmq.job"),
    ],
)
def test_each_fault_fails_only_its_check_and_gives_advice(facts, check):
    report = checks.check(Spec(), facts)
    assert get_non_passing(facts) == {check: Verdict.FAIL}
    assert report.exit_status == 1
    assert get_check_finding(facts, check).do


def test_metrics_that_come_too_late_are_unknown():
    slow = replace(
        HEALTHY, scrape=ScrapeFailure("http://x", "no answer within 10s", timed_out=True)
    )
    assert get_non_passing(slow) == {"metrics": Verdict.UNKNOWN}
    assert get_check_finding(slow, "metrics").do.endswith(":\n  curl -s http://x")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("facts", "check"),
    [
        (replace(with_info(valkey_version="8.1.8"), guarded=False), "server.defects"),
        (with_config(timeout="300"), "configuration"),
        (with_config(maxmemory="1000000"), "configuration"),
        (with_info(connected_clients=9000), "clients"),
        (with_info(rejected_connections=3), "clients"),
        (with_info(aof_delayed_fsync=2), "persistence.fsync"),
        (with_machine(disk_free=100_000), "persistence.disk"),
        (with_config(save="3600 1"), "persistence.snapshots"),
        (with_info(used_memory=580_000_000), "memory.used"),
        (with_machine(memory_limit=3 * GIB // 4), "memory.room"),
        (with_machine(available=GIB), "memory.overcommit"),
        (with_machine(overcommit="2", commit_room=GIB), "memory.overcommit"),
        (
            replace(with_machine(huge_pages="always"), config=CONFIG | {"disable-thp": "no"}),
            "memory.hugepages",
        ),
        (with_queue(completed=10_001), "bullmq.retention"),
        (with_queue(failed=10_001), "bullmq.retention"),
        (with_queue(events=20_001), "bullmq.events"),
        (with_queue(events=9, events_bytes=11 * 2**20), "bullmq.events"),
        (with_queue(older=("paused by Bull 3",)), "bullmq.formats"),
        (with_queue(release="6.3.2"), "bullmq.release"),
        (replace(HEALTHY, sample=KeySample(100, 100, 100, 70_000_000, ("k",))), "keys.expiry"),
    ],
)
def test_each_risk_warns_without_changing_the_status(facts, check):
    assert get_non_passing(facts) == {check: Verdict.WARN}
    assert checks.check(Spec(), facts).exit_status == 0
    assert get_check_finding(facts, check).do


@pytest.mark.parametrize(
    "facts",
    [
        with_machine(overcommit="1", available=0),
        with_machine(overcommit="2", available=0),
        with_machine(huge_pages="always"),
        with_machine(huge_pages="never"),
        replace(HEALTHY, guarded=False),
        with_info(valkey_version="8.1.12"),
        with_config(appendfsync="always"),
        with_info(maxclients=5),
    ],
)
def test_harmless_setting_differences_pass(facts):
    assert get_non_passing(facts) == {}


@pytest.mark.parametrize(
    ("restarted", "verdict"),
    [
        (RestartTestResult("m", "x", "x", 12.0), Verdict.PASS),
        (RestartTestResult("m", "x", None, 12.0), Verdict.FAIL),
        (RestartTestResult("m", "x", "y", 12.0), Verdict.FAIL),
        (RefusedAttempt("it did not come back within 60s"), Verdict.FAIL),
        (NotVisible("not a running up"), Verdict.NOT_APPLICABLE),
    ],
)
def test_restart_check_runs_only_on_request(restarted, verdict):
    facts = replace(HEALTHY, restarted=restarted)
    assert get_check_finding(facts, "persistence.restart").verdict is verdict


def test_configured_setting_is_not_reported_as_drift():
    spec = Spec(memory=Memory(limit="2Gi"))
    assert get_non_passing(HEALTHY, spec) == {"configuration": Verdict.WARN}
    advice = get_check_finding(HEALTHY, "configuration", spec).do
    assert extract_commands(advice) == ["sturdis cli config set maxmemory 1288490188"]
    assert get_non_passing(with_config(maxmemory="1288490188"), spec) == {}


def test_advised_command_fixes_a_wrong_setting():
    advice = get_check_finding(with_config(maxmemory_policy="volatile-lru"), "memory.policy").do
    assert extract_commands(advice) == ["sturdis cli config set maxmemory-policy noeviction"]


def test_advice_at_most_doubles_a_foreign_servers_limit():
    full = {"maxmemory": str(GIB), "used_memory": str(GIB)}
    facts = replace(with_machine(memory_limit=64 * GIB), info=INFO | full, has_spec=False)
    assert extract_commands(render_steps(suggest_higher_limit(Spec(), facts))) == [
        "sturdis cli config set maxmemory 2gb"
    ]


@pytest.mark.parametrize(
    ("machine", "size"),
    [
        (with_machine(memory_limit=5 * GIB).machine, "3gb"),
        (HEALTHY.machine, "SIZE"),
        (NotVisible("it runs elsewhere"), "SIZE"),
    ],
    ids=["own limit", "whole machine", "not visible"],
)
def test_advises_a_size_only_for_a_server_with_its_own_limit(machine, size):
    unlimited = with_config(maxmemory="0", maxmemory_policy="allkeys-lru")
    advice = get_check_finding(
        replace(unlimited, machine=machine, has_spec=False), "memory.maxmemory"
    ).do
    assert advice.endswith(f"sturdis cli config set maxmemory {size} maxmemory-policy noeviction")
    asks_for_a_size = advice.startswith("choose a SIZE") and "well above the 1 MiB in use" in advice
    assert asks_for_a_size == (size == "SIZE")


def test_full_host_gets_advice_to_add_memory():
    full = {"maxmemory": str(GIB), "used_memory": str(GIB)}
    facts = replace(with_machine(memory_limit=GIB), info=INFO | full, has_spec=False)
    assert (
        render_steps(suggest_higher_limit(Spec(), facts))
        == "give the server more memory, and raise maxmemory"
    )


def test_everysec_fails_if_config_requires_always():
    spec = Spec(persistence=Persistence(fsync="always"))
    assert get_non_passing(HEALTHY, spec) == {"persistence.appendfsync": Verdict.FAIL}
    assert get_non_passing(with_config(appendfsync="always"), spec) == {}
    assert get_non_passing(with_config(appendfsync="always")) == {}


@pytest.mark.parametrize(
    ("facts", "verdict"),
    [
        (replace(HEALTHY, password_required=True), None),
        (with_config(bind="127.0.0.1 -::1"), None),
        (with_config(bind="* -::*", protected_mode="yes"), None),
        (with_config(bind="* -::*"), Verdict.WARN),
        (with_config(bind=""), Verdict.WARN),
        (with_config(bind="127.0.0.1 10.0.0.5"), Verdict.WARN),
    ],
)
def test_access_check_depends_on_who_can_connect(facts, verdict):
    assert get_non_passing(facts).get("access") is verdict
    assert checks.check(Spec(), facts).exit_status == 0


def test_failure_outranks_unknown():
    facts = replace(with_config(appendonly="no"), job=Unavailable("NOPERM"))
    report = checks.check(Spec(), facts)
    assert report.verdict is Verdict.FAIL
    assert report.counts == f"{USUAL_CHECKS - 3} checks passed, 1 failed, 1 unknown, 1 n/a"


def test_reports_engine_settings_that_were_not_compared():
    spec = Spec(engine=Engine(settings={"notify-keyspace-events": "Ex"}))
    findings = {finding.check: finding for finding in checks.check(spec, HEALTHY).findings}
    assert "Not compared: notify-keyspace-events" in findings["configuration"].seen
    assert "Not compared" not in get_check_finding(HEALTHY, "configuration").seen
