"""The latency statistics of our commands never make a server evict its first key."""

import json
import os
import random
import re

import pytest

from tests import matrix
from tests.support.running import extract_commands, sturdis
from tests.support.servers import LOOPBACK, leave_free, start_server
from tests.support.watching import build_waiting_queue

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]

READS = (
    "advise --seconds 1s",
    "doctor",
    "queues",
    "queues check",
    "queues export --output jobs.jsonl",
    "queues memory",
    "queues show mails",
    "verify",
    "watch --once",
)
WARNING = "latency statistics"
SERVERS = [matrix.BY_NAME[name] for name in ("valkey-9.1", "redis-7.0", "redis-8.8")]


def run(server, line, **variables):
    target = f"redis://{LOOPBACK}:{server.port}"
    return sturdis(*line.split(), "--target", target, env={**os.environ, **variables})


def fill(server, policy, free):
    server.call_all(build_waiting_queue("mails", 200))
    server.call("SET", "bull:mails:1:lock", "token", "EX", 600)
    server.call("CONFIG", "SET", "maxmemory-policy", policy)
    leave_free(server, free)


def count_evictions(server):
    return int(server.info("stats")["evicted_keys"])


@pytest.fixture
def server(home):
    with start_server(home / "data") as started:
        yield started


@pytest.mark.parametrize(
    "row", [pytest.param(row, id=str(row), marks=pytest.mark.tier(row.tier)) for row in SERVERS]
)
@pytest.mark.parametrize("lowest", [250_000, 650_000, 1_050_000])
def test_commands_do_not_trigger_eviction_on_nearly_full_server(row, lowest, home):
    rng = random.Random(f"{row} {lowest}")  # noqa: S311
    free = rng.randrange(lowest, lowest + 400_000)
    with start_server(home / "data", server=row.server) as server:
        fill(server, rng.choice(("allkeys-lru", "allkeys-random", "volatile-lru")), free)
        for line in rng.sample(READS, 4):
            result = run(server, f"{line} --json")
            assert not re.search('"code": "(usage|internal)', result.stdout), result.stdout
            assert count_evictions(server) == 0, (line, free)


def test_suggested_setting_lets_the_command_run(server):
    fill(server, "allkeys-lru", 400_000)
    error = json.loads(run(server, "archive run store --json").stdout)["error"]
    assert error["code"] == "target.nearly_full"

    assert "latency-tracking" not in error["do"]  # turning it off frees no memory
    setting, value = re.search(r"raise (maxmemory) to at least (\w+)", error["do"]).groups()
    url = f"redis://{LOOPBACK}:{server.port}"
    assert sturdis("cli", url, "config", "set", setting, value).returncode == 0

    assert run(server, "queues export --output jobs.jsonl").returncode == 0
    assert "mails" in run(server, "doctor").stdout
    assert count_evictions(server) == 0


@pytest.mark.parametrize("row", matrix.params(SERVERS))
@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random", "volatile-lfu"])
def test_verify_and_doctor_report_the_policy_of_a_server_that_is_too_full_to_read(
    row, policy, home
):
    rng = random.Random(f"{row} {policy}")  # noqa: S311
    free = 100_000 if policy == "allkeys-lru" else rng.randrange(100_000, 800_000)
    with start_server(home / "data", server=row.server) as server:
        fill(server, policy, free)
        commands_before = set(server.info("commandstats"))
        verify = run(server, f"verify --json {rng.choice(('', '--write', '--restart --yes'))}")
        doctor = run(server, "doctor --json")
        assert set(server.info("commandstats")) == commands_before
        assert count_evictions(server) == 0

    assert verify.returncode == 1
    checks = {check["id"]: check for check in json.loads(verify.stdout)["checks"]}
    assert checks["memory.policy"]["verdict"] == "fail"
    assert policy in checks["memory.policy"]["seen"]
    assert checks["bullmq.retention"]["verdict"] == "unknown"
    assert {check["verdict"] for check in checks.values()} <= {"fail", "warn", "unknown"}

    assert doctor.returncode == 1
    report = json.loads(doctor.stdout)
    assert {"memory.policy", "memory.used"} <= {finding["id"] for finding in report["findings"]}
    assert report["unseen"]


@pytest.mark.parametrize("line", ["verify", "doctor", "doctor --queue mails"])
def test_advises_freeing_memory_if_server_is_too_full_to_read(server, line):
    fill(server, "allkeys-lru", 100_000)
    screen = run(server, line).stdout
    assert not extract_commands(screen)
    assert "queue named" not in screen

    server.call("CONFIG", "SET", "maxmemory", re.search(r"maxmemory to at least (\w+)", screen)[1])
    commands = extract_commands(run(server, line).stdout)
    if line.startswith("doctor"):  # it refers to `verify` for the fix of a setting
        (verify,) = (command for command in commands if command.startswith("sturdis verify "))
        commands = extract_commands(sturdis(*verify.split()[1:]).stdout)
    assert "noeviction" in " ".join(commands)
    assert count_evictions(server) == 0


def test_allow_eviction_variable_overrides_refusal(server):
    fill(server, "allkeys-lru", 800_000)
    assert "nearly full" in run(server, "queues check", STURDIS_ALLOW_EVICTION="0").stderr
    accepted = run(server, "queues check", STURDIS_ALLOW_EVICTION="1")
    assert accepted.returncode == 0
    assert WARNING in accepted.stderr


def test_doctor_warns_and_continues_on_server_that_is_evicting(server):
    fill(server, "volatile-lru", -100_000)
    assert count_evictions(server) == 1
    server.call("CONFIG", "SET", "maxmemory", 0)
    fill(server, "allkeys-lru", 800_000)
    result = run(server, "doctor")
    assert WARNING in result.stderr
    assert "evict" in result.stdout


def test_doctor_warns_and_continues_on_full_noeviction_server(server):
    fill(server, "noeviction", 300_000)
    result = run(server, "doctor")
    assert "set latency-tracking to no" in result.stderr
    assert "mails" in result.stdout
    leave_free(server, 300_000)  # the server has the histograms now
    assert WARNING not in run(server, "doctor").stderr


@pytest.mark.parametrize("free", [100_000, 140_000, 280_000])
def test_doctor_evicts_nothing_without_latency_tracking(free, home):
    with start_server(home / "data", "--latency-tracking", "no") as server:
        fill(server, "allkeys-lru", free)
        result = run(server, "doctor --json")
        assert count_evictions(server) == 0
    assert ("only INFO was read" in result.stdout) == (free < 200_000)
