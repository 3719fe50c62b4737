"""`watch --once` and `--silence`, as cron and a person type them."""

import json

import pytest

from tests.support.examining import HOST_FINDING_IDS, SETTINGS
from tests.support.faults import url_of
from tests.support.running import error_code, sturdis
from tests.support.servers import start_server
from tests.support.watching import build_waiting_queue, hook


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_cron_checks_respect_silence_and_report_failed_heartbeat(tmp_path):
    with start_server(tmp_path / "data", *SETTINGS) as server, hook() as team:
        server.call_all(build_waiting_queue("mails", 3))
        accepted = (f"--ignore={name}" for name in HOST_FINDING_IDS)
        urls = ("--notify", team.url, "--heartbeat", team.url, "--link", "https://watch.example/")
        once = ("watch", url_of(server), "--once", "--name", "shop", *urls, *accepted)
        first = sturdis(*once)
        assert first.returncode == 0
        assert first.stdout == ""
        assert first.stderr == ""
        assert sturdis("watch", url_of(server), "--silence", "1h").returncode == 0
        team.answer = b"OK (not found)"
        assert sturdis(*once).returncode == 1
        sturdis(*once)
        assert team.bodies == []
        assert team.beats == 3
        sturdis("watch", url_of(server), "--silence", "0s")
        last = sturdis(*once, "--ignore", "jobs.lots")
    (message,) = map(json.loads, team.bodies)
    assert message["text"].startswith("[shop] mails: jobs are waiting")
    assert 'did you mean "jobs.lost"?' in last.stderr
    assert last.stdout.startswith("[shop] mails: jobs are waiting")
    assert message["text"].endswith("\nhttps://watch.example/")
    problems = [notice["id"] for notice in team.notices if notice["kind"] == "problem"]
    assert sorted(problems) == ["watch.heartbeat", "workers.none"]


@pytest.mark.parametrize(
    "words",
    [
        ("--silence", "1h"),
        ("--silence", "8d"),
        ("--once", "--listen", "0"),
        ("--link", "https://me:s3cret@watch.example"),
        ("--board", "javascript:alert(1)"),
    ],
)
def test_options_that_cannot_work_are_rejected(tmp_path, words):
    result = sturdis("watch", "redis://127.0.0.1:1", "--state", str(tmp_path / "none"), *words)
    assert error_code(result) == "usage"
    assert "s3cret" not in result.stderr
    assert not (tmp_path / "none").exists()
