"""Tests for diagnosing unresponsive nodes and validating `--node-is-off`."""

import pytest
from msgspec.structs import replace

from sturdis.errors import ClusterError
from sturdis.health.doctor.history import Event, History
from sturdis.health.doctor.observe import reachability
from sturdis.health.doctor.rules import nodes
from sturdis.health.doctor.rules.nodes import NamedNode
from sturdis.model.facts import PingFromPod, Unseen
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from tests.support.cluster_objects import COMMANDS
from tests.support.healthy_facts import INFO
from tests.support.live_facts import IDLE, NAME, WORKER, client, queue, sight
from tests.support.sights import HEALTHY, VOLUME, ids, node, only, running, scene, seen

pytestmark = pytest.mark.pure

SILENT = node(ready="Unknown")
LOST = seen(node=SILENT)
NAMED = NamedNode("node1", SILENT, (), 12)


def refusal(named: NamedNode, sight=LOST) -> ClusterError:
    with pytest.raises(ClusterError) as exc_info:
        nodes.off(named, sight, 100)
    assert exc_info.value.code == "cluster.node"
    return exc_info.value


def test_silent_node_shows_pod_time_and_volume():
    finding = only(LOST)
    assert (finding.id, finding.severity) == ("node.silent", Severity.CRITICAL)
    assert finding.what == "node node1 has stopped reporting, and pod redis-0 is stuck on it"
    for phrase in (
        "for 7m (since 2026-11-25T11:53:00Z)", "2026-11-25T11:52:20Z", "still shown as running",
        f"Volume {VOLUME} is attached to node1",
    ):  # fmt: skip
        assert phrase in finding.seen
    assert "--node-is-off node1" in finding.do
    assert "power" in finding.do, "what to look at before that"
    assert "is still writing" in finding.why


def test_evicted_pod_shows_the_time():
    pod = running()
    pod["metadata"]["deletionTimestamp"] = "2026-11-25T11:58:00Z"
    finding = only(seen(node=SILENT, state=scene(pod=pod), attached=[]))
    assert "Terminating since 2026-11-25T11:58:00Z" in finding.seen
    assert f"No storage driver reports volume {VOLUME} as attached" in finding.seen


def after_the_move(last_job=450, checked=None, clients=(), uptime=300):
    """Return the facts of a healthy server, 420 s after another node went silent."""
    history = History([Event(last_job, "completed", "1")], checked=checked)
    drained = replace(IDLE, counts={"completed": 5}, next_jobs=())
    info = INFO | {"uptime_in_seconds": str(uptime)}
    live = sight(queues=queue(drained, history=history), clients=clients, before=info, after=info)
    return seen(activity=live.activity, silent_nodes=[node("node2", "Unknown")])


@pytest.mark.parametrize("clients", [(), (client(NAME, command="client|setname"),)])
def test_workers_stuck_on_a_lost_node_are_critical_even_when_idle(clients):
    finding = only(after_the_move(clients=clients))
    assert (finding.id, finding.severity) == ("clients.hung", Severity.CRITICAL)
    assert finding.do.startswith("restart the workers and the producers")
    assert only(after_the_move(clients=clients, uptime=5)).severity is Severity.SERIOUS


@pytest.mark.parametrize(
    "signs", [{"clients": (WORKER,)}, {"checked": 10}, {"last_job": 60}, {"last_job": 3600}]
)
def test_recovered_or_unrelated_workers_are_not_called_hung(signs):
    assert ids(after_the_move(**signs)) == []


def test_plan_asks_to_restart_clients_unless_proxied():
    assert "Restart the workers and producers" in nodes.off(NAMED, LOST, 100).clients
    assert not nodes.off(NAMED, LOST, 100, clients_hang=False).clients


def test_node_with_a_responding_pod_cannot_be_declared_off():
    finding = only(seen(node=SILENT, answers=True))
    assert finding.id == "node.kubelet"
    assert "--node-is-off" not in finding.do
    error = refusal(NAMED, seen(node=SILENT, answers=True))
    assert "still responds" in error.why


def test_node_reporting_not_ready_is_still_on():
    unwell = node(ready="False")
    assert only(seen(node=unwell)).id == "node.unwell"
    assert "KubeletNotReady" in refusal(NamedNode("node1", unwell), seen(node=unwell)).why


