"""Tests that each server error gets one finding whose advice restores job processing."""

import asyncio
import contextlib
import json
import re
import shutil
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
from bullmq import Worker

from sturdis.access.local import folder_scan, ports
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import AccessError, SturdisError
from sturdis.health.doctor import problems, run
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.model.address import Address
from sturdis.model.replies import as_text
from sturdis.model.report import Severity
from tests.support.examining import SETTINGS, add, diagnose_target, get_finding, list_finding_ids
from tests.support.faults import url_of
from tests.support.running import extract_commands, run_printed_command, sturdis
from tests.support.servers import (
    LOOPBACK,
    WAIT_TIMEOUT_SECONDS,
    Server,
    link_unlisted_binary,
    start_server,
    wait_until,
)

pytestmark = pytest.mark.tier("embedded")

JOBS = 20

OF_THE_SETUP = {"workers.none", "clients.churn"}
"""No worker runs until the jobs are counted, and the failing clients here keep reconnecting."""


@pytest.fixture
def server(tmp_path) -> Iterator[Server]:
    binary = link_unlisted_binary(tmp_path)  # these tests count denied commands
    settings = (*SETTINGS, "--lua-time-limit", "50")
    with start_server(tmp_path / "data", *settings, server=binary) as started:
        assert started.process.pid not in folder_scan.iter_server_pids()
        asyncio.run(add(url_of(started), JOBS))
        yield started


def get_only_critical(found: Diagnoses) -> Diagnosis:
    (finding,) = (
        finding
        for finding in found.found
        if finding.severity is Severity.CRITICAL and finding.id not in OF_THE_SETUP
    )
    return finding


def type_command(advice: str, words: str) -> str:
    """Type the command of the advice that has these words."""
    (command,) = (candidate for candidate in extract_commands(advice) if words in candidate)
    return run_printed_command(command)


def assert_jobs_flow(url: str) -> None:
    """One more job is accepted, and it and all earlier ones run exactly once."""

    async def work() -> list[int]:
        processed_ids: list[int] = []
        done = asyncio.Event()

        async def process(job, _token):
            processed_ids.append(int(job.id))
            if int(job.id) > JOBS:
                done.set()

        await add(url, 1)
        worker = Worker("mails", process, {"connection": url})
        await asyncio.wait_for(done.wait(), WAIT_TIMEOUT_SECONDS)
        await worker.close(force=True)
        return processed_ids

    assert asyncio.run(work())[:-1] == [*range(1, JOBS + 1)]


@contextlib.contextmanager
def repeat_in_background(action: Callable[[], object]) -> Iterator[None]:
    """Act as a client that keeps trying; it has tried three times when the block begins."""
    ended = threading.Event()

    def attempt() -> None:
        with contextlib.suppress(SturdisError):
            action()

    def keep_trying() -> None:
        while not ended.wait(0.1):
            attempt()

    for _ in range(3):
        attempt()
    thread = threading.Thread(target=keep_trying)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@contextlib.contextmanager
def run_endless_script(server: Server, script: str) -> Iterator[None]:
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        conn.send(("EVAL", f"{script} while true do end", 0))
        wait_until(lambda: as_text(server.call("PING")).startswith("BUSY"), "BUSY")
        yield


@pytest.mark.slow
def test_advice_kills_read_only_script(server):
    with run_endless_script(server, ""):
        report = diagnose_target(server)
        output = sturdis("verify", url_of(server), "--write").stdout
        assert len(report.found) == 1
        assert report.unseen == ()
        assert re.findall(r"(?m)^\w+\[(.*)\]", output) == ["ping"]
        type_command(get_only_critical(report).do, "script kill")
    wait_until(lambda: server.call("PING") == b"PONG", "PONG")
    assert_jobs_flow(url_of(server))


@pytest.mark.slow
def test_stopping_a_writing_script_loses_only_its_writes(server, tmp_path):
    with run_endless_script(server, "redis.call('del', 'bull:mails:wait')"):
        advice = get_only_critical(diagnose_target(server)).do
        with pytest.raises(subprocess.CalledProcessError) as exc_info:
            type_command(advice, "script kill")
        assert "UNKILLABLE" in exc_info.value.stdout
        assert "Without an append-only file, it also loses ALL JOBS" in advice
        type_command(advice, "shutdown nosave")
        server.process.wait()
    with start_server(tmp_path / "data", *SETTINGS) as restarted:
        assert_jobs_flow(url_of(restarted))


