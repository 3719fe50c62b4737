"""Tests for the `doctor` rules for Kubernetes deployments."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.health.doctor import run
from sturdis.health.doctor.diagnosis import RANKS, Diagnoses, Diagnosis, ranked
from sturdis.health.doctor.facts import ContainerFacts, Filesystem
from sturdis.model.facts import Pinged, Unseen
from sturdis.model.report import Severity
from tests.support.healthy_facts import CONFIG, INFO
from tests.support.in_cluster import IN_CLUSTER
from tests.support.sights import (
    GIB,
    HEALTHY,
    SPEC,
    container,
    ids,
    node,
    only,
    running,
    scene,
    seen,
    with_scene,
)

pytestmark = pytest.mark.pure


def informed(**fields: str) -> object:
    return replace(IN_CLUSTER, info=INFO | fields)


def diagnosis(name: str, severity: Severity) -> Diagnosis:
    return Diagnosis(id=name, severity=severity, what="what", seen="seen", why="why", do="do")


def test_healthy_deployment_has_no_findings():
    report = run.judge(SPEC, HEALTHY)
    assert (report.found, report.unseen, report.exit_status) == ((), (), 0)
    assert (report.verdict, report.counts) == ("well", "no problems")


@given(st.lists(st.builds(diagnosis, st.sampled_from("abcd"), st.sampled_from(Severity))))
def test_findings_are_unique_and_stably_sorted_by_severity(found):
    ranking = ranked(found)
    assert set(ranking) == set(found)
    assert len(set(ranking)) == len(ranking)
    weights = [RANKS.index(finding.severity) for finding in ranking]
    assert weights == sorted(weights)
    for rank in RANKS:
        of_rank = [finding for finding in ranking if finding.severity is rank]
        assert of_rank == [finding for finding in dict.fromkeys(found) if finding.severity is rank]


@pytest.mark.parametrize(
    ("found", "unseen", "status", "verdict"),
    [
        (1, 0, 1, "wrong"), (1, 1, 1, "wrong"), (0, 1, 3, "unknown"), (0, 0, 0, "well"),
    ],
)  # fmt: skip
def test_problem_outranks_unknown_in_the_status(found, unseen, status, verdict):
    report = Diagnoses("x", [diagnosis("a", Severity.MINOR)] * found, [Unseen("b")] * unseen)
    assert (report.exit_status, report.verdict) == (status, verdict)


def test_refusals_with_one_cause_are_reported_once():
    unavailable = Unseen("x does not let us in")
    sight = seen(server=replace(IN_CLUSTER, ping=unavailable, config=unavailable, info=unavailable))
    report = run.judge(SPEC, sight)
    assert report.unseen == (unavailable,)
    assert report.exit_status == 3


def test_maxclients_error_is_a_critical_finding():
    unavailable = Unseen("ERR max number of clients reached")
    finding = only(
        seen(server=replace(IN_CLUSTER, ping=unavailable, config=unavailable, info=unavailable))
    )
    assert (finding.id, finding.severity) == ("clients", Severity.CRITICAL)


@pytest.mark.parametrize(
    ("free", "told"), [(2, None), (1.9, Severity.SERIOUS), (0.4, Severity.CRITICAL)]
)
def test_reports_volume_with_under_20_percent_free(free, told):
    inside = ContainerFacts(Filesystem(int(free * GIB), 10 * GIB), frozenset())
    findings = run.judge(SPEC, seen(inside=inside)).found
    assert [finding.severity for finding in findings] == ([told] if told else [])


def test_changed_password_shows_key_time_and_fix():
    inside = ContainerFacts(Filesystem(GIB, GIB), frozenset({"sturdis-password", "password"}))
    finding = only(seen(inside=inside))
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
        ({"role": "slave", "master_host": "x", "master_port": "1", "master_link_status": "up"},
         "role"),
    ],
)  # fmt: skip
def test_server_reported_errors_become_findings(fields, name):
    assert ids(seen(server=informed(**fields))) == [name]


def test_failed_ping_ranks_above_minor_findings():
    facts = replace(IN_CLUSTER, ping=Pinged("MISCONF Errors", 1.0))
    other = replace(facts, config=CONFIG | {"timeout": "5"})
    assert ids(seen(server=other)) == ["ping", "configuration"]


def test_oom_kill_is_reported_for_an_hour():
    def sight(moment: str):
        last = {"terminated": {"reason": "OOMKilled", "exitCode": 137, "finishedAt": moment}}
        killed = container(lastState=last, restartCount=1)
        return with_scene(pod=running(killed, container("redis-exporter")))

    finding = only(sight("2026-11-25T11:30:00Z"))
    assert finding.id == "memory.killed"
    assert "memory limit is 1Gi, and maxmemory is 614.4 MiB" in finding.seen
    assert ids(sight("2026-11-25T10:30:00Z")) == []


def killing(kind: str, moment: str = "2026-11-25T11:59:00Z", count: int = 2) -> dict[str, object]:
    return {
        "metadata": {"name": f"killing-{kind}", "uid": kind},
        "involvedObject": {"uid": "uid-of-pod", "fieldPath": "spec.containers{redis}"},
        "reason": "Killing",
        "message": f"Container redis failed {kind} probe, will be restarted",
        "lastTimestamp": moment,
        "count": count,
    }


def test_kills_by_a_liveness_probe_are_counted():
    finding = only(with_scene(events=[killing("liveness")]))
    assert (finding.id, finding.seen[:14]) == ("probe.liveness", "killed 2 times")
    assert ids(with_scene(events=[killing("liveness", "2026-11-25T10:00:00Z")])) == []


def test_a_killed_sidecar_is_not_blamed_on_the_server():
    about = {"uid": "uid-of-pod", "fieldPath": "spec.containers{redis-exporter}"}
    message = "Container redis-exporter failed liveness probe, will be restarted"
    event = killing("liveness") | {"involvedObject": about, "message": message}
    finding = only(with_scene(events=[event]))
    assert (finding.id, finding.severity) == ("probe.liveness", Severity.MINOR)
    assert "-c redis-exporter --previous" in finding.do


def test_startup_probe_kills_explain_an_apparent_crash():
    last = {"terminated": {"reason": "Error", "exitCode": 137, "finishedAt": "x"}}
    dying = container(ready=False, started=False, lastState=last, restartCount=2)
    facts = with_scene(pod=running(dying), events=[killing("startup")])
    assert ids(facts) == ["probe.startup"]


def test_exporter_crash_is_minor_and_server_crash_critical():
    last = {"terminated": {"reason": "Error", "exitCode": 1, "finishedAt": "x"}}
    for name, severity in (("redis", Severity.CRITICAL), ("redis-exporter", Severity.MINOR)):
        finding = only(with_scene(pod=running(container(name, ready=False, lastState=last))))
        assert (finding.id, finding.severity) == ("pod.crash", severity)


def test_a_pod_that_starts_says_what_it_waits_for():
    ending = running()
    ending["metadata"]["deletionTimestamp"] = "2026-11-25T11:59:59Z"
    finding = only(with_scene(pod=ending))
    assert (finding.id, "the previous pod is terminating" in finding.what) == ("pod.waiting", True)


def test_reports_scaled_down_and_missing_statefulsets():
    none = scene().stateful_set
    assert none is not None
    for containers, replicas in ((["redis"], "1"), (["redis", "sentinel"], "3")):
        template = {"spec": {"containers": [{"name": name} for name in containers]}}
        idle = none | {"spec": {"replicas": 0, "template": template}}
        facts = seen(state=scene(pod=None, stateful_set=idle), node=None)
        finding = only(replace(facts, server=Unseen("x")))
        assert finding.id == "set.scaled_down"
        assert finding.do.endswith(f"--replicas {replicas}")
    assert ids(with_scene(stateful_set=None)) == ["set.missing"]
    hidden = replace(with_scene(stateful_set=None), is_set_seen=False)
    assert ids(hidden) == [], "one that may not be seen may be there"


def test_unreadable_node_does_not_block_other_checks():
    report = run.judge(SPEC, seen(node=Unseen("may not get node/node1")))
    assert (report.exit_status, [gap.reason for gap in report.unseen]) == (
        3,
        ["may not get node/node1"],
    )


def test_ignores_stale_pod_status_on_a_silent_node():
    last = {"terminated": {"reason": "Error", "exitCode": 1, "finishedAt": "x"}}
    stale = scene(pod=running(container(ready=False, lastState=last)))
    assert ids(seen(state=stale, node=node(ready="Unknown"))) == ["node.silent"]
