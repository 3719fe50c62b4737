"""The chart on a real cluster: installed with values, verified, and grown."""

import json
import subprocess

import pytest

from tests import tiers
from tests.cluster import pods
from tests.cluster.applying import REDIS
from tests.cluster.growing import GrowRunner
from tests.support.servers import wait_until

pytestmark = pytest.mark.tier("helm")

KEYS = ("password", "exporter-password", "sturdis-password")


@pytest.mark.parametrize("profile", ["full", "plain"])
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
    assert "remove the server's password" in upgrade("storage.size=2Gi", "--reset-values").stderr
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

    check_new_install_over_the_volume(cluster, namespace, release, upgrade)


def check_new_install_over_the_volume(cluster, namespace, release, upgrade):
    reach = ("--kubeconfig", cluster.kubeconfig, "--kube-context", cluster.context)
    uninstall = [tiers.helm(), "uninstall", "queue", *reach, "--namespace", namespace]
    subprocess.run(uninstall, capture_output=True, check=True)
    assert "access.passwordSecret" in upgrade("storage.size=2Gi").stderr
    wait_until(lambda: not release.kubectl("get", "pods", "--output=name"), "the pod is gone")
    assert "without a password every pod could read" in upgrade("storage.size=2Gi").stderr
