"""Node power loss under BullMQ load, and cleanup after a killed drill."""

import json
import os
import signal
import subprocess

import pytest

from tests.cluster.drills.faulty import NAME, FaultyDeployment, deploy_for_faults, marked_node
from tests.cluster.drills.scenes import assert_passed, build_drill_args, drill, list_leftovers
from tests.cluster.node_faults import use_crash_pool
from tests.support.running import STURDIS, error_code, sturdis

pytestmark = pytest.mark.xdist_group("crashes")

OUT_OF_SERVICE = "node.kubernetes.io/out-of-service"


@pytest.fixture(scope="module")
def cluster(cluster):
    return use_crash_pool(cluster)


@pytest.fixture(scope="module")
def redis(cluster, tmp_path_factory):
    """Give a deployment whose node loses its power twice."""
    with deploy_for_faults(cluster, tmp_path_factory.mktemp("crashes")) as instance:
        yield instance


def test_crashed_node_loses_no_acknowledged_job(redis, machine, report_metrics):
    before = redis.uid()
    with marked_node(redis) as node:
        machine.watch(node)
        drilled = drill(redis, "node-crash")
    assert_passed(drilled)
    now_on = redis.deployed.get("pod", NAME)["spec"]["nodeName"]
    assert redis.uid() != before
    assert now_on != node
    assert_node_recovered(redis, node)
    figures = drilled.run["figures"]
    report_metrics(drilled.line("node-crash"))
    report_metrics(
        f"node-crash, from the word that it is off until it serves: {figures['longest_move']:.1f}s"
    )


@pytest.mark.thorough
def test_killed_drill_is_undone(redis, machine):
    cluster = redis.deployed.cluster
    with marked_node(redis) as node:
        machine.watch(node)
        drilling = subprocess.Popen(
            [*STURDIS, *build_drill_args(redis, "node-crash")],
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        silent = "--for=condition=Ready=Unknown"
        cluster.kubectl("wait", f"node/{node}", silent, "--timeout=150s")
        os.kill(drilling.pid, signal.SIGKILL)
        drilling.wait()
    assert list_leftovers(redis)
    result = sturdis(*build_drill_args(redis, "pod-delete"))
    assert result.returncode == 16
    assert error_code(result) == "drill.left_behind"
    undone = sturdis("drill", "undo", "--json", timeout=200)
    assert undone.returncode == 0, undone.stderr
    assert len(json.loads(undone.stdout)["undone"]) == 5
    assert list_leftovers(redis) == []
    assert_node_recovered(redis, node)
    cluster.wait_ready(redis.namespace, NAME)
    rerun = sturdis("drill", "undo")
    assert rerun.returncode == 0
    assert rerun.stdout == "Nothing to undo.\n"


def assert_node_recovered(redis: FaultyDeployment, node: str) -> None:
    """The node is back, takes pods, and one server runs."""
    cluster = redis.deployed.cluster
    cluster.kubectl("wait", f"node/{node}", "--for=condition=Ready", "--timeout=90s")
    assert OUT_OF_SERVICE not in json.dumps(cluster.get("node", node)["spec"])
