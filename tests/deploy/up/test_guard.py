"""What `up` does about an append-only file before it starts a server on it."""

import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from sturdis.access.local import aof_guard, binaries, data_folder
from sturdis.errors import DataError
from sturdis.health.doctor import run
from sturdis.model.aof.guard import MAX_TRUNCATE_BYTES, GuardResult, TruncatedTail
from sturdis.model.aof.scan import TailKind
from sturdis.model.rdb.checksum import crc64
from tests.support import start_corpus
from tests.support.append_only import EXEC, MULTI, command
from tests.support.data_folders import INCREMENT, read_files
from tests.support.running import SERVERS, error_code, extract_commands, run_local_server, sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

BASE = "appendonlydir/appendonly.aof.1.base.rdb"
MANIFEST = "appendonlydir/appendonly.aof.manifest"
SET = command(b"SET", b"later", b"v")
FREE = ("--server", "embedded", "--port", "0", "--metrics-port", "0")


@pytest.fixture(scope="session")
def written(tmp_path_factory):
    """Give a folder that the embedded server wrote, with 10 keys in the increment."""
    folder = tmp_path_factory.mktemp("written")
    with start_server(folder, "--appendonly", "yes", "--appendfsync", "always") as server:
        for number in range(10):
            server.call("SET", f"k{number}", "v")
    (folder / "server.log").unlink()
    return folder


@pytest.fixture
def data(written, tmp_path):
    """Give a copy of it."""
    shutil.copytree(written, tmp_path / "data")
    return tmp_path / "data"


def run_aof_check(data: Path) -> GuardResult | None:
    server = binaries.inspect(str(binaries.find_embedded()))
    with closing(data_folder.open_folder(data)) as folder:
        return aof_guard.check_and_repair(folder, server)


def append(path: Path, content: bytes) -> int:
    """Put `content` behind a file and give the file's size before."""
    size = path.stat().st_size
    with path.open("ab") as file:
        file.write(content)
    return size


TAILS = [
    (SET[:-4], TailKind.TORN_COMMAND),
    (MULTI + SET, TailKind.OPEN_TRANSACTION),
    (MULTI + SET + EXEC[:-1], TailKind.OPEN_TRANSACTION),
    (bytes(512), TailKind.NULS),
    (MULTI + SET + bytes(4096), TailKind.NULS),
]


@pytest.mark.parametrize(("tail", "kind"), TAILS)
def test_torn_tail_is_truncated_and_saved(tail, kind, data):
    before = (data / INCREMENT).read_bytes()
    end = append(data / INCREMENT, tail)
    kept = data / f"cut/appendonly.aof.1.incr.aof.{end}"
    cut = TruncatedTail(str(data / INCREMENT), end, len(tail), kind)
    assert run_aof_check(data) == GuardResult(cut, str(kept), ())
    assert (data / INCREMENT).read_bytes() == before
    assert kept.read_bytes() == tail
    assert run_aof_check(data) is None


@pytest.mark.parametrize("written_already", [b"", SET[:3], SET[:-4]])
@pytest.mark.parametrize("name", ["", ".new"])
def test_next_start_finishes_an_interrupted_truncation(written_already, name, data):
    end = append(data / INCREMENT, SET[:-4])
    kept = data / f"cut/appendonly.aof.1.incr.aof.{end}"
    kept.parent.mkdir()
    kept.with_name(kept.name + name).write_bytes(written_already)
    assert run_aof_check(data) is not None
    assert SET[:-4] in [path.read_bytes() for path in kept.parent.iterdir()]
    assert (data / INCREMENT).stat().st_size == end


