"""From a name to the right server: logins, sentinels and the nodes of a Cluster."""

import os
import threading
from dataclasses import replace

import pytest

from sturdis.access.connect import failover
from sturdis.access.connect.server import at_address
from sturdis.access.local import binaries, ports
from sturdis.access.redis import sentinels
from sturdis.errors import AccessError, TargetError
from sturdis.model import slots
from sturdis.model.replies import ErrorReply, as_text
from sturdis.model.target import TargetRequest
from tests.support.clusters import running_cluster
from tests.support.running import error_code, sturdis
from tests.support.sentinels import sentinel
from tests.support.servers import LOOPBACK, TriggeringProxy, start_server, wait_until
from tests.targets import TargetEnv

pytestmark = pytest.mark.tier("embedded")

SECRET = "s3cr3t"


def url(server, login="", db=""):
    return f"redis://{login}{LOOPBACK}:{server.port}{db}"


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "server") as started:
        yield started


@pytest.fixture
def other(tmp_path):
    with start_server(tmp_path / "other") as started:
        yield started


def test_userinfo_without_colon_is_the_default_password(server):
    server.call("ACL", "SETUSER", "app", "on", ">its", "~*", "+@all")
    server.call("ACL", "SETUSER", "open", "on", "nopass", "~*", "+@all")
    server.call("CONFIG", "SET", "requirepass", SECRET)
    connected = at_address(url(server, f"{SECRET}@"))
    assert connected.address.username is None
    assert connected.address.password == SECRET
    assert connected.commands.redis() == f"sturdis cli {url(server)} --password-file -"
    connected = at_address(TargetRequest(url(server, "app@"), "its"))
    assert connected.name == connected.commands.address == url(server, "app@")
    assert at_address(url(server, "open@")).address.username == "open"
    with pytest.raises(AccessError) as exc_info:
        at_address(url(server, "mistyped@"))
    assert "mistyped" not in str(vars(exc_info.value))


def test_hints_at_trailing_space_in_a_rejected_password(server):
    server.call("CONFIG", "SET", "requirepass", SECRET)
    with pytest.raises(AccessError) as exc_info:
        at_address(TargetRequest(url(server), f"{SECRET} "))
    assert "ends with whitespace" in exc_info.value.why


@pytest.mark.parametrize("denied", [(), ("-info",)])
def test_replica_is_detected_and_refused_for_changes(server, other, denied):
    other.call("REPLICAOF", LOOPBACK, server.port)
    other.call("ACL", "SETUSER", "default", *denied)
    assert at_address(url(server)).kind == "single"
    assert at_address(url(other)).kind == "replica"
    assert error_code(sturdis("queues", "pause", url(other), "mails")) == "target.replica"


def test_accepts_redis_cli_options_and_reports_failed_checks(server, other):
    env = os.environ | {"STURDIS_TARGET": url(other)}
    ported = ("cli", "-h", LOOPBACK, "-p", str(server.port))
    assert sturdis(*ported, "-n", "2", "set", "k", "v", env=env).stdout == "OK\n"
    assert sturdis("cli", "-u", url(server, db="/2"), "get", "k", env=env).stdout == "v\n"
    assert other.info("keyspace") == {}
    server.kill()
    assert error_code(sturdis(*ported, "ping", env=env)) == "target.unreachable"
    for args in (("-h", "", "ping"), ("-h", "-p", "1", "ping"), ("-a", SECRET, "ping")):
        result = sturdis("cli", *args, env=env)
        assert result.returncode == 2
        assert SECRET not in result.stderr
    assert sturdis("cli", "-h").stdout.startswith("Usage:")


@pytest.mark.parametrize("protected", ["master", "sentinel", "both"])
def test_sentinel_discovery_keeps_login_and_database(server, tmp_path, protected):
    lines = [] if protected == "master" else [f"requirepass {SECRET}"]
    if protected != "sentinel":
        server.call("CONFIG", "SET", "requirepass", SECRET)
        lines.append(f"sentinel auth-pass jobs {SECRET}")
    with sentinel(tmp_path / "sentinel", *lines, jobs=server.port) as watching:
        connected = at_address(url(watching, f":{SECRET}@", "/3"))
        outdated = replace(connected, address=replace(connected.address, port=0))
        assert failover.current_address(outdated) == connected.address
        facts = sentinels.query_all_sentinels(connected.sentinels, connected.address)
    assert [view.problem for view in facts.sentinels] == [""]
    assert SECRET not in repr((connected, facts))
    assert (
        connected.description
        == f"{url(server, db='/3')}, the master of jobs (from the command line)"
    )


