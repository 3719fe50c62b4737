"""A real Argo CD deploys the rendered manifests, reverts drift and preserves the data."""

import contextlib
import json
import re
from collections.abc import Iterator

import pytest

from tests.cluster import gitops
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import IMAGE
from tests.cluster.gitops import ArgoDeployment, deploy_with_argocd
from tests.cluster.machine import argocd, processes

pytestmark = [pytest.mark.tier("gitops"), pytest.mark.xdist_group("namespace redis or Argo CD")]

COMPARISONS = 60 // argocd.RESYNC_SECONDS
"""How many are a minute."""
NAMES = {"base": "redis", "stage": "redis-stage", "prod": "redis-prod"}
SIZES = {"base": "10Gi", "stage": "5Gi", "prod": "20Gi"}
EVERYTHING = """\
persistence: {fsync: always}
storage: {size: 30G}
access: {passwordSecret: redis-auth, networkPolicy: true}
monitoring:
  queues: [mails, "a, b"]
  exporter: {port: 9200}
  thresholds: {connections: 500, memoryPercent: 70, waitingJobs: 5}
"""
ABSENT_IMAGE = "redis:8.0.99"
CASCADE = '{"metadata": {"finalizers": ["resources-finalizer.argocd.argoproj.io"]}}'
WAIT = "--timeout=120s"


@pytest.fixture(scope="module")
def controllers(cluster: Cluster) -> Iterator[None]:
    """Have Argo CD run."""
    with argocd.run_argocd():
        yield


@pytest.fixture(scope="module")
def environments(
    controllers: None, cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, ArgoDeployment]]:
    """Give a deployment for each environment, when all of them are well."""
    folder = tmp_path_factory.mktemp("gitops")
    with contextlib.ExitStack() as stack:
        by_environment = {
            environment: stack.enter_context(deploy_with_argocd(cluster, folder, environment, name))
            for environment, name in NAMES.items()
        }
        for deployment in by_environment.values():
            deployment.application.settled(deployment.repository.git("rev-parse", "HEAD"))
        yield by_environment


@pytest.fixture
def base(environments: dict[str, ArgoDeployment]) -> ArgoDeployment:
    """Give that of the base, which the tests below change; each begins with the spec as it was."""
    deployment = environments["base"]
    if deployment.repository.spec.read_text() != deployment.text():
        deployment.change()
    return deployment


@pytest.mark.parametrize("environment", SIZES)
@pytest.mark.thorough
def test_each_environment_gets_its_volume_size(environment, environments):
    deployment = environments[environment]
    claim = deployment.get("persistentvolumeclaim", f"data-{deployment.pod}")
    assert claim["spec"]["resources"]["requests"]["storage"] == SIZES[environment]
    assert deployment.redis("ping") == "PONG"


@pytest.mark.thorough
def test_argo_cd_reports_no_drift_for_one_minute(environments):
    for (
        deployment
    ) in environments.values():  # a test that runs alone may just have removed their kinds
        deployment.application.settled(deployment.repository.git("rev-parse", "HEAD"))
    watched = {name: deployment.application.statuses() for name, deployment in environments.items()}
    for statuses in watched.values():
        next(statuses)  # begins to watch: the same minute serves for all
    for name, statuses in watched.items():
        seen = gitops.wait_for_reconciliations(statuses, COMPARISONS)
        assert {gitops.state(status) for status in seen} == {("Synced", "Healthy")}, name
        # Self-healing that runs in a loop would be Synced most of the time, too.
        assert len({status["operationState"]["finishedAt"] for status in seen}) == 1, name


@pytest.mark.thorough
def test_optional_features_cause_no_drift(controllers, cluster, tmp_path):
    with deploy_with_argocd(
        cluster, folder=tmp_path, environment="base", name="redis-everything", more=EVERYTHING
    ) as deployment:
        deployment.application.until(lambda status: gitops.last_synced(status) != "")
        deployment.application.until(lambda status: gitops.state(status)[0] == "Synced")
        seen = gitops.wait_for_reconciliations(deployment.application.statuses(), 2)
        # It has no Secret and does not start; what it is made of is as in Git.
        assert {gitops.state(status)[0] for status in seen} == {"Synced"}


@pytest.mark.parametrize("environment", SIZES)
def test_argo_cd_deployment_passes_verify(environment, environments):
    deployment = environments[environment]
    report = deployment.deployed.verify(*deployment.chosen)
    assert report.not_passed == {"access": "warn"}, "\n".join(map(report.seen, report.not_passed))
    if environment == "prod":
        assert deployment.deployed.verify().not_passed == {"access": "warn"}


def test_apply_refuses_argo_cd_deployment(base):
    result = base.deployed.sturdis("apply", "--yes", "--json")
    error = json.loads(result.stdout)["error"]
    assert error["code"] == "cluster.gitops"
    assert "Application redis" in error["what"] + error["why"]


