"""The chart on a real cluster: installed with values, verified, and grown."""

import json
import re
import subprocess

import pytest
import yaml

from tests import tiers
from tests.cluster import pods
from tests.cluster.applying import REDIS, ApplyRunner
from tests.cluster.growing import GrowRunner
from tests.cluster.handwritten import HandwrittenDeployment
from tests.cluster.handwritten_gitops import format_ref
from tests.support.servers import wait_until

pytestmark = pytest.mark.tier("helm")

KEYS = ("password", "exporter-password", "sturdis-password")


@pytest.mark.parametrize("profile", ["full", "plain"])
@pytest.mark.every_other
def test_release_passes_verify_and_grows_as_advised(cluster, namespace, tmp_path, profile):
    release = GrowRunner(cluster, namespace, tmp_path)
    spec = tmp_path / "sturdis.yaml"
    environments = {"prod": {"profile": profile, "persistence": {"fsync": "always"}}}
    spec.write_text(json.dumps({"namespace": namespace, "environments": environments}))
    rendered = release.sturdis("render", "--helm", "--spec", str(spec), "-o", str(tmp_path))
    assert rendered.returncode == 0, rendered.stderr
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "auth"}}
    cluster.apply(secret | {"stringData": {key: f"a-{key}" for key in KEYS}}, namespace=namespace)

    def upgrade(values, others="--reuse-values"):
        command = [
            tiers.helm(), "upgrade", "--install", "queue", tmp_path / "charts/redis", "--wait",
            "--kubeconfig", cluster.kubeconfig, "--kube-context", cluster.context,
            "--namespace", namespace, others, "--set", values,
        ]  # fmt: skip
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def failures():
        result = release.sturdis("verify", "--spec", str(spec), "--context", cluster.context)
        return result.stdout + result.stderr if result.returncode else ""

    installed = upgrade(
        f"engine.image={REDIS},memory.limit=128Mi,storage.size=1Gi,access.passwordSecret=auth,"
        f"storage.class={pods.STORAGE_CLASS},labels.team=mail"
    )
    assert installed.returncode == 0, installed.stderr
    assert release.redis("config", "get", "maxmemory").split()[1] == "80530636"
    assert failures() == ""

    pod = release.pod()
    assert "change the server's password" in upgrade("storage.size=2Gi", "--reset-values").stderr
    assert "sturdis grow --env prod" in upgrade("storage.size=2Gi").stderr
    assert "cannot shrink" in upgrade("storage.size=900Mi").stderr
    assert "cannot change its class" in upgrade("storage.class=other").stderr
    spec.write_text(json.dumps(json.loads(spec.read_text()) | {"storage": {"size": "2Gi"}}))
    assert release.grow("--env", "prod")["commit"]["keeper"] == "Helm, release queue"
    release.kubectl("delete", "statefulset", "redis", "--cascade=orphan")
    upgraded = upgrade("storage.size=2Gi")
    assert upgraded.returncode == 0, upgraded.stderr
    wait_until(lambda: release.sizes() == ("2Gi", "2Gi", "2Gi"), "the volume has grown")
    assert release.pod() == pod
    assert failures() == ""

    reach = ("--kubeconfig", cluster.kubeconfig, "--kube-context", cluster.context)
    uninstall = [tiers.helm(), "uninstall", "queue", *reach, "--namespace", namespace]
    subprocess.run(uninstall, capture_output=True, check=True)
    wait_until(lambda: not release.kubectl("get", "pods", "--output=name"), "the pod is gone")
    assert upgrade("storage.size=2Gi", "--wait=hookOnly").returncode == 0
    assert "redis-passwords" in release.kubectl("get", "statefulset/redis", "--output=yaml")


def test_takeover_refuses_until_redis_survives_helm_uninstall(cluster, namespace, tmp_path):
    def helm(*args):
        reach = ("--kubeconfig", cluster.kubeconfig, "--kube-context", cluster.context)
        command = [tiers.helm(), *args, *reach, "--namespace", namespace]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr

    def deploy():
        (chart / "templates/objects.yaml").write_text(yaml.safe_dump_all(manifests.values()))
        helm("upgrade", "--install", "old", chart, "--wait")

    old = HandwrittenDeployment(surroundings=("second service", "policy"))
    manifests = {format_ref(manifest): manifest for manifest in old.objects(namespace)}
    chart = tmp_path / "old"
    (chart / "templates").mkdir(parents=True)
    (chart / "Chart.yaml").write_text("{apiVersion: v2, name: old, version: 1.0.0}")
    deploy()
    applying = ApplyRunner(cluster, namespace, tmp_path)
    applying.spec(profile="plain", pod={"labels": {"app": "redis"}})
    applying.redis("set", "kept", "yes")

    error = applying.refused("--adopt")
    step = re.search(r"`(\S+): (\S+)` to the manifests of (.*?), and deploy", error["do"])
    assert step, error
    key, value, names = step[1], step[2], set(step[3].split(", "))
    assert names == manifests.keys() - {"secret/application"}
    for name in names:
        manifests[name]["metadata"]["annotations"] = {key: value}
    deploy()
    assert applying.apply("--adopt")["serves"]

    pod = applying.get("pod", "redis-0")["metadata"]["uid"]
    helm("uninstall", "old", "--wait")
    assert all("deletionTimestamp" not in applying.get(name)["metadata"] for name in names)
    assert applying.get("pod", "redis-0")["metadata"]["uid"] == pod
    assert applying.redis("get", "kept") == "yes"
