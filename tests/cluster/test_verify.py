"""`verify --context` passes a healthy deployment and detects each kind of fault."""

import json
from collections.abc import Iterator

import pytest

from sturdis.access.kubernetes.api import Cluster as Api
from sturdis.health.verify import checks, cluster_target
from sturdis.model.facts import Unseen
from tests.cluster import deployments
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import IMAGE, POD, Deployed
from tests.support.running import error_code, sturdis

pytestmark = pytest.mark.xdist_group("verify")

OPEN = {"access": "warn"}

OBJECTS = (
    "service/redis",
    "service/redis-headless",
    "servicemonitor/redis",
    "prometheusrule/redis",
    "configmap/redis-config",
)
"""Objects that can be deleted and recreated while the pod keeps running."""


@pytest.fixture(scope="module")
def running(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployed]:
    """Yield a shared deployment without a password. Tests must undo their changes."""
    folder = tmp_path_factory.mktemp("running")
    with deployments.deployed(cluster, folder, lines="monitoring: {queues: [mails]}\n") as found:
        yield found


@pytest.fixture
def changed(running: Deployed) -> Iterator[Deployed]:
    """Yield the shared deployment, and reapply its config after the test."""
    yield running
    running.kubectl("delete", "--ignore-not-found", *OBJECTS)  # lists are merged, not replaced
    running.apply()


@pytest.fixture(scope="module")
def guarded(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployed]:
    """Yield a shared, password-protected deployment."""
    with deployments.deployed(cluster, tmp_path_factory.mktemp("guarded"), password=True) as found:
        yield found


def test_a_healthy_deployment_passes_every_check(running):
    found = running.verify()
    assert (found.status, found.not_passed) == (0, OPEN), found.checks
    others = {checks.ON_REQUEST, *checks.WITH_SLOTS, *checks.OF_SENTINELS, "cluster.placement"}
    assert set(found.checks) == {one.id for one in checks.CHECKS} - others - {
        "quota",
        "cluster.lost_node",
    }
    assert "its cgroup" in found.seen("memory.room")
    assert "/proxy/metrics" in found.seen("metrics")
    assert "redis-0 is Running and Ready" in found.seen("cluster.pod")
    pods = running.get("pods")["items"]
    assert [one["metadata"]["name"] for one in pods] == [POD], "the asking pod is gone"


@pytest.mark.parametrize(
    "engine",
    ['{kind: redis, image: "redis:7.0.15"}', '{kind: valkey, image: "valkey/valkey:9.1.2"}'],
)
@pytest.mark.thorough
def test_other_servers_of_the_matrix_pass_as_well(cluster, tmp_path, engine):
    with deployments.deployed(cluster, tmp_path, lines=f"engine: {engine}\n") as found:
        answer = found.verify("--restart", "--yes")
        assert (answer.status, answer.not_passed) == (0, OPEN), answer.checks


@pytest.mark.thorough
def test_password_clears_all_warnings_and_is_never_shown(guarded):
    found = guarded.verify()
    assert (found.status, found.not_passed) == (0, {}), found.checks
    shown = json.dumps(found.checks) + found.aside
    for answer in (guarded.sturdis("verify"), guarded.sturdis("cli", "acl", "whoami")):
        shown += answer.stdout + answer.stderr
    assert "a password is required" in shown
    assert shown.endswith("sturdis\n"), "the user that Sturdis is"
    assert not [one for one in guarded.passwords if one in shown]


