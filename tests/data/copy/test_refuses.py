"""`sturdis copy` rejects bad input with one clear error and changes nothing."""

import os

import pytest

from tests.support.copying import AOF, copy, get_disable_auto_gc, url
from tests.support.running import error_code, run_unprivileged, sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")


def test_leaves_existing_destination_untouched(tmp_path):
    (tmp_path / "copy").mkdir()
    (tmp_path / "copy/mine").write_text("mine")
    with start_server(tmp_path / "data", *AOF) as server:
        result = sturdis("copy", str(tmp_path / "copy"), "--target", url(server))
        assert result.returncode == 11
        assert error_code(result) == "data.not_empty"
        (tmp_path / "copy/mine").unlink()
        assert copy(url(server), tmp_path / "copy").returncode == 0, "an empty folder is none"


def test_rejects_server_without_aof(tmp_path):
    with start_server(tmp_path / "data") as server:
        result = sturdis("copy", str(tmp_path / "copy"), "--target", url(server))
    assert result.returncode == 13
    assert error_code(result) == "target.no_aof"
    assert f"sturdis verify {url(server)}\n" in result.stderr


def test_rejects_files_that_are_not_local(tmp_path):
    with start_server(tmp_path / "data", *AOF) as server:
        (tmp_path / "data/appendonlydir").rename(tmp_path / "moved")
        result = sturdis("copy", str(tmp_path / "copy"), "--target", url(server))
    assert result.returncode == 13
    assert error_code(result) == "target.files_elsewhere"
    assert not (tmp_path / "copy").exists()


@pytest.mark.slow
def test_reports_unreadable_files(tmp_path):
    with start_server(tmp_path / "data", *AOF) as server:
        (tmp_path / "data/appendonlydir/appendonly.aof.manifest").chmod(0)
        result = run_unprivileged("copy", str(tmp_path / "copy"), "--target", url(server))
    assert result.returncode == 13
    assert error_code(result) == "target.files_elsewhere"
    assert "Permission denied" in result.stderr


def test_reports_missing_config_permission(tmp_path):
    with start_server(tmp_path / "data", *AOF) as server:
        server.call("ACL", "SETUSER", "default", "-config")
        result = sturdis("copy", str(tmp_path / "copy"), "--target", url(server))
    assert result.returncode == 13
    assert error_code(result) == "target.not_allowed"


def test_refused_config_set_is_not_reported_as_a_changed_setting(tmp_path):
    with start_server(tmp_path / "data", *AOF) as server:
        server.call("ACL", "SETUSER", "default", "-config|set")
        result = sturdis("copy", str(tmp_path / "copy"), "--target", url(server))
    assert error_code(result) == "target.not_allowed"
    assert "old append-only files" not in " ".join(result.stderr.split())


def test_reports_unwritable_destination(tmp_path):
    (tmp_path / "file").write_text("mine")
    with start_server(tmp_path / "data", *AOF) as server:
        result = sturdis("copy", str(tmp_path / "file/copy"), "--target", url(server))
    assert result.returncode == 11
    assert error_code(result) == "data.not_writable"


def test_needs_neither_a_state_directory_nor_client_list(tmp_path):
    (tmp_path / "file").write_text("mine")
    environ = {**os.environ, "XDG_STATE_HOME": str(tmp_path / "file/state")}
    with start_server(tmp_path / "data", *AOF) as server:
        server.call("ACL", "SETUSER", "default", "-client")
        result = sturdis("copy", str(tmp_path / "copy"), "--target", url(server), env=environ)
        assert result.returncode == 0, result.stderr
        assert get_disable_auto_gc(server) == "no"
    assert {path.name for path in tmp_path.iterdir()} == {"copy", "data", "file"}
