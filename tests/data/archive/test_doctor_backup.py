"""How `doctor` reports both backup modes, deployed backups and missing backups."""

import json
import os
import re
from contextlib import ExitStack

import pytest

from sturdis.access.connect.server import at_address
from sturdis.access.kubernetes.api import connect
from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.exports import export_creation
from sturdis.data.archive.status import deployed
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.archive.stores.opening import open_store
from sturdis.health.doctor.archive import (
    add_backup_pod_findings,
    add_status_findings,
)
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.model.address import Address
from sturdis.model.commands import Commands
from sturdis.model.facts import Unavailable
from sturdis.model.render import archive
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.model.spec.archive import Archive
from sturdis.model.target import ClusterRequest
from tests.support.api_server import serve_objects
from tests.support.backup_sites import HOUR_MS, ExportsEnv, StreamEnv
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.examining import advised_commands
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK
from tests.support.watching import build_waiting_queue

pytestmark = pytest.mark.tier("embedded")

only_stream = pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)


@pytest.fixture(params=[StreamEnv, ExportsEnv])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


def flush(backup_env):
    with backup_env.backed_up():
        backup_env.plant("orders", 30)
    backup_env.server.call("FLUSHALL")


def run_doctor(backup_env, *options):
    return json.loads(sturdis("doctor", backup_env.url, "--json", *options).stdout)


@pytest.mark.slow
def test_both_backup_modes_report_same_loss(backup_env):
    flush(backup_env)
    with backup_env.backed_up():
        backup = open_backup(backup_env.address)
        status = backup.status(at_address(backup_env.url))
        (loss,) = status.losses
        assert [queue.name for queue in loss.queues] == ["orders"]
        assert loss.jobs == 30
        assert len(status.problems) == 1
        assert status.faults == ()
        backup.accept(point=loss.point)
        assert not backup.status(at_address(backup_env.url)).problems


@pytest.mark.slow
def test_doctor_suggests_restore_as_first_step(backup_env):
    flush(backup_env)
    with backup_env.backed_up():
        findings = run_doctor(backup_env, "--archive", backup_env.address)["findings"]
    (advice,) = (finding["do"] for finding in findings if finding["id"] == "archive")
    restore = f"sturdis restore {backup_env.store} --into {backup_env.url}"
    assert re.fullmatch(rf"{re.escape(restore)} --loss \w{{8}}", advised_commands(advice)[0])


@pytest.mark.slow
@only_stream
def test_doctor_says_that_there_is_no_backup(backup_env):
    (note,) = (note for note in run_doctor(backup_env)["notes"] if "no backup" in note)
    assert note.startswith("no backup was detected.")
    assert "If you have one, pass its location with --archive STORE" in note
    assert "To start a backup, run:\n  sturdis archive run" in note
    with backup_env.backed_up():
        assert not any("no backup" in note for note in run_doctor(backup_env)["notes"])


@only_stream
def test_status_from_a_pod_gets_commands_for_the_deployment(backup_env):
    """A local `archive status` stands in for the one in the archiver's pod."""
    advice = BackupCommandBuilder.from_commands(backup_env.address, Commands(context="prod"), "")
    flush(backup_env)
    with backup_env.backed_up():
        output = sturdis("archive", "status", "--json", backup_env.url, backup_env.address).stdout
    status = deployed.parse_status(output.encode(), advice)
    (finding,) = add_status_findings(Diagnoses("prod", (), ()), status).found
    assert "30 jobs in orders" in finding.seen
    for command in advised_commands(finding.do):
        assert "--context prod" in command
    assert " --loss " in advised_commands(finding.do)[0]

    outdated = json.dumps(json.loads(output) | {"faults": None}).encode()
    assert "older version" in deployed.parse_status(outdated, advice).reason

    error_output = sturdis("archive", "status", "--json", str(backup_env.folder / "absent")).stdout
    for content in (error_output.encode(), b""):
        assert isinstance(deployed.parse_status(content, advice), Unavailable)


