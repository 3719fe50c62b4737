"""`verify --context` passes a healthy deployment and detects each kind of fault."""

import json
from collections.abc import Iterator

import pytest

from sturdis.access.kubernetes.api import Cluster as Api
from sturdis.health.verify import checks, cluster_target
from sturdis.model.facts import Unavailable
from tests.cluster import deployments
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import IMAGE, POD, RunningDeployment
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
def running(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningDeployment]:
    """Yield a shared deployment without a password. Tests must undo their changes."""
    folder = tmp_path_factory.mktemp("running")
    with deployments.temporary_deployment(
        cluster, folder, lines="monitoring: {queues: [mails]}\n"
    ) as deployment:
        yield deployment


@pytest.fixture
def changed(running: RunningDeployment) -> Iterator[RunningDeployment]:
    """Yield the shared deployment, and reapply its config after the test."""
    yield running
    running.kubectl("delete", "--ignore-not-found", *OBJECTS)  # lists are merged, not replaced
    running.apply()


@pytest.fixture(scope="module")
def guarded(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningDeployment]:
    """Yield a shared, password-protected deployment."""
    with deployments.temporary_deployment(
        cluster, tmp_path_factory.mktemp("guarded"), password=True
    ) as deployment:
        yield deployment


def test_healthy_deployment_passes_every_check(running):
    report = running.verify()
    assert report.status == 0, report.checks
    assert report.not_passed == OPEN, report.checks
    others = {
        checks.RESTART_CHECK_ID,
        *checks.SLOT_CHECK_IDS,
        *checks.SENTINEL_CHECK_IDS,
        "cluster.placement",
    }
    assert set(report.checks) == {check.id for check in checks.CHECKS} - others - {
        "quota",
        "cluster.lost_node",
    }
    assert "its cgroup" in report.seen("memory.room")
    assert "/proxy/metrics" in report.seen("metrics")
    assert "redis-0 is Running and Ready" in report.seen("cluster.pod")
    pods = running.get("pods")["items"]
    assert [check["metadata"]["name"] for check in pods] == [POD], "the asking pod is gone"


@pytest.mark.parametrize(
    "engine",
    ['{kind: redis, image: "redis:7.0.15"}', '{kind: valkey, image: "valkey/valkey:9.1.2"}'],
)
@pytest.mark.thorough
def test_other_servers_of_the_matrix_pass_as_well(cluster, tmp_path, engine):
    with deployments.temporary_deployment(
        cluster, tmp_path, lines=f"engine: {engine}\n"
    ) as deployment:
        report = deployment.verify("--restart", "--yes")
        assert report.status == 0, report.checks
        assert report.not_passed == OPEN, report.checks


@pytest.mark.thorough
def test_password_clears_all_warnings_and_is_never_shown(guarded):
    report = guarded.verify()
    assert report.status == 0, report.checks
    assert report.not_passed == {}, report.checks
    output = json.dumps(report.checks) + report.aside
    for result in (guarded.sturdis("verify"), guarded.sturdis("cli", "acl", "whoami")):
        output += result.stdout + result.stderr
    assert "a password is required" in output
    assert output.endswith("sturdis\n"), "the user that Sturdis is"
    assert not [password for password in guarded.passwords if password in output]


