"""`apply` on a real cluster: the first time, again, after a change, and when it is cut short."""

import json
import uuid
from collections.abc import Iterator

import pytest

from tests.cluster.applying import (
    ApplyRunner,
    extract_commands,
    get_changes,
    plan_rows,
    run_in_shell,
)

LIMIT = "spec.template.spec.containers[redis].resources.limits.memory"
KEYS = ("password", "exporter-password", "sturdis-password")


@pytest.fixture
def applying(cluster, tmp_path) -> Iterator[ApplyRunner]:
    """Give a spec whose namespace is not there yet."""
    with cluster.namespace(f"sturdis-{uuid.uuid4().hex[:8]}", create=False) as name:
        runner = ApplyRunner(cluster, name, tmp_path)
        runner.spec()
        yield runner


def test_apply_deploys_and_is_idempotent(applying):
    first = applying.apply()
    assert first["serves"]
    assert set(get_changes(first).values()) == {"create"}
    assert applying.redis("ping") == "PONG"
    second = applying.apply()
    assert get_changes(second) == {}
    assert second["serves"] is True
    assert "Nothing to change" in applying.run().stderr  # and so nobody is asked


def test_change_is_shown_rolls_the_pod_and_keeps_the_data(applying):
    applying.apply()
    applying.redis("set", "kept", "yes")
    pod = applying.get("pod", "redis-0")["metadata"]["uid"]
    applying.spec(memory={"limit": "192Mi"})
    dry_run = applying.run("--dry-run")
    assert dry_run.returncode == 0
    assert f"{LIMIT}: 128Mi → 192Mi" in dry_run.stdout
    assert applying.get("pod", "redis-0")["metadata"]["uid"] == pod
    report = applying.apply()
    assert get_changes(report)["statefulset/redis"] == "change"
    assert "service/redis" not in get_changes(report)
    assert applying.get("pod", "redis-0")["metadata"]["uid"] != pod
    assert applying.redis("get", "kept") == "yes"


def test_without_a_terminal_only_changes_require_confirmation(applying):
    created = applying.run()
    assert created.returncode == 0, created.stderr
    assert "create statefulset/redis" in plan_rows(created.stderr)
    applying.spec(memory={"limit": "192Mi"})
    result = applying.run()
    assert result.returncode == 2
    assert "error[usage.not_agreed]" in result.stderr
    assert f"{LIMIT}: 128Mi → 192Mi" in result.stderr
    assert applying.get("statefulset", "redis")["metadata"]["generation"] == 1


def test_manual_change_is_reported_and_reverted_on_confirmation(applying):
    applying.apply()
    label = "statefulset.kubernetes.io/pod-name"
    patch = {"spec": {"selector": {label: "someone"}}}
    applying.kubectl("patch", "service", "redis", "--type=merge", f"--patch={json.dumps(patch)}")
    error = applying.refused()
    assert error["code"] == "cluster.conflict"
    assert ".spec.selector by" in error["why"]
    assert "kubectl-patch" in error["why"]
    assert "--adopt" in error["do"]
    applying.apply("--adopt")
    service = applying.get("service", "redis")
    assert service["spec"]["selector"] == {label: "redis-0"}


def test_deployment_with_passwords_serves_and_shows_none(applying):
    applying.spec(access={"passwordSecret": "redis-access", "networkPolicy": True})
    missing = applying.refused()
    assert missing["code"] == "cluster.secret"
    applying.cluster.kubectl("create", "namespace", applying.namespace)
    for number, key in enumerate(KEYS):
        (applying.folder / key).write_text(f"a-password-of-{number}")
    files = [f"--from-file={key}={applying.folder / key}" for key in KEYS]
    applying.kubectl("create", "secret", "generic", "redis-access", *files[:2])
    incomplete = applying.refused()
    before = applying.get("secret", "redis-access")["data"]
    assert "is missing the key sturdis-password" in incomplete["what"]
    (command,) = extract_commands(incomplete["do"])
    assert run_in_shell(command, applying.folder).returncode == 0
    assert applying.get("secret", "redis-access")["data"].items() > before.items()
    result = applying.run("--yes")
    assert result.returncode == 0, result.stderr
    assert "a-password-of" not in result.stdout + result.stderr
    # REDISCLI_AUTH is in the container: the client of the image finds it.
    assert applying.redis("ping") == "PONG"
    unknown = applying.redis("--user", "nobody", "--pass", "wrong", "ping")
    assert "NOAUTH" in unknown


def test_interrupted_wait_keeps_the_change_and_gives_a_next_step(applying):
    status, output = applying.interrupted("Done: create configmap/redis-dashboard")
    assert status == 130
    assert "All changes were applied" in output
    assert "get pods,pvc,events" in output
    assert get_changes(applying.apply()) == {}


@pytest.mark.thorough
def test_next_apply_fixes_a_broken_change(applying):
    """A set waits for a pod that never becomes ready: the pod has to go with the mending."""
    applying.apply()
    applying.redis("set", "kept", "yes")
    applying.spec(engine={"image": "redis:8.0.99"})
    errors = (applying.refused(wait="10") for _once_more in range(12))
    error = next(error for error in errors if "redis:8.0.99" in error["why"])  # once it was pulled
    assert error["code"] == "cluster.not_serving"
    applying.spec()
    report = applying.apply()
    assert get_changes(report) == {"statefulset/redis": "change", "pod/redis-0": "replace"}
    assert applying.redis("get", "kept") == "yes"


def test_apply_can_skip_waiting_for_pod(applying):
    report = applying.apply(wait="0")
    assert not report["serves"]
    assert get_changes(report)["statefulset/redis"] == "create"
