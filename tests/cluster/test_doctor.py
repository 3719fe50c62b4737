"""`doctor --context` against real faults in a running server."""

import json
import re
import secrets
from collections.abc import Iterator

import pytest

from tests.cluster import deployments
from tests.cluster.applying import extract_commands, run_in_shell
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import POD, SECRET, RunningDeployment
from tests.cluster.diagnosed import (
    DoctorResult,
    doctor,
    get_volume_path,
    redis,
    scale,
    small_disk,
    wait_for_restarts,
)
from tests.cluster.machine.places import LIMITED
from tests.support.running import error_code
from tests.support.servers import wait_until

pytestmark = pytest.mark.xdist_group("doctor")

FILL = "for i = 1, ARGV[1] do redis.call('set', i, string.rep('x', ARGV[2])) end"

UNTIL_REFUSED = "until redis-cli append big $(printf %09999d 0) | grep -q MISCONF; do :; done"

IDLE = """
for _ in $(seq 22); do redis-cli blpop none 0 > /dev/null 2>&1 & done
while :; do
  clients=$(redis-cli client list 2>&1)
  case $clients in *'max number of clients'*) break ;; esac
  [ "$(printf '%s' "$clients" | grep -c cmd=blpop)" -lt 22 ] || break
done
"""
"""Holds connections, and ends when they are there, or one more is turned away."""


@pytest.fixture(scope="module")
def running(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningDeployment]:
    """Give one deployment without a password for all; who changes it puts it right again."""
    with deployments.temporary_deployment(
        cluster, tmp_path_factory.mktemp("running")
    ) as deployment:
        yield deployment


@pytest.fixture
def changed(running: RunningDeployment) -> Iterator[RunningDeployment]:
    """Give the same, to change: a new pod of it is there afterwards."""
    yield running
    running.delete_pods(POD)
    running.apply()
    running.cluster.wait_ready(running.namespace, POD)
    redis(running, "flushall")


def fill_keys(deployed: RunningDeployment, count: int, size: int) -> None:
    redis(deployed, "eval", FILL, "0", str(count), str(size))


def test_healthy_deployment_has_no_findings(running):
    report = doctor(running)
    assert report.ids == set(), report.output
    assert report.unseen == (), report.output
    output = " ".join(running.sturdis("doctor").stdout.split())
    assert output.startswith("No BullMQ queues found on this server")
    assert f"pod/{POD} in namespace {running.namespace} of " in output
    assert "no problems" in output or "persistence.fsync" in output


@pytest.mark.thorough
def test_manual_setting_is_reported_with_an_undo_command(changed, tmp_path):
    redis(changed, "config", "set", "maxmemory-policy", "allkeys-lru", "timeout", "600")
    redis(changed, "config", "set", "appendonly", "no")
    report = doctor(changed)
    assert report.ids == {"memory.policy", "configuration", "persistence.appendonly"}
    assert "maxmemory-policy allkeys-lru" in report.find("memory.policy")["seen"]
    assert "timeout is 600 (expected 0)" in report.find("configuration")["seen"]
    for name, what in (
        ("memory.policy", "maxmemory-policy noeviction"),
        ("persistence.appendonly", "yes"),
    ):
        assert report.find(name)["do"].endswith(what)
    # The suggested command fixes it.
    for finding in report.findings:
        if finding["id"] != "persistence.fsync":
            for command in extract_commands(finding["do"]):
                result = run_in_shell(command, tmp_path)
                assert result.returncode == 0, finding["do"] + result.stderr
                # On a busy disk, the end of a rewrite can block the server for seconds.
                wait_until(
                    lambda: "aof_rewrite_in_progress:0" in redis(changed, "info", "persistence"),
                    "the rewrite ends",
                )
    changed.kubectl("exec", POD, "-c", "redis", "--", "rm", "-r", "/data/appendonlydir.copy")
    assert doctor(changed).ids == set()


def test_counts_evictions_after_the_policy_is_fixed(changed):
    redis(changed, "config", "set", "maxmemory-policy", "allkeys-lru", "maxmemory", "5mb")
    fill_keys(changed, 200, 100_000)
    redis(changed, "config", "set", "maxmemory-policy", "noeviction", "maxmemory", "80530636")
    finding = doctor(changed).find("keys.evicted")
    assert finding["severity"] == "serious"
    assert finding["wrong_now"] is False
    assert re.search(r"evicted_keys is [1-9]", finding["seen"])


@pytest.mark.thorough
def test_reports_full_memory_before_an_oom_kill(changed):
    for number in range(15):  # a script's writes are held once more until they are on the disk
        redis(
            changed, "eval", FILL.replace("set', i", f"set', '{number}:' .. i"), "0", "50", "100000"
        )
    finding = doctor(changed).find("memory.used")
    assert finding["severity"] == "critical"
    assert "%" in finding["seen"]


