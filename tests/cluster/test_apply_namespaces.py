"""`apply` with a namespace that is missing, unreadable or read-only."""

from collections.abc import Iterator

import pytest

from tests.cluster.applying import ApplyRunner, extract_commands, get_changes, plan_rows
from tests.cluster.deployments import grant
from tests.cluster.machine.places import LIMITED
from tests.support.servers import wait_until

EVERYTHING = ["get", "list", "watch", "create", "patch"]
KINDS = ("configmaps", "services", "statefulsets", "pods", "persistentvolumeclaims")
LABEL = "app.kubernetes.io/name"
PLAIN = {"monitoring": {"serviceMonitor": False, "rules": False}}


@pytest.fixture
def applying(cluster, namespace, tmp_path) -> Iterator[ApplyRunner]:
    """Give a spec whose namespace is not there yet."""
    runner = ApplyRunner(cluster, f"{namespace}-own", tmp_path)
    runner.spec(**PLAIN)
    yield runner
    cluster.kubectl("delete", "namespace", runner.namespace, "--ignore-not-found", "--wait=false")


@pytest.mark.usefixtures("machine")
def test_applies_without_permission_to_change_the_namespace(applying):
    """As with the ClusterRole admin: all in a namespace, and not the namespace."""
    applying.apply()
    rights = dict.fromkeys(KINDS, EVERYTHING) | {"namespaces": ["get"]}
    grant(applying.cluster, applying.namespace, LIMITED, rights)
    assert get_changes(applying.apply(context=LIMITED)) == {}
    applying.cluster.kubectl(
        "label", "namespace", applying.namespace,
        "pod-security.kubernetes.io/enforce=baseline", "--overwrite",
    )  # fmt: skip
    report = applying.apply(context=LIMITED)
    assert get_changes(report) == {}
    (kept,) = (step for step in report["steps"] if step["action"] == "keep")
    assert kept["object"] == f"namespace/{applying.namespace}"
    assert "enforce" in kept["note"]
    assert "no permission to change it" in kept["note"]


@pytest.fixture
def strict(applying) -> Iterator[str]:
    """Give the words of a policy by which nothing of ours may be in namespace `default`."""
    name = applying.namespace
    message = "nothing is deployed to default"
    rule = {
        "apiGroups": ["apps"],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["statefulsets"],
    }
    head = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": name}}
    checked = {
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [
            {
                "expression": f"object.metadata.labels['{LABEL}'] != '{name[:40]}'",
                "message": message,
            }
        ],
    }
    bound = {
        "policyName": name,
        "validationActions": ["Deny"],
        "matchResources": {
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}}
        },
    }
    applying.cluster.apply(
        head | {"kind": "ValidatingAdmissionPolicy", "spec": checked},
        head | {"kind": "ValidatingAdmissionPolicyBinding", "spec": bound},
    )
    yield message
    for kind in ("validatingadmissionpolicybinding", "validatingadmissionpolicy"):
        applying.cluster.kubectl("delete", kind, name)


def test_policy_of_another_namespace_does_not_block_apply(applying, strict):
    name = applying.namespace[:40]
    applying.spec(name=name, **PLAIN)
    wait_until(lambda: strict in applying.run("--dry-run").stdout, "the policy is enforced")
    rows = plan_rows(applying.run("--dry-run").stdout)
    assert any(row.startswith(f"create statefulset/{name} not validated") for row in rows)
    report = applying.apply()
    assert report["serves"]
    assert get_changes(applying.apply()) == {}


@pytest.fixture
def blind(applying) -> Iterator[None]:
    """Let a user do all that applying needs in any namespace, and see no namespace."""
    name = applying.namespace
    head = {"apiVersion": "rbac.authorization.k8s.io/v1", "metadata": {"name": name}}
    rule = {"apiGroups": ["", "apps"], "resources": list(KINDS), "verbs": EVERYTHING}
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name}
    subject = {"kind": "User", "name": LIMITED, "apiGroup": "rbac.authorization.k8s.io"}
    applying.cluster.apply(
        head | {"kind": "ClusterRole", "rules": [rule]},
        head | {"kind": "ClusterRoleBinding", "roleRef": role, "subjects": [subject]},
    )
    yield
    for kind in ("clusterrolebinding", "clusterrole"):
        applying.cluster.kubectl("delete", kind, name)


@pytest.mark.usefixtures("machine", "blind")
def test_reports_missing_namespace_without_permission_to_read_it(applying):
    error = applying.refused(context=LIMITED)
    assert error["code"] == "cluster.not_found"
    assert error["what"].startswith(f"namespace {applying.namespace} does not exist")
    (command,) = extract_commands(error["do"])
    assert command.startswith(f"kubectl --context {LIMITED} create namespace {applying.namespace}")