@pytest.mark.parametrize(
    ("what", "patch", "expected"),
    [
        (
            "service/redis",
            '{"spec": {"selector": {"app.kubernetes.io/name": "other"}}}',
            {
                "cluster.service": "its selector",
                "cluster.address": "Connection refused",
                "cluster.drift": "service/redis: spec.selector[app.kubernetes.io/name] other",
            },
        ),
        (
            "service/redis",
            '{"spec": {"ports": [{"name": "redis", "port": 6380}]}}',
            {"cluster.service": "no port 6379", "cluster.address": "redis"},
        ),
        (
            "servicemonitor/redis",
            '{"spec": {"endpoints": [{"port": "metricz"}]}}',
            {"cluster.monitor": "no port metricz"},
        ),
        (
            "servicemonitor/redis",
            '{"spec": {"selector": {"matchLabels": {"a": "b"}}}}',
            {"cluster.monitor": "a=b"},
        ),
        (
            "service/redis-headless",
            '{"spec": {"ports": [{"name": "metrics", "port": 9121, "targetPort": "other"}]}}',
            {"cluster.monitor": "no port metrics that routes to the pod"},
        ),
        (
            "prometheusrule/redis",
            '{"metadata": {"labels": {"app.kubernetes.io/name": "x"}}}',
            {"cluster.drift": "prometheusrule/redis: metadata.labels[app.kubernetes.io/name] x"},
        ),
        (
            "configmap/redis-config",
            '{"data": {"redis.conf": "appendonly no"}}',
            {"cluster.drift": "configmap/redis-config: data[redis.conf] appendonly no"},
        ),
    ],
)
@pytest.mark.thorough
def test_detects_manual_changes(changed, what, patch, expected):
    changed.kubectl("patch", what, "--type=merge", "-p", patch)
    report = changed.verify()
    assert report.status == 1
    assert {check: report.verdict(check) for check in expected} == dict.fromkeys(expected, "fail")
    assert {check: part in report.seen(check) for check, part in expected.items()} == (
        dict.fromkeys(expected, True)
    ), report.checks
    assert "sturdis apply --context" in report.checks["cluster.drift"]["do"]


def test_custom_start_script_reports_known_bug(changed):
    script = '{"data": {"start.sh": "exec redis-server /etc/redis/redis.conf"}}'
    changed.kubectl("patch", "configmap/redis-config", "--type=merge", "-p", script)
    assert "interrupts a transaction" in changed.verify().seen("server.defects")


@pytest.mark.parametrize("what", OBJECTS)
@pytest.mark.thorough
def test_detects_deleted_objects(changed, what):
    changed.kubectl("delete", what)
    report = changed.verify()
    assert report.verdict("cluster.drift") == "fail"
    assert f"{what} does not exist" in report.seen("cluster.drift")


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
def test_detects_drift_from_the_config(running, line, verdicts):
    report = running.verify(spec=running.with_spec(**line))
    assert {check: report.verdict(check) for check in verdicts} == verdicts
    assert report.status == 1


@pytest.mark.thorough
def test_shows_new_size_of_a_grown_claim(cluster, tmp_path):
    with deployments.temporary_deployment(cluster, tmp_path) as deployment:
        claim = "persistentvolumeclaim/data-redis-0"
        patch = '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'
        deployment.kubectl("patch", claim, "--type=merge", "-p", patch)
        grown = "--for=jsonpath={.status.capacity.storage}=2Gi"
        deployment.kubectl("wait", claim, grown, "--timeout=120s")
        assert deployment.verify().verdict("cluster.claim") == "warn"
        larger = deployment.with_spec(storage="{size: 2Gi}")
        assert deployment.verify(spec=larger).verdict("cluster.claim") == "pass"


def test_pod_that_cannot_start_fails_check_without_error(cluster, tmp_path):
    engine = 'engine: {image: "redis:8.0.99"}\n'
    with deployments.temporary_deployment(
        cluster, tmp_path, lines=engine, ready=False
    ) as deployment:
        reason = "{.status.containerStatuses[?(@.name=='redis')].state.waiting.reason}"
        deployment.kubectl("wait", f"pod/{POD}", "--for=create", "--timeout=60s")
        pulled = f"--for=jsonpath={reason}=ErrImagePull"
        deployment.kubectl("wait", f"pod/{POD}", pulled, "--timeout=120s")
        report = deployment.verify()
        assert report.status == 1
        assert report.verdict("cluster.pod") == "fail"
        assert "cannot pull the image redis:8.0.99 for container redis" in report.seen(
            "cluster.pod"
        )
        assert report.verdict("ping") == "unknown"
        assert report.verdict("bullmq.job") == "unknown"
        assert "nothing is listening on that port in the pod" in report.seen("ping")
        assert report.verdict("cluster.claim") == "pass"


