"""Taking over a deployment that was made by hand, with its data."""

import json
from typing import Any

import pytest

from sturdis.deploy.apply import run
from sturdis.deploy.apply.plan import ApplyStep
from sturdis.errors import ClusterError
from sturdis.model.target import ClusterRequest
from tests.cluster import pods
from tests.cluster.applying import READY_WAIT_SECONDS, REDIS, ApplyRunner, get_changes, plan_rows
from tests.support.servers import wait_until

ARGUMENTS = ("--appendonly", "yes", "--appendfsync", "everysec", "--maxmemory-policy", "noeviction")
OPEN = ("--protected-mode", "no", "--dir", "/data")


@pytest.fixture
def applying(cluster, namespace, tmp_path) -> ApplyRunner:
    runner = ApplyRunner(cluster, namespace, tmp_path)
    runner.spec(storage={"size": "2Gi"})
    return runner


def make_container(*arguments: str, volume: str = "data") -> dict[str, Any]:
    server = pods.container("redis", REDIS, "redis-server", *arguments, *OPEN)
    server |= {"volumeMounts": [{"name": volume, "mountPath": "/data"}]}
    server["securityContext"] = {"allowPrivilegeEscalation": False}
    return server


def deploy_manually(
    applying: ApplyRunner, *arguments: str, volume: str = "data", size: str = "1Gi", **service: Any
) -> None:
    """Deploy a Redis as it is usually written, with a key in it."""
    server = make_container(*(arguments or ARGUMENTS), volume=volume)
    claim = pods.claim(volume, size)
    stateful_set = {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": "redis"},
        "spec": {
            "serviceName": "redis",
            "replicas": 1,
            "selector": {"matchLabels": {"app": "redis"}},
            "template": {"metadata": {"labels": {"app": "redis"}}, "spec": pods.spec(server)},
            "volumeClaimTemplates": [{"metadata": claim["metadata"], "spec": claim["spec"]}],
        },
    }
    applying.cluster.apply(stateful_set, make_service(**service), namespace=applying.namespace)
    applying.cluster.wait_ready(applying.namespace, "redis-0")
    applying.redis("set", "kept", "yes")


