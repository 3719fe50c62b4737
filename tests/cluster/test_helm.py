"""The chart on a real cluster: installed, verified, grown, upgraded and taken over."""

import json
import re
import subprocess
import time
from functools import partial

import pytest
import yaml

from tests import tiers
from tests.cluster import pods
from tests.cluster.applying import REDIS, ApplyRunner
from tests.cluster.growing import GrowRunner
from tests.cluster.handwritten import HandwrittenDeployment
from tests.cluster.handwritten_gitops import format_ref
from tests.cluster.plain_client import PlainClient
from tests.promises import releases
from tests.support import gitops_tools
from tests.support.gitops_tools import render_chart
from tests.support.servers import wait_until

pytestmark = pytest.mark.tier("helm")

KEYS = ("password", "exporter-password", "sturdis-password")
SMALL = (
    f"engine.image={REDIS},memory.limit=128Mi,storage.size=1Gi,storage.class={pods.STORAGE_CLASS}"
)


def run_helm(cluster, namespace, *args):
    reach = ("--kubeconfig", cluster.kubeconfig, "--kube-context", cluster.context)
    result = gitops_tools.helm(*args, *reach, "--namespace", namespace)
    assert result.returncode == 0, result.stderr
    return result.stdout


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
            tiers.helm(), "upgrade", "--install", "redis", tmp_path / "charts/redis", "--wait",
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
    assert release.grow("--env", "prod")["commit"]["keeper"] == "Helm, release redis"
    release.kubectl("delete", "statefulset", "redis", "--cascade=orphan")
    upgraded = upgrade("storage.size=2Gi")
    assert upgraded.returncode == 0, upgraded.stderr
    wait_until(lambda: release.sizes() == ("2Gi", "2Gi", "2Gi"), "the volume has grown")
    assert release.pod() == pod
    assert failures() == ""


def test_two_releases_keep_their_own_jobs_and_passwords_through_a_reinstall(
    cluster, namespace, tmp_path
):
    live = ApplyRunner(cluster, namespace, tmp_path)
    chart = render_chart("profile: plain", tmp_path)
    helm = partial(run_helm, cluster, namespace)
    clients = {}
    for release in ("shop", "mail"):
        notes = helm("install", release, chart, "--set", SMALL)
        assert f"{release}-redis.{namespace}.svc.cluster.local:6379" in notes
        clients[release] = PlainClient(cluster, namespace, release, service=f"{release}-redis")
    for release, client in clients.items():
        client.start(f"{release}-redis-passwords")

    def read_passwords():
        return [live.get("secret", f"{name}-redis-passwords")["data"] for name in clients]

    passwords = read_passwords()
    assert passwords[0]["password"] != passwords[1]["password"]
    helm("upgrade", "shop", chart, "--set", f"{SMALL},pod.labels.team=shop")
    helm("rollback", "shop", "1")
    helm("uninstall", "mail", "--wait")

    spec = tmp_path / "sturdis.yaml"
    spec.write_text("profile: plain")
    live.kubectl("rollout", "status", "statefulset/shop-redis", "--timeout=120s")
    result = live.sturdis(
        "verify", "--spec", str(spec), "--context", cluster.context, "-n", namespace
    )
    assert result.returncode == 0, result.stdout + result.stderr

    helm("install", "mail", chart, "--set", SMALL, "--wait")
    assert read_passwords() == passwords
    for release, client in clients.items():
        client.wait_flowing(time.time())
        assert client.lost(f"{release}-redis-0") == set()


def test_upgrade_from_the_chart_of_0_7_0_keeps_its_place_and_jobs(cluster, namespace, tmp_path):
    samples = releases.FOLDER / "0.7.0/samples"
    helm = partial(run_helm, cluster, namespace)
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "redis-auth"}}
    values = ("--set", f"{SMALL},memory.maxmemory=64Mi", "--wait")
    with cluster.namespace("queues"):
        live = ApplyRunner(cluster, "queues", tmp_path)
        cluster.apply(
            secret | {"stringData": {key: f"a-{key}" for key in KEYS}}, namespace="queues"
        )
        helm("install", "app", samples / "chart/charts/jobs", *values)
        client = PlainClient(cluster, "queues", service="jobs")
        client.start("redis-auth")

        chart = render_chart((samples / "spec.yaml").read_text(), tmp_path)
        with pytest.raises(AssertionError, match="the release runs as queues/jobs"):
            helm("upgrade", "app", chart, "--reuse-values", "--set", "fullnameOverride=app")
        helm("upgrade", "app", chart, "--reuse-values", "--wait")
        live.delete_pods("jobs-0")
        cluster.wait_ready("queues", "jobs-0")
        client.wait_flowing(time.time())
        assert client.lost("jobs-0") == set()
        assert live.kubectl("get", "pvc", "-o", "name").split() == [
            "persistentvolumeclaim/data-jobs-0"
        ]
        assert cluster.get("statefulsets", "-n", namespace)["items"] == []


def test_takeover_refuses_until_redis_survives_helm_uninstall(cluster, namespace, tmp_path):
    helm = partial(run_helm, cluster, namespace)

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
    result = applying.sturdis(
        "verify", "--spec", str(tmp_path / "sturdis.yaml"), "--context", cluster.context
    )
    assert "cluster.drift" not in result.stdout
