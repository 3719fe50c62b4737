"""Every provider of the table, against a stand-in. No provider's host is resolved or contacted."""

import json
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from sturdis.access.redis import fallbacks
from sturdis.access.redis.client import RedisConnection
from sturdis.cli.shared import cost
from sturdis.data.restore import live
from sturdis.errors import TargetError
from sturdis.health.doctor.run import doctor
from sturdis.health.verify import checks
from sturdis.health.verify.redis_target import RedisTarget
from sturdis.health.verify.run import verify
from sturdis.model import providers
from sturdis.model.address import Address, Tls
from sturdis.model.report import Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.model.steps import render_steps
from tests.documents import ROOT
from tests.support.providers import NO_QUOTA, fake_provider, rejecting_proxy
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, start_server

HOSTS = {
    "elasticache-serverless": "jobs-ab12cd.serverless.use1.cache.amazonaws.com",
    "elasticache": "master.jobs.ab12cd.use1.cache.amazonaws.com",
    "memorydb": "clustercfg.jobs.ab12cd.memorydb.us-east-1.amazonaws.com",
    "azure-cache": "jobs.redis.cache.windows.net",
    "azure-managed": "jobs.westeurope.redis.azure.net",
    "redis-cloud": "redis-12345.c1.us-east-1-2.ec2.redns.redis-cloud.com",
    "upstash": "Example-12345.upstash.io.",
    "render": "red-abcdefghij0123456789",
    "railway": "redis.railway.internal",
    "aiven": "jobs-project.a.aivencloud.com",
    "digitalocean": "jobs-do-user-1-0.b.db.ondigitalocean.com",
}

with_server = pytest.mark.tier("embedded")


@pytest.mark.pure
def test_provider_is_recognized_by_its_host_names():
    assert {key: providers.detect_by_host(host).key for key, host in HOSTS.items()} == {
        provider.key: provider.key for provider in providers.PROVIDERS if provider.hosts
    }
    for host in ("redis", "red-cache", "upstash.io.example.org", "notupstash.io", "10.0.0.3"):
        assert providers.detect_by_host(host) is None
    tunnel = Address(LOOPBACK, tls=Tls(server_name=HOSTS["memorydb"]))
    assert providers.detect_provider(tunnel).key == "memorydb"


@pytest.mark.pure
def test_provider_is_recognized_by_info_unless_more_is_known():
    here = Address(LOOPBACK)
    info = {"os": "Amazon ElastiCache"}
    assert providers.detect_provider(here, info).key == "elasticache"
    assert providers.detect_provider(here, {"upstash_version": "1.13.3"}).key == "upstash"
    assert providers.detect_provider(here, {"os": "Linux 6.1.0-amzn2023 x86_64"}) is None
    assert providers.detect_provider(Address(HOSTS["elasticache-serverless"]), info).bills_commands
    assert providers.detect_provider(replace(here, provider="heroku"), info).key == "heroku"


@pytest.mark.pure
def test_manual_has_a_row_for_each_provider():
    rows = re.findall(r"(?m)^\| (.+?) \(`([a-z-]+)`\) \|", (ROOT / "docs/managed.md").read_text())
    assert rows == [(provider.name, provider.key) for provider in providers.PROVIDERS]


def add_jobs(server, queue, completed, waiting=0):
    """Write a queue as BullMQ keeps it; its jobs were completed an hour ago."""
    key = f"bull:{queue}:"
    then = round(1000 * time.time()) - 3_600_000
    commands = [
        ("HSET", f"{key}meta", "version", "bullmq:6.7.0"),
        ("SET", f"{key}id", completed + waiting),
    ]
    for job in range(1, completed + waiting + 1):
        fields = ("name", "send", "data", json.dumps({"text": "x" * 500}), "opts", "{}")
        commands.append(("HSET", f"{key}{job}", *fields, "timestamp", then))
        if job <= completed:
            commands.append(("HSET", f"{key}{job}", "processedOn", then, "finishedOn", then))
            commands.append(("ZADD", f"{key}completed", then, job))
        else:
            commands.append(("LPUSH", f"{key}wait", job))
    server.call_all(commands)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    settings = ("--maxmemory", "100mb", "--appendonly", "yes")
    with start_server(tmp_path_factory.mktemp("providers"), *settings) as server:
        add_jobs(server, "mails", completed=5)
        yield server


def run_checks(proxy, key, *, writes=False):
    address = Address(LOOPBACK, proxy.server_address[1], provider=key)
    facts = RedisTarget(address, read_only=not writes, has_spec=False).observe()
    return {finding.check: finding for finding in checks.check(Spec(), facts).findings}


def make_provider_env(key):
    return os.environ | {providers.PROVIDER_ENV_VAR: key}


UNSEEN = {
    "elasticache-serverless": {"clients", "memory.policy", "memory.used", "keys.expiry"},
    **{
        key: {"persistence.appendfsync"}
        for key in (
            "azure-cache",
            "azure-managed",
            "redis-cloud",
            "heroku",
            "render",
            "memorystore-valkey",
        )
    },
}


