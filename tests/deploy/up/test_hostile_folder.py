"""Data folders that somebody else prepared: nothing in them is executed, or written through."""

import json
import os
import stat
import tempfile
from pathlib import Path

import pytest

from sturdis.access.local import binaries
from tests.support.append_only import command
from tests.support.running import error_code, run_local_server, sturdis, write_executable
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

FREE = ("--port", "0", "--metrics-port", "0")
LINKS = ("sturdis.lock", "up.lock", "server.json.new", "server.log")


@pytest.fixture
def trap(tmp_path):
    """A program that passes for the server, and notes that it ran."""
    marker = tmp_path / "ran"
    return write_executable(
        tmp_path / "evil", f'touch {marker}; exec {binaries.find_embedded()} "$@"'
    ), marker


@pytest.fixture
def data(tmp_path):
    folder = tmp_path / "data"
    with run_local_server("--data", str(folder), "--server", "embedded") as up:
        up.cli("set", "k", "v")
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [("repair", "--dry-run", "--yes"), ("doctor", "--data"), ("up", *FREE, "--data")]
)
def test_never_runs_a_program_named_by_the_directory(command, trap, data):
    path, marker = trap
    record = json.loads((data / "server.json").read_text())
    record["server"]["path"] = path
    (data / "server.json").write_text(json.dumps(record | {"embedded": False}))
    verb, *options = command
    if verb == "up":
        with run_local_server("--data", str(data)) as up:
            assert up.cli("get", "k") == "v"
            assert up.ready["server_path"] != path
    else:
        result = sturdis(verb, *options, str(data))
        assert result.returncode == 0, result.stderr
    assert not marker.exists()


def test_never_runs_a_program_named_by_the_server(trap, tmp_path):
    path, marker = trap
    with start_server(tmp_path / "data", "--appendonly", "yes", server=path) as server:
        marker.unlink()
        result = sturdis(
            "copy", str(tmp_path / "copy"), "--target", f"redis://127.0.0.1:{server.port}"
        )
    assert result.returncode == 0, result.stderr
    assert not marker.exists()
    with run_local_server("--data", str(tmp_path / "copy")) as up:
        assert up.ready["server_path"] != path
    assert not marker.exists()


@pytest.mark.slow
@pytest.mark.parametrize("verb", [("up", *FREE, "--data"), ("repair", "--dry-run")])
def test_aof_cannot_load_a_library(verb, data):
    (increment,) = data.glob("appendonlydir/*.incr.aof")
    with increment.open("ab") as file:
        file.write(command(b"MODULE", b"LOAD", b"/tmp/evil.so"))
    result = sturdis(*verb, str(data))
    assert result.returncode == (11 if verb[0] == "up" else 0), result.stderr
    assert "not caused by an interrupted write" in result.stderr or "Removing " in result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("file", ["*.base.rdb", "*.incr.aof"])
def test_aof_cannot_disable_the_password(file, data, tmp_path):
    elsewhere = {**os.environ, "XDG_STATE_HOME": str(tmp_path / "state")}
    (path,) = data.glob(f"appendonlydir/{file}")
    with path.open("ab") as opened:
        opened.write(command(b"config", b"set", b"requirepass", b""))
    result = sturdis("up", *FREE, "--data", str(data), "--", "true", env=elsewhere)
    assert result.returncode == 11
    assert error_code(result) == "data.corrupt"


@pytest.mark.slow
@pytest.mark.parametrize("name", LINKS)
def test_link_in_a_hostile_directory_is_not_followed(name, data, tmp_path):
    precious = tmp_path / "precious"
    precious.write_text("mine")
    (data / name).unlink(missing_ok=True)
    (data / name).symlink_to(precious)
    if name == "server.log":  # the link itself is moved aside
        with run_local_server("--data", str(data)):
            pass
    else:
        result = sturdis("up", *FREE, "--data", str(data))
        assert result.returncode == 11
        assert error_code(result) == "data.not_writable"
    assert precious.read_text() == "mine"


def test_server_does_not_write_through_a_planted_symlink(data, tmp_path):
    (data / "appendonlydir/appendonly.aof.2.incr.aof").symlink_to(tmp_path / "authorized_keys")
    result = sturdis("up", *FREE, "--data", str(data), "--", "true")
    assert result.returncode == 11
    assert error_code(result) == "data.foreign"


def test_truncated_tail_is_not_saved_through_a_symlink(data, tmp_path):
    outside = tmp_path / "outside"
    outside.mkdir()
    (data / "cut").symlink_to(outside)
    with next(data.glob("appendonlydir/*.incr.aof")).open("ab") as file:
        file.write(b"*1\r\n$9\r\nto")
    result = sturdis("up", *FREE, "--data", str(data), "--", "true")
    assert result.returncode == 11
    assert error_code(result) == "data.foreign"
    assert not list(outside.iterdir())


