"""Tests for diagnosing unresponsive nodes and validating `--node-is-off`."""

import pytest
from msgspec.structs import replace

from sturdis.errors import ClusterError
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory
from sturdis.health.doctor.observe import reachability
from sturdis.health.doctor.rules.kubernetes import nodes
from sturdis.health.doctor.rules.kubernetes.nodes import RequestedNode
from sturdis.health.doctor.run import diagnose_deployment
from sturdis.model.facts import PingFromPod, Unavailable
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from tests.support.cluster_objects import COMMANDS
from tests.support.healthy_facts import INFO
from tests.support.live_facts import IDLE, NAME, WORKER, client, make_running_server, queue
from tests.support.sights import (
    HEALTHY,
    VOLUME,
    get_diagnosis_ids,
    get_only_diagnosis,
    make_facts,
    make_running_pod,
    make_state,
    node,
)

pytestmark = pytest.mark.pure

SILENT = node(ready="Unknown")
LOST = make_facts(node=SILENT)
NAMED = RequestedNode("node1", SILENT, (), 12)


def get_node_off_error(named: RequestedNode, sight=LOST) -> ClusterError:
    with pytest.raises(ClusterError) as exc_info:
        nodes.plan_node_off(named, sight, 100)
    assert exc_info.value.code == "cluster.node"
    return exc_info.value


def test_unresponsive_node_shows_pod_time_and_volume():
    finding = get_only_diagnosis(LOST)
    assert finding.id == "node.silent"
    assert finding.severity == Severity.CRITICAL
    assert finding.what == "node node1 has stopped reporting, and pod redis-0 is stuck on it"
    for phrase in (
        "for 7m (since 2026-11-25T11:53:00Z)",
        "2026-11-25T11:52:20Z",
        "still shown as running",
        f"Volume {VOLUME} is attached to node1",
    ):
        assert phrase in finding.seen
    assert "--node-is-off node1" in finding.do
    assert "power" in finding.do, "what to look at before that"
    assert "is still writing" in finding.why


def test_evicted_pod_shows_the_time():
    pod = make_running_pod()
    pod["metadata"]["deletionTimestamp"] = "2026-11-25T11:58:00Z"
    finding = get_only_diagnosis(make_facts(node=SILENT, state=make_state(pod=pod), attached=[]))
    assert "Terminating since 2026-11-25T11:58:00Z" in finding.seen
    assert f"No storage driver reports volume {VOLUME} as attached" in finding.seen


def make_moved_pod_facts(last_job=450, checked=None, clients=(), uptime=300, *, is_drained=True):
    """Return the facts of a healthy server, 420 s after another node went silent."""
    history = RecentQueueHistory([HistoryEvent(last_job, "completed", "1")], checked=checked)
    drained = replace(IDLE, counts={"completed": 5}, next_jobs=())
    info = INFO | {"uptime_in_seconds": str(uptime)}
    live = make_running_server(
        queues=queue(drained if is_drained else IDLE, history=history),
        clients=clients,
        before=info,
        after=info,
    )
    return make_facts(activity=live.activity, silent_nodes=[node("node2", "Unknown")])


@pytest.mark.parametrize("clients", [(), (client(NAME, command="client|setname"),)])
def test_workers_stuck_on_a_lost_node_are_critical_even_when_idle(clients):
    finding = get_only_diagnosis(make_moved_pod_facts(clients=clients))
    assert finding.id == "clients.hung"
    assert finding.severity == Severity.CRITICAL
    assert finding.do.startswith("restart the workers and the producers")
    assert (
        get_only_diagnosis(make_moved_pod_facts(clients=clients, uptime=5)).severity
        is Severity.SERIOUS
    )


@pytest.mark.parametrize(
    "signs", [{"clients": (WORKER,)}, {"checked": 10}, {"last_job": 60}, {"last_job": 3600}]
)
def test_recovered_or_unrelated_workers_are_not_reported_as_hung(signs):
    assert get_diagnosis_ids(make_moved_pod_facts(**signs)) == []


@pytest.mark.parametrize("clients", [(), (client(NAME, command="client|setname"),)])
def test_blames_waiting_jobs_on_the_hung_clients(clients):
    facts = make_moved_pod_facts(clients=clients, is_drained=False)
    hung, waiting = sorted(diagnose_deployment(Spec(), facts).found, key=lambda item: item.id)
    assert waiting.caused_by == hung.id == "clients.hung"
    assert waiting.why == hung.why
    assert waiting.do == hung.do


def test_plan_asks_to_restart_clients_unless_proxied():
    assert "Restart the workers and producers" in nodes.plan_node_off(NAMED, LOST, 100).clients
    assert not nodes.plan_node_off(NAMED, LOST, 100, clients_hang=False).clients


def test_node_with_a_responding_pod_cannot_be_declared_off():
    finding = get_only_diagnosis(make_facts(node=SILENT, answers=True))
    assert finding.id == "node.kubelet"
    assert "--node-is-off" not in finding.do
    error = get_node_off_error(NAMED, make_facts(node=SILENT, answers=True))
    assert "still responds" in error.why