def test_queries_an_open_sentinel_when_the_master_has_an_acl_user(server, tmp_path):
    server.call("ACL", "SETUSER", "app", "on", f">{SECRET}", "~*", "+@all")
    with sentinel(tmp_path / "sentinel", jobs=server.port) as watching:
        connected = at_address(url(watching, f"app:{SECRET}@"))
        facts = sentinels.query_all_sentinels(connected.sentinels, connected.address)
    assert [view.master for view in facts.sentinels] == [f"{LOOPBACK}:{server.port}"]


@pytest.mark.slow
def test_sentinel_that_misses_one_reply_is_healthy(server, tmp_path):
    test_ended = threading.Event()
    with (
        sentinel(tmp_path / "sentinel", jobs=server.port) as watching,
        TriggeringProxy(watching.port) as proxy,
    ):
        connected = at_address(url(proxy))
        proxy.trigger = b"CKQUORUM"
        proxy.action = test_ended.wait
        facts = sentinels.query_all_sentinels(connected.sentinels, connected.address)
        test_ended.set()
    assert proxy.trigger is None
    assert [view.problem for view in facts.sentinels] == [""]


def test_several_masters_require_a_name(server, other, tmp_path):
    with sentinel(tmp_path / "sentinel", jobs=server.port, cache=other.port) as watching:
        address = url(watching)
        for args in ((), ("--master-name", "job")):
            result = sturdis("cli", address, *args, "set", "k", "v")
            assert error_code(result) == "target.sentinel"
            assert "cache, jobs" in result.stderr
        sturdis("cli", address, "--master-name", "jobs", "set", "k", "1")
        sturdis("cli", address, "set", "k", "2", env=os.environ | {"REDIS_MASTER_NAME": "cache"})
    assert server.call("GET", "k") == b"1"
    assert other.call("GET", "k") == b"2"


@pytest.mark.parametrize("is_same_group", [True, False])
def test_peers_without_myid_are_trusted_only_if_they_share_a_peer(
    server, other, tmp_path, is_same_group
):
    """Redis 6.0 has no SENTINEL MYID. The first sentinel has missed a failover."""
    no_myid = "user default on nopass ~* &* +@all -sentinel|myid"
    third = f"sentinel known-sentinel jobs {LOOPBACK} {ports.free_port()}"
    lines = (no_myid, f"{third} {('3' if is_same_group else '4') * 40}")
    with sentinel(
        tmp_path / "current", *lines, "sentinel config-epoch jobs 5", jobs=other.port
    ) as current:
        second = f"sentinel known-sentinel jobs {LOOPBACK} {current.port} {'2' * 40}"
        lines = (no_myid, second, f"{third} {'3' * 40}")
        with sentinel(tmp_path / "stale", *lines, jobs=server.port) as stale:
            wait_until(
                lambda: any(
                    b"sentinel" in peer for peer in stale.call("SENTINEL", "SENTINELS", "jobs")
                ),
                "a connected peer",
            )
            connected = at_address(url(stale))
            later_master = failover.current_address(connected)
    expected_port = other.port if is_same_group else server.port
    assert connected.address.port == expected_port
    assert later_master.port == expected_port


def test_follows_the_sentinels_if_their_master_was_just_demoted(server, other, tmp_path):
    server.call("REPLICAOF", LOOPBACK, other.port)
    with sentinel(tmp_path / "sentinel", jobs=server.port) as watching:
        connected = at_address(url(watching))
        watching.call("SENTINEL", "REMOVE", "jobs")
        watching.call("SENTINEL", "MONITOR", "jobs", LOOPBACK, other.port, 1)
        assert connected.kind == "replica"
        assert failover.can_fail_over(connected)
        assert failover.current_address(connected).port == other.port


