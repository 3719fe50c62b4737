"""A node of a real Redis Cluster is reported at every check until it can be read again."""

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.health.watch.alerting.visibility import MIN_STABLE_CHECKS, REPLICA_LOST
from sturdis.model.address import Address
from tests.health.watch.watchers import make_watcher
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import make_idle_queue

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def kill(server, stack):
    """Make a node unreadable and return the repair, as do the functions below."""
    server.kill()
    command = server.process.args
    folder = Path(command[command.index("--dir") + 1])
    settings = command[command.index("--save") :]
    return lambda: stack.enter_context(start_server(folder, *settings, port=server.port))


def freeze(server, _stack):
    server.process.send_signal(signal.SIGSTOP)
    return lambda: server.process.send_signal(signal.SIGCONT)


def require_password(server, stack):
    conn = stack.enter_context(RedisConnection(Address(LOOPBACK, server.port)))
    conn.call("CONFIG", "SET", "requirepass", "new")
    return lambda: conn.call("CONFIG", "SET", "requirepass", "")


def deny_keys(server, _stack):
    server.call("ACL", "SETUSER", "default", "resetkeys")
    return lambda: server.call("ACL", "SETUSER", "default", "allkeys")


def check_until_repaired(watcher, repair, finding_id):
    """Assert one alert and one resolution, and return the finding of each check in between."""
    views = [watcher.run_check() for _check in range(3)]
    detected = [
        {item.id: item for item in view.findings if item not in view.unconfirmed}.get(finding_id)
        for view in views
    ]
    assert None not in detected
    repair()

    def is_resolved():
        views.append(watcher.run_check())
        return finding_id not in {finding.id for finding in watcher.view.findings}

    wait_until(is_resolved, "the resolution")
    sent = [item.kind for view in views for item in view.notices if item.finding.id == finding_id]
    assert sent == ["problem", "resolved"]
    return detected


@pytest.mark.parametrize(
    ("fault", "finding_id"),
    [
        (kill, "slots.reached"),
        (freeze, "slots.reached"),
        (require_password, "slots.reached"),
        (deny_keys, "unseen.queues"),
    ],
)
@pytest.mark.every_other
def test_reports_an_unreadable_master_at_every_check(tmp_path, stack, fault, finding_id):
    servers = stack.enter_context(running_cluster(tmp_path, binaries.find_embedded()))
    for server in servers:  # otherwise the other master stops serving too, after a few seconds
        server.call("CONFIG", "SET", "cluster-node-timeout", 600_000)
    owner = find_key_owner(servers, "{mails}")
    make_idle_queue(owner, "{mails}", 1)
    (seed,) = (server for server in servers if server is not owner)
    watcher = stack.enter_context(make_watcher(seed, tmp_path))
    watcher.run_check()
    for finding in check_until_repaired(watcher, fault(owner, stack), finding_id):
        assert f"{LOOPBACK}:{owner.port}" in finding.seen
    assert [*watcher.view.queues] == ["bull:{mails}"]


@pytest.mark.parametrize("was_master", [False, True])
@pytest.mark.every_other
def test_reports_a_lost_node_without_slots_at_every_check(tmp_path, stack, was_master):
    def wait_for_replica(server):
        wait_until(
            lambda: "state=online" in server.info("replication").get("slave0", ""), "a replica"
        )

    master, seed, replica = stack.enter_context(
        running_cluster(tmp_path, binaries.find_embedded(), replicas=1)
    )
    wait_for_replica(master)
    watcher = stack.enter_context(make_watcher(seed, tmp_path))
    for _check in range(MIN_STABLE_CHECKS):
        watcher.run_check()
    repair = kill(master if was_master else replica, stack)
    if was_master:
        replica.call("CLUSTER", "FAILOVER", "TAKEOVER")
        wait_until(lambda: find_key_owner([seed, master, replica], "b") is replica, "the failover")
    else:
        wait_until(lambda: master.info("replication")["connected_slaves"] == "0", "the disconnect")
    for finding in check_until_repaired(watcher, repair, REPLICA_LOST):
        assert "cluster nodes" in finding.do
