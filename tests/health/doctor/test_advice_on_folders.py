"""Tests that following the advice for a data directory never loses keys."""

import json
import os
import re
import shutil
import subprocess
import textwrap
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from sturdis.access.local import binaries
from sturdis.access.local.folder_scan import find_server
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.aof.legacy_formats import FolderServer
from sturdis.text.pasteable import format_advice_lines
from tests import matrix
from tests.support import start_corpus
from tests.support.examining import advised_commands
from tests.support.faults import get_persistence_field, url_of
from tests.support.running import (
    UpProcess,
    error_code,
    run_local_server,
    run_printed_command,
    run_unprivileged,
    sturdis,
)
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

AOF = ("--appendonly", "yes", "--appendfsync", "always")
"""A server that is killed during an fsync would lose its last writes."""
NOBODY = FolderServer(0)
UP = ("--server", "embedded", "--port", "0", "--metrics-port", "0")


PROGRAMS = ("sturdis cli", "sturdis doctor", "cp ", "mkdir ", "test ")


def run_advised_commands(advice: str) -> list[str]:
    """Type each command of some advice in a shell."""
    lines = [line.strip() for line in advised_commands(advice)]
    lines = [f"{line} --yes" if line.endswith("--append-only") else line for line in lines]
    commands = [line for line in lines if line.startswith(PROGRAMS)]
    for line in commands:
        run_printed_command(line)
    return commands


def fill(server: Server, name: str, count: int) -> None:
    server.call("MSET", *(word for number in range(count) for word in (f"{name}{number}", "v")))


def extract_advice(result: subprocess.CompletedProcess[str]) -> str:
    """Return the fix of an error, without the indentation of the screen."""
    return textwrap.dedent(result.stderr[result.stderr.index("\n  Fix:") + 1 :])


def stop_after_rewrite(server: Server) -> None:
    """Wait for the AOF rewrite to finish, then stop the server."""
    wait_until(
        lambda: get_persistence_field(server, "aof_rewrite_in_progress") == "0", "the rewrite"
    )
    server.process.terminate()
    server.process.wait()


@pytest.mark.slow
@pytest.mark.tier("proc")
def test_advice_saves_in_memory_data_first(tmp_path):
    data = tmp_path / "my data"
    with start_server(data) as server:
        fill(server, "old", 3)
        server.call("SAVE")
        fill(server, "new", 5)
        result = sturdis("repair", str(data))
        up = sturdis("up", "--data", str(data), *UP)
        (finding,) = json.loads(sturdis("doctor", "--data", str(data), "--json").stdout)["findings"]
        assert error_code(result) == error_code(up) == "data.locked"
        assert "It has 8 keys, while dump.rdb has 3" in result.stderr
        assert finding["id"] == "persistence.appendonly"
        for other in (up.stderr, result.stderr):
            assert all(line in other for line, _is_command in format_advice_lines(finding["do"]))
        assert run_advised_commands(finding["do"])
        stop_after_rewrite(server)
    for settings in (AOF, ()):
        with start_server(data, *settings) as server:
            assert server.call("DBSIZE") == 8


@pytest.mark.slow
@pytest.mark.tier("proc")
def test_server_that_started_empty_does_not_replace_the_snapshot(tmp_path):
    data = tmp_path / "data"
    with start_server(tmp_path / "other") as server:
        fill(server, "good", 20)
        server.call("SAVE")
    with start_server(data) as server:
        server.call("SET", "only", "1")
        shutil.copy(tmp_path / "other/dump.rdb", data)
        result = sturdis("repair", str(data))
        assert "It has 1 key, while dump.rdb has 20, so it may have started empty" in result.stderr
        run_advised_commands(extract_advice(result))
        stop_after_rewrite(server)
    (tmp_path / "kept").mkdir()
    shutil.copy(data / "dump.rdb.copy", tmp_path / "kept/dump.rdb")
    for folder, settings, keys in (
        (data, AOF, 1),
        (tmp_path / "kept", (), 20),
        (data, (), 20),
    ):
        with start_server(folder, *settings) as server:
            assert server.call("DBSIZE") == keys


