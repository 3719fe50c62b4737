"""Incompatible data is detected before a migration or rollback starts."""

import itertools
import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.data.migrate.server import MARKER_KEY
from sturdis.model.address import Address
from tests import matrix
from tests.support import dragonfly
from tests.support.moves import NO_SYNC_DELAY, migrate, two_servers, url
from tests.support.running import error_code, run_printed_command, sturdis
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

REDIS_62, REDIS_70, REDIS_74, REDIS_88 = (
    matrix.BY_NAME[f"redis-{line}"] for line in ("6.2", "7.0", "7.4", "8.8")
)
EXPIRY_MS = 4_102_444_800_000
STREAMS = (
    ("XADD", "events", "1-0", "a", "b"),
    ("XADD", "events", "2-0", "a", "b"),
    ("XGROUP", "CREATE", "events", "audit", "0"),
    ("XREADGROUP", "GROUP", "audit", "reader", "COUNT", 1, "STREAMS", "events", ">"),
    ("XGROUP", "CREATE", "unused", "audit", "$", "MKSTREAM"),
)
EXPIRING_FIELD = (("HSET", "h", "a", 1, "b", 2), ("HPEXPIREAT", "h", EXPIRY_MS, "FIELDS", 1, "a"))


def has_streams(server):
    pending = server.call("XPENDING", "events", "audit")
    return (pending, server.call("XADD", "unused", "0-1", "a", "b")) == (
        (1, b"1-0", b"1-0", ((b"reader", b"1"),)),
        b"0-1",
    )


def run_advised_command(result):
    """Type the first command that an error advises."""
    command = result.stderr[result.stderr.rindex("Fix:") :].partition("sturdis ")[2]
    run_printed_command(f"sturdis {command.splitlines()[0]} --yes")


@pytest.mark.tier(REDIS_74.tier)
def test_expiring_fields_are_copied_to_valkey_without_a_full_sync(tmp_path):
    with two_servers(tmp_path, REDIS_74.server) as (old, new):
        old.call_all(EXPIRING_FIELD)
        assert "cannot load the expiring hash fields" in migrate(old, new, "--forward").stderr
        assert json.loads(migrate(old, new, "--json").stdout)["copies"]
        assert new.call("HPEXPIRETIME", "h", "FIELDS", 2, "a", "b") == (EXPIRY_MS, -1)
        assert old.info("stats")["sync_full"] == "0"


@pytest.mark.tier(REDIS_74.tier)
def test_hash_whose_last_expiry_has_passed_is_still_copied(tmp_path):
    with two_servers(tmp_path, REDIS_74.server) as (old, new):
        old.call_all([("HSET", "h", "a", 1, "b", 2), ("HPEXPIRE", "h", 1, "FIELDS", 1, "a")])
        wait_until(lambda: "subexpiry=0" in old.info("keyspace")["db0"], "the field has expired")
        assert json.loads(migrate(old, new, "--json").stdout)["copies"]
        assert new.call("HGETALL", "h") == (b"b", b"2")


@pytest.mark.slow
@pytest.mark.tier(REDIS_88.tier)
def test_lists_all_incompatible_data_at_once(tmp_path):
    with (
        start_server(tmp_path / "old", server=REDIS_88.server) as old,
        start_server(tmp_path / "new", "--databases", "2", "--rename-command", "CONFIG", "") as new,
    ):
        old.call_all([("ARSET", "a", 0, "x"), ("SELECT", 5), ("VADD", "v", "VALUES", 1, 1, "e")])
        result = migrate(old, new)
        assert error_code(result) == "migrate.not_suited"
        for fragment in (
            "1 key of type array (such as a)",
            "not have the vectorset module",
            "database 5",
        ):
            assert fragment in result.stderr
        assert old.call("EXISTS", MARKER_KEY) == 0
        assert new.call("DBSIZE") == 0
        old.call_all([("FLUSHALL",), ("XADD", "s", "IDMP", "producer", "one", "*", "a", "b")])
        assert "idempotency records" in migrate(old, new).stderr
        assert new.call("XLEN", "s") == 1


@pytest.mark.tier(REDIS_62.tier)
def test_managed_redis_62_is_copied_with_its_consumer_groups(tmp_path):
    denied = ("CONFIG", "REPLICAOF", "SLAVEOF", "SYNC", "PSYNC", "MODULE")
    hidden = [word for name in denied for word in ("--rename-command", name, f"hidden-{name}")]
    with (
        start_server(tmp_path / "old", *hidden, server=REDIS_62.server) as old,
        start_server(tmp_path / "new") as new,
    ):
        old.call_all(STREAMS)
        assert "add --copy" in migrate(old, new).stderr
        assert f"cannot make {url(old)} read-only" in migrate(old, new, "--copy").stdout
        assert has_streams(new)


