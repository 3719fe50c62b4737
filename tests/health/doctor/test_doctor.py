"""Tests for `doctor` against real BullMQ on healthy and faulty servers."""

import asyncio
import contextlib
import json
import os
import re
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from sturdis.access.local.folder_scan import find_server
from sturdis.drill.events import JobProcessed
from sturdis.drill.load.plan import JobKind
from sturdis.drill.local.shim import Shim
from sturdis.health.doctor import run
from sturdis.health.doctor.observe import files as observe_files
from sturdis.health.doctor.rules.redis.data import DataFiles
from sturdis.model.address import Address
from sturdis.model.aof.legacy_formats import FolderServer
from tests import matrix
from tests.support import faults
from tests.support.examining import (
    SETTINGS,
    add,
    advised_commands,
    diagnose_target,
    get_finding,
    list_finding_ids,
)
from tests.support.faults import url_of
from tests.support.loads import NODE, PYTHON, QUEUES, drain, load, wait_for_events
from tests.support.running import error_code, run_local_server, sturdis
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with start_server(tmp_path / "data", *SETTINGS) as server:
        yield server


@pytest.mark.slow
def test_healthy_deployment_under_load_has_no_findings(tmp_path):
    with run_local_server("--ephemeral") as up:
        port = int(up.ready["port"])
        with load(Address(LOOPBACK, port), tmp_path, "python", rate=200):
            wait_for_events(tmp_path, JobProcessed, 50)
            report = diagnose_target(up.url)
            # On a busy machine the workers really fall behind.
            assert list_finding_ids(report) - {"queue.backlog"} == set(), report.found
            assert report.unseen == (), report.found
            data = Path(up.ready["data"])
            for _ in range(10):  # its end is mid-write at any moment
                files = observe_files.inspect_aof(data, is_live=True)
                assert isinstance(files, DataFiles)
                assert not files.problems


@pytest.mark.slow
def test_uses_the_password_without_printing_it(tmp_path):
    secret = tmp_path / "password"
    secret.write_text("not to be shown\n")
    secret.chmod(0o600)
    with run_local_server("--ephemeral", "--password-file", str(secret)) as up:
        outside = sturdis("doctor", up.url)
        assert outside.returncode == 14
        assert error_code(outside) == "access.denied"
        asyncio.run(add(up.url.replace("//", "//:not%20to%20be%20shown@"), 2))
        inside = sturdis("doctor", up.url, "--password-file", str(secret), "--json")
        assert inside.returncode == 1, inside
        assert inside.stderr == "", inside
        (finding,) = (x for x in json.loads(inside.stdout)["findings"] if x["id"] == "workers.none")
        assert f"sturdis cli {up.url} --password-file {secret} client list" in finding["do"]
        assert "not to be" not in inside.stdout


@pytest.mark.slow
@pytest.mark.parametrize("language", [PYTHON, NODE])
def test_reports_connected_workers_that_fetch_nothing(server, tmp_path, language):
    with load(server, tmp_path, language, rate=20) as workers:
        wait_for_events(tmp_path, JobProcessed, 3)
        workers.stop_adding()
        workers.wait_until_added(20)
        drain(Address(LOOPBACK, server.port))
        os.kill(workers.pid, signal.SIGSTOP)
        try:
            asyncio.run(add(url_of(server), 5, "one"))
            report = diagnose_target(server)
        finally:
            os.kill(workers.pid, signal.SIGCONT)
        assert list_finding_ids(report) == {"workers.idle"}
        stuck = get_finding(report, "workers.idle")
        assert "bull:one: 5 jobs are waiting, and the next in line was added" in stuck.seen
        assert re.search(r"\d+ worker connections?: ", stuck.seen)


@pytest.mark.slow
@pytest.mark.tier("node")
def test_full_memory_is_explained_and_advice_frees_it(server, tmp_path):
    with load(server, tmp_path, "python", rate=100, filling=30_000, mix=(JobKind.PLAIN,)) as busy:
        wait_for_events(tmp_path, JobProcessed, 150)
        busy.stop_adding()
        busy.wait_until_added(20)
        drain(Address(LOOPBACK, server.port))
    asyncio.run(add(url_of(server), 20, "one"))
    limit = int(server.info("memory")["used_memory"]) - (1 << 20)
    server.call("CONFIG", "SET", "maxmemory", limit)
    with repeat_in_background(lambda: asyncio.run(faults.add(server, 20))):
        report = diagnose_target(server)
    assert {"errors.rising", "memory.used"} <= list_finding_ids(report)
    full = get_finding(report, "memory.used")
    rising = get_finding(report, "errors.rising")
    assert "OOM errors in" in rising.seen
    held = re.search(r"completed jobs in bull:one \((\d+)\): ([\d.]+) MiB", full.seen)
    assert held is not None
    assert float(held[2]) * 2**20 > int(held[1]) * 30_000, "the jobs' data is measured"
    assert "waiting" not in full.do
    assert report.found[0].id == "memory.used"
    assert not any(re.search(r"(?i)\bstart (the|a) worker", finding.do) for finding in report.found)
    args = advised_commands(full.do)[0].split()[1:]
    unconfirmed = sturdis(*args)
    assert unconfirmed.returncode == 2
    assert "usage.not_agreed" in unconfirmed.stderr
    completed = count_completed_jobs(server)
    environ = {**os.environ, "REDIS_URL": "redis://127.0.0.1:1"}
    result = sturdis(*args, "--yes", env=environ)
    assert result.stdout.startswith("Deleted "), result
    assert count_completed_jobs(server) < completed
    assert server.call("LLEN", "bull:one:wait") == 20
    assert isinstance(server.call("SET", "there is", "room"), bytes)