def test_custom_named_aof_wins_over_an_old_snapshot(tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    (data / "dump.rdb").write_bytes(start_corpus.EMPTY_BASE)
    with start_server(data, *AOF, "--appenddirname", "aof", "--dbfilename", "other.rdb") as server:
        fill(server, "key", 9)
    result = sturdis("repair", str(data))
    assert error_code(result) == "data.manifest"
    assert "aof/appendonly.aof.manifest" in result.stderr
    assert "aof/appendonly.aof.manifest" in sturdis("doctor", "--data", str(data)).stdout
    run_advised_commands(extract_advice(result))
    with start_server(data, *AOF) as server:
        assert server.call("DBSIZE") == 9


@pytest.mark.slow
def test_custom_named_manifest_is_not_reported_missing(tmp_path):
    data = tmp_path / "data"
    copy = tmp_path / "copy"
    with start_server(data, *AOF, "--appendfilename", "other.aof") as server:
        fill(server, "key", 9)
    for name in {path.name for path in data.iterdir()} - {"appendonlydir"}:
        (data / name).unlink()
    result = sturdis("up", *UP, "--data", str(data))
    assert error_code(result) == "data.manifest"
    shutil.copytree(data, copy)
    (move,) = (line.strip() for line in extract_advice(result).splitlines() if " mv " in line)
    run_printed_command(move.replace(str(data), str(copy)))
    with run_local_server("--server", "embedded", "--data", str(copy)) as up:
        assert up.cli("dbsize") == "9"
        up.cli("set", "one", "more")
        up.cli("bgrewriteaof")
    with run_local_server("--data", str(copy)) as up:
        assert up.cli("dbsize") == "10"


def test_reports_a_second_manifest(tmp_path):
    data = tmp_path / "data"
    for name, count in (("other.aof", 9), ("appendonly.aof", 1)):
        with start_server(data, *AOF, "--appendfilename", name) as server:
            fill(server, name, count)
    (data / "server.log").unlink()
    with run_local_server("--server", "embedded", "--data", str(data)) as up:
        assert "other.aof.manifest lists other data" in up.ready["note"]
    assert "other.aof.manifest lists" in sturdis("doctor", "--data", str(data)).stdout


def _is_rewritten(up: UpProcess) -> bool:
    info_lines = up.cli("info", "persistence").split()
    return {"aof_rewrite_in_progress:0", "aof_rewrites:1"} <= {*info_lines}


@pytest.mark.slow
def test_up_has_every_database_that_the_data_uses(tmp_path):
    """With fewer, the FLUSHDB that a server loads would empty another one."""
    data = tmp_path / "data"
    with start_server(data, *AOF, "--databases", "300") as server:
        fill(server, "key", 9)
        with RedisConnection(Address(LOOPBACK, server.port, db=299)) as conn:
            conn.call("SET", "its", "own")
            conn.call("FLUSHDB")
            conn.call("SET", "its", "last")
    (data / "server.log").unlink()
    for options in (("--server", "embedded"), (), ()):  # after a rewrite, too
        with run_local_server("--data", str(data), *options) as up:
            assert up.cli("dbsize") == "9"
            assert "db299:keys=1" in up.cli("info", "keyspace")
            up.cli("bgrewriteaof")
            wait_until(partial(_is_rewritten, up), "the rewrite")


@pytest.mark.slow
def test_converts_the_newer_of_two_files(tmp_path):
    with start_server(tmp_path / "data") as server:
        fill(server, "key", 7)
        server.call("SAVE")
    old = tmp_path / "data/appendonly.aof"
    old.write_bytes(start_corpus.SET)
    os.utime(old, (1_000_000_000, 1_000_000_000))
    result = sturdis("repair", str(tmp_path / "data"))
    assert error_code(result) == "data.single_file"
    run_advised_commands(
        extract_advice(result).replace(" && sturdis repair", " && sturdis repair --yes")
    )
    with start_server(tmp_path / "data", *AOF) as server:
        assert server.call("DBSIZE") == 7


@pytest.mark.slow
@pytest.mark.tier("proc")
def test_enabling_aof_keeps_an_unloaded_one(tmp_path):
    data = tmp_path / "data"
    with start_server(data, *AOF) as server:
        fill(server, "key", 30)
    with start_server(data) as server:  # somebody forgot `appendonly yes`
        assert server.call("DBSIZE") == 0
        checks = json.loads(sturdis("verify", url_of(server), "--json").stdout)["checks"]
        (advice,) = (item["do"] for item in checks if item["id"] == "persistence.appendonly")
        run_advised_commands(advice)
        stop_after_rewrite(server)
    kept = tmp_path / "kept"
    kept.mkdir()
    (data / "appendonlydir.copy").rename(kept / "appendonlydir")
    with start_server(kept, *AOF) as server:
        assert server.call("DBSIZE") == 30


def enable_aof(server: Server) -> dict[str, Any]:
    result = sturdis("doctor", url_of(server), "--append-only", "--yes", "--json")
    assert result.returncode == 0, result.stderr
    report: dict[str, Any] = json.loads(result.stdout)
    return report


def create_leftover_aof(data: Path) -> None:
    """Leave an append-only file with 30 keys where the next server is started without one."""
    with start_server(data, *AOF) as server:
        fill(server, "key", 30)


@pytest.mark.slow
@pytest.mark.parametrize("is_link", [False, True])
@pytest.mark.tier("proc")
def test_advice_backs_up_file_before_replacing_it(tmp_path, is_link):
    data = tmp_path / "data"
    create_leftover_aof(data)
    (data / "dump.rdb.bak").write_bytes(start_corpus.EMPTY_BASE)  # newer than all else
    if is_link:
        (data / "appendonlydir").rename(tmp_path / "fast")
        (data / "appendonlydir").symlink_to(tmp_path / "fast")
    with start_server(data) as server:
        checks = json.loads(sturdis("verify", url_of(server), "--json").stdout)["checks"]
        (seen,) = (check["seen"] for check in checks if check["id"] == "persistence.appendonly")
        assert f"did not load {data}/appendonlydir" in seen
        (kept,) = enable_aof(server)["kept"]
        assert not enable_aof(server)["changed"], "the same again"
    (tmp_path / "restored").mkdir()
    Path(kept).rename(tmp_path / "restored/appendonlydir")
    with start_server(tmp_path / "restored", *AOF) as server:
        assert server.call("DBSIZE") == 30


@pytest.mark.slow
@pytest.mark.tier("proc")
def test_unreadable_directory_is_not_reported_as_empty(tmp_path):
    data = tmp_path / "data"
    create_leftover_aof(data)
    with start_server(data) as server:
        data.chmod(0)
        try:
            result = run_unprivileged("doctor", url_of(server), "--append-only", "--yes")
            verify_result = run_unprivileged("verify", url_of(server), "--json")
        finally:
            data.chmod(0o700)
        assert error_code(result) == "data.not_readable"
        assert server.info("persistence")["aof_enabled"] == "0"
        checks = {
            check["id"]: check["verdict"] for check in json.loads(verify_result.stdout)["checks"]
        }
        assert checks["persistence.appendonly"] == "fail"


@pytest.mark.slow
def test_unreadable_snapshot_is_not_reported_as_loaded(tmp_path):
    data = tmp_path / "data"
    with start_server(data) as server:
        fill(server, "key", 30)
        server.call("SAVE")
    with start_server(data, *AOF) as server:
        data.chmod(0)
        try:
            verify_result = run_unprivileged("verify", url_of(server), "--json")
        finally:
            data.chmod(0o700)
        checks = {
            check["id"]: check["verdict"] for check in json.loads(verify_result.stdout)["checks"]
        }
        assert checks["persistence.loaded"] == "n/a"


@pytest.mark.slow
@pytest.mark.tier("proc")
def test_advised_snapshot_preserves_the_existing_one(tmp_path):
    with start_server(tmp_path / "other") as server:
        fill(server, "good", 20)
        server.call("SAVE")
    data = tmp_path / "data"
    with start_server(data, *AOF) as server:
        fill(server, "new", 3)
        shutil.copy(tmp_path / "other/dump.rdb", data)
        server.call("CONFIG", "SET", "slowlog-log-slower-than", 5000)
        checks = json.loads(sturdis("verify", url_of(server), "--json").stdout)["checks"]
        (advice,) = (check["do"] for check in checks if check["id"] == "settings.lasting")
        assert run_advised_commands(advice)
        wait_until(
            lambda: get_persistence_field(server, "rdb_saves") == "1", "the snapshot to begin"
        )
        wait_until(
            lambda: get_persistence_field(server, "rdb_bgsave_in_progress") == "0", "its end"
        )
    (data / "dump.rdb.copy").replace(data / "dump.rdb")
    with start_server(data) as server:
        assert server.call("DBSIZE") == 20


@pytest.mark.slow
def test_older_aof_is_used_only_if_chosen(tmp_path):
    data = tmp_path / "data"
    with start_server(data, *AOF) as server:
        fill(server, "old", 2)
    for path in (data / "appendonlydir").iterdir():
        os.utime(path, (1_000_000_000, 1_000_000_000))
    with start_server(data) as server:
        fill(server, "new", 5)
        server.call("SAVE")
    program = str(binaries.find_embedded())
    for command in (("doctor", "--data", str(data)), ("repair", str(data), "--server", program)):
        assert "dump.rdb is newer than appendonlydir" in sturdis(*command).stdout
    for choice, keys in (("To use the newer", "5"), ("To use the older", "2")):
        copied = tmp_path / f"of {keys}"
        shutil.copytree(data, copied, ignore=shutil.ignore_patterns("server.log"))
        result = sturdis("up", "--data", str(copied), *UP, "--", "true")
        assert result.returncode == 11
        assert error_code(result) == "data.newer_snapshot"
        (line,) = re.findall(rf"{choice} .*:\n(.*)", result.stderr)
        run_printed_command(line)
        with run_local_server("--data", str(copied), "--server", program) as up:
            assert up.cli("dbsize") == keys


def test_keeps_snapshot_of_a_server_that_started_empty(tmp_path):
    data = tmp_path / "data"
    with start_server(data) as server:
        fill(server, "old", 5)
        server.call("SAVE")
    assert "would start empty" in " ".join(sturdis("doctor", "--data", str(data)).stdout.split())
    wait_until(lambda: time.time() > (data / "dump.rdb").stat().st_mtime + 1, "the next second")
    with start_server(data, *AOF) as server:
        fill(server, "new", 2)
        report = json.loads(sturdis("doctor", "--data", str(data), "--json").stdout)
    (finding,) = report["findings"]
    keep, back = advised_commands(finding["do"])
    (data / "server.log").unlink()
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        assert "started without loading the data in dump.rdb" in up.ready["note"]
    for line in (keep, back):
        run_printed_command(line)
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        assert up.cli("dbsize") == "5"


@pytest.mark.slow
@pytest.mark.parametrize(
    "row",
    [pytest.param(row, id=str(row), marks=pytest.mark.tier(row.tier)) for row in matrix.ROWS],
)
def test_server_with_aof_and_snapshot_needs_no_choice(row, tmp_path):
    data = tmp_path / "data"
    with start_server(data, *AOF, "--save", "3600 1", server=row.server) as server:
        fill(server, "key", 9)
        for number in range(200):  # some expire between the two looks
            server.call("SET", f"lock{number}", "worker", "PX", 1 + 50 * number)
        stop_after_rewrite(server)
    for path in (data / "appendonlydir").iterdir():
        os.utime(path, (1_000_000_000, 1_000_000_000))
    (data / "server.log").unlink()
    with run_local_server("--data", str(data), "--server", row.server) as up:
        assert up.cli("exists", *(f"key{number}" for number in range(9))) == "9"
        assert "newer" not in up.ready["note"]


@pytest.mark.tier("mounts")
def test_server_in_a_container_is_found_and_reached_there(tmp_path):
    inside = ("unshare", "--map-root-user", "--net", "--", str(binaries.find_embedded()))
    with subprocess.Popen(
        [*inside, "--port", "6379", "--dir", str(tmp_path), "--save", ""], stdout=subprocess.DEVNULL
    ) as process:
        try:
            wait_until(lambda: (find_server(tmp_path)[0] or NOBODY).address != "", "its port")
            (tmp_path / "dump.rdb").write_bytes(start_corpus.EMPTY_BASE)
            result = sturdis("repair", str(tmp_path))
        finally:
            process.kill()
    enter = f"nsenter -t {process.pid} -n sturdis cli redis://127.0.0.1:6379 "
    assert f"&& {enter}config set appendonly yes" in result.stderr