def test_earlier_saved_tail_is_not_overwritten(data):
    for tail in (SET[:-4], SET[:-5], SET[:-4]):
        append(data / INCREMENT, tail)
        run_aof_check(data)
    kept = sorted(path.read_bytes() for path in (data / "cut").iterdir())
    assert kept == [SET[:-5], SET[:-4]]


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_reports_truncation_and_later_writes_persist(server, tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", server) as up:
        up.cli("set", "k", "v")
    (data / "temp-rewriteaof-bg-7.aof").write_bytes(b"REDIS")
    (data / "appendonlydir/temp-appendonly.aof.manifest").write_bytes(b"file")
    end = append(data / INCREMENT, MULTI + SET)
    with run_local_server("--data", str(data)) as up:
        (repair_event,) = (event for event in up.before if event["event"] == "mended")
        up.cli("set", "later", "v")
    assert repair_event == {
        "event": "mended",
        "cut": {
            "file": str(data / INCREMENT),
            "offset": end,
            "size": len(MULTI + SET),
            "tail": "open_transaction",
        },
        "kept": f"{data}/cut/appendonly.aof.1.incr.aof.{end}",
        "removed": [
            f"{data}/temp-rewriteaof-bg-7.aof",
            f"{data}/appendonlydir/temp-appendonly.aof.manifest",
        ],
    }
    with run_local_server("--data", str(data)) as up:
        assert "mended" not in {event["event"] for event in up.before}
        assert up.cli("mget", "k", "later") == "v\nv"


def test_reports_truncation_on_stderr(data):
    end = append(data / INCREMENT, bytes(10))
    free = ("--port", "0", "--metrics-port", "0", "--server", "embedded")
    result = sturdis("up", "--data", str(data), *free, "--", "true")
    first, second, _ready = result.stderr.splitlines()
    path = data / INCREMENT
    assert first == (
        f"sturdis: truncated {path} at byte {end}, removing 10 bytes: zero bytes, as a power cut "
        "leaves them"
    )
    assert second == f"sturdis: the removed data is saved in {data}/cut/{path.name}.{end}"


def corrupt_in_the_middle(data: Path) -> None:
    content = (data / INCREMENT).read_bytes()
    (data / INCREMENT).write_bytes(content.replace(b"$2\r\nk5", b"$9\r\nk5"))


def append_long_torn_write(data: Path) -> None:
    append(data / INCREMENT, bytes(MAX_TRUNCATE_BYTES + 1))


def torn_before_the_last(data: Path) -> None:
    append(data / INCREMENT, SET[:-4])
    (data / "appendonlydir/next").write_bytes(SET)
    append(data / MANIFEST, b"file next seq 2 type i\n")


def without_the_increment(data: Path) -> None:
    (data / INCREMENT).unlink()


def without_the_base(data: Path) -> None:
    (data / BASE).unlink()


def base_emptied(data: Path) -> None:
    (data / BASE).write_bytes(b"")


def manifest_unreadable(data: Path) -> None:
    append(data / MANIFEST, b"file a seq")


def without_the_manifest(data: Path) -> None:
    (data / MANIFEST).unlink()


def base_of_the_future(data: Path) -> None:
    content = (data / BASE).read_bytes().replace(b"VALKEY080", b"REDIS0012")[:-8]
    (data / BASE).write_bytes(content + crc64(content).to_bytes(8, "little"))


def snapshot_only(data: Path) -> None:
    shutil.rmtree(data / "appendonlydir")
    (data / "dump.rdb").write_bytes(b"REDIS0010")


def single_file(data: Path) -> None:
    shutil.rmtree(data / "appendonlydir")
    (data / "appendonly.aof").write_bytes(SET)


REFUSED = [
    (corrupt_in_the_middle, "data.corrupt"),
    (append_long_torn_write, "data.long_tail"),
    (torn_before_the_last, "data.torn_earlier"),
    (without_the_increment, "data.missing_file"),
    (without_the_base, "data.missing_file"),
    (base_emptied, "data.corrupt"),
    (manifest_unreadable, "data.manifest"),
    (without_the_manifest, "data.manifest"),
    (base_of_the_future, "data.newer_server"),
    (snapshot_only, "data.rdb_only"),
    (single_file, "data.single_file"),
]


@pytest.mark.slow
@pytest.mark.parametrize("remembered", [True, False])
@pytest.mark.parametrize(("damage", "code"), REFUSED)
def test_unfixable_damage_is_rejected_and_untouched(damage, code, remembered, data):
    if remembered:
        with run_local_server("--data", str(data), "--server", "embedded"):
            pass
    damage(data)
    before = read_files(data)
    free = ("--port", "0", "--metrics-port", "0")
    result = sturdis("up", "--data", str(data), "--server", "embedded", *free)
    assert result.returncode == 11
    assert error_code(result) == code
    conf = {"redis.conf": None}  # written for the server that was to start
    assert read_files(data) | conf == before | conf


def test_advised_truncation_works(data):
    data = data.rename(data.with_name("a folder; with 'signs'"))
    append_long_torn_write(data)
    with pytest.raises(DataError) as exc_info:
        run_aof_check(data)
    pasted = extract_commands(exc_info.value.do)[1]
    assert " && truncate " in pasted
    before = (data / INCREMENT).read_bytes()
    subprocess.run(["sh", "-c", pasted], check=True, cwd=data.parent)
    assert run_aof_check(data) is None
    assert list(data.parent.iterdir()) == [data], "no other file is met"
    (kept,) = (data / "cut").rglob("*.aof")
    assert kept.read_bytes() == before


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_killed_first_start_is_not_reported_as_damage(server, tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", server):
        pass
    (data / MANIFEST).unlink()
    with run_local_server("--data", str(data)) as up:
        assert up.cli("dbsize") == "0"


def test_production_data_directory_starts_with_server_option(data):
    shutil.copy(data / BASE, data / "dump.rdb")
    free = ("--port", "0", "--metrics-port", "0")
    assert error_code(sturdis("up", "--data", str(data), *free)) == "data.unknown_server"
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        assert up.cli("dbsize") == "10"


def run_advice(error: DataError) -> None:
    """Type what a refusal says to do before the next start."""
    typed = extract_commands(error.do)[-1].partition(" && sturdis up ")[0]
    subprocess.run(["sh", "-c", typed], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_advised_snapshot_conversion_works(server, tmp_path):
    data = tmp_path / "my data"
    with start_server(data, server=server) as run:
        run.call("SET", "k", "v")
        run.call("SAVE")
    (data / "server.log").unlink()
    with pytest.raises(DataError, match="snapshot") as exc_info:
        run_aof_check(data)
    run_advice(exc_info.value)
    for _start in range(2):
        with run_local_server("--data", str(data), "--server", server) as up:
            assert up.cli("get", "k") == "v"
    assert (data / "dump.rdb").exists()


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize("with_rdb", [True, False])
def test_advised_redis_6_aof_conversion_works(with_rdb, server, tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    rdb = start_corpus.PORTABLE_RDB if with_rdb else b""
    content = rdb + command(b"SELECT", b"0") + SET
    (data / "appendonly.aof").write_bytes(content + MULTI + SET[:-4])
    with pytest.raises(DataError, match="format used before Redis 7") as exc_info:
        run_aof_check(data)
    run_advice(exc_info.value)
    for number in range(3):
        with run_local_server("--data", str(data), "--server", server) as up:
            assert up.cli("dbsize") == str(1 + with_rdb + number)
            up.cli("set", f"next{number}", "v")
    assert (data / "appendonly.aof").read_bytes() == content + MULTI + SET[:-4]


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize(("right", "wrong"), [(b"\r\n$", b"X\n$"), (b"v\r\n", b"v\rX")])
def test_wrong_separator_byte_does_not_prevent_loading(right, wrong, server, tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", server) as up:
        for number in range(10):
            up.cli("set", f"k{number}", "v")
    path = data / INCREMENT
    path.write_bytes(path.read_bytes().replace(right, wrong))
    assert {item.id for item in run.doctor(data=data).found} == {"aof.wrong_byte"}
    for _start in range(2):
        with run_local_server("--data", str(data)) as up:
            assert up.cli("dbsize") == "10"


@pytest.mark.parametrize("name", ["lost+found", ".DS_Store", ".snapshot", ".Trash-1000"])
def test_ignores_system_files_in_the_directory(name, data):
    (data / name).mkdir()
    assert run_aof_check(data) is None


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_each_server_loads_its_own_base_file(server, tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", server):
        pass
    copied = tmp_path / "copied"
    shutil.copytree(data / "appendonlydir", copied / "appendonlydir")
    with run_local_server("--data", str(copied), "--server", server):
        pass


def test_refused_start_does_not_block_the_next(tmp_path):
    data = tmp_path / "data"
    with start_server(data, "--appendonly", "yes") as server:
        server.call("SET", "k", "v")
    manifest = data / MANIFEST
    aside = tmp_path / "aside"
    manifest.rename(aside)
    (data / "server.log").unlink()
    result = sturdis("up", *FREE, "--data", str(data), "--", "true")
    assert result.returncode == 11
    assert error_code(result) == "data.manifest"
    aside.rename(manifest)
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        assert up.cli("get", "k") == "v"