def count_completed_jobs(server: Server) -> int:
    """Return how many there are; the queue that has most of them is cleaned first."""
    return sum(int(str(server.call("ZCARD", f"bull:{name}:completed"))) for name in QUEUES)


@pytest.mark.slow
def test_reports_expensive_connections(server):
    with contextlib.ExitStack() as stack:
        watching = stack.enter_context(socket.create_connection((LOOPBACK, server.port)))
        watching.sendall(b"MONITOR\r\n")
        waiting = stack.enter_context(socket.create_connection((LOOPBACK, server.port)))
        waiting.sendall(b"BZPOPMIN bull:mails:marker 0\r\n")
        wait_until(lambda: server.info("clients")["blocked_clients"] == "1", "it blocks")
        with repeat_in_background(
            lambda: socket.create_connection((LOOPBACK, server.port)).close()
        ):
            report = diagnose_target(server)
    assert list_finding_ids(report) == {"clients.slow", "clients.contract", "clients.churn"}


@contextlib.contextmanager
def repeat_in_background(act: Callable[[], object]) -> Iterator[None]:
    """Do something again and again, about 50 times a second, while the block lasts."""
    ended = threading.Event()

    def go_on() -> None:
        while not ended.wait(0.02):
            act()

    thread = threading.Thread(target=go_on)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@pytest.mark.slow
@pytest.mark.tier("compiler")
@pytest.mark.tier("redis-8.0")
def test_reports_currently_slow_disk(tmp_path):
    (row,) = (candidate for candidate in matrix.ROWS if str(candidate) == "redis-8.0")
    data = tmp_path / "data"
    data.mkdir()
    disk = Shim(tmp_path / "shim", data)
    preloaded = ("env", *(f"{name}={value}" for name, value in disk.environ().items()))
    with (
        contextlib.closing(disk),
        start_server(data, *SETTINGS, server=row.server, before=preloaded) as server,
    ):
        disk.set_fsync_delay(1.0, 1.0, seed=1)
        with repeat_in_background(lambda: server.call("INCR", "counter")):
            report = diagnose_target(server)
        assert "disk.slow" in {finding.id for finding in report.found}
        assert "an fsync was running in" in get_finding(report, "disk.slow").seen


@pytest.mark.tier("proc")
def test_any_server_that_runs_on_a_directory_is_detected(server, tmp_path):
    detected_server, _hidden = find_server(tmp_path / "data")
    assert detected_server == FolderServer(
        server.process.pid, url_of(server), has_file=True, keys=0
    )
    assert find_server(tmp_path) == (None, ())
    server.kill()
    assert find_server(tmp_path / "data") == (None, ())


@pytest.mark.slow
def test_flipped_byte_under_a_running_server_is_fixed_from_memory(tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data)) as up:
        for number in range(100):
            up.cli("set", f"key:{number}", "value")
        assert list_finding_ids(diagnose_target(up.url)) == set()
        path = next((data / "appendonlydir").glob("*.incr.aof"))
        damage(path)
        report = diagnose_target(up.url)
        assert list_finding_ids(report) == {"aof.damaged"}
        assert f"{path} is damaged after byte " in get_finding(report, "aof.damaged").seen
        assert advised_commands(get_finding(report, "aof.damaged").do)[0].startswith(
            "sturdis cli redis://"
        )
        up.cli("bgrewriteaof")
        wait_until(lambda: not path.exists(), "the rewrite")
        assert list_finding_ids(diagnose_target(up.url)) == set()
        assert up.cli("dbsize").strip() == "100"


def damage(path: Path) -> None:
    """Corrupt the first byte of a command in the middle of the file."""
    content = path.read_bytes()
    offset = content.index(b"*3\r\n", len(content) // 2)
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"!")


def test_checks_stopped_directory_for_startup_problems(tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data)) as up:
        for number in range(100):
            up.cli("set", f"key:{number}", "value")
    path = next((data / "appendonlydir").glob("*.incr.aof"))
    original = path.read_bytes()

    def get_finding_ids() -> set[str]:
        return list_finding_ids(run.doctor(data=data))

    assert get_finding_ids() == set()
    path.write_bytes(original[:-5])
    (data / "appendonlydir/temp-rewriteaof-1.aof").write_bytes(b"x" * 10)
    assert get_finding_ids() == {"aof.torn", "aof.stale"}
    path.write_bytes(original)
    damage(path)
    result = sturdis("doctor", "--data", str(data), "--json")
    first = json.loads(result.stdout)["findings"][0]
    assert result.returncode == 1
    assert first["id"] == "aof.damaged"
    assert first["severity"] == "critical"
    assert advised_commands(first["do"]) == [f"sturdis repair {data} --dry-run"]
    path.unlink()
    assert "aof.damaged" in get_finding_ids()


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (("--heal", "--data", "."), "--heal cannot be combined with --data"),
        (("--data", ".", "redis://127.0.0.1:1"), "both a data directory and a server"),
        (("--data", "/nonexistent"), "the directory /nonexistent does not exist"),
        (("--node-is-off", "n", "redis://127.0.0.1:1"), "requires --context"),
        (("redis://127.0.0.1:1", "--context", "c"), "both an address and --context"),
    ],
)
def test_rejects_conflicting_options(words, why):
    result = sturdis("doctor", *words)
    assert result.returncode == 2
    assert error_code(result) == "usage"
    assert why in result.stderr


def test_reports_unreadable_and_missing_targets(server):
    server.call("ACL", "SETUSER", "default", "-client|list", "-scan")
    report = diagnose_target(server)
    reasons = " ".join(gap.reason for gap in report.unseen)
    assert "CLIENT LIST is refused: NOPERM" in reasons
    assert "SCAN" in reasons
    assert sturdis("doctor", "redis://127.0.0.1:1").returncode == 13
    assert sturdis("doctor").returncode == 13
