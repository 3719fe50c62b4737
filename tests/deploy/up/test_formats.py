"""Records of data folders and of the state folder: those of earlier releases, and newer ones."""

import json
import os
from urllib.parse import quote

import platformdirs
import pytest

from sturdis.access.local import archives, binary_records, data_folder
from sturdis.data.archive import layout
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.deploy.up.sentinel import layout as group
from sturdis.errors import ArchiveError, FormatError
from tests import matrix
from tests.support.moves import url
from tests.support.running import error_code, run_local_server, sturdis, write_executable
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

NEWER = b'{"format": 2, "server": ["another", "shape"]}'
FREE_PORTS = ("--port", "0", "--metrics-port", "0")


def state_file(kind, folder):
    path = platformdirs.user_state_path("sturdis") / kind / quote(os.path.realpath(folder), safe="")
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def make_legacy_folder(row, tmp_path):
    """Return a data folder whose record names a program, which leaves a trace if it is run."""
    data = tmp_path / "data"
    with start_server(data, "--appendonly", "yes", server=row.server) as server:
        server.call("SET", "kept", "1")
        server.process.terminate()
        server.process.wait()
    named = write_executable(tmp_path / "named", f"echo > {tmp_path}/ran")
    release = {"product": row.product, "version": [*row.release, 0], "path": named}
    (data / "server.json").write_text(json.dumps({"server": release, "embedded": False}))
    return data


def make_case(wrote, on_path, runs):
    rows = matrix.BY_NAME[wrote], matrix.BY_NAME[on_path]
    marks = [pytest.mark.tier(tier) for tier in {row.tier for row in rows}]
    return pytest.param(*rows, runs, marks=marks, id=f"{wrote}-with-{on_path}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrote", "on_path", "runs"),
    [
        make_case("redis-7.2", "redis-7.2", "redis 7.2"),
        make_case("redis-7.2", "redis-8.8", "redis 8.8"),
        make_case("redis-7.2", "redis-7.0", "valkey 9.1"),
        make_case("redis-7.4", "redis-7.2", None),
    ],
)
def test_selects_compatible_server_for_directory_of_first_release(wrote, on_path, runs, tmp_path):
    data = make_legacy_folder(wrote, tmp_path)
    write_executable(tmp_path / "redis-server", f'exec {on_path.server} "$@"')
    os.environ["PATH"] = str(tmp_path)
    if runs is None:
        result = sturdis("up", "--data", str(data), *FREE_PORTS)
        assert error_code(result) == "server.missing"
    else:
        with run_local_server("--data", str(data)) as up:
            assert up.ready["server"].startswith(runs)
            assert up.cli("get", "kept").strip() == "1"
    assert not (tmp_path / "ran").exists()


@pytest.mark.tier("redis-7.4")
def test_copy_records_server_version_even_if_not_installed(tmp_path):
    redis = matrix.BY_NAME["redis-7.4"].server
    os.environ["PATH"] = ""
    with start_server(tmp_path / "live", "--appendonly", "yes", server=redis) as server:
        as_json = sturdis("copy", str(tmp_path / "a"), "--target", url(server), "--json")
        as_text = sturdis("copy", str(tmp_path / "b"), "--target", url(server))
    assert json.loads(as_json.stdout)["server"].startswith("redis 7.4.")
    assert "--server PATH" in as_text.stdout


def test_every_local_server_record_has_format_version(tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data)):
        pass
    archives.save_archive_record(data, archives.KnownArchive("file:///store", "chain"))
    group.open_layout(tmp_path / "group", "name", 0)
    records = [data / "server.json", data / "sturdis.lock", tmp_path / "group/sentinel.json"]
    records += [state_file("servers", data), state_file("archives", data)]
    assert [json.loads(path.read_bytes())["format"] for path in records] == [1] * len(records)


@pytest.mark.parametrize("name", ["server.json", "sturdis.lock", "servers", "archives"])
def test_rejects_and_keeps_newer_record_even_with_a_named_server(name, tmp_path):
    data = tmp_path / "data"
    data_folder.open_folder(data).close()
    record = data / name if "." in name else state_file(name, data)
    record.write_bytes(NEWER)
    options = ("--server", "embedded", "--archive", f"file://{tmp_path}/store", *FREE_PORTS)
    assert error_code(sturdis("up", "--data", str(data), *options)) == "format.newer"
    assert record.read_bytes() == NEWER
    assert not (data / data_folder.AOF_FOLDER).exists()


@pytest.mark.parametrize("name", ["sentinel.json", "server-3/server.json"])
def test_newer_record_of_a_sentinel_deployment_is_rejected(name, tmp_path):
    (tmp_path / "server-3").mkdir()
    (tmp_path / name).write_bytes(NEWER)
    with pytest.raises(FormatError):
        group.open_layout(tmp_path, "name", 0)
    assert (tmp_path / name).read_bytes() == NEWER


def test_unversioned_state_is_version_1(tmp_path):
    state_file("servers", tmp_path).symlink_to("/opt/redis-server")
    state_file("archives", tmp_path).write_text('{"store": "file:///store", "chain": "a"}')
    assert binary_records.load_last_binary(tmp_path) == "/opt/redis-server"
    assert archives.load_archive_record(tmp_path) == archives.KnownArchive("file:///store", "a")
    binary_records.save_last_binary(tmp_path, "/opt/100%\udcff/redis-server")
    assert binary_records.load_last_binary(tmp_path) == "/opt/100%\udcff/redis-server"


def test_newer_backup_is_recognized_with_any_marker_content(tmp_path):
    store = open_store(f"file://{tmp_path}/store")
    store.create(layout.MARKER_FILENAME, NEWER)
    for opening in (segments.load_chains, segments.open_for_writing):
        with pytest.raises(ArchiveError, match="newer version of Sturdis") as exc_info:
            opening(store)
        assert exc_info.value.code == "archive.foreign"
