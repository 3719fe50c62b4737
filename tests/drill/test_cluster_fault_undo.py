"""How cluster faults are undone after a failure, with a stand-in for the API server."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from sturdis.access.local import clock
from sturdis.drill import fault_options
from sturdis.drill.cluster.deployment import DeploymentUnderTest
from sturdis.drill.cluster.faults import NodeCrashFault, PodMemoryFullFault
from sturdis.drill.cluster.hooks import NO_HOOKS, Hooks
from sturdis.drill.journal import Journal
from sturdis.drill.undo import find_pending_steps
from sturdis.errors import DrillError
from sturdis.model.address import Address
from sturdis.model.render.objects import build_cluster_deployment
from sturdis.model.replies import ErrorReply
from sturdis.model.spec import Spec
from tests.support.scripted_api import build_json_response, scripted_cluster
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, start_server, wait_until

READY = {"conditions": [{"type": "Ready", "status": "True"}]}
NODE = {"kind": "Node", "metadata": {"name": "node1"}, "spec": {}, "status": READY}
POD = {
    "kind": "Pod",
    "metadata": {"name": "redis-0", "namespace": "redis", "uid": "a-uid"},
    "spec": {"nodeName": "node1"},
    "status": READY,
}


def respond(url):
    if "/portforward" in url:
        return build_json_response({"kind": "Status", "reason": "Forbidden"}, 403)
    manifest = NODE if "/nodes" in url else POD
    event = {"type": "ADDED", "object": manifest}
    return build_json_response(event if "watch=" in url else manifest)


@contextmanager
def open_deployment(folder, *, hooks=NO_HOOKS, port=0):
    with scripted_cluster(folder, respond) as cluster, Journal(folder) as journal:
        yield DeploymentUnderTest(
            cluster=cluster,
            spec=Spec(),
            deployment=build_cluster_deployment(Spec()),
            address=Address(LOOPBACK, port),
            hooks=hooks,
            journal=journal,
            now=clock.now_ms,
            pods=None,
            prefix="drill",
            declare_off=pytest.fail,
        )


def test_node_is_powered_on_in_its_round_although_the_crash_hook_failed(tmp_path):
    hooks = Hooks(node_crash=("false",), node_return=("touch", f"{tmp_path}/{{node}}-on"))
    with open_deployment(tmp_path, hooks=hooks) as deployment:
        fault = NodeCrashFault(fault_options.NodeCrash(), deployment)
        with pytest.raises(DrillError, match="the hook false failed"):
            fault.inject(1)
        fault.undo(1, WAIT_TIMEOUT_SECONDS)
        assert (tmp_path / "node1-on").exists()


@pytest.mark.tier("embedded")
def test_refused_maxmemory_does_not_count_as_restored(tmp_path):
    with (
        start_server(tmp_path / "data") as server,
        open_deployment(tmp_path, port=server.port) as deployment,
        ThreadPoolExecutor(1) as pool,
    ):
        server.call("SET", "filler", "x" * 1_000_000)
        fault = PodMemoryFullFault(fault_options.MemoryFull(), deployment)
        fault.prepare()
        injection = pool.submit(fault.inject, 1)
        wait_until(
            lambda: isinstance(server.call("RPUSH", "list", "x" * 100_000), ErrorReply),
            "the server is full",
        )
        injection.result()
        server.call("FLUSHALL", "SYNC")
        server.call("ACL", "SETUSER", "default", "-config|set")
        with pytest.raises(DrillError, match="maxmemory"):
            fault.undo(1, WAIT_TIMEOUT_SECONDS)
        (pending,) = find_pending_steps(deployment.journal.path.read_bytes())
        deployment.journal.mark_undone(pending.number)  # or closing the journal would fail too
    assert pending.step.value == "0"
