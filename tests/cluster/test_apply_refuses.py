"""What `apply` refuses on a real cluster, before anything is changed."""

import json
from collections.abc import Iterator

import pytest
import yaml

from sturdis.model.render import objects, yamltext
from tests.cluster.applying import ApplyRunner, extract_commands, get_changes
from tests.cluster.deployments import grant
from tests.cluster.machine.places import LIMITED
from tests.support.servers import wait_until

MONITORS = "servicemonitors.monitoring.coreos.com"


@pytest.fixture
def applying(cluster, namespace, tmp_path) -> ApplyRunner:
    """Give a spec whose namespace is there and empty; it still is where something was refused."""
    runner = ApplyRunner(cluster, namespace, tmp_path)
    runner.spec()
    return runner


def is_empty(applying: ApplyRunner) -> bool:
    return applying.kubectl("get", "all,pvc,networkpolicy", "-o", "name") == ""


def test_reports_missing_cluster(applying):
    error = applying.refused(kubeconfig=applying.folder / "none")
    assert error["code"] == "cluster.none"


def test_unknown_context_gets_a_suggestion(applying):
    context = applying.cluster.context
    error = applying.refused(context=f"{context}x")
    assert error["code"] == "cluster.unknown_context"
    assert f"pass --context {context}" in error["do"]


@pytest.mark.parametrize(
    ("server", "token", "code"),
    [
        ("https://127.0.0.1:1", "x", "cluster.unreachable"),
        ("https://no-such-host.invalid", "x", "cluster.unreachable"),
        (None, "wrong", "cluster.denied"),
    ],
)
def test_reports_rejected_credentials(applying, server, token, code):
    content = yaml.safe_load(applying.cluster.kubeconfig.read_text())
    for entry in content["clusters"]:
        entry["cluster"]["server"] = server or entry["cluster"]["server"]
    for entry in content["users"]:
        entry["user"] = {"token": token}
    other = applying.folder / "kubeconfig"
    other.write_text(yaml.safe_dump(content))
    error = applying.refused(kubeconfig=other)
    assert error["code"] == code
    assert token not in error["why"] or token == "x"


def test_rejects_untrusted_certificate(applying):
    content = yaml.safe_load(applying.cluster.kubeconfig.read_text())
    for entry in content["clusters"]:
        entry["cluster"].pop("certificate-authority-data", None)
        entry["cluster"].pop("certificate-authority", None)
    other = applying.folder / "kubeconfig"
    other.write_text(yaml.safe_dump(content))
    error = applying.refused(kubeconfig=other)
    assert error["code"] == "cluster.unreachable"
    assert "certificate" in error["why"]


@pytest.mark.usefixtures("machine")
def test_reports_missing_permission(applying):
    error = applying.refused(context=LIMITED)
    assert error["code"] == "cluster.forbidden"
    assert "do not have permission to get" in error["what"]
    kinds = ("configmaps", "services", "statefulsets", "pods", "persistentvolumeclaims")
    everything = {kind: ["get", "list", "watch", "create", "patch"] for kind in kinds}
    everything["statefulsets"] = ["get", "list", "watch", "patch"]
    grant(applying.cluster, applying.namespace, LIMITED, everything)
    monitoring = {"service_monitor": False, "rules": False}
    applying.spec(
        monitoring={"serviceMonitor" if k[0] == "s" else k: v for k, v in monitoring.items()}
    )
    error = applying.refused(context=LIMITED)
    assert error["what"].endswith(
        f"do not have permission to create statefulsets.apps in namespace {applying.namespace}"
    )
    assert is_empty(applying)
    everything["statefulsets"].append("create")
    grant(applying.cluster, applying.namespace, LIMITED, everything)
    report = applying.apply(context=LIMITED)
    assert report["serves"]
    assert any("without permission to watch events" in warning for warning in report["warnings"])


def foreign_service(applying: ApplyRunner, **meta: object) -> None:
    applying.cluster.apply(
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "redis", **meta},
            "spec": {"ports": [{"port": 6379}], "selector": {"app": "redis"}},
        },
        namespace=applying.namespace,
    )


def test_foreign_service_is_untouched(applying):
    foreign_service(applying)
    error = applying.refused()
    assert error["code"] == "cluster.foreign"
    assert "service/redis (managed by kubectl-client-side-apply)" in error["why"]
    spec = applying.folder / "sturdis.yaml"
    named = f"--context {applying.cluster.context} --spec {spec}"
    assert extract_commands(error["do"]) == [f"sturdis apply {named} --adopt"]
    assert applying.get("service", "redis")["spec"]["selector"] == {"app": "redis"}
    assert "statefulset" not in applying.kubectl("get", "all", "-o", "name")


@pytest.mark.parametrize("words", [(), ("--adopt",)])
def test_rejects_objects_tracked_by_argo_cd(applying, words):
    tracking = {"argocd.argoproj.io/tracking-id": "cache:/Service:x/redis"}
    foreign_service(applying, annotations=tracking)
    error = applying.refused(*words)
    assert error["code"] == "cluster.gitops"
    assert "Application cache" in error["why"]
    assert "sturdis render" in error["do"]