@pytest.mark.parametrize(
    ("what", "patch", "told"),
    [
        ("service/redis", '{"spec": {"selector": {"app.kubernetes.io/name": "other"}}}',
         {"cluster.service": "its selector", "cluster.address": "Connection refused",
          "cluster.drift": "service/redis: spec.selector[app.kubernetes.io/name] other"}),
        ("service/redis", '{"spec": {"ports": [{"name": "redis", "port": 6380}]}}',
         {"cluster.service": "no port 6379", "cluster.address": "redis"}),
        ("servicemonitor/redis", '{"spec": {"endpoints": [{"port": "metricz"}]}}',
         {"cluster.monitor": "no port metricz"}),
        ("servicemonitor/redis", '{"spec": {"selector": {"matchLabels": {"a": "b"}}}}',
         {"cluster.monitor": "a=b"}),
        ("service/redis-headless",
         '{"spec": {"ports": [{"name": "metrics", "port": 9121, "targetPort": "other"}]}}',
         {"cluster.monitor": "no port metrics that routes to the pod"}),
        ("prometheusrule/redis", '{"metadata": {"labels": {"app.kubernetes.io/name": "x"}}}',
         {"cluster.drift": "prometheusrule/redis: metadata.labels[app.kubernetes.io/name] x"}),
        ("configmap/redis-config", '{"data": {"redis.conf": "appendonly no"}}',
         {"cluster.drift": "configmap/redis-config: data[redis.conf] appendonly no"}),
    ],
)  # fmt: skip
@pytest.mark.thorough
def test_detects_manual_changes(changed, what, patch, told):
    changed.kubectl("patch", what, "--type=merge", "-p", patch)
    found = changed.verify()
    assert found.status == 1
    assert {check: found.verdict(check) for check in told} == dict.fromkeys(told, "fail")
    assert {check: part in found.seen(check) for check, part in told.items()} == (
        dict.fromkeys(told, True)
    ), found.checks
    assert "sturdis apply --context" in found.checks["cluster.drift"]["do"]


def test_another_start_script_leaves_a_known_defect_open(changed):
    script = '{"data": {"start.sh": "exec redis-server /etc/redis/redis.conf"}}'
    changed.kubectl("patch", "configmap/redis-config", "--type=merge", "-p", script)
    assert "interrupts a transaction" in changed.verify().seen("server.defects")


@pytest.mark.parametrize("what", OBJECTS)
@pytest.mark.thorough
def test_detects_deleted_objects(changed, what):
    changed.kubectl("delete", what)
    found = changed.verify()
    assert found.verdict("cluster.drift") == "fail"
    assert f"{what} does not exist" in found.seen("cluster.drift")


@pytest.mark.parametrize(
    ("line", "verdicts"),
    [
        ({"engine": '{image: "redis:7.0.15"}'}, {"cluster.image": "fail", "cluster.drift": "fail"}),
        ({"memory": "{limit: 256Mi}"}, {"cluster.drift": "fail", "configuration": "warn"}),
        ({"storage": "{size: 2Gi}"}, {"cluster.claim": "fail", "cluster.drift": "fail"}),
        ({"storage": "{size: 512Mi}"}, {"cluster.claim": "warn", "cluster.drift": "fail"}),
        ({"storage": "{class: other, size: 1Gi}"}, {"cluster.claim": "fail"}),
    ],
)
@pytest.mark.thorough
def test_detects_drift_from_the_spec(running, line, verdicts):
    found = running.verify(spec=running.with_spec(**line))
    assert {check: found.verdict(check) for check in verdicts} == verdicts
    assert found.status == 1


@pytest.mark.thorough
def test_shows_new_size_of_a_grown_claim(cluster, tmp_path):
    with deployments.deployed(cluster, tmp_path) as found:
        claim = "persistentvolumeclaim/data-redis-0"
        wanted = '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'
        found.kubectl("patch", claim, "--type=merge", "-p", wanted)
        grown = "--for=jsonpath={.status.capacity.storage}=2Gi"
        found.kubectl("wait", claim, grown, "--timeout=120s")
        assert found.verify().verdict("cluster.claim") == "warn"
        larger = found.with_spec(storage="{size: 2Gi}")
        assert found.verify(spec=larger).verdict("cluster.claim") == "pass"


def test_pod_that_cannot_start_is_a_verdict_and_not_an_error(cluster, tmp_path):
    engine = 'engine: {image: "redis:8.0.99"}\n'
    with deployments.deployed(cluster, tmp_path, lines=engine, ready=False) as found:
        reason = "{.status.containerStatuses[?(@.name=='redis')].state.waiting.reason}"
        found.kubectl("wait", f"pod/{POD}", "--for=create", "--timeout=60s")
        pulled = f"--for=jsonpath={reason}=ErrImagePull"
        found.kubectl("wait", f"pod/{POD}", pulled, "--timeout=120s")
        answer = found.verify()
        assert answer.status == 1
        assert answer.verdict("cluster.pod") == "fail"
        assert "cannot pull the image redis:8.0.99 for container redis" in answer.seen(
            "cluster.pod"
        )
        assert (answer.verdict("ping"), answer.verdict("bullmq.job")) == ("unknown", "unknown")
        assert "nothing is listening on that port in the pod" in answer.seen("ping")
        assert answer.verdict("cluster.claim") == "pass"