def test_a_node_that_is_ready_is_not_off():
    error = refusal(NamedNode("node1", node()), HEALTHY)
    assert "Ready" in error.why
    assert "Nothing was changed" in error.why


def test_unknown_node_gets_a_suggestion():
    error = refusal(NamedNode("nod1", None, ("node1", "node2")))
    assert error.do == "did you mean node1?"
    assert "node1, node2" in error.why


def test_rejects_unrelated_node_and_warns_if_it_has_the_volume():
    other = NamedNode("node2", node("node2", "Unknown"))
    assert "on node1" in refusal(other, HEALTHY).why
    attached = [{"spec": {"nodeName": "node2", "source": {"persistentVolumeName": VOLUME}}}]
    plan = nodes.off(other, seen(attached=attached), 100)
    assert plan.pod_uid is None
    assert "still attached to node2" in plan.warnings[0]


def test_plan_lists_every_step():
    plan = nodes.off(NAMED, LOST, 240)
    assert (plan.pod_uid, plan.is_declared, plan.warnings) == ("uid-of-pod", False, ())
    plan_text = str(plan)
    for phrase in (
        "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute to node node1",
        "evicts the node's 12 pods, including pods of other deployments",
        "Delete pod redis-0 without waiting", "240s",
        "Only you can confirm",
    ):  # fmt: skip
        assert phrase in plan_text


def test_already_tainted_node_only_has_its_pod_moved():
    declared = node(ready="Unknown", taints=(nodes.OUT_OF_SERVICE,))
    plan = nodes.off(NamedNode("node1", declared, (), Unseen("x")), LOST, 100)
    assert plan.is_declared
    assert "Keep the taint" in str(plan)
    assert "is marked as powered off" in only(seen(node=declared)).seen


def test_recovered_node_is_reported_until_untainted():
    back = node("node3", taints=("other", nodes.OUT_OF_SERVICE))
    assert ids(seen(declared=[back])) == ["node.returned"]
    assert "--node-returned node3" in only(seen(declared=[back])).do
    assert ids(seen(declared=[node("node3", "Unknown", taints=(nodes.OUT_OF_SERVICE,))])) == []


@pytest.mark.parametrize(
    ("found", "changes"),
    [(node(taints=(nodes.OUT_OF_SERVICE,)), True), (node(), False), (node(ready="Unknown"), False)],
)
def test_removes_taint_from_a_ready_node(found, changes):
    assert nodes.returned(NamedNode("node1", found), COMMANDS) is changes


def test_keeps_taint_on_an_unready_node():
    away = node(ready="Unknown", taints=(nodes.OUT_OF_SERVICE,))
    with pytest.raises(ClusterError) as exc_info:
        nodes.returned(NamedNode("node1", away), COMMANDS)
    assert exc_info.value.code == "cluster.node"


SILENCE, NOT_ASKED = PingFromPod("no reply within 12s", ""), Unseen("no pod was started")


@pytest.mark.parametrize(
    ("policies", "ping", "expected"),
    [
        (["redis"], PingFromPod("PONG", ""), True),
        (["redis", "deny-all"], PingFromPod("NOAUTH Authentication required.", ""), True),
        (["redis"], SILENCE, False),
        (["redis"], NOT_ASKED, None),
        (["redis", "deny-all"], SILENCE, None),
        (Unseen("may not list them"), SILENCE, None),
    ],
)
def test_silence_counts_only_on_a_known_open_path(policies, ping, expected):
    result = reachability.conclude(Spec(), policies, ping, direct=False)
    assert (None if isinstance(result, Unseen) else result) is expected


def test_unprobed_pod_is_not_called_silent():
    sight = seen(node=SILENT, answers=Unseen("a policy is in the way"))
    assert "whether the pod still responds: a policy is in the way" in only(sight).seen
    (warning,) = nodes.off(NAMED, sight, 100).warnings
    assert "may still be running" in warning


def test_reports_replica_on_a_silent_node():
    finding = only(seen(stranded=[LOST, LOST]))
    assert (finding.id, finding.severity) == ("node.silent", Severity.SERIOUS)
    assert "--node-is-off node1" in finding.do