@pytest.mark.tier(REDIS_70.tier)
@pytest.mark.tier(REDIS_88.tier)
@pytest.mark.slow
class TestTheWayBackToAnOlderRelease:
    @pytest.fixture
    def moved(self, tmp_path):
        with two_servers(tmp_path, REDIS_70.server, REDIS_88.server) as (old, new):
            old.call_all([("HSET", "h", "a", 1), ("ZADD", "z", "0.1", "a"), *STREAMS])
            assert "once clients use commands that redis 7.0" in migrate(old, new).stderr
            yield old, new

    def test_replicates_data_that_both_servers_support(self, moved):
        old, new = moved
        new.call_all([("HSET", "h", "b", 2), ("HGETDEL", "h", "FIELDS", 1, "a")])
        back = migrate(old, new, "--abort")
        assert back.returncode == 0, back.stderr
        assert old.call("HGETALL", "h") == (b"b", b"2")

    def test_replication_rejects_unsupported_data_but_key_copy_succeeds(self, moved):
        old, new = moved
        new.call("HSETEX", "h", "EX", 9000, "FIELDS", 1, "token", "v")
        for options in ((), ("--copy",)):
            assert (
                "(such as h) have fields that expire"
                in migrate(old, new, "--abort", *options).stderr
            )
        new.call("HPERSIST", "h", "FIELDS", 1, "token")
        result = migrate(old, new, "--abort")
        assert "does not support: HPERSIST, HSETEX" in result.stderr
        assert old.call("HGETALL", "h") == (b"a", b"1")
        run_advised_command(result)
        assert old.call("HGET", "h", "token") == b"v"
        assert old.call("SET", "later", 1) == b"OK"

    def test_fails_for_a_write_that_the_preflight_could_not_see(self, moved):
        old, new = moved
        new.call_all([("HSETEX", "h", "FIELDS", 1, "token", "v"), ("CONFIG", "RESETSTAT")])
        assert "dropped writes from" in migrate(old, new, "--abort").stderr
        assert error_code(migrate(old, new, "--abort")) == "migrate.not_empty"
        assert new.call("HSET", "h", "later", 1) == 1

    def test_migration_fails_if_copied_value_differs(self, moved):
        old, new = moved
        with ThreadPoolExecutor() as background:
            with RedisConnection(Address(LOOPBACK, new.port)) as client:
                client.call("HSETEX", "h", "FIELDS", 1, "token", "v")
                new.call("CONFIG", "RESETSTAT")
                back = background.submit(migrate, old, new, "--abort")
                wait_until(lambda: old.info("stats")["unexpected_error_replies"] != "0", "a drop")
                old.call("CONFIG", "RESETSTAT")
            assert (
                "the key h in database 0 has a different value"
                in back.result(WAIT_TIMEOUT_SECONDS).stderr
            )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "queue", "refusal"),
    [
        (dragonfly.PLAIN, "{mails}", "or with --cluster_mode=emulated"),
        (dragonfly.EMULATED, "mails", "no hash tag: bull:mails"),
        (dragonfly.EMULATED, "{mails}", ""),
    ],
)
def test_migration_to_dragonfly_requires_compatible_flags(mode, queue, refusal, tmp_path):
    with (
        start_server(tmp_path / "old", *NO_SYNC_DELAY) as old,
        dragonfly.with_backend(tmp_path / "new", mode) as (address, new),
    ):
        old.call("HSET", f"bull:{queue}:meta", "version", "bullmq:6.7.0")
        ended = sturdis("migrate", "--from", url(old), "--to", address, "--yes")
        keys = sorted(new.call("KEYS", "*"))
        if refusal:
            assert "error[migrate.not_suited]" in ended.stderr
            assert refusal in " ".join(ended.stderr.split())
            assert keys == []
            assert old.call("DBSIZE") == 1
            assert old.call("SET", "later", 1) == b"OK"
        else:
            assert ended.returncode == 0, ended.stderr
            assert keys == [b"bull:{mails}:meta", MARKER_KEY.encode()]


def await_polls(server, count):
    """Wait until others have sent INFO to a server so many more times."""
    own_calls = itertools.count()

    def polls():
        calls = re.match(r"calls=(\d+)", server.info("commandstats")["cmdstat_info"])[1]
        return int(calls) - next(own_calls)

    enough = polls() + count
    wait_until(lambda: polls() >= enough, "it is polled")


@pytest.mark.slow
class TestDragonflyByItsStandIn:
    @pytest.fixture
    def servers(self, tmp_path):
        with (
            start_server(tmp_path / "old", *NO_SYNC_DELAY, "--appendonly", "yes") as old,
            dragonfly.with_backend(tmp_path / "new", dragonfly.UNDECLARED) as (address, new),
        ):
            old.call_all(STREAMS)

            def move(*options):
                return sturdis("migrate", "--from", url(old), "--to", address, "--yes", *options)

            yield old, new, move

    def test_copies_keys_in_both_directions(self, servers):
        old, new, move = servers
        old.call_all(EXPIRING_FIELD)
        there = move()
        assert there.returncode == 0, there.stderr
        assert "Dragonfly has no append-only file" in there.stderr
        new.call("SET", "since", 1)
        run_advised_command(move("--abort"))
        expiry, lasting = old.call("HPEXPIRETIME", "h", "FIELDS", 2, "a", "b")
        assert expiry == pytest.approx(EXPIRY_MS, abs=WAIT_TIMEOUT_SECONDS * 1000)
        assert lasting == -1
        assert old.call("GET", "since") == b"1"
        assert has_streams(old)

    def test_rejects_functions_that_destination_cannot_load(self, servers):
        old, _new, move = servers
        library = "#!lua name=mails\nredis.register_function('f', function() return 1 end)"
        old.call("FUNCTION", "LOAD", library)
        assert "function libraries (mails), which dragonfly" in move().stderr

    def test_fails_if_operator_promotes_destination(self, servers):
        old, new, move = servers
        old.call("CONFIG", "SET", "repl-diskless-sync-delay", 600)
        with ThreadPoolExecutor() as background:
            moving = background.submit(move)
            wait_until(lambda: old.info("replication")["connected_slaves"] == "1", "it follows")
            # If it is promoted before `migrate` polls it, it is simply told to follow again.
            await_polls(new, 10)
            new.call("REPLICAOF", "NO", "ONE")
            assert "stopped replicating" in moving.result(WAIT_TIMEOUT_SECONDS).stderr
        assert move("--copy").returncode == 0
        assert has_streams(new)