def test_read_only_probes_from_the_server_pod(running):
    found = running.verify("--read-only")
    assert found.status == 0
    assert found.verdict("cluster.address") == "n/a"
    host = f"redis.{running.namespace}.svc.cluster.local"
    assert f"own pod, {host} answers: PONG" in found.seen("cluster.address")
    assert found.verdict("cluster.drift") == "pass"


def test_removes_probe_pod_of_a_killed_run(running):
    labels = "app.kubernetes.io/name=redis-verify,app.kubernetes.io/component=verify"
    left = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "left", "labels": dict(one.split("=") for one in labels.split(","))},
        "spec": cluster_target.confined([{"name": "client", "image": IMAGE, "command": ["true"]}]),
    }
    running.cluster.apply(left, namespace=running.namespace)
    host = f"redis.{running.namespace}.svc.cluster.local"
    with Api(running.cluster.context) as api:
        cluster_target.ping_from_new_pod(api, running.spec, IMAGE, host)
        assert "left" in running.kubectl("get", "pods", "-l", labels, "-o", "name")
        cluster_target.ping_from_new_pod(api, running.spec, IMAGE, host, left_seconds=-60)
    pods = running.get("pods", "-l", labels)["items"]
    assert [one for one in pods if "deletionTimestamp" not in one["metadata"]] == []


def test_pod_quota_leaves_the_address_unknown(running):
    quota = {
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": {"name": "full"},
        "spec": {"hard": {"pods": "1"}},
    }
    running.cluster.apply(quota, namespace=running.namespace)
    with Api(running.cluster.context) as api:
        used = "--for=jsonpath={.status.used.pods}=1"
        running.kubectl("wait", "resourcequota/full", used, "--timeout=60s")
        seen = cluster_target.ping_from_new_pod(api, running.spec, IMAGE, "redis")
    running.kubectl("delete", "resourcequota", "full")
    assert isinstance(seen, Unseen)
    assert "exceeded quota" in seen.reason


def test_another_namespace_can_be_named(running, tmp_path):
    elsewhere = tmp_path / "elsewhere.yaml"
    elsewhere.write_text(running.file.read_text().replace(running.namespace, "elsewhere"))
    missed = running.sturdis("cli", "ping", spec=elsewhere)
    assert (missed.returncode, error_code(missed)) == (18, "cluster.no_pod")
    answer = running.sturdis("cli", "-n", running.namespace, "ping", spec=elsewhere)
    assert answer.stdout == "PONG\n"
    wrong = running.sturdis("cli", "-n", "No Such", "ping")
    assert (wrong.returncode, error_code(wrong)) == (2, "usage")


def test_writes_junit_report(running, tmp_path):
    report = tmp_path / "verify.xml"
    running.sturdis("verify", "--junit", str(report))
    assert 'name="cluster.address"' in report.read_text()
    absent = running.sturdis("verify", "--junit", str(report), "-n", "no-such-namespace")
    assert error_code(absent) == "cluster.no_pod"
    assert '<error type="cluster.no_pod"' in report.read_text()


def test_missing_cluster_is_an_error_with_advice(cluster, tmp_path):
    unknown = sturdis("verify", "--context", "no-such-context")
    assert (unknown.returncode, error_code(unknown)) == (18, "cluster.unknown_context")
    nowhere = sturdis(
        "verify", "--context", cluster.context,
        env={"PATH": "", "HOME": str(tmp_path), "KUBECONFIG": str(tmp_path / "none")},
    )  # fmt: skip
    assert nowhere.returncode == 18
    assert error_code(nowhere).startswith("cluster.")


def test_reports_server_that_is_not_listening(cluster, tmp_path):
    engine = 'engine: {image: "redis:8.0.99"}\n'
    with deployments.deployed(cluster, tmp_path, lines=engine, ready=False) as found:
        running = "--for=jsonpath={.status.containerStatuses[?(@.name=='redis-exporter')].ready}"
        found.kubectl("wait", f"pod/{POD}", "--for=create", "--timeout=60s")
        found.kubectl("wait", f"pod/{POD}", f"{running}=true", "--timeout=120s")
        answer = found.sturdis("cli", "ping")
        assert (answer.returncode, error_code(answer)) == (18, "cluster.refused")
        assert "nothing is listening on that port in the pod" in answer.stderr
