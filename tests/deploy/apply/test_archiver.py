"""How `apply` diagnoses the backup process from its pod and log."""

import pytest

from sturdis.cli.archive.notices import make_notice_printer
from sturdis.cli.shared.output import Output
from sturdis.data.archive.notices import BackupInterrupted, BackupRecovered, SnapshotStarted
from sturdis.data.archive.stores.store import unavailable_error
from sturdis.deploy.apply.archiver import evaluate_archiver
from sturdis.model.spec import Archive, Spec, Tools
from tests.support.cluster_objects import COMMANDS, make_pod

pytestmark = pytest.mark.pure

SPEC = Spec(archive=Archive(store="s3://jobs/redis", secret="bucket"), tools=Tools(image="s:1"))
REFUSED = unavailable_error("s3://jobs/redis", "NoSuchBucket: it does not exist")


@pytest.fixture
def format_log(capsys):
    """Return a function that gives what an archiver prints of some notices."""

    def text(*notices):
        tell = make_notice_printer(Output())
        for notice in notices:
            tell(notice)
        return capsys.readouterr().err

    return text


def test_reports_rejected_store_until_it_works(format_log):
    behind = BackupInterrupted(REFUSED.what, REFUSED.why)
    assert not evaluate_archiver(SPEC, make_pod(SPEC), "", COMMANDS).is_known
    of_older_image = f"archive: falls behind, and tries again: {REFUSED.what}\n   why: denied\n"
    assert evaluate_archiver(SPEC, make_pod(SPEC), of_older_image, COMMANDS).trouble.why == "denied"
    result = evaluate_archiver(SPEC, make_pod(SPEC), format_log(behind), COMMANDS)
    assert result.trouble
    assert (result.trouble.what, result.trouble.why) == (REFUSED.what, REFUSED.why)
    for later in (SnapshotStarted("redis 8.0.2", 0), BackupRecovered(5.0)):
        result = evaluate_archiver(SPEC, make_pod(SPEC), format_log(behind, later), COMMANDS)
        assert (result.trouble is None) == isinstance(later, BackupRecovered)


def test_archiver_waiting_for_its_server_is_healthy(format_log):
    waits = BackupInterrupted("nothing accepts connections at redis://redis-0:6379", "refused")
    result = evaluate_archiver(SPEC, make_pod(SPEC), format_log(waits), COMMANDS)
    assert (result.is_known, result.trouble) == (True, None)


def test_reports_missing_secret():
    unready_pod = make_pod(SPEC, ready=False)
    waiting = {"reason": "CreateContainerConfigError", "message": 'secret "bucket" not found'}
    unready_pod["status"]["containerStatuses"] = [
        {"name": "archive", "image": "s:1", "ready": False, "state": {"waiting": waiting}}
    ]
    trouble = evaluate_archiver(SPEC, unready_pod, "", COMMANDS).trouble
    assert trouble
    assert "Secret bucket" in trouble.do
