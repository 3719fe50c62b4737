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
    return Diagnosis(name, severity, "what", "seen", "why", "do")


def test_healthy_deployment_has_no_findings():
    found = run.judge(SPEC, HEALTHY)
    assert (found.found, found.unseen, found.exit_status) == ((), (), 0)
    assert (found.verdict, found.counts) == ("well", "no problems")


@given(st.lists(st.builds(diagnosis, st.sampled_from("abcd"), st.sampled_from(Severity))))
def test_findings_are_unique_and_stably_sorted_by_severity(found):
    told = ranked(found)
    assert set(told) == set(found)
    assert len(set(told)) == len(told)
    weights = [RANKS.index(one.severity) for one in told]
    assert weights == sorted(weights)
    for rank in RANKS:
        of_rank = [one for one in told if one.severity is rank]
        assert of_rank == [one for one in dict.fromkeys(found) if one.severity is rank]


@pytest.mark.parametrize(
    ("found", "unseen", "status", "verdict"),
    [
        (1, 0, 1, "wrong"), (1, 1, 1, "wrong"), (0, 1, 3, "unknown"), (0, 0, 0, "well"),
    ],
)  # fmt: skip
def test_problem_outranks_unknown_in_the_status(found, unseen, status, verdict):
    told = Diagnoses("x", [diagnosis("a", Severity.MINOR)] * found, [Unseen("b")] * unseen)
    assert (told.exit_status, told.verdict) == (status, verdict)


def test_refusals_with_one_cause_are_reported_once():
    refused = Unseen("x does not let us in")
    sight = seen(server=replace(IN_CLUSTER, ping=refused, config=refused, info=refused))
    found = run.judge(SPEC, sight)
    assert found.unseen == (refused,)
    assert found.exit_status == 3


def test_maxclients_error_is_a_critical_finding():
    words = Unseen("ERR max number of clients reached")
    told = only(seen(server=replace(IN_CLUSTER, ping=words, config=words, info=words)))
    assert (told.id, told.severity) == ("clients", Severity.CRITICAL)


@pytest.mark.parametrize(
    ("free", "told"), [(2, None), (1.9, Severity.SERIOUS), (0.4, Severity.CRITICAL)]
)
def test_reports_volume_with_under_20_percent_free(free, told):
    inside = ContainerFacts(Filesystem(int(free * GIB), 10 * GIB), frozenset())
    found = run.judge(SPEC, seen(inside=inside)).found
    assert [one.severity for one in found] == ([told] if told else [])


def test_changed_password_shows_key_time_and_fix():
    inside = ContainerFacts(Filesystem(GIB, GIB), frozenset({"sturdis-password", "password"}))
    told = only(seen(inside=inside))
    assert told.id == "password.changed"
    assert "password, sturdis-password" in told.seen
    assert "2026-11-25T10:00:00Z" in told.seen
    assert "sturdis apply" in told.do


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
    asked = replace(IN_CLUSTER, ping=Pinged("MISCONF Errors", 1.0))
    other = replace(asked, config=CONFIG | {"timeout": "5"})
    assert ids(seen(server=other)) == ["ping", "configuration"]


def test_oom_kill_is_reported_for_an_hour():
    def sight(moment: str):
        last = {"terminated": {"reason": "OOMKilled", "exitCode": 137, "finishedAt": moment}}
        killed = container(lastState=last, restartCount=1)
        return with_scene(pod=running(killed, container("redis-exporter")))

    told = only(sight("2026-11-25T11:30:00Z"))
    assert told.id == "memory.killed"
    assert "memory limit is 1Gi, and maxmemory is 614.4 MiB" in told.seen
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
    told = only(with_scene(events=[killing("liveness")]))
    assert (told.id, told.seen[:14]) == ("probe.liveness", "killed 2 times")
    assert ids(with_scene(events=[killing("liveness", "2026-11-25T10:00:00Z")])) == []


def test_a_killed_sidecar_is_not_blamed_on_the_server():
    about = {"uid": "uid-of-pod", "fieldPath": "spec.containers{redis-exporter}"}
    message = "Container redis-exporter failed liveness probe, will be restarted"
    event = killing("liveness") | {"involvedObject": about, "message": message}
    told = only(with_scene(events=[event]))
    assert (told.id, told.severity) == ("probe.liveness", Severity.MINOR)
    assert "-c redis-exporter --previous" in told.do


def test_startup_probe_kills_explain_an_apparent_crash():
    last = {"terminated": {"reason": "Error", "exitCode": 137, "finishedAt": "x"}}
    dying = container(ready=False, started=False, lastState=last, restartCount=2)
    found = with_scene(pod=running(dying), events=[killing("startup")])
    assert ids(found) == ["probe.startup"]


def test_exporter_crash_is_minor_and_server_crash_critical():
    last = {"terminated": {"reason": "Error", "exitCode": 1, "finishedAt": "x"}}
    for name, severity in (("redis", Severity.CRITICAL), ("redis-exporter", Severity.MINOR)):
        told = only(with_scene(pod=running(container(name, ready=False, lastState=last))))
        assert (told.id, told.severity) == ("pod.crash", severity)


def test_a_pod_that_starts_says_what_it_waits_for():
    ending = running()
    ending["metadata"]["deletionTimestamp"] = "2026-11-25T11:59:59Z"
    told = only(with_scene(pod=ending))
    assert (told.id, "the previous pod is terminating" in told.what) == ("pod.waiting", True)


def test_reports_scaled_down_and_missing_statefulsets():
    none = scene().stateful_set
    assert none is not None
    for containers, wanted in ((["redis"], "1"), (["redis", "sentinel"], "3")):
        template = {"spec": {"containers": [{"name": name} for name in containers]}}
        idle = none | {"spec": {"replicas": 0, "template": template}}
        facts = seen(state=scene(pod=None, stateful_set=idle), node=None)
        found = only(replace(facts, server=Unseen("x")))
        assert found.id == "set.scaled_down"
        assert found.do.endswith(f"--replicas {wanted}")
    assert ids(with_scene(stateful_set=None)) == ["set.missing"]
    hidden = replace(with_scene(stateful_set=None), is_set_seen=False)
    assert ids(hidden) == [], "one that may not be seen may be there"


def test_unreadable_node_does_not_block_other_checks():
    found = run.judge(SPEC, seen(node=Unseen("may not get node/node1")))
    assert (found.exit_status, [one.reason for one in found.unseen]) == (
        3,
        ["may not get node/node1"],
    )


def test_ignores_stale_pod_status_on_a_silent_node():
    last = {"terminated": {"reason": "Error", "exitCode": 1, "finishedAt": "x"}}
    stale = scene(pod=running(container(ready=False, lastState=last)))
    assert ids(seen(state=stale, node=node(ready="Unknown"))) == ["node.silent"]