@pytest.mark.parametrize(("limit", "expected"), [(25, "of 25 connections"), (20, "max number of")])
@pytest.mark.thorough
def test_reports_maxclients_even_when_locked_out(changed, limit, expected):
    redis(changed, "config", "set", "maxclients", str(limit))
    changed.kubectl("exec", POD, "-c", "redis", "--", "sh", "-c", IDLE)
    report = doctor(changed)
    assert report.status == 1
    assert expected in report.find("clients")["seen"]
    assert report.find("clients")["severity"] == "critical"


@pytest.mark.thorough
def test_broken_routing_is_more_severe_than_manual_edit(changed):
    patch = '{"spec": {"selector": {"app.kubernetes.io/name": "other"}}}'
    changed.kubectl("patch", "service/redis", "--type=merge", "-p", patch)
    report = doctor(changed)
    assert report.ids == {"cluster.service", "cluster.drift"}
    assert report.findings[0]["severity"] == "critical", "the worst first"


@pytest.mark.thorough
def test_reports_changed_password_without_showing_it(cluster, tmp_path):
    with deployments.temporary_deployment(cluster, tmp_path, password=True) as deployment:
        assert doctor(deployment).ids == set()
        word = secrets.token_hex(12)
        change = {"stringData": {"sturdis-password": word, "password": word}}
        file = tmp_path / "change.json"
        file.write_text(json.dumps(change))
        deployment.kubectl("patch", "secret", SECRET, "--type=merge", "--patch-file", str(file))
        report = doctor(deployment)
        finding = report.find("password.changed")
        assert "password, sturdis-password" in finding["seen"]
        assert "exporter-password" not in finding["seen"]
        assert not [
            password for password in (*deployment.passwords, word) if password in report.output
        ]
        assert "sturdis apply" in finding["do"]
        assert deployment.sturdis("apply", "--yes").returncode == 0
        assert doctor(deployment).ids == set()
        deployment.delete_pods(POD)
        cluster.wait_ready(deployment.namespace, POD)
        assert doctor(deployment).ids == set()


@pytest.mark.usefixtures("machine")
@pytest.mark.thorough
def test_reports_filling_and_full_volumes(cluster, tmp_path):
    with deployments.temporary_deployment(cluster, tmp_path) as deployment:
        scale(deployment, 0)
        assert doctor(deployment).ids == {"set.scaled_down"}
        with small_disk(get_volume_path(deployment), "40m"):
            scale(deployment, 1)
            fill_keys(deployment, 340, 100_000)
            assert doctor(deployment).find("volume.filling")["severity"] == "serious"
            deployment.kubectl("exec", POD, "-c", "redis", "--", "sh", "-c", UNTIL_REFUSED)
            full = doctor(deployment)
            assert {"volume.filling", "persistence.write"} <= full.ids
            assert full.find("volume.filling")["severity"] == "critical"
            scale(deployment, 0)


@pytest.mark.thorough
def test_reports_oom_kill_after_recovery(cluster, tmp_path):
    with deployments.temporary_deployment(cluster, tmp_path) as deployment:
        redis(deployment, "config", "set", "maxmemory", "0", "appendonly", "no")
        args = ("redis-cli", "eval", FILL, "0", "2000", "100000")
        killed = deployment.cluster.try_kubectl(
            "exec", "-n", deployment.namespace, POD, "-c", "redis", "--", *args
        )
        assert killed.returncode != 0
        wait_for_restarts(deployment, 1)
        cluster.wait_ready(deployment.namespace, POD)
        finding = doctor(deployment).find("memory.killed")
        assert finding["severity"] == "serious"
        assert "memory limit is 128Mi" in finding["seen"]
        assert "maxmemory is 76.8 MiB" in finding["seen"]


@pytest.mark.usefixtures("machine")
def test_user_with_only_pod_access_sees_what_was_skipped(running):
    deployments.grant(running.cluster, running.namespace, LIMITED, {"pods": ["get"]})
    report = doctor(running, context=LIMITED)
    assert report.ids == set()
    assert report.status == 3
    assert_unseen(report, "statefulset/redis", "list event", "pods/exec", "list node")


def assert_unseen(found: DoctorResult, *phrases: str) -> None:
    output = "\n".join(found.unseen)
    assert not [phrase for phrase in phrases if phrase not in output], output


def test_missing_deployment_is_an_error_with_advice(running):
    absent = running.sturdis("doctor", "-n", "no-such-namespace")
    assert absent.returncode == 18
    assert error_code(absent) == "cluster.no_pod"
