"""A pod that cannot start is named as the cause; a stand-in is the API server."""

import os
import threading

import pytest

from sturdis.access.kubernetes.api import connect
from sturdis.access.kubernetes.pod_problems import find_problems
from sturdis.access.kubernetes.watch import DeploymentWatch
from sturdis.health.doctor import run
from sturdis.model.render import archive, metadata, objects
from sturdis.model.report import Severity
from sturdis.model.spec import Spec, Tools
from sturdis.model.spec.archive import Archive
from sturdis.model.target import ClusterRequest
from tests.support.api_server import serve_objects
from tests.support.cluster_objects import make_pod
from tests.support.spec_text import parse

SPEC = Spec(archive=Archive(store="s3://jobs/redis"), tools=Tools(image="absent:1"))
THERE = ClusterRequest("there")

NO_IMAGE = {"waiting": {"reason": "ImagePullBackOff", "message": "manifest unknown"}}
NO_SECRET = {
    "waiting": {"reason": "CreateContainerConfigError", "message": 'secret "s3" not found'}
}
RUNNING = {"running": {}}


def make_server_pod(restore):
    manifest = make_pod(SPEC, ready=False) | {"kind": "Pod"}
    manifest["status"]["initContainerStatuses"] = [{"name": "restore", "state": restore}]
    return manifest


def make_archiver_pod(state, created="2026-01-02T00:00:00Z"):
    about = {"name": "archiver", "labels": archive.selector(SPEC), "creationTimestamp": created}
    status = {"name": "archive", "image": "absent:1", "ready": False, "state": state}
    return {"kind": "Pod", "metadata": about, "status": {"containerStatuses": [status]}}


@pytest.fixture
def cluster_objects(tmp_path):
    """Give the list of the objects that the cluster has."""
    objects = []
    with serve_objects(objects, tmp_path) as kubeconfig:
        os.environ["KUBECONFIG"] = str(kubeconfig)  # each test has an environment of its own
        yield objects


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "what", "do"),
    [
        (NO_IMAGE, "cannot pull the image absent:1 for container archive", "tools.image"),
        (NO_SECRET, "cannot create container archive", "create the missing Secret"),
        (RUNNING, "is waiting for data from the backup", "-c restore"),
    ],
)
def test_newest_backup_pod_explains_why_empty_volume_waits(state, what, do, cluster_objects):
    cluster_objects += [
        make_server_pod(RUNNING),
        make_archiver_pod(NO_IMAGE, "2026-01-01T00:00:00Z"),
        make_archiver_pod(state),
    ]
    with connect(THERE, SPEC) as (cluster, spec):
        before = set(threading.enumerate())
        seen, *_later = DeploymentWatch(cluster, spec, 2).watch_states()
        for watching in set(threading.enumerate()) - before:
            watching.join()
    (problem,) = find_problems(seen, cluster.commands)
    assert what in problem.what
    assert do in problem.do


@pytest.mark.parametrize(
    ("restore", "severity"), [(RUNNING, Severity.CRITICAL), ({"terminated": {}}, Severity.SERIOUS)]
)
def test_doctor_shows_image_whether_or_not_a_pod_waits_for_it(restore, severity, cluster_objects):
    owner = {"kind": "StatefulSet", "metadata": {"name": "redis"}, "spec": {"replicas": 1}}
    cluster_objects += [owner, make_server_pod(restore), make_archiver_pod(NO_IMAGE)]
    findings = {finding.id: finding for finding in run.doctor(THERE, SPEC).found}
    assert "pod.restoring" not in findings
    assert findings["pod.archiver"].severity == severity
    assert findings["pod.archiver"].seen == "manifest unknown"


def make_rejection(name):
    about = {"reason": "FailedCreate", "message": 'violates PodSecurity "restricted:latest"'}
    return {"kind": "Event", "metadata": {}, "involvedObject": {"name": name}, **about}


@pytest.mark.parametrize("name", ["redis-watch", "redis-board"])
@pytest.mark.parametrize(
    ("state", "fix"),
    [(NO_IMAGE, ".image in"), (NO_SECRET, "Secret s3"), (None, "policy"), (RUNNING, None)],
)
def test_doctor_reports_a_supporting_pod_that_cannot_start(name, state, fix, cluster_objects):
    monitoring = "{watch: {secret: s3}, board: {image: 'board:1', passwordSecret: s3}}"
    spec = parse(f"tools: {{image: 'absent:1'}}\nmonitoring: {monitoring}", source="")
    pod = make_archiver_pod(state) | {"spec": {}}
    pod["metadata"]["labels"] = metadata.workload_selector(name)
    cluster_objects += [
        make_server_pod({}),
        make_rejection(f"{name}-5d8f"),
        *([pod] if state else []),
    ]
    findings = [item for item in run.doctor(THERE, spec).found if item.id == "pod.supporting"]
    assert len(findings) == bool(fix)
    assert all(name in finding.title and fix in finding.do for finding in findings)


@pytest.mark.parametrize("is_set_rendered", [False, True])
@pytest.mark.parametrize("is_service_rendered", [False, True])
def test_pod_rejected_mid_takeover_is_fixed_by_finishing_it(
    is_set_rendered, is_service_rendered, cluster_objects
):
    rendered = objects.deployment(Spec())
    if not is_set_rendered:
        rendered["statefulset.yaml"]["spec"]["selector"] = {"matchLabels": {"app": "redis"}}
    if not is_service_rendered:
        del rendered["service.yaml"]["metadata"]["labels"]
    cluster_objects += [*rendered.values(), make_rejection("redis")]
    (finding,) = run.doctor(THERE, Spec()).found
    assert finding.id == "pod.not_made"
    assert ("--cascade=orphan" in finding.do) == (is_service_rendered and not is_set_rendered)
