"""`sturdis doctor --data`: the base's checksum, data in other forms, and folders that hold none."""

import shutil
from pathlib import Path

import pytest

from sturdis.access.local import binaries
from sturdis.health.doctor import run
from sturdis.health.doctor.diagnosis import Diagnoses
from tests.support import start_corpus
from tests.support.examining import advised_commands
from tests.support.rewrites import AOF, rewrite
from tests.support.running import SERVERS, error_code, sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

FREE = ("--port", "0", "--metrics-port", "0")


def run_doctor(folder: Path) -> Diagnoses:
    return run.doctor(data=folder)


def flip(path: Path, at: int) -> None:
    """Flip one bit of a file."""
    content = bytearray(path.read_bytes())
    content[at] ^= 4
    path.write_bytes(content)


def create_rewritten_aof(folder: Path, server: str) -> Path:
    """Give a folder with 100 keys in its base."""
    with start_server(folder, *AOF, server=server) as up:
        for number in range(100):
            up.call("SET", f"key{number}", "value")
        rewrite(up)
    (folder / "server.log").unlink()
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_detects_flipped_base_bit_and_up_suggests_repair(server, tmp_path):
    data = create_rewritten_aof(tmp_path / "data", server)
    intact_report = run_doctor(data)
    assert intact_report.exit_status == 0
    assert intact_report.notes[0] == "the base file's checksum is correct"
    (base,) = (data / "appendonlydir").glob("*.base.rdb")
    flip(base, base.stat().st_size // 2)
    (finding,) = run_doctor(data).found
    assert finding.id == "aof.damaged"
    assert str(base) in finding.seen
    result = sturdis("up", "--data", str(data), "--server", server, *FREE)
    assert result.returncode == 11
    assert error_code(result) == "data.corrupt"
    assert f"\n    sturdis repair {data}\n" in result.stderr


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("appendonly.aof", start_corpus.PORTABLE_RDB + start_corpus.SELECT + start_corpus.SET),
        ("appendonly.aof", start_corpus.SELECT + start_corpus.SET),
        ("dump.rdb", start_corpus.PORTABLE_RDB),
    ],
)
def test_other_data_format_is_not_damage_by_itself(name, content, tmp_path):
    (tmp_path / name).write_bytes(content)
    report = run_doctor(tmp_path)
    assert report.exit_status == 0
    assert report.found == ()
    assert report.notes[-1].startswith(f"{name} is a")
    (tmp_path / name).write_bytes(content.replace(b"\x01k", b"\x07k").replace(b"*3", b"*x"))
    (damaged,) = run_doctor(tmp_path).found
    assert advised_commands(damaged.do)[0].startswith("mkdir "), "repair takes it in the other form"


def test_empty_directory_is_not_reported_as_healthy(tmp_path):
    data = create_rewritten_aof(tmp_path / "data", str(binaries.find_embedded()))
    shutil.copytree(data / "appendonlydir", tmp_path / "other/aof")
    (tmp_path / "empty/lost+found").mkdir(parents=True)
    for folder, expected in (
        (data / "appendonlydir", f"sturdis doctor --data {data}"),
        (tmp_path / "other", "aof/appendonly.aof.manifest"),
        (tmp_path / "empty", "found nothing"),
        (Path("/etc"), "contains no Redis or Valkey data"),
    ):
        report = run_doctor(folder)
        assert report.exit_status == 3
        assert report.found == ()
        assert expected in report.unseen[0].reason
