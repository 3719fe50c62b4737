"""`grow` on a real cluster keeps the pod running, even when interrupted."""

import json
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import pytest

from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.access.kubernetes.rbac import Permission
from sturdis.deploy.apply.deployment import LiveDeployment
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.grow import run
from sturdis.model.facts import AclCredential, Unavailable
from sturdis.model.manifests import Manifest, Ref
from sturdis.model.render import objects
from tests.cluster.applying import get_changes, plan_rows
from tests.cluster.growing import GrowRunner

RESTARTED = "kubectl.kubernetes.io/restartedAt"

NOTHING_TO_EXPAND = "Nothing to expand: the size of PVC data-redis-0 is already 2Gi"


@pytest.fixture
def growing(cluster, tmp_path) -> Iterator[GrowRunner]:
    """Give a deployment of 1Gi that serves."""
    with cluster.namespace(f"sturdis-{uuid.uuid4().hex[:8]}", create=False) as name:
        runner = GrowRunner(cluster, name, tmp_path)
        runner.sized("1Gi")
        runner.apply()
        yield runner


def test_volume_grows_under_load_without_a_restart(growing, capsys):
    pod = growing.pod()
    run_id = growing.run_id()
    with growing.written_to() as writer:
        writer.writes(50)
        growing.sized("2Gi")
        assert "sturdis grow" in growing.refused()["do"]
        dry_run = growing.try_grow("--dry-run")
        assert "grow persistentvolumeclaim/data-redis-0 1Gi → 2Gi" in plan_rows(dry_run.stdout)
        assert growing.sizes() == ("1Gi", "1Gi", "1Gi")
        report = growing.grow()
        growing.settle()
        writer.writes(50)
    with capsys.disabled():
        print(f"\ngrown in {report['seconds']}s, {writer.last} writes acknowledged")  # noqa: T201
    assert report["podRanOn"]
    assert growing.sizes() == ("2Gi", "2Gi", "2Gi")
    assert growing.pod() == pod
    assert growing.run_id() == run_id
    assert int(growing.redis("get", "written")) >= writer.last
    owner = growing.get("pod", "redis-0")["metadata"]["ownerReferences"][0]
    assert owner["uid"] == growing.stateful_set()["metadata"]["uid"]


def test_grow_and_apply_leave_a_grown_volume_alone(growing):
    growing.sized("2Gi")
    growing.grow()
    original_uid = growing.stateful_set()["metadata"]["uid"]
    rerun = growing.try_grow()
    assert rerun.returncode == 0
    assert rerun.stdout.strip() == NOTHING_TO_EXPAND
    assert get_changes(growing.apply()) == {}
    assert growing.stateful_set()["metadata"]["uid"] == original_uid


def test_changes_nothing_without_confirmation(growing):
    growing.sized("2Gi")
    result = growing.try_grow()
    assert result.returncode == 2
    assert "error[usage.not_agreed]" in result.stderr
    assert growing.sizes() == ("1Gi", "1Gi", "1Gi")


def test_other_config_changes_wait_for_apply(growing):
    pod = growing.pod()
    growing.sized("2Gi", memory={"limit": "192Mi"})
    report = growing.grow()
    growing.settle()
    assert growing.pod() == pod
    assert any(
        "apply the other changes afterwards:\n  sturdis apply" in warning
        for warning in report["warnings"]
    )
    assert get_changes(growing.apply())["statefulset/redis"] == "change"
    assert growing.pod() != pod
    assert growing.sizes() == ("2Gi", "2Gi", "2Gi")


def test_keeps_foreign_template_fields(growing):
    growing.kubectl("rollout", "restart", "statefulset/redis")
    growing.settle()
    pod = growing.pod()
    growing.sized("2Gi")
    growing.grow()
    growing.settle()
    assert growing.pod() == pod
    assert RESTARTED in growing.stateful_set()["spec"]["template"]["metadata"]["annotations"]


# Cut short


class CutOffError(Exception):
    """The run ends here."""