@pytest.mark.slow
@with_server
@pytest.mark.parametrize("key", providers.PROVIDERS_BY_KEY)
def test_well_configured_server_fails_no_check(server, key):
    with fake_provider(key, server.port) as proxy:
        findings = run_checks(proxy, key, writes=True)
    assert not [finding for finding in findings.values() if finding.verdict is Verdict.FAIL]
    unknown = {check for check, finding in findings.items() if finding.verdict is Verdict.UNKNOWN}
    assert unknown == UNSEEN.get(key, set())
    for check in ("bullmq.features", "bullmq.job", "bullmq.retention", "bullmq.events"):
        assert findings[check].verdict is Verdict.PASS
    assert not [check for check in unknown if "cli info" in findings[check].do]
    assert not server.call("KEYS", "*sturdis*")


@with_server
def test_fields_that_upstash_never_reports_do_not_make_checks_unknown(server):
    with fake_provider("upstash", server.port) as proxy:
        report = verify(proxy.url)
    findings = {finding.check: finding for finding in report.findings}
    assert report.exit_status == 0
    assert not [finding for finding in report.findings if "cli info" in finding.do]
    for check in ("role", "replicas"):
        assert findings[check].verdict is Verdict.NOT_APPLICABLE
        assert findings[check].seen == "Upstash does not report role"
    assert findings["clients"].verdict is Verdict.PASS
    assert findings["clients"].seen.endswith("The provider does not report rejected connections")


@with_server
def test_fields_that_upstash_usually_omits_are_used_if_present(server):
    with fake_provider("upstash", server.port) as proxy:
        proxy.info |= {"rejected_connections": "3"}
        clients = run_checks(proxy, "upstash")["clients"]
    assert clients.verdict is Verdict.WARN
    assert clients.seen.endswith("3 connections were rejected")


@pytest.mark.slow
@with_server
def test_doctor_exits_0_when_unknown_checks_are_accepted(server):
    def run_doctor(key):
        with fake_provider(key, server.port) as proxy:
            # The other four runs on this server look like clients that reconnect.
            accepted = ("--ignore", "unseen.*", "--ignore", "clients.churn")
            result = sturdis("doctor", proxy.url, *accepted, env=make_provider_env(key))
        return result.returncode and result.stdout

    keys = ("elasticache-serverless", "elasticache", "memorystore", "upstash", "heroku")
    with ThreadPoolExecutor(len(keys)) as pool:
        assert [*pool.map(run_doctor, keys)] == [0] * len(keys)


@pytest.mark.slow
@with_server
@pytest.mark.parametrize(
    "key", [provider.key for provider in providers.PROVIDERS if not provider.is_container]
)
def test_advice_is_specific_to_provider(server, key):
    provider = providers.PROVIDERS_BY_KEY[key]
    with fake_provider(key, server.port) as proxy:
        proxy.info |= {"maxmemory_policy": "volatile-lru", "aof_enabled": "0"}
        proxy.info |= {"connected_slaves": "0", "maxclients": "1"}
        findings = run_checks(proxy, key)
    assert (
        f"\n{render_steps(provider.eviction_steps)}\n".lower()
        in f"\n{findings['memory.policy'].do}\n".lower()
    )
    assert findings["clients"].verdict is Verdict.FAIL
    durability = findings["persistence.appendonly"]
    if provider.persistence == "built in":
        assert durability.verdict is Verdict.NOT_APPLICABLE
    else:
        assert durability.verdict is Verdict.FAIL
        assert render_steps(provider.persistence_step).lower() in durability.do.lower().split("\n")
    advice = "\n".join(finding.do for finding in findings.values())
    for phrase in (
        "redis.conf",
        "appendonly yes",
        *(f"cli {command}" for command in provider.refuses),
    ):
        assert phrase not in advice


@with_server
def test_provider_container_keeps_settings_in_its_start_command(tmp_path):
    evicting = ("--maxmemory-policy", "volatile-lru")
    with start_server(tmp_path, *evicting) as own, fake_provider("railway", own.port) as proxy:
        do = run_checks(proxy, "railway")["memory.policy"].do
    assert "config set maxmemory-policy noeviction" in do
    assert "`--maxmemory-policy noeviction` in the start command of the Railway service" in do


@with_server
def test_elasticache_is_recognized_through_a_tunnel_and_keeps_its_version(server):
    with fake_provider("elasticache", server.port) as proxy:
        report = verify(proxy.url)
    version = next(finding for finding in report.findings if finding.check == "server.version")
    assert version.seen.startswith("ElastiCache reports redis 7.1.0")
    assert report.exit_status == 0