def fail_snapshot(server: Server) -> None:
    server.call("CONFIG", "SET", "save", "3600 1")
    server.call("BGSAVE")
    wait_until(lambda: as_text(server.call("PING")).startswith("MISCONF"), "MISCONF")


@pytest.mark.slow
@pytest.mark.parametrize("cure", [" bgsave", "stop-writes-on-bgsave-error"])
def test_advice_fixes_a_failed_snapshot(server, tmp_path, cure):
    in_the_way = tmp_path / "data/dump.rdb"
    in_the_way.mkdir()
    fail_snapshot(server)
    with repeat_in_background(lambda: server.call("SET", "a", "b")):
        finding = get_only_critical(diagnose_target(server))
    assert finding.what == "writes are refused: the last snapshot failed"
    assert str(tmp_path / "data") in finding.seen
    assert "MISCONF errors in" in finding.seen
    if cure == " bgsave":
        in_the_way.rmdir()
    type_command(finding.do, cure)
    wait_until(lambda: server.call("PING") == b"PONG", "PONG")
    assert_jobs_flow(url_of(server))


@pytest.mark.slow
def test_jobs_are_moved_off_a_server_whose_directory_was_deleted(tmp_path):
    with (
        start_server(tmp_path / "old", "--maxmemory", "200mb") as old,
        start_server(tmp_path / "new", *SETTINGS) as new,
    ):
        asyncio.run(add(url_of(old), JOBS))
        shutil.rmtree(tmp_path / "old")
        fail_snapshot(old)
        result = diagnose_target(old)
        critical = [finding for finding in result.found if finding.severity is Severity.CRITICAL]
        (problem,) = problems.group_by_cause(
            [finding for finding in critical if finding.id not in OF_THE_SETUP]
        )
        deleted, ping_finding = problem.findings
        assert deleted.id == "persistence.folder"
        assert ping_finding.id == "ping"
        assert "no longer exists" in ping_finding.seen
        type_command(ping_finding.do, "stop-writes")
        type_command(ping_finding.do.replace("ADDRESS", f"{url_of(new)} --yes"), "migrate")
        assert_jobs_flow(url_of(new))


@pytest.mark.slow
@pytest.mark.parametrize("serves_stale_data", ["yes", "no"], ids=["READONLY", "MASTERDOWN"])
def test_orphaned_replica_is_promoted_unless_a_sentinel_monitors_it(server, serves_stale_data):
    server.call("CONFIG", "SET", "replica-serve-stale-data", serves_stale_data)
    with RedisConnection(Address(LOOPBACK, server.port)) as like_a_sentinel:
        like_a_sentinel.call("SUBSCRIBE", "__sentinel__:hello")
        server.call("REPLICAOF", LOOPBACK, ports.free_port())
        assert "replicaof" not in sturdis("verify", url_of(server)).stdout.lower()
    with repeat_in_background(lambda: server.call("SET", "a", "b")):
        finding = get_only_critical(diagnose_target(server))
    assert finding.id == "role"
    assert "two masters" in finding.do
    type_command(finding.do, "replicaof no one")
    assert_jobs_flow(url_of(server))


@pytest.mark.slow
def test_advice_fixes_min_replicas_on_a_lone_server(server):
    server.call("CONFIG", "SET", "min-replicas-to-write", 1)
    with repeat_in_background(lambda: server.call("SET", "a", "b")):
        finding = get_only_critical(diagnose_target(server))
    type_command(finding.do, "config set")
    assert_jobs_flow(url_of(server))


def test_cluster_without_slots_gets_no_advice_to_start_masters(tmp_path):
    bus = ("--cluster-port", str(ports.free_port()))
    with start_server(tmp_path, *SETTINGS, "--cluster-enabled", "yes", *bus) as node:
        assert "--cluster fix" in get_finding(diagnose_target(node), "slots.served").do


def test_maxclients_is_a_critical_finding(server):
    with RedisConnection(Address(LOOPBACK, server.port)) as application:
        application.call("CONFIG", "SET", "maxclients", 1)
        result = sturdis("doctor", url_of(server), "--json")
        assert "its connection limit (maxclients)" in sturdis("verify", url_of(server)).stderr
        application.call("CONFIG", "SET", "maxclients", 100)
    (finding,) = json.loads(result.stdout)["findings"]
    assert result.returncode == 1
    assert finding["id"] == "clients"
    assert finding["severity"] == "critical"
    assert_jobs_flow(url_of(server))


