"""Tests for the `doctor` rules for Kubernetes deployments."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.health.doctor import run
from sturdis.health.doctor.diagnosis import SEVERITY_ORDER, Diagnoses, Diagnosis, rank_diagnoses
from sturdis.health.doctor.facts import ContainerFacts, Filesystem
from sturdis.model.facts import PingResult, Unavailable
from sturdis.model.report import Severity
from tests.support.healthy_facts import CONFIG, INFO
from tests.support.in_cluster import IN_CLUSTER
from tests.support.sights import (
    GIB,
    HEALTHY,
    SPEC,
    container,
    get_diagnosis_ids,
    get_only_diagnosis,
    make_facts,
    make_running_pod,
    make_state,
    node,
    with_state,
)

pytestmark = pytest.mark.pure


def make_server_facts(**fields: str) -> object:
    return replace(IN_CLUSTER, info=INFO | fields)


def make_diagnosis(name: str, severity: Severity) -> Diagnosis:
    return Diagnosis(id=name, severity=severity, what="what", seen="seen", why="why", do="do")


def test_healthy_deployment_has_no_findings():
    report = run.diagnose_deployment(SPEC, HEALTHY)
    assert report.found == ()
    assert report.unseen == ()
    assert report.exit_status == 0
    assert report.verdict == "well"
    assert report.counts == "no problems"


@given(st.lists(st.builds(make_diagnosis, st.sampled_from("abcd"), st.sampled_from(Severity))))
def test_findings_are_unique_and_stably_sorted_by_severity(found):
    ranking = rank_diagnoses(found)
    assert set(ranking) == set(found)
    assert len(set(ranking)) == len(ranking)
    weights = [SEVERITY_ORDER.index(finding.severity) for finding in ranking]
    assert weights == sorted(weights)
    for rank in SEVERITY_ORDER:
        of_rank = [finding for finding in ranking if finding.severity is rank]
        assert of_rank == [finding for finding in dict.fromkeys(found) if finding.severity is rank]


@pytest.mark.parametrize(
    ("found", "unseen", "status", "verdict"),
    [
        (1, 0, 1, "wrong"),
        (1, 1, 1, "wrong"),
        (0, 1, 3, "unknown"),
        (0, 0, 0, "well"),
    ],
)
def test_problem_outranks_unknown_in_the_status(found, unseen, status, verdict):
    report = Diagnoses(
        "x", [make_diagnosis("a", Severity.MINOR)] * found, [Unavailable("b")] * unseen
    )
    assert report.exit_status == status
    assert report.verdict == verdict


def test_refusals_with_one_cause_are_reported_once():
    unavailable = Unavailable("x does not let us in")
    sight = make_facts(
        server=replace(IN_CLUSTER, ping=unavailable, config=unavailable, info=unavailable)
    )
    report = run.diagnose_deployment(SPEC, sight)
    assert report.unseen == (unavailable,)
    assert report.exit_status == 3


def test_maxclients_error_is_a_critical_finding():
    unavailable = Unavailable("ERR max number of clients reached")
    finding = get_only_diagnosis(
        make_facts(
            server=replace(IN_CLUSTER, ping=unavailable, config=unavailable, info=unavailable)
        )
    )
    assert finding.id == "clients"
    assert finding.severity == Severity.CRITICAL


@pytest.mark.parametrize(
    ("free", "expected"), [(2, None), (1.9, Severity.SERIOUS), (0.4, Severity.CRITICAL)]
)
def test_reports_volume_with_under_20_percent_free(free, expected):
    inside = ContainerFacts(Filesystem(int(free * GIB), 10 * GIB), frozenset())
    findings = run.diagnose_deployment(SPEC, make_facts(inside=inside)).found
    assert [finding.severity for finding in findings] == ([expected] if expected else [])


def test_changed_password_shows_key_time_and_fix():
    inside = ContainerFacts(Filesystem(GIB, GIB), frozenset({"sturdis-password", "password"}))
    finding = get_only_diagnosis(make_facts(inside=inside))
    assert finding.id == "password.changed"
    assert "password, sturdis-password" in finding.seen
    assert "2026-11-25T10:00:00Z" in finding.seen
    assert "sturdis apply" in finding.do


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"evicted_keys": "7"}, "keys.evicted"),
        ({"aof_last_write_status": "err"}, "persistence.write"),
        ({"aof_last_bgrewrite_status": "err"}, "persistence.rewrite"),
        ({"used_memory": "640000000"}, "memory.used"),
        ({"rejected_connections": "3"}, "clients"),
        ({"aof_delayed_fsync": "1"}, "persistence.fsync"),
        (
            {"role": "slave", "master_host": "x", "master_port": "1", "master_link_status": "up"},
            "role",
        ),
    ],
)
def test_server_reported_errors_become_findings(fields, name):
    assert get_diagnosis_ids(make_facts(server=make_server_facts(**fields))) == [name]


def test_failed_ping_ranks_above_minor_findings():
    facts = replace(IN_CLUSTER, ping=PingResult("MISCONF Errors", 1.0))
    other = replace(facts, config=CONFIG | {"timeout": "5"})
    assert get_diagnosis_ids(make_facts(server=other)) == ["ping", "configuration"]


def test_oom_kill_is_reported_for_an_hour():
    def sight(moment: str):
        last = {"terminated": {"reason": "OOMKilled", "exitCode": 137, "finishedAt": moment}}
        killed = container(lastState=last, restartCount=1)
        return with_state(pod=make_running_pod(killed, container("redis-exporter")))

    finding = get_only_diagnosis(sight("2026-11-25T11:30:00Z"))
    assert finding.id == "memory.killed"
    assert "memory limit is 1Gi, and maxmemory is 614.4 MiB" in finding.seen
    assert get_diagnosis_ids(sight("2026-11-25T10:30:00Z")) == []


def make_kill_event(
    kind: str, moment: str = "2026-11-25T11:59:00Z", count: int = 2
) -> dict[str, object]:
    return {
        "metadata": {"name": f"killing-{kind}", "uid": kind},
        "involvedObject": {"uid": "uid-of-pod", "fieldPath": "spec.containers{redis}"},
        "reason": "Killing",
        "message": f"Container redis failed {kind} probe, will be restarted",
        "lastTimestamp": moment,
        "count": count,
    }


def test_kills_by_a_liveness_probe_are_counted():
    finding = get_only_diagnosis(with_state(events=[make_kill_event("liveness")]))
    assert finding.id == "probe.liveness"
    assert finding.seen[:14] == "killed 2 times"
    assert (
        get_diagnosis_ids(with_state(events=[make_kill_event("liveness", "2026-11-25T10:00:00Z")]))
        == []
    )


def test_killed_sidecar_is_not_blamed_on_the_server():
    about = {"uid": "uid-of-pod", "fieldPath": "spec.containers{redis-exporter}"}
    message = "Container redis-exporter failed liveness probe, will be restarted"
    event = make_kill_event("liveness") | {"involvedObject": about, "message": message}
    finding = get_only_diagnosis(with_state(events=[event]))
    assert finding.id == "probe.liveness"
    assert finding.severity == Severity.MINOR
    assert "-c redis-exporter --previous" in finding.do


def test_startup_probe_kills_explain_an_apparent_crash():
    last = {"terminated": {"reason": "Error", "exitCode": 137, "finishedAt": "x"}}
    dying = container(ready=False, started=False, lastState=last, restartCount=2)
    facts = with_state(pod=make_running_pod(dying), events=[make_kill_event("startup")])
    assert get_diagnosis_ids(facts) == ["probe.startup"]


def test_exporter_crash_is_minor_and_server_crash_critical():
    last = {"terminated": {"reason": "Error", "exitCode": 1, "finishedAt": "x"}}
    for name, severity in (("redis", Severity.CRITICAL), ("redis-exporter", Severity.MINOR)):
        finding = get_only_diagnosis(
            with_state(pod=make_running_pod(container(name, ready=False, lastState=last)))
        )
        assert finding.id == "pod.crash"
        assert finding.severity == severity


def test_reports_what_starting_pod_is_waiting_for():
    ending = make_running_pod()
    ending["metadata"]["deletionTimestamp"] = "2026-11-25T11:59:59Z"
    finding = get_only_diagnosis(with_state(pod=ending))
    assert finding.id == "pod.waiting"
    assert "the previous pod is terminating" in finding.what


def test_reports_scaled_down_and_missing_statefulsets():
    none = make_state().stateful_set
    assert none is not None
    for containers, replicas in ((["redis"], "1"), (["redis", "sentinel"], "3")):
        template = {"spec": {"containers": [{"name": name} for name in containers]}}
        idle = none | {"spec": {"replicas": 0, "template": template}}
        facts = make_facts(state=make_state(pod=None, stateful_set=idle), node=None)
        finding = get_only_diagnosis(replace(facts, server=Unavailable("x")))
        assert finding.id == "set.scaled_down"
        assert finding.do.endswith(f"--replicas {replicas}")
    assert get_diagnosis_ids(with_state(stateful_set=None)) == ["set.missing"]
    hidden = replace(with_state(stateful_set=None), is_set_seen=False)
    assert get_diagnosis_ids(hidden) == [], "one that may not be seen may be there"


def test_unreadable_node_does_not_block_other_checks():
    report = run.diagnose_deployment(SPEC, make_facts(node=Unavailable("may not get node/node1")))
    assert report.exit_status == 3
    assert [gap.reason for gap in report.unseen] == ["may not get node/node1"]


def test_ignores_stale_pod_status_on_unresponsive_node():
    last = {"terminated": {"reason": "Error", "exitCode": 1, "finishedAt": "x"}}
    stale = make_state(pod=make_running_pod(container(ready=False, lastState=last)))
    assert get_diagnosis_ids(make_facts(state=stale, node=node(ready="Unknown"))) == ["node.silent"]