@with_server
@pytest.mark.parametrize("left", [("ping", "info", "hello"), ()], ids=["but INFO", "all"])
def test_used_up_quota_is_a_critical_finding(server, left):
    with rejecting_proxy(server.port) as proxy:
        proxy.answers_only = left
        url = proxy.url if left else proxy.url.replace("//", "//:secret@")  # AUTH is refused too
        (finding,) = doctor(url).found
        (check,) = verify(url).findings
        listed = sturdis("queues", url)
    assert finding.id == "quota"
    assert finding.severity == Severity.CRITICAL
    assert finding.seen == NO_QUOTA
    assert check.check == "quota"
    assert check.verdict == Verdict.FAIL
    assert error_code(listed) == "target.quota"


@with_server
@pytest.mark.parametrize(("stored", "verdict"), [("90", Verdict.WARN), ("100", Verdict.FAIL)])
def test_checks_storage_quota(server, stored, verdict):
    with fake_provider("upstash", server.port) as proxy:
        proxy.info |= {"total_data_size": stored, "max_data_size": "100"}
        assert run_checks(proxy, "upstash")["quota"].verdict is verdict


@pytest.mark.slow
@with_server
def test_command_count_stays_below_printed_estimate(tmp_path):
    with start_server(tmp_path / "data") as own, fake_provider("upstash", own.port) as proxy:
        add_jobs(own, "mails", completed=600, waiting=600)
        sent = {}
        for verb in ("verify", "doctor", "queues", "queues check", "queues export", "queues clean"):
            proxy.commands.clear()
            args = {"queues export": ("-o", "jobs"), "queues clean": ("--keep", "1m", "--yes")}
            result = sturdis(*verb.split(), proxy.url, *args.get(verb, ()), cwd=tmp_path)
            (estimate,) = re.findall(
                r"Upstash may bill .* about ([\d,]+) commands, plus", result.stderr
            )
            sent[verb] = len(proxy.commands)
            assert sent[verb] <= int(estimate.replace(",", "")) + cost.COSTS[verb].per_queue, verb
        add_jobs(own, "mails", completed=600)
        proxy.info = {}
        proxy.commands = []
        assert "may bill" not in sturdis("verify", proxy.url).stderr
        assert len(proxy.commands) > 2 * sent["verify"]


@pytest.mark.slow
@with_server
def test_commands_work_without_memory_client_or_keyless_scripts(tmp_path):
    with (
        start_server(tmp_path / "old") as old,
        start_server(tmp_path / "new") as new,
        rejecting_proxy(old.port, "memory", "client", "config", "replicaof") as proxy,
        rejecting_proxy(new.port, "memory", "client", "config", "replicaof") as other,
    ):
        proxy.wants_keys = other.wants_keys = True
        add_jobs(old, "mails", completed=5, waiting=3)
        for args in (
            "queues", "queues show mails", "queues memory", "queues check", "queues repair --yes",
            "queues find mails", "queues export -o jobs", "queues pause mails",
            "queues resume mails", "queues remove mails 8 --yes", "queues restore jobs --yes",
            "queues clean --keep 1m --yes", "connect", "advise --seconds 1",
        ):  # fmt: skip
            result = sturdis(*args.split(), "--target", proxy.url, cwd=tmp_path)
            assert result.returncode == 0, f"{args}\n{result.stdout}{result.stderr}"
        assert old.call("ZCARD", "bull:mails:completed") == 0
        moved = sturdis("migrate", "--from", proxy.url, "--to", other.url, "--copy", "--yes")
        assert moved.returncode == 0, moved.stdout + moved.stderr
        assert new.call("LLEN", "bull:mails:wait") == 3


@pytest.mark.slow
@with_server
def test_restore_counts_clients_without_client_list(tmp_path):
    with start_server(tmp_path) as own, rejecting_proxy(own.port, "client") as proxy:
        address = Address(LOOPBACK, proxy.server_address[1])
        with RedisConnection(address) as conn:
            live.require_unused(conn, address)
            with RedisConnection(address), pytest.raises(TargetError) as exc_info:
                live.require_unused(conn, address)
    assert exc_info.value.code == "target.in_use"


@with_server
def test_sizes_are_estimated_where_memory_usage_is_rejected(tmp_path):
    with start_server(tmp_path) as own, rejecting_proxy(own.port, "memory") as proxy:
        values = [f"{number:0500}" for number in range(200)]
        own.call("SET", "string", "".join(values))
        for value in values:
            own.call_all(
                [
                    ("HSET", "hash", value[-3:], value),
                    ("RPUSH", "list", value),
                    ("SADD", "set", value),
                    ("ZADD", "zset", 0, value),
                    ("XADD", "stream", "*", "event", value),
                ]
            )
        keys = ["string", "hash", "missing", "list", "set", "zset", "stream"]
        with RedisConnection(Address(LOOPBACK, proxy.server_address[1])) as conn:
            estimated = fallbacks.key_sizes(conn, keys)
        with RedisConnection(Address(LOOPBACK, own.port)) as conn:
            assert estimated == pytest.approx(fallbacks.key_sizes(conn, keys, 0), rel=0.35)
