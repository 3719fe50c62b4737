"""`doctor` and `verify` name the server that they change, and work on every release."""

import json
import os

import pytest

from sturdis.health.doctor.fixes import run
from sturdis.health.verify.run import verify
from sturdis.model.report import Verdict
from sturdis.queues import log
from tests import matrix
from tests.support.examining import (
    COMPLETED,
    diagnose_target,
    fill_with_completed_jobs,
    list_finding_ids,
)
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server


@pytest.mark.tier("embedded")
@pytest.mark.tier("proc")
def test_changes_to_redis_url_server_are_announced_and_logged(tmp_path):
    with start_server(tmp_path) as server:
        url = url_of(server)
        env = {**os.environ, "REDIS_URL": url}
        described = f"{url} (from REDIS_URL)"
        assert f"Server: {described}" in sturdis("verify", "--write", env=env).stderr
        named = f"Server: {described}"
        on = sturdis("doctor", "--append-only", "--yes", env=env)
        assert named in on.stderr
        fill_with_completed_jobs(server)
        declined = sturdis("doctor", "--free-memory", env=env)
        assert named in declined.stderr
        assert "usage.not_agreed" in declined.stderr
        freed = json.loads(sturdis("doctor", "--free-memory", "--yes", "--json", env=env).stdout)
        deleted = COMPLETED - server.call("ZCARD", "bull:mails:completed")
    assert freed["origin"] == "REDIS_URL"
    assert freed["jobs"] == deleted
    assert freed["coverage"]["complete"] is True
    entries = [json.loads(line) for line in log.get_log_path().read_text().splitlines()]
    *_of_earlier_tests, switched, cleaned = (entry for entry in entries if entry["target"] == url)
    assert switched["task"] == "append-only"
    assert switched["origin"] == "REDIS_URL"
    assert cleaned["task"] == "clean"
    assert cleaned["jobs"] == deleted


@pytest.mark.slow
@pytest.mark.parametrize("row", matrix.params(matrix.EXTRA_ROWS))
def test_second_run_reports_no_settings_change(tmp_path, row):
    settings = ("--appendonly", "yes", "--maxmemory", "200mb")
    with start_server(tmp_path, *settings, server=row.server) as server:
        verify(url_of(server))
        verdicts = {
            finding.check: finding.verdict
            for finding in verify(url_of(server), write=True).findings
        }
        examination = diagnose_target(server)
    assert verdicts["persistence.lasting"] is verdicts["bullmq.job"] is Verdict.PASS
    assert verdicts["settings.lasting"] is not Verdict.WARN
    assert Verdict.UNKNOWN not in verdicts.values()
    assert list_finding_ids(examination) == set()
    assert examination.unseen == ()


@pytest.mark.slow
@pytest.mark.parametrize("row", matrix.params(matrix.EXTRA_ROWS))
def test_fixes_work_on_each_version(tmp_path, row):
    with start_server(tmp_path, server=row.server) as server:
        url = url_of(server)
        server.call("SET", "key", 1)
        assert run.enable_append_only(url, confirm=lambda _plan: None).seconds
        assert server.info("persistence")["aof_enabled"] == "1"
        lasting = next(
            finding for finding in verify(url).findings if finding.check == "persistence.lasting"
        )
        assert lasting.verdict is Verdict.WARN
        assert run.heal(url, confirm=lambda _plan: None).steps == ()
        fill_with_completed_jobs(server)
        assert run.free_memory(url, confirm=lambda _plan: None).jobs > 0


def test_second_log_is_not_taken_for_a_host(tmp_path):
    (tmp_path / "b.log").touch()
    result = sturdis("doctor", "--logs", "a.log", f"{tmp_path.name}/b.log", cwd=tmp_path.parent)
    assert result.returncode == 2
    assert "--logs FILE --logs FILE" in result.stderr


@pytest.mark.tier("embedded")
def test_suggests_a_restore_if_the_server_is_down(tmp_path):
    with start_server(tmp_path / "data") as server:
        url = url_of(server)
    assert f"{tmp_path} --into {url}" in sturdis("doctor", url, "--archive", str(tmp_path)).stderr
    assert "restore" not in sturdis("doctor", url).stderr
