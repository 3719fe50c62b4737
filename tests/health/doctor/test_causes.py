"""Tests for diagnosing and fixing faults between real workers and their server."""

import json
import re
import subprocess
from collections.abc import Iterator

import pytest

from sturdis.health.doctor.diagnosis import Diagnosis
from tests import tiers
from tests.support import SUPPORT
from tests.support.examining import (
    SETTINGS,
    advised_commands,
    diagnose_target,
    get_finding,
    list_finding_ids,
    run_advised_commands,
)
from tests.support.servers import LOOPBACK, Server, start_server, wait_until
from tests.support.worker_connections import wait_for_disconnects, worker_connections

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]


class Application:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def do(
        self, step: str, server: Server | None = None, count: int = 0
    ) -> dict[str, dict[str, list[int]]]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{step} {server.port if server else 0} {count}\n")
        self._process.stdin.flush()
        return json.loads(self._process.stdout.readline())

    def await_all_jobs(self, queue: str) -> None:
        def has_all() -> bool:
            entry = self.do("ledger")[queue]
            return len(set(entry["done"])) == entry["added"]

        wait_until(has_all, f"the jobs of {queue}")


@pytest.fixture
def app() -> Iterator[Application]:
    command = [tiers.program("node"), str(SUPPORT / "causes.mjs")]
    with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as process:
        try:
            yield Application(process)
        finally:
            process.kill()


@pytest.fixture
def server(tmp_path) -> Iterator[Server]:
    with start_server(tmp_path / "data", *SETTINGS, "--repl-diskless-sync-delay", "0") as started:
        yield started


def get_worker_findings(server: Server) -> dict[str, Diagnosis]:
    return {
        finding.queue: finding
        for finding in diagnose_target(server).found
        if finding.id.startswith("workers.")
    }


@pytest.mark.slow
def test_detects_timeouts_shorter_than_the_blocking_read(app, server):
    def has_abandoned_read() -> bool:
        return any(int(client["qbuf"]) for client in worker_connections(server, "command"))

    app.do("timeouts", server)
    wait_for_disconnects(server, "socket", 2)
    wait_until(has_abandoned_read, "a command that is queued after a blocking read")
    findings = get_worker_findings(server)
    assert {queue: finding.id for queue, finding in findings.items()} == {
        "socket": "workers.timeout",
        "command": "workers.timeout",
    }
    assert "socketTimeout" in findings["socket"].do
    assert "commandTimeout" in findings["command"].do
    app.do("longer-timeouts", server)
    app.await_all_jobs("socket")
    app.await_all_jobs("command")
    server.call("CLIENT", "KILL", "TYPE", "normal")  # a read that was abandoned outlives its worker
    wait_until(lambda: worker_connections(server, "socket"), "the first worker")
    wait_until(lambda: worker_connections(server, "command"), "the second worker")
    assert get_worker_findings(server) == {}


@pytest.mark.slow
def test_detects_connections_dropped_by_a_proxy(app, server):
    app.do("behind-proxy", server)
    app.do("add", server)
    app.await_all_jobs("proxied")
    app.do("forget")
    app.do("add", server)
    wait_until(
        lambda: all(int(client["idle"]) > 12 for client in worker_connections(server, "proxied")),
        "silence",
    )
    finding = get_worker_findings(server)["proxied"]
    assert "connections have gone silent" in finding.what
    assert "the connection was dropped" in finding.do
    assert "socketTimeout" in finding.do
    assert finding.since is not None
    app.do("notice-drops")
    app.await_all_jobs("proxied")
    app.do("forget")
    app.do("add", server)
    app.await_all_jobs("proxied")


def fail_over(app: Application, old: Server, new: Server) -> None:
    def offset(server: Server) -> str:
        return server.info("replication")["master_repl_offset"]

    wait_until(lambda: new.info("replication")["master_link_status"] == "up", "the replica")
    wait_until(lambda: offset(old) == offset(new), "the replica's data")
    app.do("lead", new)
    new.call("REPLICAOF", "NO", "ONE")
    old.call("REPLICAOF", LOOPBACK, new.port)
    wait_until(lambda: old.info("replication")["master_link_status"] == "up", "the former master")
    app.do("add", new)