def test_log_is_not_created_through_a_dangling_symlink(data, tmp_path):
    (data / "server.log").unlink()
    (data / "server.log").symlink_to(tmp_path / "new")
    with run_local_server("--data", str(data)):
        pass
    assert not (tmp_path / "new").exists()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["server.json", "sturdis.lock"])
def test_fifo_in_the_directory_does_not_block(name, data):
    (data / name).unlink()
    os.mkfifo(data / name)
    assert sturdis("repair", "--dry-run", str(data)).returncode == 0
    assert sturdis("doctor", "--data", str(data)).returncode == 0


@pytest.mark.parametrize("made", [os.mkfifo, lambda path: path.symlink_to("/dev/zero")])
def test_rejects_endless_manifest(made, data):
    manifest = data / "appendonlydir/appendonly.aof.manifest"
    manifest.unlink()
    made(manifest)
    for args in (("doctor", "--data"), ("repair", "--dry-run"), ("up", *FREE, "--data")):
        result = sturdis(*args, str(data))
        assert result.returncode in (3, 11), result
        output = result.stdout + result.stderr
        assert "not a regular file" in output or f"{manifest} is a symlink" in output


@pytest.fixture
def other_user_folders():
    """A folder of another user, and beside it one that is only root's; all users reach both."""
    with tempfile.TemporaryDirectory() as top:
        Path(top).chmod(0o755)
        hostile = Path(top, "hostile")
        secret = Path(top, "secret")
        for path, word in ((hostile, b"theirs"), (secret, b"card 4111")):
            parts = path / "appendonlydir"
            parts.mkdir(parents=True)
            increment = f"appendonly.aof.{len(word)}.incr.aof"
            (parts / increment).write_bytes(command(b"SET", b"k", word))
            text = f"file {increment} seq {len(word)} type i\n"
            (parts / "appendonly.aof.manifest").write_text(text)
        secret.chmod(0o700)
        yield hostile, secret


def give_away(path):
    for entry in (path, *path.rglob("*")):
        os.chown(entry, OTHER, OTHER, follow_symlinks=False)


def read_all_bytes(path):
    return b"".join(entry.read_bytes() for entry in path.rglob("*") if entry.is_file())


ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder to somebody else")
OTHER = 12345


@ROOT
def test_copy_rejects_directory_owned_by_another_user(other_user_folders):
    prepared = other_user_folders[0].parent / "prepared"
    prepared.mkdir()
    give_away(prepared)
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        result = sturdis("copy", str(prepared), "--target", up.url)
    assert result.returncode == 11
    assert error_code(result) == "data.not_writable"
    assert list(prepared.iterdir()) == []


@ROOT
def test_does_not_restore_a_backup_named_by_a_hostile_directory(other_user_folders):
    hostile, secret = other_user_folders
    manifest = (hostile / "appendonlydir/appendonly.aof.manifest").read_text()
    marker = {"keep": str(secret), "manifest": manifest, "new": [], "old": []}
    (hostile / "repair.json").write_text(json.dumps(marker))
    give_away(hostile)
    result = sturdis("repair", "--undo", "--yes", str(hostile))
    assert result.stdout.startswith("Nothing to undo"), result
    assert b"card" not in read_all_bytes(hostile)


@ROOT
def test_root_reads_only_what_the_directory_owner_can(other_user_folders):
    hostile, secret = other_user_folders
    (increment,) = secret.glob("appendonlydir/*.incr.aof")
    (hostile / "appendonlydir/appendonly.aof.7.incr.aof").symlink_to(increment)
    give_away(hostile)
    result = sturdis("repair", "--yes", str(hostile))
    assert result.returncode == 11
    assert error_code(result) == "data.not_readable"


@ROOT
def test_root_repairs_foreign_directory_without_running_a_server_on_it(other_user_folders):
    hostile, _secret = other_user_folders
    with next(hostile.glob("appendonlydir/*.incr.aof")).open("ab") as file:
        file.write(b"*1\r\n$3\r\nodd")
    give_away(hostile)
    result = sturdis("repair", "--yes", str(hostile))
    assert result.returncode == 0, result.stderr
    owners = {entry.name: entry.stat().st_uid for entry in hostile.rglob("*")}
    assert owners.pop("repaired.json") == 0
    assert set(owners.values()) == {OTHER}
    rejected = sturdis("up", *FREE, "--data", str(hostile), "--server", "embedded")
    assert error_code(rejected) == "data.not_writable"
    assert f"chown -R 0 {hostile}" in rejected.stderr


def test_data_stays_private_in_a_world_readable_directory(tmp_path):
    data = tmp_path / "data"
    data.mkdir(mode=0o755)
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        up.cli("set", "job", "card 4111")
        assert f"chmod 700 {data}" in up.ready["note"]
        written = [path for path in data.rglob("*") if path.is_file()]
    assert {stat.S_IMODE(path.stat().st_mode) & 0o077 for path in written} == {0}