def test_node_that_reports_not_ready_is_not_powered_off():
    unwell = node(ready="False")
    assert get_only_diagnosis(make_facts(node=unwell)).id == "node.unwell"
    assert (
        "KubeletNotReady"
        in get_node_off_error(RequestedNode("node1", unwell), make_facts(node=unwell)).why
    )


def test_ready_node_cannot_be_declared_off():
    error = get_node_off_error(RequestedNode("node1", node()), HEALTHY)
    assert "Ready" in error.why
    assert "Nothing was changed" in error.why


def test_unknown_node_gets_a_suggestion():
    error = get_node_off_error(RequestedNode("nod1", None, ("node1", "node2")))
    assert error.do == "did you mean node1?"
    assert "node1, node2" in error.why


def test_rejects_unrelated_node_and_warns_if_it_has_the_volume():
    other = RequestedNode("node2", node("node2", "Unknown"))
    assert "on node1" in get_node_off_error(other, HEALTHY).why
    attached = [{"spec": {"nodeName": "node2", "source": {"persistentVolumeName": VOLUME}}}]
    plan = nodes.plan_node_off(other, make_facts(attached=attached), 100)
    assert plan.pod_uid is None
    assert "still attached to node2" in plan.warnings[0]


def test_plan_lists_every_step():
    plan = nodes.plan_node_off(NAMED, LOST, 240)
    assert plan.pod_uid == "uid-of-pod"
    assert plan.is_declared is False
    assert plan.warnings == ()
    plan_text = str(plan)
    for phrase in (
        "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute to node node1",
        "evicts the node's 12 pods, including pods of other deployments",
        "Delete pod redis-0 without waiting",
        "240s",
        "Only you can confirm",
    ):
        assert phrase in plan_text


def test_already_tainted_node_only_has_its_pod_moved():
    declared = node(ready="Unknown", taints=(nodes.OUT_OF_SERVICE_KEY,))
    plan = nodes.plan_node_off(RequestedNode("node1", declared, (), Unavailable("x")), LOST, 100)
    assert plan.is_declared
    assert "Keep the taint" in str(plan)
    assert "is marked as powered off" in get_only_diagnosis(make_facts(node=declared)).seen


def test_recovered_node_is_reported_until_untainted():
    back = node("node3", taints=("other", nodes.OUT_OF_SERVICE_KEY))
    assert get_diagnosis_ids(make_facts(declared=[back])) == ["node.returned"]
    assert "--node-returned node3" in get_only_diagnosis(make_facts(declared=[back])).do
    assert (
        get_diagnosis_ids(
            make_facts(declared=[node("node3", "Unknown", taints=(nodes.OUT_OF_SERVICE_KEY,))])
        )
        == []
    )


@pytest.mark.parametrize(
    ("found", "changes"),
    [
        (node(taints=(nodes.OUT_OF_SERVICE_KEY,)), True),
        (node(), False),
        (node(ready="Unknown"), False),
    ],
)
def test_removes_taint_from_a_ready_node(found, changes):
    assert nodes.should_remove_taint(RequestedNode("node1", found), COMMANDS) is changes


def test_keeps_taint_on_an_unready_node():
    away = node(ready="Unknown", taints=(nodes.OUT_OF_SERVICE_KEY,))
    with pytest.raises(ClusterError) as exc_info:
        nodes.should_remove_taint(RequestedNode("node1", away), COMMANDS)
    assert exc_info.value.code == "cluster.node"


SILENCE = PingFromPod("no reply within 12s", "")
NOT_ASKED = Unavailable("no pod was started")


@pytest.mark.parametrize(
    ("policies", "ping", "expected"),
    [
        (["redis"], PingFromPod("PONG", ""), True),
        (["redis", "deny-all"], PingFromPod("NOAUTH Authentication required.", ""), True),
        (["redis"], SILENCE, False),
        (["redis"], NOT_ASKED, None),
        (["redis", "deny-all"], SILENCE, None),
        (Unavailable("may not list them"), SILENCE, None),
    ],
)
def test_pod_is_unresponsive_only_if_network_path_is_known_to_work(policies, ping, expected):
    result = reachability.evaluate_probes(Spec(), policies, ping, direct=False)
    assert (None if isinstance(result, Unavailable) else result) is expected


def test_unprobed_pod_is_not_reported_as_silent():
    sight = make_facts(node=SILENT, answers=Unavailable("a policy is in the way"))
    assert (
        "whether the pod still responds: a policy is in the way" in get_only_diagnosis(sight).seen
    )
    (warning,) = nodes.plan_node_off(NAMED, sight, 100).warnings
    assert "may still be running" in warning


def test_reports_replica_on_unresponsive_node():
    finding = get_only_diagnosis(make_facts(stranded=[LOST, LOST]))
    assert finding.id == "node.silent"
    assert finding.severity == Severity.SERIOUS
    assert "--node-is-off node1" in finding.do