@pytest.mark.slow
def test_detects_worker_stuck_on_the_former_master(app, server, tmp_path):
    settings = (*SETTINGS, "--repl-diskless-sync-delay", "0")
    with start_server(tmp_path / "new", *settings) as new:
        new.call("REPLICAOF", LOOPBACK, server.port)
        app.do("behind-proxy", server)
        app.do("add", server)
        app.await_all_jobs("proxied")
        fail_over(app, server, new)
        wait_until(lambda: not new.call("EXISTS", "bull:proxied:stalled-check"), "the last mark")
        finding = get_worker_findings(new)["proxied"]
        assert "former master" in finding.why
        assert "reconnectOnError" in finding.do
        app.do("follow-failovers")
        app.await_all_jobs("proxied")
        fail_over(app, new, server)
        app.await_all_jobs("proxied")


@pytest.mark.slow
def test_advice_frees_ids_of_retained_jobs(app, server, tmp_path):
    app.do("same-ids", server)
    wait_until(lambda: server.call("ZCARD", "bull:ids:completed") == 30, "the first jobs")
    app.do("same-ids", server)
    (note,) = (
        note for note in diagnose_target(server).notes if "30 of 60 adds left no job" in note
    )
    run_advised_commands(note, tmp_path)
    app.do("freed-ids")
    app.await_all_jobs("ids")


@pytest.mark.slow
def test_schedulers_run_again_after_a_flush(app, server, tmp_path):
    def runs() -> int:
        return len(app.do("ledger").get("cron", {"done": []})["done"])

    app.do("schedule", server)
    wait_until(runs, "the first run")
    server.call("FLUSHDB")
    finding = get_finding(diagnose_target(server), "keys.flushed")
    before = runs()
    assert server.call("EXISTS", "bull:cron:repeat") == 0
    assert "Restart the application that adds your job schedulers" in finding.do
    app.do("schedule", server)
    run_advised_commands(finding.do, tmp_path)
    wait_until(lambda: runs() > before + 3, "further runs")
    assert list_finding_ids(diagnose_target(server)) == set()


@pytest.mark.slow
def test_freed_memory_does_not_fill_again(app, server, tmp_path):
    app.do("large", server)
    app.await_all_jobs("large")
    server.call("CONFIG", "SET", "maxmemory", int(server.info("memory")["used_memory"]) * 9 // 10)
    advice = get_finding(diagnose_target(server), "memory.used").do
    (kept,) = re.findall(r"removeOnComplete: \{count: (\d+)\}", advice)
    run_advised_commands(f"{advised_commands(advice)[0]} --yes", tmp_path)
    app.do("large", server, int(kept))
    app.await_all_jobs("large")
    assert app.do("ledger")["large"]["added"] == 400


@pytest.mark.slow
def test_bursts_and_worker_restarts_cause_no_findings(app, server):
    app.do("rolling", server)
    wait_until(lambda: server.call("ZCARD", "bull:bursty:completed"), "a job")
    assert [list_finding_ids(diagnose_target(server)) for _run in range(4)] == [set()] * 4
    app.do("stop-rolling")
    app.await_all_jobs("bursty")


BLOCK = """
local function now() local time = redis.call('TIME') return time[1] + time[2] / 1e6 end
local began = now()
while now() < began + 1.05 do end
"""


@pytest.mark.slow
def test_blocking_script_is_attributed_to_its_queue(server):
    server.call("HSET", "bull:mails:meta", "version", "bullmq:6.7.0")
    server.call("EVAL", BLOCK, 1, "bull:mails:completed", "a job's secret")
    finding = get_finding(diagnose_target(server), "load.costly")
    assert finding.queue == "mails"
    assert "clean()" in finding.why
    assert "secret" not in str(finding)
