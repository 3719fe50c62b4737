"""`sturdis repair` rejects bad input with one clear error and changes nothing."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import matrix
from tests.support import damaged
from tests.support.damaged import BASE, INCREMENT, PARTS
from tests.support.running import error_code, run_local_server, run_unprivileged, sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")
EMBEDDED = matrix.ROWS[3].server


@pytest.fixture(scope="module")
def damaged_folder(tmp_path_factory):
    """A damaged folder, to be copied."""
    return damaged.make_damaged_dir(tmp_path_factory.mktemp("hurt") / "data", EMBEDDED)


@pytest.fixture
def data(damaged_folder, tmp_path):
    path = tmp_path / "data"
    for name, content in damaged.read_files(damaged_folder).items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_bytes(content)
    return path


def run_rejected_repair(path: Path, *options: str) -> str:
    """Give the code that the command ended with; nothing is touched, and it exits as its family."""
    before = damaged.read_files(path.parent)
    result = sturdis("repair", str(path), "--yes", *options)
    assert damaged.read_files(path.parent) == before
    assert result.returncode in (10, 11), result
    return error_code(result)


def test_rejects_missing_directory(tmp_path):
    assert run_rejected_repair(tmp_path / "nowhere") == "data.no_folder"


def test_rejects_file_as_directory(tmp_path):
    (tmp_path / "file").write_text("mine")
    assert run_rejected_repair(tmp_path / "file") == "data.no_folder"


def test_rejects_directory_of_another_program(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/postgresql.conf").write_text("mine")
    assert run_rejected_repair(tmp_path / "data") == "data.no_aof"
    (tmp_path / "data" / PARTS).mkdir()
    (tmp_path / "data" / PARTS / "notes").write_text("mine")
    assert run_rejected_repair(tmp_path / "data") == "data.no_aof"


def test_appendonlydir_points_to_the_data_directory(data):
    result = sturdis("repair", str(data / PARTS))
    assert error_code(result) == "data.no_aof"
    assert f"sturdis repair {data}\n" in result.stderr


def test_sentinel_directory_requires_choosing_a_server(data, tmp_path):
    group = tmp_path / "group"
    (group / "sentinel-1").mkdir(parents=True)
    data.rename(group / "server-1")
    result = sturdis("repair", str(group), "--yes")
    assert error_code(result) == "data.no_aof"
    assert f"sturdis doctor --data {group}\n" in result.stderr
    assert f"sturdis repair {group}/server-N\n" in result.stderr


@pytest.mark.slow
def test_advice_keeps_server_and_backup_options(data, tmp_path):
    options = ("--server", "embedded", "--keep", str(tmp_path / "backup"))
    unconfirmed = sturdis("repair", str(data), *options)
    assert f"sturdis repair {data} {' '.join(options)} --yes" in unconfirmed.stderr
    result = sturdis("repair", str(data), *options, "--yes")
    assert f"\n  sturdis up --data {data} --server embedded\n" in result.stdout


@pytest.mark.parametrize(
    ("name", "code"), [("dump.rdb", "rdb_only"), ("appendonly.aof", "single_file")]
)
def test_rejects_data_in_another_format(name, code, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / name).write_bytes(b"REDIS0011")
    assert run_rejected_repair(tmp_path / "data") == f"data.{code}"


def test_rejects_custom_file_names(data):
    (data / damaged.MANIFEST).rename(data / PARTS / "queue.aof.manifest")
    assert run_rejected_repair(data) == "data.manifest"


def test_rejects_directory_used_by_up(tmp_path):
    with run_local_server("--data", str(tmp_path / "data")):
        result = sturdis("repair", str(tmp_path / "data"), "--yes")
    assert result.returncode == 11
    assert error_code(result) == "data.locked"


@pytest.mark.tier("proc")
def test_rejects_directory_used_by_another_server(tmp_path):
    with start_server(tmp_path / "data", "--appendonly", "yes"):
        result = sturdis("repair", str(tmp_path / "data"), "--yes")
    assert result.returncode == 11
    assert error_code(result) == "data.locked"
    assert "Reason: a server (process " in result.stderr


def test_rejects_unreadable_directory(data):
    (data / INCREMENT).chmod(0)
    result = run_unprivileged("repair", str(data), "--yes")
    assert result.returncode == 11
    assert error_code(result) == "data.not_readable"


@pytest.mark.slow
def test_read_only_directory_still_shows_the_plan(data):
    (data / PARTS).chmod(0o500)
    result = run_unprivileged("repair", str(data), "--yes")
    assert result.returncode == 11
    assert error_code(result) == "data.not_writable"
    dry = run_unprivileged("repair", str(data), "--dry-run")
    assert dry.returncode == 0, dry
    (data / PARTS).chmod(0o700)


def test_rejects_existing_backup_path(data, tmp_path):
    (tmp_path / "kept").mkdir()
    assert run_rejected_repair(data, "--keep", str(tmp_path / "kept")) == "data.not_empty"


def test_rejects_missing_server(data):
    assert run_rejected_repair(data, "--server", "/nowhere/redis-server") == "server.missing"


def test_rejects_program_that_is_not_a_server(data):
    assert run_rejected_repair(data, "--server", "/bin/sh") == "server.unknown"


@pytest.mark.tier("redis-server")
def test_rejects_server_too_old_for_the_base(data):
    (data / BASE).write_bytes(b"VALKEY080" + (data / BASE).read_bytes()[9:])
    assert run_rejected_repair(data, "--server", matrix.ROWS[0].server) == "data.newer_server"
    result = sturdis("repair", str(data), "--dry-run", "--server", matrix.ROWS[0].server)
    assert f"repair {data} --dry-run --server PATH" in result.stderr


def _run_on_small_disk(folder: Path, size: str, script: str) -> subprocess.CompletedProcess[str]:
    """Run a script with a file system of `size` at `folder`, which only it sees."""
    mount = f'mount -t tmpfs -o size={size} none "$1" && {script}'
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, "sh", str(folder)]
    environ = os.environ | {"PYTHON": sys.executable}
    return subprocess.run(command, capture_output=True, text=True, env=environ, check=False)


@pytest.mark.slow
@pytest.mark.tier("mounts")
def test_rejects_disk_too_full_for_the_backup(data, tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    repair = '"$PYTHON" -m sturdis repair "$1/data" --yes; code=$?; ls "$1"; exit $code'
    script = f'cp -r {data} "$1/data" && {repair}'
    result = _run_on_small_disk(disk, "8m", script)
    assert result.returncode == 11, result
    assert result.stdout == "data\n", result
    assert "error[data.no_room]" in result.stderr


@pytest.mark.slow
@pytest.mark.tier("mounts")
def test_rejects_disk_too_full_for_the_verification(data, tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    increment = data / INCREMENT
    increment.write_bytes(increment.read_bytes() * 200)
    script = f'TMPDIR="$1" "$PYTHON" -m sturdis repair {data} --yes'
    before = damaged.read_files(data)
    result = _run_on_small_disk(disk, "300k", script)
    assert result.returncode == 11, result
    assert "error[data.no_room]" in result.stderr
    assert damaged.read_files(data) == before