def test_deployed_backup_is_unknown_without_exec(tmp_path):
    """The API server is a stand-in, which runs no programs."""
    spec = Spec(archive=Archive(store="s3://jobs/redis"))
    healthy = Diagnoses("there", (), ())
    arguments = ["archive", "run", "redis://redis:6379", spec.archive.store]
    pod = {
        "kind": "Pod",
        "metadata": {"name": "archiver", "namespace": spec.namespace},
        "spec": {"containers": [{"name": archive.COMPONENT, "args": arguments}]},
        "status": {"containerStatuses": [{"name": archive.COMPONENT, "ready": True}]},
    }
    with serve_objects([pod], tmp_path) as kubeconfig:
        os.environ["KUBECONFIG"] = str(kubeconfig)  # each test has an environment of its own
        with connect(ClusterRequest("there"), spec) as (cluster, _spec):
            (unseen,) = add_backup_pod_findings(healthy, cluster, spec, pod).unseen
            (note,) = add_backup_pod_findings(healthy, cluster, Spec(), None).notes
    assert unseen.ids == ("archive",)
    assert note.startswith("this deployment has no built-in backup")


@pytest.mark.parametrize("has_pod", [False, True])
@pytest.mark.parametrize("is_reported", [False, True])
def test_reports_a_backup_without_a_ready_pod_once(has_pod, is_reported, tmp_path):
    spec = Spec(archive=Archive(store="s3://jobs/redis"))
    status = {"name": archive.COMPONENT, "ready": False, "state": {"running": {}}}
    pod = {"status": {"containerStatuses": [status]}} if has_pod else None
    stopped = Diagnosis.create(id="pod.archiver", severity=Severity.SERIOUS, title="stopped")
    diagnoses = Diagnoses("there", [stopped] if is_reported else [], ())
    with serve_objects([], tmp_path) as kubeconfig:
        os.environ["KUBECONFIG"] = str(kubeconfig)  # each test has an environment of its own
        with connect(ClusterRequest("there"), spec) as (cluster, _spec):
            result = add_backup_pod_findings(diagnoses, cluster, spec, pod)
    assert [gap.ids for gap in result.unseen] == ([] if is_reported else [("archive",)])


@pytest.mark.parametrize(
    ("annotations", "step"),
    [
        ({}, "sturdis apply --context there --spec redis.yaml --env stage"),
        (
            {"argocd.argoproj.io/tracking-id": "redis:apps/StatefulSet:redis/redis"},
            "commit and push:\n  sturdis render --spec redis.yaml",
        ),
        (
            {"meta.helm.sh/release-name": "redis"},
            "upgrade the Helm release:\n  sturdis render --spec redis.yaml --helm",
        ),
    ],
)
def test_backup_advice_matches_deployment_tool(annotations, step, tmp_path):
    healthy = Diagnoses("there", (), ())
    stateful_set = {"metadata": {"annotations": annotations}}
    commands = Commands(spec_file="redis.yaml", environment="stage")
    with serve_objects([], tmp_path) as kubeconfig:
        os.environ["KUBECONFIG"] = str(kubeconfig)  # each test has an environment of its own
        with connect(ClusterRequest("there", commands=commands), Spec()) as (cluster, spec):
            (note,) = add_backup_pod_findings(
                found=healthy, cluster=cluster, spec=spec, archiver=None, stateful_set=stateful_set
            ).notes
    _problem, _, advice = note.partition("set archive.store in sturdis.yaml")
    assert advice.endswith(step)


@pytest.mark.slow
def test_doctor_reads_the_exports_of_a_redis_cluster(tmp_path):
    store = open_store(str(tmp_path / "store"))
    with running_cluster(tmp_path, binaries.find_embedded()) as nodes:
        home = find_key_owner(nodes, "{mails}")
        url = f"redis://{LOOPBACK}:{home.port}"
        with RedisConnection(Address(LOOPBACK, home.port)) as conn:
            conn.call_all(build_waiting_queue("{mails}", 20))
            export_creation.create_export(at_address(url), store, HOUR_MS)
            conn.call("FLUSHALL")
        report = json.loads(sturdis("doctor", url, "--archive", str(store), "--json").stdout)
        (advice,) = (finding["do"] for finding in report["findings"] if finding["id"] == "archive")
        result = sturdis(*advised_commands(advice)[0].split()[1:], "--yes")
        assert result.returncode == 0, result
        assert home.call("LLEN", "bull:{mails}:wait") == 20