@dataclass(frozen=True)
class Cut:
    """A deployment in a cluster, and the write behind which the run ends."""

    place: LiveDeployment
    behind: str

    def version(self) -> tuple[int, int]:
        return self.place.version()

    def look(self) -> ApplyFacts:
        return self.place.look()

    def template_of(self, pod: Manifest) -> Manifest | Unavailable | None:
        return self.place.template_of(pod)

    def missing(self, rights: Sequence[Permission]) -> Sequence[Permission]:
        return self.place.missing(rights)

    def scenes(self, seconds: float) -> Iterator[DeploymentState]:
        return self.place.scenes(seconds)

    def merge(self, ref: Ref, changes: Manifest) -> None:
        self.place.merge(ref, changes)
        self._end("the claim is asked")

    def admit(self, new: Sequence[AclCredential]) -> None:
        self.place.admit(new)

    def delete(self, ref: Ref, uid: str, *, orphan: bool) -> None:
        if self.behind == "the deletion is requested":
            self.place.cluster.delete(ref, orphan=orphan, uid=uid)
            raise CutOffError
        self.place.delete(ref, uid, orphan=orphan)
        self._end("the set is gone")

    def apply(self, manifest: Manifest, *, force: bool) -> None:
        self.place.apply(manifest, force=force)
        self._end("the set is made")

    def _end(self, behind: str) -> None:
        if behind == self.behind:
            raise CutOffError


def cut_off(growing: GrowRunner, behind: str) -> None:
    """Grow, and end behind one write."""
    spec = growing.read()
    with Cluster(growing.cluster.context) as cluster:
        deployment = Cut(LiveDeployment(cluster, spec), behind)
        with pytest.raises(CutOffError):
            run.grow_deployment(spec, deployment, confirm=lambda _growth: True, seconds=60.0)


@pytest.mark.parametrize(
    ("behind", "rest"),
    [
        ("the claim is asked", ["re-create"]),
        ("the deletion is requested", None),
        ("the set is gone", ["create"]),
        ("the set is made", []),
    ],
)
@pytest.mark.thorough
def test_interrupted_run_resumes_without_a_restart(growing, behind, rest):
    pod = growing.pod()
    run_id = growing.run_id()
    growing.sized("2Gi", memory={"limit": "192Mi"})  # for which apply would restart it
    cut_off(growing, behind)
    report = growing.grow()
    growing.settle()
    assert rest is None or [step["action"] for step in report["steps"]] == rest
    assert growing.sizes() == ("2Gi", "2Gi", "2Gi")
    assert growing.pod() == pod
    assert growing.run_id() == run_id


# Kept in Git


def mark_as_argo_managed(growing: GrowRunner) -> None:
    """Have the set as Argo CD would leave it."""
    # Not the application `redis`: the real Argo CD of other tests would prune the set.
    tracking = f"argocd.argoproj.io/tracking-id=kept:apps/StatefulSet:{growing.namespace}/redis"
    growing.kubectl("annotate", "statefulset", "redis", tracking)


def test_argo_cd_objects_are_untouched_and_the_commit_is_described(growing):
    mark_as_argo_managed(growing)
    pod = growing.pod()
    before = growing.stateful_set()["metadata"]
    growing.sized("2Gi")
    result = growing.try_grow("--yes")
    assert result.returncode == 0, result.stderr
    assert growing.sizes() == ("2Gi", "2Gi", "1Gi")
    after = growing.stateful_set()["metadata"]
    same = ("uid", "generation", "annotations")
    assert [after[key] for key in same] == [before[key] for key in same]
    assert "apps/infrastructure/redis/base/statefulset.yaml" in result.stderr
    (orphaning,) = (line for line in result.stderr.splitlines() if "--cascade=orphan" in line)
    # Follow the printed steps: delete the StatefulSet, and sync the commit.
    growing.cluster.kubectl(*orphaning.split()[1:])
    (rendered,) = (
        manifest
        for manifest in objects.deployment(growing.read()).values()
        if manifest["kind"] == "StatefulSet"
    )
    sync = ("--server-side", "--field-manager=argocd-controller", "-f", "-")
    growing.cluster.kubectl("apply", *sync, given=json.dumps(rendered))
    growing.settle()
    assert growing.pod() == pod
    assert growing.sizes() == ("2Gi", "2Gi", "2Gi")
    rerun = growing.try_grow()
    assert rerun.stdout.strip() == NOTHING_TO_EXPAND