@pytest.mark.slow
def test_advice_unpauses_writes(server):
    server.call("CLIENT", "PAUSE", 3_600_000, "WRITE")
    finding = get_only_critical(diagnose_target(server))
    output = sturdis("verify", url_of(server), "--write").stdout
    assert re.findall(r"(?m)^(?:fail|unknown)\[(.*)\]", output) == ["roundtrip"]
    assert finding.id == "writes.paused"
    type_command(finding.do, "client unpause")
    assert_jobs_flow(url_of(server))


@pytest.mark.slow
def test_reports_client_without_password_but_not_a_health_check(server):
    server.call("CONFIG", "SET", "requirepass", "right")
    url = f"redis://:right@{LOOPBACK}:{server.port}"
    with repeat_in_background(lambda: ports.ping_port(LOOPBACK, server.port)):
        assert list_finding_ids(diagnose_target(url)) - OF_THE_SETUP == set()
    for _ in range(3):
        with socket.create_connection((LOOPBACK, server.port)) as client:
            client.sendall(b"INFO\r\n")  # the ready check of ioredis
            assert client.recv(100).startswith(b"-NOAUTH")
    assert "NOAUTH errors" in get_finding(diagnose_target(url), "clients.denied").seen
    assert_jobs_flow(url)


@pytest.mark.slow
def test_probes_by_sturdis_are_not_reported_as_a_client_without_password(server):
    assert ports.count_keys(server.port) == server.call("DBSIZE")
    server.call("CONFIG", "SET", "requirepass", "right")
    assert [ports.count_keys(server.port) for _probe in range(3)] == [None] * 3
    report = diagnose_target(f"redis://:right@{LOOPBACK}:{server.port}")
    assert list_finding_ids(report) - OF_THE_SETUP == set()


@pytest.mark.slow
def test_reports_wrong_password_without_showing_it(server):
    swapped = replace(Address(LOOPBACK, server.port), username="s3cret", password="app")
    for _ in range(3):
        with pytest.raises(AccessError):
            RedisConnection(swapped)
    report = diagnose_target(server)
    assert "WRONGPASS: 3 failed logins" in get_finding(report, "clients.denied").seen
    assert "s3cret" not in repr(report)


@pytest.mark.slow
@pytest.mark.parametrize("rules", [("~*", "-evalsha"), ("~other:*",), ("~*", "-xadd")])
def test_advice_grants_missing_permission(server, rules):
    server.call("ACL", "SETUSER", "app", "on", ">word", "+@all", *rules)
    url = f"redis://app:word@{LOOPBACK}:{server.port}"
    with pytest.raises(Exception, match=r"(?i)permission|ACL"):
        asyncio.run(add(url, 1))
    type_command(get_finding(diagnose_target(server), "clients.denied").do, "acl setuser app")
    asyncio.run(add(url, 1))
    assert server.call("LLEN", "bull:mails:wait") >= JOBS + 1


@pytest.mark.slow
def test_noscript_counts_only_where_the_script_is_not_sent_again(server):
    def call_missing() -> None:
        server.call("EVALSHA", "f" * 40, 0)

    with repeat_in_background(call_missing):
        assert "NOSCRIPT" in get_only_critical(diagnose_target(server)).seen
    with repeat_in_background(lambda: (call_missing(), server.call("EVAL", "return 1", 0))):
        assert list_finding_ids(diagnose_target(server)) - OF_THE_SETUP == set()


@pytest.mark.slow
@pytest.mark.tier("mounts")
def test_advice_works_in_a_container(tmp_path):
    own_processes = ("unshare", "--map-root-user", "--pid", "--kill-child")
    if subprocess.run([*own_processes, "true"], check=False).returncode:
        pytest.skip("no PID namespace can be made")
    folder = tmp_path / "data"
    with start_server(folder, "--appendonly", "yes") as earlier:
        earlier.call("SET", "from", "another time")
    with start_server(folder, before=own_processes) as server:
        asyncio.run(add(url_of(server), JOBS))
        advice = get_finding(run.doctor(url_of(server)), "persistence.appendonly").do
        run_printed_command(extract_commands(advice)[0])
        type_command(advice, "bgsave")
        type_command(advice, "config set")

        def is_complete() -> bool:
            info = server.info("persistence")
            return info["aof_rewrite_in_progress"] == info["aof_rewrite_scheduled"] == "0"

        wait_until(is_complete, "the first rewrite")
        assert "`--appendonly yes`" in sturdis("verify", url_of(server)).stdout
    with start_server(folder, "--appendonly", "yes") as restarted:
        assert_jobs_flow(url_of(restarted))
    with start_server(
        folder, "--appendonly", "yes", "--appenddirname", "appendonlydir.copy"
    ) as old:
        assert old.call("GET", "from") == b"another time"