def make_service(**more: Any) -> dict[str, Any]:
    """Give the Service of a Redis that was made by hand."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "redis"},
        "spec": {"selector": {"app": "redis"}, "ports": [{"port": 6379}], **more},
    }


def grow(applying: ApplyRunner) -> None:
    """Grow the claim as the refusal says, by hand."""
    patch = {"spec": {"resources": {"requests": {"storage": "2Gi"}}}}
    applying.kubectl("patch", "pvc", "data-redis-0", "--type=merge", f"--patch={json.dumps(patch)}")


def test_adopts_statefulset_with_claim_and_data(applying):
    deploy_manually(applying)
    assert applying.refused()["code"] == "cluster.foreign"
    small = applying.refused("--adopt")
    assert small["code"] == "cluster.claim"
    assert "patch pvc data-redis-0" in small["do"]
    grow(applying)
    claim = applying.get("pvc", "data-redis-0")["metadata"]["uid"]
    output = applying.run("--dry-run", "--adopt").stdout
    recreated = "re-create statefulset/redis selector, serviceName, podManagementPolicy"
    assert any(row.startswith(recreated) for row in plan_rows(output))
    assert "the pod keeps running" in output
    assert "--appendonly" not in output  # what others wrote may hold a password
    actions = get_changes(applying.apply("--adopt"))
    assert actions["pod/redis-0"] == "label"
    assert actions["statefulset/redis"] == "re-create"
    assert applying.redis("get", "kept") == "yes"
    assert applying.get("pvc", "data-redis-0")["metadata"]["uid"] == claim
    assert get_changes(applying.apply()) == {}


@pytest.mark.thorough
def test_adoption_resumes_after_the_deletion(applying):
    deploy_manually(applying)
    grow(applying)
    label = ("app.kubernetes.io/name=redis", "app.kubernetes.io/managed-by=sturdis")
    applying.kubectl("label", "pod", "redis-0", *label)
    applying.kubectl("delete", "statefulset", "redis", "--cascade=orphan")
    pod = applying.get("pod", "redis-0")["metadata"]
    assert "ownerReferences" not in pod
    actions = get_changes(applying.apply("--adopt"))
    assert actions["statefulset/redis"] == "create"
    assert applying.redis("get", "kept") == "yes"
    assert get_changes(applying.apply()) == {}


@pytest.mark.thorough
def test_adoption_resumes_after_any_step(applying):
    deploy_manually(applying)
    grow(applying)
    completed: list[str] = []

    def stop(step: ApplyStep) -> None:
        completed.append(str(step.ref))
        raise KeyboardInterrupt

    for _step in range(20):
        try:
            applied = run.apply(
                ClusterRequest(applying.cluster.context),
                applying.read(),
                adopt=True,
                on_step=stop,
                confirm=lambda _plan: True,
            )
        except KeyboardInterrupt:
            continue
        break
    assert applied.serves is True
    assert list(applied.plan.mutating_steps) == []
    assert completed.count("statefulset/redis") == 1
    assert len(completed) == len(set(completed))  # nothing was done twice
    assert applying.redis("get", "kept") == "yes"


def test_headless_service_gets_a_cluster_ip(applying):
    deploy_manually(applying, clusterIP="None")
    grow(applying)
    assert "redis-0.redis would stop resolving" in applying.refused("--adopt")["why"]
    applying.spec(storage={"size": "2Gi"}, takeover={"accept": ["pod/dnsName"]})
    assert get_changes(applying.apply("--adopt"))["service/redis"] == "re-create"
    assert applying.get("service", "redis")["spec"]["clusterIP"] != "None"


@pytest.mark.thorough
def test_apply_waits_while_service_has_no_endpoint(applying):
    deploy_manually(applying, size="2Gi")
    second = make_service() | {"metadata": {"name": "second"}}
    applying.cluster.apply(second, namespace=applying.namespace)
    applying.cluster.wait_routed(applying.namespace, "redis-0", "second")
    applying.spec(storage={"size": "2Gi"}, pod={"labels": {"app": "redis"}})

    def break_service(_plan) -> bool:
        applying.kubectl("set", "selector", "service/second", "app=other")
        return True

    with pytest.raises(ClusterError, match=r"no longer reach it: second$"):
        run.apply(
            ClusterRequest(applying.cluster.context),
            applying.read(),
            adopt=True,
            confirm=break_service,
        )


@pytest.mark.thorough
def test_ctrl_c_shows_step_and_how_to_resume(applying):
    deploy_manually(applying, size="2Gi", clusterIP="None")
    applying.spec(storage={"size": "2Gi"}, takeover={"accept": ["pod/dnsName"]})
    finalizers = json.dumps({"metadata": {"finalizers": ["example.com/kept"]}})
    applying.kubectl("patch", "service", "redis", f"--patch={finalizers}")

    def is_deleted() -> bool:
        return "deletionTimestamp" in applying.get("service", "redis")["metadata"]

    marker = "Done: create configmap/redis-config"
    status, output = applying.interrupted(marker, "--adopt", until=is_deleted)
    assert status == 130, output
    assert 'Interrupted during the step "re-create service/redis"' in output
    spec = applying.folder / "sturdis.yaml"
    command = f"sturdis apply --context {applying.cluster.context} --spec {spec}"
    assert f"{command} --wait {READY_WAIT_SECONDS} --adopt\n" in output
    applying.kubectl("patch", "service", "redis", '--patch={"metadata": {"finalizers": null}}')
    applying.apply("--adopt")
    assert applying.redis("get", "kept") == "yes"


def test_claim_of_another_name_must_be_in_the_config(applying):
    deploy_manually(applying, volume="redis-data")
    error = applying.refused("--adopt")
    assert error["code"] == "cluster.claim"
    assert "redis-data-redis-0, but the new server uses data-redis-0" in error["why"]
    assert "storage: {existingClaim: redis-data-redis-0, size: 1Gi}" in error["do"]
    assert applying.redis("get", "kept") == "yes"


@pytest.mark.parametrize(
    "arguments", [("--save", ""), ("--save", "3600 1")], ids=["memory", "snapshots"]
)
@pytest.mark.thorough
def test_adoption_requires_aof(applying, arguments):
    deploy_manually(applying, *arguments, size="2Gi")
    before = applying.get("statefulset", "redis")["metadata"]["uid"]
    error = applying.refused("--adopt")
    assert error["code"] == "cluster.claim"
    assert "appendonly no" in error["why"]
    assert f"-n {applying.namespace} exec redis-0 -c redis -- redis-cli config set" in error["do"]
    assert applying.get("statefulset", "redis")["metadata"]["uid"] == before
    assert applying.redis("config", "set", "appendonly", "yes") == "OK"
    wait_for_rewrite(applying)
    applying.apply("--adopt")
    assert applying.redis("get", "kept") == "yes"


def wait_for_rewrite(applying: ApplyRunner) -> None:
    """Ask until the append-only file is whole, as the refusal says; the server does the work."""
    marker = "aof_rewrite_in_progress:0"
    wait_until(lambda: marker in applying.redis("info", "persistence"), "the rewrite's end")


def test_password_protected_server_is_not_adopted_unchecked(applying):
    deploy_manually(applying, "--save", "", size="2Gi")
    applying.redis("config", "set", "requirepass", "hunter2")
    error = applying.refused("--adopt")
    assert error["code"] == "cluster.claim"
    assert "NOAUTH" in error["why"]
    assert "REDISCLI_AUTH" in error["do"]
    assert "hunter2" not in json.dumps(error)


def test_foreign_service_is_not_redirected_to_an_empty_server(applying):
    server = make_container("--save", "")
    spec = pods.spec(server) | {"volumes": [{"name": "data", "emptyDir": {}}]}
    deployment = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "redis"},
        "spec": {
            "selector": {"matchLabels": {"app": "redis"}},
            "template": {"metadata": {"labels": {"app": "redis"}}, "spec": spec},
        },
    }
    applying.cluster.apply(deployment, make_service(), namespace=applying.namespace)
    applying.kubectl("rollout", "status", "deployment/redis", "--timeout=120s")
    name = applying.kubectl("get", "pods", "-l", "app=redis", "-o", "name").strip()
    error = applying.refused("--adopt")
    assert error["code"] == "cluster.foreign"
    assert error["what"].startswith("cannot adopt service/redis,")
    assert name.removeprefix("pod/") in error["why"]
    assert applying.get("service", "redis")["spec"]["selector"] == {"app": "redis"}


@pytest.mark.parametrize("words", [(), ("--adopt",)])
def test_bare_pod_without_a_claim_is_not_offered_for_adoption(applying, words):
    server = make_container("--save", "")
    spec = pods.spec(server) | {"volumes": [{"name": "data", "emptyDir": {}}]}
    bare = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "redis-0"}, "spec": spec}
    applying.cluster.apply(bare, namespace=applying.namespace)
    applying.cluster.wait_ready(applying.namespace, "redis-0")
    error = applying.refused(*words)
    assert error["code"] == "cluster.claim"
    assert "not in a PVC" in error["why"]
    assert "--adopt" not in error["do"]
    assert not applying.get("pod", "redis-0")["metadata"].get("labels")


def test_manually_grown_claim_recreates_statefulset_and_keeps_the_pod(applying):
    applying.spec()
    applying.apply()
    applying.redis("set", "kept", "yes")
    pod = applying.get("pod", "redis-0")["metadata"]["uid"]
    grow(applying)
    applying.spec(storage={"size": "2Gi"})
    assert get_changes(applying.apply())["statefulset/redis"] == "re-create"
    template = applying.get("statefulset", "redis")["spec"]["volumeClaimTemplates"][0]
    assert template["spec"]["resources"]["requests"]["storage"] == "2Gi"
    assert applying.redis("get", "kept") == "yes"
    assert applying.get("pod", "redis-0")["metadata"]["uid"] == pod


def test_image_that_cannot_be_pulled_leaves_the_old_pod_running(applying):
    deploy_manually(applying, size="2Gi")
    exporter = {"image": "127.0.0.1:1/missing:1"}
    applying.spec(storage={"size": "2Gi"}, monitoring={"exporter": exporter})

    result = applying.run("--adopt", "--yes")

    assert f"cannot pull {exporter['image']}" in result.stderr
    assert result.returncode == 18
    assert applying.redis("get", "kept").strip() == "yes"
