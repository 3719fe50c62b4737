import json
import os
import signal
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.sentinels import parse_fields
from sturdis.model.address import Address
from sturdis.model.replies import get_int_field, parse_subfields
from tests.support.running import sturdis
from tests.support.sentinels import Deployment, deployment
from tests.support.servers import wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture(scope="module")
def deployed(tmp_path_factory):
    with deployment(
        tmp_path_factory.mktemp("sentinel") / "data", "--server", "embedded"
    ) as running:
        yield running


def get_sentinel_findings(deployed: Deployment, verb: str, at: str) -> dict[str, dict[str, str]]:
    """Return what a verb finds about the sentinels, by check."""
    env = {**deployed.environ, "REDISCLI_AUTH": deployed.password}
    report = json.loads(sturdis(verb, "--json", at, env=env).stdout)
    entries = report["checks" if verb == "verify" else "findings"]
    return {finding["id"]: finding for finding in entries if finding["id"].startswith("sentinel.")}


def freeze_member(deployed: Deployment, at: Address) -> AbstractContextManager[None]:
    return freeze(get_int_field(deployed.info("server", deployed.with_password(at)), "process_id"))


@contextmanager
def freeze(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.mark.slow
def test_healthy_deployment_passes_at_any_member_address(deployed):
    sentinel = str(deployed.sentinels.addresses[1])
    for address in (deployed.up.url, sentinel):
        results = get_sentinel_findings(deployed, "verify", address)
        assert {finding["verdict"] for finding in results.values()} == {"pass"}
        assert len(results) == 4
        assert f"127.0.0.1:{deployed.master.port}" in results["sentinel.master"]["seen"]
    assert get_sentinel_findings(deployed, "doctor", sentinel) == {}


def is_flagged_down(deployed: Deployment, sentinel: Address, replica: Address) -> bool:
    with RedisConnection(deployed.with_password(sentinel)) as conn:
        entries = conn.call("SENTINEL", "REPLICAS", deployed.sentinels.master_name)
    flags = {int(entry["port"]): entry["flags"] for entry in map(parse_fields, entries)}
    return "s_down" in flags.get(replica.port, "")


# This precedes the tests that freeze a sentinel, which then flags nothing for 30s (TILT mode).
@pytest.mark.slow
def test_reports_replica_that_is_down(deployed):
    slave = parse_subfields(deployed.info("replication")["slave0"])
    replica = Address(slave["ip"], int(slave["port"]))
    sentinels = deployed.sentinels.addresses
    with freeze_member(deployed, replica):
        wait_until(
            lambda: all(is_flagged_down(deployed, sentinel, replica) for sentinel in sentinels),
            "sentinels miss the replica",
        )
        check = get_sentinel_findings(deployed, "verify", deployed.up.url)["sentinel.replicas"]
        finding = get_sentinel_findings(deployed, "doctor", deployed.up.url)["sentinel.replicas"]
    assert check["verdict"] == "warn"
    assert str(replica) in finding["seen"]


@pytest.mark.slow
def test_reports_disconnected_sentinel(deployed):
    lost = deployed.sentinels.addresses[0]
    with freeze_member(deployed, lost):
        for verb in ("verify", "doctor"):
            results = get_sentinel_findings(deployed, verb, deployed.up.url)
            assert "2 of 3" in results["sentinel.quorum"]["seen"]
            assert str(lost) in results["sentinel.quorum"]["seen"]


@pytest.mark.slow
def test_warns_if_the_quorum_needs_every_sentinel(deployed):
    def set_quorum(quorum):
        for sentinel in deployed.sentinels.addresses:
            command = ("SENTINEL", "SET", deployed.sentinels.master_name, "quorum", quorum)
            deployed.call(*command, at=deployed.with_password(sentinel))

    def check_quorum():
        return get_sentinel_findings(deployed, "verify", deployed.up.url)["sentinel.quorum"]

    wait_until(lambda: check_quorum()["verdict"] == "pass", "the sentinels see each other")
    set_quorum("3")
    try:
        check = check_quorum()
    finally:
        set_quorum("2")
    assert check["verdict"] == "warn"
    assert "a failover needs 3" in check["seen"]


@pytest.mark.slow
def test_isolated_sentinels_fail(deployed):
    first, second, last = deployed.sentinels.addresses
    ckquorum = ("SENTINEL", "CKQUORUM", deployed.sentinels.master_name)
    # The supervisor would replace the frozen sentinels before a slow machine finishes the checks.
    supervisor = deployed.up.process.pid
    with freeze(supervisor), freeze_member(deployed, first), freeze_member(deployed, second):
        wait_until(
            lambda: "NOQUORUM" in deployed.call(*ckquorum, at=deployed.with_password(last)),
            "the last sentinel misses the others",
        )
        address = str(last)
        assert (
            get_sentinel_findings(deployed, "verify", address)["sentinel.quorum"]["verdict"]
            == "fail"
        )
        assert (
            "0 of 3"
            in get_sentinel_findings(deployed, "doctor", address)["sentinel.quorum"]["seen"]
        )
