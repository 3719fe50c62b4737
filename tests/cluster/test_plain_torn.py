"""`profile: plain` after a write that was cut short, and with an exporter that does not start."""

import copy
import json
import time

import pytest

from sturdis.model.render import objects
from tests.cluster.applying import ApplyRunner, get_changes
from tests.cluster.deployments import POD, RunningDeployment
from tests.cluster.diagnosed import doctor
from tests.cluster.plain_client import PlainClient
from tests.support.servers import wait_until
from tests.support.tls_servers import Authority

TRANSACTION = "redis.call('incr', 'half') redis.call('set', 'b', string.rep('x', 99))"
TEAR = "truncate -s -40 /data/appendonlydir/*incr.aof"


def tear_and_go_on(applying):
    """Restart on a torn transaction, and write more; the torn one stays undone."""
    applying.redis("eval", TRANSACTION, "0")
    applying.kubectl("exec", POD, "-c", "redis", "--", "sh", "-c", TEAR)
    applying.delete_pods(POD)
    applying.cluster.wait_ready(applying.namespace, POD)
    applying.redis("eval", TRANSACTION, "0")
    applying.redis("set", "later", "1")
    assert applying.redis("mget", "half", "later") == "1\n1"


def test_recovers_from_torn_write_with_password_and_tls(cluster, namespace, tmp_path):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    certificate, key = Authority(tmp_path / "authority").certificate("server", "localhost")
    applying.kubectl("create", "secret", "tls", "tls", f"--cert={certificate}", f"--key={key}")
    file = applying.spec(profile="plain", access={"tlsSecret": "tls"})
    applying.apply()
    tear_and_go_on(applying)
    verified = RunningDeployment(cluster, namespace, file).verify("--read-only")
    assert verified.verdict("persistence.loaded") != "fail"
    assert "the Compose file or the manifests" not in (
        verified.checks["server.defects"]["do"] or ""
    )

    applying.spec(profile="plain", access={"tlsSecret": "tls"}, memory={"limit": "160Mi"})
    steps = get_changes(applying.apply())
    assert steps["statefulset/redis"] == "change"
    assert steps.get(f"pod/{POD}") is None
    assert applying.redis("--tls", "--insecure", "-p", "6380", "mget", "half", "later") == "1\n1"


def deploy_as_old_version(applying):
    """Deploy the spec as 0.3.0 did: no first load, and a Service that needs a ready pod."""
    manifests = copy.deepcopy(objects.deployment(applying.read()))
    del manifests["service.yaml"]["spec"]["publishNotReadyAddresses"], manifests["namespace.yaml"]
    server = manifests["statefulset.yaml"]["spec"]["template"]["spec"]["containers"][0]
    del server["command"][:3]
    listed = json.dumps({"apiVersion": "v1", "kind": "List", "items": [*manifests.values()]})
    apply = ("apply", "--server-side", "--field-manager=sturdis", "--validate=false", "-f", "-")
    applying.cluster.kubectl(*apply, given=listed)
    applying.cluster.wait_ready(applying.namespace, POD)


@pytest.mark.thorough
@pytest.mark.parametrize("profile", ["plain", "full"])
def test_apply_rewrites_aof_with_open_transaction(cluster, namespace, tmp_path, profile):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    deployed = RunningDeployment(cluster, namespace, applying.spec(profile="plain"))
    deploy_as_old_version(applying)
    tear_and_go_on(applying)
    assert deployed.verify("--read-only").verdict("persistence.loaded") == "fail"

    applying.spec(profile=profile)
    applied = applying.apply()
    assert applied["steps"][0]["action"] == "rewrite"
    assert applied["steps"][0]["object"] == f"pod/{POD}"
    assert applying.redis("mget", "half", "later") == "1\n1"


@pytest.mark.thorough
def test_apply_restarts_nothing_if_the_rewrite_fails(cluster, namespace, tmp_path):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    applying.spec(profile="plain")
    deploy_as_old_version(applying)
    tear_and_go_on(applying)
    uid = applying.get("pod", POD)["metadata"]["uid"]
    applying.redis("acl", "setuser", "default", "-bgrewriteaof")
    assert "NOPERM" in applying.refused()["why"]
    assert applying.get("pod", POD)["metadata"]["uid"] == uid


def test_failing_exporter_does_not_block_jobs(cluster, namespace, tmp_path):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    absent = {"exporter": {"image": "cluster.test/absent:1"}}
    deployed = RunningDeployment(
        cluster, namespace, applying.spec(profile="plain", monitoring=absent)
    )
    applying.apply(wait="0")
    client = PlainClient(cluster, namespace)
    client.start()
    client.wait_flowing(time.time())

    def has_failed_pull():
        reasons = "jsonpath={.status.containerStatuses[*].state.waiting.reason}"
        return "ImagePull" in deployed.kubectl("get", "pod", POD, "-o", reasons)

    wait_until(has_failed_pull, "ErrImagePull or ImagePullBackOff", every=1)
    finding_ids = doctor(deployed).ids
    assert "pod.image" in finding_ids
    assert "cluster.service" not in finding_ids

    needs_ready = json.dumps({"spec": {"publishNotReadyAddresses": False}})
    applying.kubectl("patch", "service", "redis", "--patch", needs_ready)
    assert doctor(deployed).find("cluster.service")["severity"] == "critical"
