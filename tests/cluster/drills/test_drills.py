"""Runs the built-in drills against a Kubernetes deployment."""

import json
import re

import pytest

from sturdis.drill.cluster import deployment
from tests.cluster import deployments
from tests.cluster.drills.faulty import FaultyDeployment, deploy_for_faults, marked_node
from tests.cluster.drills.scenes import assert_passed, build_target_args, drill, list_leftovers
from tests.cluster.machine.places import HOOKS, LIMITED
from tests.support.running import error_code, sturdis

pytestmark = pytest.mark.xdist_group("drills")


@pytest.fixture(scope="module")
def redis(cluster, tmp_path_factory):
    """Give a deployment that drills break one after the other."""
    with deploy_for_faults(cluster, tmp_path_factory.mktemp("drills")) as instance:
        yield instance


def test_list_shows_drills_unsupported_on_kubernetes(redis):
    def lacks():
        listed = sturdis(
            "drill", "list", "--json", *build_target_args(redis), "--hooks", str(HOOKS)
        )
        return {entry["name"]: entry["lacking"] for entry in json.loads(listed.stdout)["drills"]}

    (why,) = lacks()["node-crash"]
    assert re.search(r"label node \S+ sturdis/drills=allowed", why)
    with marked_node(redis):
        lacking = lacks()
    for name in ("pod-delete", "kill-9", "memory-full", "node-crash", "partition"):
        assert lacking[name] == []
    for name in ("power-cut", "stop", "kill-9-rewrite"):
        assert lacking[name][-1].endswith("not supported on this kind of server")


@pytest.mark.thorough
def test_deleted_pod_loses_no_acknowledged_job(redis, report_metrics):
    before = redis.uid()
    drilled = drill(redis, "pod-delete")
    assert_passed(drilled)
    assert redis.uid() != before
    assert list_leftovers(redis) == []
    report_metrics(drilled.line("pod-delete"))


@pytest.mark.usefixtures("machine")
@pytest.mark.thorough
def test_killed_server_loses_no_acknowledged_job(redis, report_metrics):
    before = redis.status()["restartCount"]
    drilled = drill(redis, "kill-9", "--rounds", "1")
    assert_passed(drilled)
    assert redis.status()["restartCount"] == before + drilled.run["figures"]["kills"] == before + 1
    assert list_leftovers(redis) == []
    report_metrics(drilled.line("kill-9"))


@pytest.mark.usefixtures("machine")
@pytest.mark.thorough
def test_partition_loses_no_job_and_restarts_no_pod(redis, report_metrics):
    before = redis.uid(), redis.status()["containerID"]
    drilled = drill(redis, "partition")
    assert_passed(drilled)
    assert (redis.uid(), redis.status()["containerID"]) == before
    report_metrics(drilled.line("partition"))


@pytest.mark.thorough
def test_full_memory_refuses_adds_until_completed_jobs_are_cleaned(redis, report_metrics):
    limit = redis.says("CONFIG", "GET", "maxmemory")
    drilled = drill(redis, "memory-full", "--rounds", "1")
    assert_passed(drilled)
    assert drilled.run["figures"]["restarts"] == 0
    assert redis.says("CONFIG", "GET", "maxmemory") == limit
    report_metrics(drilled.line("memory-full"))


def test_node_drills_are_unknown_without_hooks(redis):
    before = redis.uid(), redis.status()["containerID"]
    for name in ("kill-9", "partition", "node-crash"):
        lacking = drill(redis, name, hooks=False)
        assert lacking.status == 3
        assert lacking.run["verdict"] == "unknown"
        assert "command in the --hooks file" in lacking.run["reasons"][0]["what"]
    assert (redis.uid(), redis.status()["containerID"], list_leftovers(redis)) == (*before, [])


@pytest.mark.thorough
def test_deleted_pod_with_a_password_loses_no_job(cluster, tmp_path, report_metrics):
    with deploy_for_faults(cluster, tmp_path, password=True) as redis:
        drilled = drill(redis, "pod-delete")
        assert_passed(drilled)
        assert_untouched(redis)
    report_metrics(drilled.line("pod-delete, with a password"))


def assert_untouched(redis: FaultyDeployment) -> None:
    """Nothing is touched that is not marked, or where a right is missing."""
    before = redis.uid()
    cluster = redis.deployed.cluster
    deployments.grant(cluster, redis.namespace, LIMITED, {"pods": ["get"], "namespaces": ["get"]})
    few = drill(redis, "pod-delete", context=LIMITED)
    assert few.status == 3
    assert few.run["verdict"] == "unknown"
    assert "you do not have permission to" in few.run["reasons"][0]["what"]
    cluster.kubectl("label", "namespace", redis.namespace, f"{deployment.DRILLS_LABEL}-")
    for args in (("run", "pod-delete"), ("list",)):
        result = sturdis("drill", *args, *build_target_args(redis))
        assert result.returncode == 16
        assert error_code(result) == "drill.not_marked"
        assert f"label namespace {redis.namespace} sturdis/drills=allowed" in result.stderr
    assert redis.uid() == before
    assert list_leftovers(redis) == []