def test_changed_config_rolls_out_and_keeps_the_data(base):
    base.write("before")
    base.change("memory: {limit: 160Mi}\n")
    assert base.redis("config", "get", "maxmemory").split()[1] == str(96 << 20)
    assert base.redis("get", "before") == "value"


@pytest.mark.thorough
def test_next_commit_fixes_a_broken_pod(base):
    base.write("stuck")
    text = base.text().replace(IMAGE, ABSENT_IMAGE)
    base.repository.commit(text)
    base.application.refresh()
    waits = "{.status.containerStatuses[?(@.name=='redis')].state.waiting.reason}"
    pulls = f"--for=jsonpath={waits}=ImagePullBackOff"
    base.kubectl("wait", f"pod/{base.pod}", "--for=create", WAIT)
    base.kubectl("wait", f"pod/{base.pod}", pulls, WAIT)
    base.change()
    assert base.redis("get", "stuck") == "value"


@pytest.mark.parametrize(
    ("edit", "healed"),
    [
        (
            ("scale", "statefulset/redis", "--replicas=0"),
            ("statefulset/redis", "--for=jsonpath={.spec.replicas}=1"),
        ),
        (("delete", "service", "redis"), ("service/redis", "--for=create")),
        (
            (
                "patch",
                "service",
                "redis-headless",
                "--patch",
                '{"spec": {"ports": [{"port": 9121, "name": "other"}]}}',
            ),
            ("service/redis-headless", "--for=jsonpath={.spec.ports[0].name}=redis"),
        ),
    ],
    ids=["scaled", "deleted", "patched"],
)
@pytest.mark.thorough
def test_manual_edits_are_reverted(edit, healed, base):
    base.kubectl(*edit)
    base.kubectl("wait", *healed, WAIT)
    base.application.until(lambda status: gitops.state(status) == ("Synced", "Healthy"))
    processes.wait("it serves", base.serves)  # the pod may have to come back


@pytest.mark.thorough
def test_removed_object_is_pruned_and_data_stays(base):
    base.write("pruned")
    claim = base.get("persistentvolumeclaim", "data-redis-0")["metadata"]["uid"]
    assert base.get("servicemonitor", "redis")
    base.change("monitoring: {serviceMonitor: false}\n")
    base.kubectl("wait", "servicemonitor/redis", "--for=delete", WAIT)
    assert base.get("persistentvolumeclaim", "data-redis-0")["metadata"]["uid"] == claim
    assert base.redis("get", "pruned") == "value"


@pytest.mark.thorough
def test_namespace_removed_from_git_is_not_pruned(base):
    kustomization = base.repository.folder / "apps/infrastructure/redis/base/kustomization.yaml"
    text = kustomization.read_text()
    kustomization.write_text(re.sub(r"(?m)^.*namespace\.yaml\n", "", text))
    base.repository.git("commit", "--quiet", "--all", "--message=Take the Namespace out")
    base.repository.git("push", "--quiet", "origin", "main")
    commit = base.repository.git("rev-parse", "HEAD")
    try:
        base.application.refresh()
        base.application.until(lambda status: gitops.last_synced(status) == commit)
        namespace = base.application.cluster.get("namespace", base.namespace)
        assert "deletionTimestamp" not in namespace["metadata"]
    finally:
        base.repository.git("revert", "--no-edit", "HEAD")
        base.repository.git("push", "--quiet", "origin", "main")
        base.application.settled(base.repository.git("rev-parse", "HEAD"))


def test_deleting_application_keeps_its_resources(base):
    base.write("orphaned")
    pod = base.get("pod", base.pod)["metadata"]["uid"]
    base.application.kubectl("delete", "application", "redis", WAIT)
    assert base.get("pod", base.pod)["metadata"]["uid"] == pod
    apply_again(base)
    assert base.get("pod", base.pod)["metadata"]["uid"] == pod
    assert base.redis("get", "orphaned") == "value"


@pytest.mark.thorough
def test_cascading_deletion_keeps_namespace_and_data(base):
    base.write("cascaded")
    base.application.kubectl("patch", "application", "redis", "--type=merge", "--patch", CASCADE)
    base.application.kubectl("delete", "application", "redis", WAIT)
    base.kubectl("wait", f"pod/{base.pod}", "--for=delete", WAIT)
    assert base.get("persistentvolumeclaim", "data-redis-0")["status"]["phase"] == "Bound"
    apply_again(base)
    assert base.redis("get", "cascaded") == "value"


def apply_again(kept: ArgoDeployment) -> None:
    """Apply the Application anew, and return when all of it is well."""
    file = kept.repository.folder / f"apps/infrastructure/{kept.name}.yaml"
    kept.application.cluster.kubectl("apply", "--filename", str(file))
    kept.application.settled(kept.repository.git("rev-parse", "HEAD"))
