"""No command attaches as a replica if the replication backlog does not fit into memory."""

import json
import os
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.access.redis import backlog
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, leave_free, start_server
from tests.support.watching import build_waiting_queue
from tests.targets import STORED, TargetEnv

UNITS = {"kb": 1 << 10, "mb": 1 << 20}


def extract_settings(advice):
    """Return each setting that the advice offers, with its value as printed."""
    return re.findall(r"(maxmemory|repl-backlog-size) to (?:at least )?(\d+[km]b)", advice)


@pytest.mark.pure
@given(st.integers(1 << 20, 1 << 32), st.integers(-1 << 19, 1 << 28), st.integers(1 << 14, 1 << 28))
def test_suggested_settings_make_replication_backlog_fit(used, free, size):
    info = {"used_memory": used, "maxmemory": used + free, "repl_backlog_size": size}
    info = {name: str(value) for name, value in info.items()}
    shortfall = backlog.check_backlog_memory(info)
    if shortfall is None:
        assert size < free
        return
    assert extract_settings(shortfall.fix)
    for name, value in extract_settings(shortfall.fix):
        fixed = info | {name.replace("-", "_"): str(int(value[:-2]) * UNITS[value[-2:]])}
        assert backlog.check_backlog_memory(fixed) is None
    assert backlog.check_backlog_memory(info | {"repl_backlog_active": "1"}) is None


SETTINGS = ("--repl-backlog-size", "10mb", "--repl-diskless-sync-delay", "0")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path, *SETTINGS) as started:
        started.call_all(build_waiting_queue("mails", 3))
        yield started


def url_of(server):
    return f"redis://{LOOPBACK}:{server.port}"


def has_backlog(server):
    return server.info("replication")["repl_backlog_active"] == "1"


@pytest.mark.tier("embedded")
def test_new_backup_uses_export_mode_and_says_why(server, home):
    leave_free(server, 5 << 20)
    with TargetEnv([url_of(server)], {}, os.environ, home).started(
        "archive run", "store"
    ) as notices:
        kind = next(notice for notice in notices if notice["event"] in ("archive-kind", *STORED))
        assert "repl-backlog-size" in kind["why"]
        assert any(notice["event"] == "archive-exported" for notice in notices)
    assert not has_backlog(server)


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_running_backup_reports_the_setting_and_resumes_with_it(server, home):
    url = url_of(server)
    with TargetEnv([url], {}, os.environ, home).started("archive run", "store") as notices:
        assert any(notice["event"] in STORED for notice in notices)
        server.call("SAVE")
        server.kill()
        folder = home / "restarted"
        with start_server(folder, *SETTINGS, "--maxmemory", "6mb", port=server.port) as restarted:
            why = next(n["why"] for n in notices if "repl-backlog-size" in n.get("why", ""))
            status = json.loads(sturdis("archive", "status", url, "store", "--json").stdout)
            assert "lower repl-backlog-size" in str(status["problems"])
            assert not has_backlog(restarted)
            restarted.call("CONFIG", "SET", *extract_settings(why)[-1])
            assert any(notice["event"] in STORED for notice in notices)


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_existing_backup_does_not_start_or_change_its_mode(server, home):
    with TargetEnv([url_of(server)], {}, os.environ, home).started(
        "archive run", "store"
    ) as notices:
        assert any(notice["event"] in STORED for notice in notices)
    server.kill()
    with start_server(home / "restarted", *SETTINGS, "--maxmemory", "6mb") as restarted:
        result = sturdis("archive", "run", url_of(restarted), "store", "--json")
        error = json.loads(result.stdout.splitlines()[-1])["error"]
        assert error["code"] == "archive.no_room"
        assert extract_settings(error["do"])
        assert not has_backlog(restarted)


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_migrate_refuses_to_replicate_a_nearly_full_source(server, home):
    leave_free(server, 5 << 20)
    with start_server(home / "target", "--maxmemory", "20mb") as target:
        args = ("migrate", "--from", url_of(server), "--to", url_of(target), "--yes", "--json")
        error = json.loads(sturdis(*args).stdout)["error"]
        assert error["code"] == "migrate.not_suited"
        assert not has_backlog(server)

        server.call("CONFIG", "SET", *extract_settings(error["do"])[0])
        assert sturdis(*args).returncode == 0
        assert int(target.info("replication")["repl_backlog_size"]) <= 5 << 20
