"""How `apply` diagnoses the backup process from its pod and log."""

import random

import pytest

from sturdis.access.kubernetes.pod_problems import DeploymentState, diagnose_stopped_archiver
from sturdis.cli.archive.notices import make_notice_printer
from sturdis.cli.shared.output import Output
from sturdis.data.archive.notices import BackupInterrupted, BackupRecovered, SnapshotStarted
from sturdis.data.archive.stores.store import unavailable_error
from sturdis.deploy.apply.archiver import evaluate_archiver
from sturdis.model.spec import Spec, Tools
from sturdis.model.spec.archive import Archive
from tests.support.cluster_objects import COMMANDS, make_pod

pytestmark = pytest.mark.pure

SPEC = Spec(archive=Archive(store="s3://jobs/redis", secret="bucket"), tools=Tools(image="s:1"))
REFUSED = unavailable_error("s3://jobs/redis", "NoSuchBucket: it does not exist")


@pytest.fixture
def format_log(capsys):
    """Return a function that gives what an archiver prints of some notices."""

    def text(*notices):
        tell = make_notice_printer(Output(), health_events=True)
        for notice in notices:
            tell(notice)
        return capsys.readouterr().err

    return text


def test_reports_rejected_store_until_it_works(format_log):
    behind = BackupInterrupted(REFUSED.what, REFUSED.why, REFUSED.code)
    assert not evaluate_archiver(SPEC, make_pod(SPEC), "", COMMANDS).is_known
    result = evaluate_archiver(SPEC, make_pod(SPEC), format_log(behind), COMMANDS)
    assert result.problem
    assert result.problem.what == REFUSED.what
    assert result.problem.why == REFUSED.why
    for later in (SnapshotStarted("redis 8.0.2", 0), BackupRecovered(5.0)):
        result = evaluate_archiver(SPEC, make_pod(SPEC), format_log(behind, later), COMMANDS)
        assert (result.problem is None) == isinstance(later, BackupRecovered)


def test_backup_process_waiting_for_its_server_is_healthy(format_log):
    waits = BackupInterrupted("nothing accepts connections at redis://redis-0:6379", "refused")
    result = evaluate_archiver(SPEC, make_pod(SPEC), format_log(waits), COMMANDS)
    assert result.is_known is True
    assert result.problem is None


def test_reports_missing_secret():
    unready_pod = make_pod(SPEC, ready=False)
    waiting = {"reason": "CreateContainerConfigError", "message": 'secret "bucket" not found'}
    unready_pod["status"]["containerStatuses"] = [
        {"name": "archive", "image": "s:1", "ready": False, "state": {"waiting": waiting}}
    ]
    problem = evaluate_archiver(SPEC, unready_pod, "", COMMANDS).problem
    assert problem
    assert "Secret bucket" in problem.do


def test_health_check_does_not_depend_on_log_text(format_log):
    rng = random.Random(91)  # noqa: S311
    phrases = ("the backup at x", "up to date again", "Reason:", "\n", '"', "é", "failed")
    for _ in range(200):
        notices, expected = [], None
        for code in rng.choices(("archive.store", "target.unreachable", None), k=3):
            what, why = (" ".join(rng.choices(phrases, k=3)) for _ in range(2))
            notices.append(BackupInterrupted(what, why, code) if code else BackupRecovered(1.0))
            if code != "target.unreachable":
                expected = code and (what, why)
        problem = evaluate_archiver(SPEC, make_pod(SPEC), format_log(*notices), COMMANDS).problem
        assert (problem and (problem.what, problem.why)) == expected


@pytest.mark.parametrize(
    ("reason", "message", "secret_name"),
    [
        ("ErrImagePull", 'failed to pull "ghcr.io/secretary/x"', ""),
        ("RunContainerError", "cannot mount /var/run/secrets/kubernetes.io", ""),
        ("CreateContainerConfigError", 'configmap "secretary" not found', ""),
        ("CreateContainerConfigError", 'secret "bucket" not found', "bucket"),
        ("CreateContainerConfigError", "couldn't find key a in Secret jobs/logins", "logins"),
    ],
)
def test_only_a_secret_problem_gets_secret_advice(reason, message, secret_name):
    pod = make_pod(SPEC, ready=False)
    state = {"waiting": {"reason": reason, "message": message}}
    pod["status"]["containerStatuses"] = [{"name": "archive", "image": "s:1", "state": state}]
    for problem in (
        evaluate_archiver(SPEC, pod, "", COMMANDS).problem,
        diagnose_stopped_archiver(DeploymentState(archiver=pod), COMMANDS),
    ):
        assert problem.secret_name == secret_name
        assert (" Secret " in problem.do) == bool(secret_name)
