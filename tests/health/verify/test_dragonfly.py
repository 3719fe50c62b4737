"""Tests for `verify` and `doctor` against a fake Dragonfly server."""

import json
import shutil

import pytest

from sturdis.access.connect.server import at_address
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.model import address
from tests.support import dragonfly
from tests.support.running import extract_commands, run_printed_command, sturdis
from tests.support.verdicts import get_non_passing

pytestmark = pytest.mark.tier("embedded")

BY_NATURE = {
    "configuration": "n/a",
    "memory.overcommit": "n/a",
    "memory.room": "n/a",
    "metrics": "n/a",
    "persistence.appendonly": "fail",
    "persistence.appendfsync": "n/a",
    "persistence.disk": "n/a",
    "persistence.fsync": "n/a",
    "persistence.lasting": "n/a",
    "persistence.loaded": "n/a",
    "persistence.rewrite": "n/a",
    "persistence.write": "n/a",
    "server.defects": "warn",
    "server.version": "warn",
    "settings.lasting": "n/a",
}
"""What is not passed on any Dragonfly that only this machine reaches."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "more"),
    [
        (dragonfly.PLAIN, {"bullmq.features": "fail", "bullmq.job": "fail"}),
        (dragonfly.EMULATED, {}),
        (dragonfly.UNDECLARED, {}),
    ],
)
@pytest.mark.tier("proc")
def test_startup_flags_decide_bullmq_compatibility(tmp_path, mode, more):
    with dragonfly.fake_dragonfly(tmp_path, mode) as url:
        status, verdicts = get_non_passing("--write", url)
    assert status == 1
    assert verdicts == BY_NATURE | more


@pytest.mark.slow
def test_reports_queues_that_need_a_hash_tag(tmp_path):
    with dragonfly.fake_dragonfly(tmp_path) as url:
        for name in ("mails", "{sms}"):
            sturdis("cli", "--target", url, "hset", f"bull:{name}:meta", "version", "bullmq:6.7.0")
        checked = json.loads(sturdis("verify", "--json", url).stdout)["checks"]
    (names,) = (finding for finding in checked if finding["id"] == "slots.names")
    assert names["verdict"] == "fail"
    assert names["seen"] == "no hash tag: bull:mails"


@pytest.mark.slow
def test_missing_aof_is_the_worst_finding(tmp_path):
    with dragonfly.fake_dragonfly(tmp_path) as url:
        report = json.loads(sturdis("doctor", "--json", url).stdout)
    (only,) = report["findings"]
    assert only["id"] == "persistence.appendonly"
    assert f"snapshot_cron setting is {dragonfly.CRON}" in only["seen"]
    advice = " ".join(finding["do"] for finding in report["findings"])
    assert "config set" not in advice
    assert "bgrewriteaof" not in advice


@pytest.mark.slow
def test_advises_a_snapshot_schedule_if_missing(tmp_path):
    with dragonfly.fake_dragonfly(tmp_path) as url, RedisConnection(address.parse(url)) as conn:
        conn.call("CONFIG", "SET", "snapshot_cron", "")
        conn.call("CONFIG", "SET", "dbfilename", "dump-{timestamp}")
        (only,) = json.loads(sturdis("doctor", "--json", url).stdout)["findings"]
        assert "or the disk will fill up" in only["do"]
        run_printed_command(extract_commands(only["do"])[0])
        assert conn.call("CONFIG", "GET", "snapshot_cron")[1] == b"* * * * *"


def test_advise_works_on_dragonfly(tmp_path):
    with dragonfly.fake_dragonfly(tmp_path) as url:
        report = json.loads(sturdis("advise", "--json", "--seconds", "1", url).stdout)
    unknown = {resource["name"] for resource in report["rooms"] if resource["times"] is None}
    assert unknown == {"disk", "restart"}


@pytest.mark.slow
def test_full_memory_and_a_failed_snapshot_are_found_without_a_write(tmp_path):
    with (
        dragonfly.with_backend(tmp_path / "data", dragonfly.UNDECLARED) as (url, backend),
        RedisConnection(address.parse(url)) as conn,
    ):
        shutil.rmtree(tmp_path / "data")
        conn.call_all([("SAVE",), ("CONFIG", "SET", "maxmemory", 100_000)])
        verdicts = get_non_passing(url)[1]
        findings = json.loads(sturdis("doctor", "--json", url).stdout)["findings"]
        assert backend.info("persistence")["rdb_changes_since_last_save"] == "0"
    assert verdicts["memory.used"] == "fail"
    assert verdicts["persistence.snapshots"] == "fail"
    seen = {finding["id"]: finding["seen"] for finding in findings}
    assert "memory.used" in seen
    assert "Not a directory" in seen["persistence.snapshots"]


def test_emulated_cluster_mode_is_one_server(tmp_path):
    with (
        dragonfly.fake_dragonfly(tmp_path) as url,
        RedisConnection(address.parse(f"{url}/2")) as conn,
    ):
        assert at_address(url).kind == "single"
        assert not Masters(conn).is_cluster
        assert b" db=2 " in conn.call("CLIENT", "LIST", "ID", conn.call("CLIENT", "ID"))
