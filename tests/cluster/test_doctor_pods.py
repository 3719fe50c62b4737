"""`doctor --context` against real faults that keep a pod from serving."""

import json
import os
import signal
import uuid

import pytest

from tests.cluster import deployments
from tests.cluster.deployments import POD, RunningDeployment
from tests.cluster.diagnosed import (
    doctor,
    find_server_pid,
    get_volume_path,
    redis,
    scale,
    wait_for_restarts,
)

WAITING = "{.status.containerStatuses[?(@.name=='redis')].state.waiting.reason}"
DAMAGE = (
    "file=$(ls /data/appendonlydir/*.incr.aof | tail -n 1); "
    "printf %0200d 0 | tr 0 '!' | dd of=$file bs=1 seek=2000 conv=notrunc 2>&1"
)
"""Longer than a command and its value together: it meets more than a value, wherever it begins."""


def wait_for_reasons(deployed: RunningDeployment, *reasons: str) -> None:
    """Return when the server's container waits for one of these reasons."""
    deployed.kubectl("wait", f"pod/{POD}", "--for=create", "--timeout=60s")
    for reason in reasons:
        condition = f"--for=jsonpath={WAITING}={reason}"
        deployed.kubectl("wait", f"pod/{POD}", condition, "--timeout=120s")


def test_unprovisioned_claim_shows_class(cluster, tmp_path):
    name = f"silent-{uuid.uuid4().hex[:8]}"
    cluster.apply(
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": name},
            "provisioner": "silent.test/none",
        }
    )
    try:
        with deployments.temporary_deployment(cluster, tmp_path, ready=False) as deployment:
            deployment.kubectl("delete", "statefulset", "redis")
            deployment.kubectl("delete", "pvc", "--all", "--wait=false")
            deployment.kubectl("wait", "pvc", "--all", "--for=delete", "--timeout=60s")
            text = deployment.file.read_text().replace(
                "{size: 1Gi}", f"{{size: 1Gi, class: {name}}}"
            )
            deployment.file.write_text(text)
            deployment.apply()
            deployment.kubectl("wait", f"pvc/data-{POD}", "--for=create", "--timeout=60s")
            finding = doctor(deployment).find("claim.pending")
    finally:
        cluster.kubectl("delete", "storageclass", name)
    assert finding["severity"] == "critical"
    assert name in finding["seen"] + finding["do"]


def test_quotes_image_pull_error(cluster, tmp_path):
    engine = 'engine: {image: "redis:8.0.99"}\n'
    with deployments.temporary_deployment(
        cluster, tmp_path, lines=engine, ready=False
    ) as deployment:
        wait_for_reasons(deployment, "ErrImagePull")
        report = doctor(deployment)
        assert "redis:8.0.99" in report.find("pod.image")["what"]
        assert report.findings[0]["id"] == "pod.image"


@pytest.mark.thorough
def test_damaged_file_quotes_the_start_script(cluster, tmp_path):
    with deployments.temporary_deployment(cluster, tmp_path) as deployment:
        for number in range(50):
            redis(deployment, "set", f"key:{number}", "x" * 100)
        deployment.kubectl("exec", POD, "-c", "redis", "--", "sh", "-c", DAMAGE)
        deployment.kubectl("delete", "pod", POD, "--grace-period=0", "--force")
        wait_for_reasons(deployment, "CrashLoopBackOff")
        finding = doctor(deployment).find("pod.crash")
        assert "appendonly.aof.1.incr.aof is whole up to byte" in finding["seen"]
        assert "exited with code 11" in finding["what"]
        assert finding["do"]


@pytest.mark.usefixtures("machine")
def test_reports_unreadable_files(cluster, tmp_path):
    with deployments.temporary_deployment(cluster, tmp_path) as deployment:
        redis(deployment, "set", "key", "value")
        for path in (
            get_volume_path(deployment) / "appendonlydir",
            *(get_volume_path(deployment) / "appendonlydir").iterdir(),
        ):
            os.chown(path, 0, 0)
            path.chmod(0o700)
        os.kill(
            find_server_pid(deployment), signal.SIGKILL
        )  # a new pod would get the files back through fsGroup
        wait_for_reasons(deployment, "CrashLoopBackOff")
        finding = doctor(deployment).find("pod.crash")
        assert "ermission denied" in finding["seen"] or "cannot be" in finding["seen"], finding


@pytest.mark.usefixtures("machine")
@pytest.mark.thorough
def test_reports_liveness_kill_after_recovery(cluster, tmp_path):
    with deployments.temporary_deployment(cluster, tmp_path) as deployment:
        patch_container(deployment, ("livenessProbe/failureThreshold", 1))
        os.kill(find_server_pid(deployment), signal.SIGSTOP)
        wait_for_restarts(deployment, 1)
        cluster.wait_ready(deployment.namespace, POD)
        finding = doctor(deployment).find("probe.liveness")
        assert finding["severity"] == "serious"
        assert "killed 1 time in the last hour" in finding["seen"]


@pytest.mark.thorough
def test_reports_exceeded_startup_timeout(cluster, tmp_path):
    with deployments.temporary_deployment(cluster, tmp_path) as deployment:
        redis(deployment, "eval", "for i = 1, 1000 do redis.call('set', i, i) end", "0")
        redis(deployment, "bgrewriteaof")
        config = deployment.get("configmap", "redis-config")["data"]["redis.conf"]
        slow = {"data": {"redis.conf": f"{config}\nkey-load-delay 100000\n"}}  # 0.1 s for each key
        deployment.kubectl(
            "patch", "configmap", "redis-config", "--type=merge", "-p", json.dumps(slow)
        )
        patch_container(deployment, ("startupProbe/failureThreshold", 3), ready=False)
        wait_for_restarts(deployment, 1)
        report = doctor(deployment)
        finding = report.find("probe.startup")
        assert finding["severity"] == "critical"
        assert "max(60 s, 8 x maxmemory" in finding["seen"]
        assert "pod.crash" not in report.ids


@pytest.mark.thorough
def test_pod_that_fits_no_node_shows_resource(cluster, tmp_path):
    with deployments.temporary_deployment(cluster, tmp_path) as deployment:
        patch_container(
            deployment,
            ("resources/limits/memory", "900Gi"),
            ("resources/requests/memory", "900Gi"),
            ready=False,
        )
        unscheduled = "{.status.conditions[?(@.type=='PodScheduled')].reason}=Unschedulable"
        deployment.kubectl("wait", f"pod/{POD}", f"--for=jsonpath={unscheduled}", "--timeout=60s")
        finding = doctor(deployment).find("pod.unscheduled")
        assert "Insufficient memory" in finding["seen"]


def patch_container(
    deployed: RunningDeployment, *changes: tuple[str, object], ready: bool = True
) -> None:
    """Change the server's container in the set by hand, and have a new pod of it."""
    scale(deployed, 0)
    patch = [
        {"op": "replace", "path": f"/spec/template/spec/containers/0/{path}", "value": value}
        for path, value in changes
    ]
    deployed.kubectl("patch", "statefulset", "redis", "--type=json", "-p", json.dumps(patch))
    if ready:
        scale(deployed, 1)
    else:
        deployed.kubectl("scale", "statefulset", "redis", "--replicas=1")
        deployed.kubectl("wait", f"pod/{POD}", "--for=create", "--timeout=60s")
