"""A command without STORE uses the local server's backup only for that server."""

import json

import pytest

from tests.support.running import error_code, run_local_server, sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


def assert_asks_for_store(url):
    for args in (
        ("restore", "--queue", "mails", "--into", url, "--yes"),
        ("restore", "--yes", "--into", url),
        ("restore", url, "--all-queues", "--dry-run"),
        ("archive", "status", url),
        ("archive", "missing", "--target", url),
    ):
        result = sturdis(*args)
        assert error_code(result) == "archive.none", args
        assert "pass the location that `archive run` writes to" in result.stderr


@pytest.mark.slow
def test_another_server_requires_backup_location(tmp_path):
    store = str(tmp_path / "backup")
    with start_server(tmp_path / "other") as other:
        url = f"redis://{LOOPBACK}:{other.port}"
        assert_asks_for_store(url)
        assert error_code(sturdis("restore", "--into", str(tmp_path / "new"))) == "archive.none"
        with run_local_server("--data", str(tmp_path / "data"), "--archive", store) as up:
            up.cli("set", "greeting", "hello")
            up.next_event("archive-following")
            assert_asks_for_store(url)
            assert other.call("DBSIZE") == 0
            assert sturdis("archive", "status", up.url).returncode == 0


@pytest.mark.slow
def test_plan_shows_backup_location(tmp_path):
    store = str(tmp_path / "backup")
    with run_local_server("--data", str(tmp_path / "data"), "--archive", store) as up:
        up.next_event("archive-following")
        for options in ((), ("--all-queues", "--to", "1m ago"), ("--replace", "--into", up.url)):
            plan = sturdis("restore", "--dry-run", *options)
            assert any(
                line.startswith(("Backup  ", "Backup: ")) and line.endswith(store)
                for line in plan.stdout.splitlines()
            ), plan
            values = json.loads(sturdis("restore", "--dry-run", "--json", *options).stdout)
            assert values["store"].endswith(store)