def test_rejects_objects_labelled_by_an_argo_cd_application(applying):
    application = {
        "apiVersion": "argoproj.io/v1alpha1",
        "kind": "Application",
        "metadata": {"name": "cache"},
        "spec": {
            "project": "default",
            "destination": {"server": "https://kubernetes.default.svc"},
            "source": {"repoURL": "https://example.invalid/x.git", "path": "x"},
        },
    }
    applying.cluster.apply(application, namespace=applying.namespace)
    foreign_service(applying, labels={"app.kubernetes.io/instance": "cache"})
    assert applying.refused("--adopt")["code"] == "cluster.gitops"


def claim(applying: ApplyRunner, size: str, storage_class: str = "longhorn-replicated") -> None:
    applying.cluster.apply(
        {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "data-redis-0"},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": storage_class,
                "resources": {"requests": {"storage": size}},
            },
        },
        namespace=applying.namespace,
    )


@pytest.mark.parametrize(
    ("size", "storage_class", "do"),
    [
        ("512Mi", "longhorn-replicated", "sturdis grow"),
        ("2Gi", "longhorn-replicated", "size: 2Gi"),
        ("1Gi", "other", "class: other"),
    ],
)
def test_claim_of_another_size_or_class_is_rejected(applying, size, storage_class, do):
    claim(applying, size, storage_class)
    error = applying.refused()
    assert error["code"] == "cluster.claim"
    assert do in error["do"]
    assert "statefulset" not in applying.kubectl("get", "all", "-o", "name")


def test_rejects_missing_storage_class(applying):
    applying.spec(storage={"size": "1Gi", "class": "no-such-class"})
    assert applying.refused()["code"] == "cluster.storage_class"
    assert is_empty(applying)


def test_rejects_secret_with_an_empty_password(applying):
    applying.spec(access={"passwordSecret": "redis-access"})
    applying.kubectl(
        "create", "secret", "generic", "redis-access", "--from-literal=password=",
        "--from-literal=exporter-password=for-a-test", "--from-literal=sturdis-password=the-same",
    )  # fmt: skip
    error = applying.refused()
    assert error["code"] == "cluster.secret"
    assert "is missing the key password" in error["what"]
    assert is_empty(applying)


@pytest.fixture
def policy(applying) -> Iterator[str]:
    """Give the words of a policy that lets no StatefulSet into the namespace."""
    name = applying.namespace
    message = "sets are made by the platform team"
    rule = {
        "apiGroups": ["apps"],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["statefulsets"],
    }
    head = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": name}}
    where = {"matchLabels": {"kubernetes.io/metadata.name": name}}
    checked = {
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "false", "message": message}],
    }
    bound = {
        "policyName": name,
        "validationActions": ["Deny"],
        "matchResources": {"namespaceSelector": where},
    }
    applying.cluster.apply(
        head | {"kind": "ValidatingAdmissionPolicy", "spec": checked},
        head | {"kind": "ValidatingAdmissionPolicyBinding", "spec": bound},
    )
    manifest = yamltext.dump_documents(
        obj for obj in objects.deployment(applying.read()).values() if obj["kind"] == "StatefulSet"
    )
    for _attempt in range(100):  # until the API server has read it
        result = applying.cluster.try_kubectl(
            "create", "--dry-run=server", "-f", "-", given=manifest
        )
        if result.returncode:
            break
    yield message
    for kind in ("validatingadmissionpolicybinding", "validatingadmissionpolicy"):
        applying.cluster.kubectl("delete", kind, name)


@pytest.mark.thorough
def test_quotes_policy_denial_before_any_change(applying, policy):
    error = applying.refused()
    assert error["code"] == "cluster.refused"
    assert policy in error["why"]
    assert is_empty(applying)


@pytest.mark.parametrize(
    ("words", "keys"),
    [
        ((), {"engine": {"image": "redis:latest"}}),
        ((), {"name": "1redis"}),
        ((), {"monitoring": {"exporter": {"port": 6379}}}),
        (("--env", "nowhere"), {}),
    ],
)
def test_invalid_config_never_reaches_the_cluster(applying, words, keys):
    applying.spec(**keys)
    assert applying.refused(*words)["exit"] == 2
    assert is_empty(applying)


def serve(applying: ApplyRunner, *, is_served: bool) -> None:
    """Let the API server know ServiceMonitors, or not; those that are there stay in its store."""
    change = [{"op": "replace", "path": "/spec/versions/0/served", "value": is_served}]
    applying.cluster.kubectl(
        "patch", "crd", MONITORS, "--type=json", f"--patch={json.dumps(change)}"
    )
    path = "/apis/monitoring.coreos.com/v1"
    wait_until(
        lambda: (
            is_served == ('"servicemonitors"' in applying.cluster.kubectl("get", "--raw", path))
        ),
        "the API server has read the change",
    )


@pytest.mark.thorough
@pytest.mark.alone
@pytest.mark.usefixtures("machine")
def test_missing_crds_are_skipped_with_a_note(applying):
    serve(applying, is_served=False)
    try:
        report = applying.apply()
    finally:
        serve(applying, is_served=True)
    (skipped,) = (step for step in report["steps"] if step["action"] == "skip")
    assert skipped["object"] == "servicemonitor/redis"
    assert "CRD is not installed" in skipped["note"]
    assert report["serves"]
    assert get_changes(applying.apply()) == {"servicemonitor/redis": "create"}