def test_sentinel_commands_are_not_sent_to_the_master(server, tmp_path):
    with sentinel(tmp_path / "sentinel", jobs=server.port) as watching:
        assert sturdis("cli", url(watching), "role").stdout.startswith("sentinel")
        assert sturdis("cli", url(watching), "shutdown").returncode == 0
        watching.process.wait()
    assert server.call("PING") == b"PONG"


@pytest.mark.slow
def test_rejects_wrong_server_at_the_sentinels_master_address(server, tmp_path):
    """As through a tunnel to the sentinel: here a password keeps it out of the other server."""
    with sentinel(tmp_path / "sentinel", jobs=server.port) as watching:
        run_id = server.info("server")["run_id"].encode()
        wait_until(lambda: run_id in watching.call("SENTINEL", "MASTER", "jobs"), "its run ID")
        server.kill()
        with pytest.raises(TargetError, match="the master reported by sentinel"):
            at_address(url(watching))
        with (
            start_server(tmp_path / "new", "--requirepass", SECRET, port=server.port, ready=""),
            pytest.raises(TargetError, match="is not the master"),
        ):
            at_address(TargetRequest(url(watching), SECRET))
        with start_server(tmp_path / "restarted", port=server.port):
            assert at_address(url(watching)).kind == "sentinel"


def test_follows_moved_slot_and_reports_lost_master(tmp_path):
    with running_cluster(tmp_path, binaries.find_embedded(), masters=3) as (first, second, third):
        connected = at_address(url(second))
        assert [address.port for address in connected.masters] == [
            first.port,
            second.port,
            third.port,
        ]
        assert connected.kind == "cluster"
        assert connected.unreached == {}
        slot = slots.get_key_slot("b")
        ids = [as_text(node.call("CLUSTER", "MYID")) for node in (first, third)]
        with connected.link() as conn:
            transaction = [("MULTI",), ("INCR", "{b}1"), ("INCR", "{b}1"), ("EXEC",)]
            replies = conn.call_all([("INCR", "{a}"), *transaction, ("DBSIZE",)])
            assert replies == (1, b"OK", b"QUEUED", b"QUEUED", (1, 2), 0)
            third.call("CLUSTER", "SETSLOT", slot, "IMPORTING", ids[0])
            first.call("CLUSTER", "SETSLOT", slot, "MIGRATING", ids[1])
            assert conn.call_all([("INCR", "{b}1"), ("INCR", "{b}2")]) == (3, 1)
            assert first.call("DBSIZE") == 1
            assert third.call("DBSIZE") == 2
            conn.call("MULTI")
            assert isinstance(conn.call("INCR", "{a}"), ErrorReply), "it would run outside MULTI"
        assert url(third) in sturdis("cli", url(second), "dbsize").stderr
        third.kill()
        assert list(at_address(url(second)).unreached) == [url(third)]


def test_advice_uses_sentinel_url_and_backup_follows_failover(server, other, tmp_path):
    for node in (server, other):
        node.call("CONFIG", "SET", "repl-diskless-sync-delay", 0)
    other.call("REPLICAOF", LOOPBACK, server.port)
    wait_until(lambda: other.info("replication")["master_link_status"] == "up", "a replica")
    with sentinel(tmp_path / "sentinel", jobs=server.port) as watching:
        commands = at_address(url(watching)).commands
        assert url(watching) in commands.sturdis("queues resume")
        assert url(server) in commands.redis("info")
        target_env = TargetEnv([url(watching)], {}, os.environ, tmp_path)
        with target_env.started("archive run", f"file://{tmp_path}/store") as events:
            followed = (event for event in events if event["event"] == "archive-following")
            next(followed)
            server.call("ACL", "SETUSER", "default", "-replicaof", "-slaveof")  # it stays a master
            wait_until(lambda: watching.call("SENTINEL", "FAILOVER", "jobs") == b"OK", "a failover")
            next(followed)
            assert "port=0," in str(other.info("replication"))


def test_does_not_print_a_password_that_the_server_echoes(tmp_path):
    with (
        start_server(tmp_path / "server", "--rename-command", "AUTH", "") as server,
        pytest.raises(AccessError) as exc_info,
    ):
        at_address(TargetRequest(url(server), SECRET * 30))  # Redis truncates long arguments
    assert "unknown command" in exc_info.value.why
    assert SECRET not in str(vars(exc_info.value))
