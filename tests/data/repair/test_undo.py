"""`sturdis repair --undo`: the folder as it was, and nothing lost that was written since."""

import os
import shutil

import pytest

from tests import matrix
from tests.support import damaged
from tests.support.damaged import MANIFEST, PARTS
from tests.support.running import error_code, sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")
EMBEDDED = matrix.ROWS[3].server


def undo(path, *options):
    return sturdis("repair", "--undo", "--yes", str(path), *options)


def read_server_files(path):
    """Return what servers and repairs look at in a folder."""
    return {name: text for name, text in damaged.read_files(path).items() if "lock" not in name}


@pytest.mark.slow
@pytest.mark.parametrize("has_manifest", [True, False])
def test_undo_restores_every_byte_and_is_idempotent(has_manifest, tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    if not has_manifest:
        (data / MANIFEST).unlink()
    before = read_server_files(data)
    assert damaged.repair(data, EMBEDDED).is_applied
    repaired = read_server_files(data)
    result = undo(data)
    assert result.returncode == 0, result
    assert result.stdout.split()[0] == "Restored", result
    assert read_server_files(data) == before
    (kept,) = tmp_path.glob("data.before-undo-*")
    assert read_server_files(kept) == repaired
    rerun = undo(data)
    assert rerun.returncode == 0
    assert rerun.stdout.split(":")[0] == "Nothing to undo"
    assert read_server_files(data) == before
    assert damaged.repair(data, EMBEDDED).is_applied, "it can be repaired again"


@pytest.mark.slow
def test_undo_saves_writes_made_after_repair(tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    before = read_server_files(data)
    damaged.repair(data, EMBEDDED)
    with start_server(data, "--appendonly", "yes", server=EMBEDDED) as life:
        life.call("SET", "since", "1")
    (data / "server.log").unlink()
    assert undo(data).returncode == 0
    assert read_server_files(data) == before
    (kept,) = tmp_path.glob("data.before-undo-*")
    with start_server(kept, "--appendonly", "yes", server=EMBEDDED) as life:
        assert life.call("GET", "since") == b"1"


@pytest.mark.slow
def test_undoes_repair_killed_after_its_last_change(tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    before = read_server_files(data)
    damaged.repair(data, EMBEDDED)
    (data / PARTS / "repaired.json").rename(data / "repair.json")
    assert undo(data).returncode == 0
    assert read_server_files(data) == before


@pytest.mark.slow
def test_files_on_another_disk_are_copied_and_not_linked(tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    (data / PARTS).rename(tmp_path / "disk")
    (data / PARTS).symlink_to(tmp_path / "disk")
    before = {path.name: path.read_bytes() for path in (tmp_path / "disk").iterdir()}
    damaged.repair(data, EMBEDDED)
    (copy,) = tmp_path.glob("data.before-repair-*")
    assert {path.name: path.read_bytes() for path in (copy / PARTS).iterdir()} == before
    assert undo(data).returncode == 0
    assert {path.name: path.read_bytes() for path in (tmp_path / "disk").iterdir()} == before


@pytest.mark.slow
def test_changes_nothing_without_the_backup(tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    damaged.repair(data, EMBEDDED)
    (copy,) = tmp_path.glob("data.before-repair-*")
    shutil.move(copy, tmp_path / "elsewhere")
    before = damaged.read_files(data)
    assert error_code(undo(data)) == "data.no_copy"
    assert damaged.read_files(data) == before


@pytest.mark.slow
@pytest.mark.parametrize("size", [4, 300_000])
def test_restores_a_manifest_that_is_not_utf8(size, tmp_path):
    data = damaged.make_data_dir(tmp_path / "data", EMBEDDED)
    with (data / MANIFEST).open("r+b") as manifest:
        manifest.write(b"\xff" * size)
    before = read_server_files(data)
    assert damaged.repair(data, EMBEDDED).is_applied
    assert undo(data).returncode == 0
    assert read_server_files(data) == before


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["foreign record", "foreign backup", "bad record", "lost file"])
def test_refuses_with_the_cause_if_it_cannot_restore_the_files(fault, tmp_path):
    if fault.startswith("foreign") and os.geteuid():
        pytest.skip("only root can give files to another user")
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    damaged.repair(data, EMBEDDED)
    (backup,) = tmp_path.glob("data.before-repair-*")
    cause = record = data / PARTS / "repaired.json"
    if fault == "foreign record":
        os.chown(record, 999, 999)
    elif fault == "foreign backup":
        record.unlink()
        os.chown(cause := backup, 999, 999)
    elif fault == "bad record":
        record.write_bytes(b"\xff")
    else:
        (cause := backup / damaged.INCREMENT).unlink()
    before = damaged.read_files(data)
    result = undo(data)
    assert error_code(result) == "data.no_copy"
    assert str(cause) in result.stderr
    assert damaged.read_files(data) == before


@pytest.mark.tier("proc")
@pytest.mark.parametrize("name", ["data", "data/appendonlydir", "missing"])
def test_refused_undo_suggests_undo(name, tmp_path):
    with start_server(tmp_path / "data", "--appendonly", "yes"):
        advice = undo(tmp_path / name).stderr
    assert advice.count("sturdis repair ") == advice.count("sturdis repair --undo ") > 0