def test_read_only_probes_from_the_server_pod(running):
    report = running.verify("--read-only")
    assert report.status == 0
    assert report.verdict("cluster.address") == "n/a"
    host = f"redis.{running.namespace}.svc.cluster.local"
    assert f"own pod, {host} answers: PONG" in report.seen("cluster.address")
    assert report.verdict("cluster.drift") == "pass"


def test_removes_probe_pod_of_a_killed_run(running):
    labels = "app.kubernetes.io/name=redis-verify,app.kubernetes.io/component=verify"
    left = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": "left",
            "labels": dict(label.split("=") for label in labels.split(",")),
        },
        "spec": cluster_target.build_restricted_pod_spec(
            [{"name": "client", "image": IMAGE, "command": ["true"]}]
        ),
    }
    running.cluster.apply(left, namespace=running.namespace)
    host = f"redis.{running.namespace}.svc.cluster.local"
    with Api(running.cluster.context) as api:
        cluster_target.ping_from_new_pod(api, running.spec, IMAGE, host)
        assert "left" in running.kubectl("get", "pods", "-l", labels, "-o", "name")
        cluster_target.ping_from_new_pod(api, running.spec, IMAGE, host, left_seconds=-60)
    pods = running.get("pods", "-l", labels)["items"]
    assert [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]] == []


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
    assert isinstance(seen, Unavailable)
    assert "exceeded quota" in seen.reason


def test_accepts_another_namespace(running, tmp_path):
    elsewhere = tmp_path / "elsewhere.yaml"
    elsewhere.write_text(running.file.read_text().replace(running.namespace, "elsewhere"))
    not_found = running.sturdis("cli", "ping", spec=elsewhere)
    assert not_found.returncode == 18
    assert error_code(not_found) == "cluster.no_pod"
    result = running.sturdis("cli", "-n", running.namespace, "ping", spec=elsewhere)
    assert result.stdout == "PONG\n"
    wrong = running.sturdis("cli", "-n", "No Such", "ping")
    assert wrong.returncode == 2
    assert error_code(wrong) == "usage"


def test_writes_junit_report(running, tmp_path):
    report = tmp_path / "verify.xml"
    running.sturdis("verify", "--junit", str(report))
    assert 'name="cluster.address"' in report.read_text()
    absent = running.sturdis("verify", "--junit", str(report), "-n", "no-such-namespace")
    assert error_code(absent) == "cluster.no_pod"
    assert '<error type="cluster.no_pod"' in report.read_text()


def test_missing_cluster_is_an_error_with_advice(cluster, tmp_path):
    unknown = sturdis("verify", "--context", "no-such-context")
    assert unknown.returncode == 18
    assert error_code(unknown) == "cluster.unknown_context"
    nowhere = sturdis(
        "verify",
        "--context",
        cluster.context,
        env={"PATH": "", "HOME": str(tmp_path), "KUBECONFIG": str(tmp_path / "none")},
    )
    assert nowhere.returncode == 18
    assert error_code(nowhere).startswith("cluster.")


def test_reports_server_that_is_not_listening(cluster, tmp_path):
    engine = 'engine: {image: "redis:8.0.99"}\n'
    with deployments.temporary_deployment(
        cluster, tmp_path, lines=engine, ready=False
    ) as deployment:
        running = "--for=jsonpath={.status.containerStatuses[?(@.name=='redis-exporter')].ready}"
        deployment.kubectl("wait", f"pod/{POD}", "--for=create", "--timeout=60s")
        deployment.kubectl("wait", f"pod/{POD}", f"{running}=true", "--timeout=120s")
        result = deployment.sturdis("cli", "ping")
        assert result.returncode == 18
        assert error_code(result) == "cluster.refused"
        assert "nothing is listening on that port in the pod" in result.stderr


def test_detects_the_environment_without_gitops(running):
    spec = running.with_spec(storage="{size: 2Gi}\nenvironments: {prod: {storage: {size: 1Gi}}}")
    report = running.verify(spec=spec)
    assert report.status == 0, report.checks
    assert report.not_passed == OPEN, report.checks
    assert "Using --env prod" in report.aside
    assert "cluster.drift" not in running.sturdis("doctor", spec=spec).stdout
