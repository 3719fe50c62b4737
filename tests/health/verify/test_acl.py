"""Tests for `verify` with restricted permissions or renamed commands."""

import os

import pytest

from sturdis.model.spec import Memory, Spec
from tests.support.running import SERVERS, error_code, sturdis
from tests.support.servers import start_server
from tests.support.verdicts import UNAVAILABLE_CHECKS, find_problems

SPEC = Spec(memory=Memory(maxmemory=16 * 2**20))
WELL = (
    "--appendonly", "yes", "--aof-timestamp-enabled", "yes", "--tcp-keepalive", "60",
    "--maxmemory", "16mb",
)  # fmt: skip

KEYS = {
    "bullmq.retention",
    "bullmq.events",
    "bullmq.formats",
    "bullmq.release",
    "keys.expiry",
}
OF_SETTINGS = {"access", "configuration", "persistence.appendfsync"}
"""The checks that judge a setting which INFO does not report."""
TRIED = {"bullmq.features", "bullmq.job"}

NEEDED_BY = {
    "bzpopmin": {"bullmq.features"},
    "client|list": set(),
    "client|setname": set(),
    "config|get": {
        "access", "configuration", "persistence.appendfsync", "persistence.disk",
        "persistence.folder", "persistence.lasting", "persistence.loaded", "persistence.snapshots",
    },
    "dbsize": KEYS,
    "del": {"roundtrip", "bullmq.job"},
    "eval": {"bullmq.features"},
    "evalsha": TRIED,
    "exec": {"bullmq.features"},
    "exists": {"bullmq.job"},
    "expire": {"bullmq.features"},
    "get": KEYS | {"roundtrip", *TRIED},
    "hget": {"bullmq.job"},
    "hmget": KEYS | {"bullmq.job"},
    "info": KEYS | {
        "bullmq.job", "clients", "keys.expiry", "memory.overcommit", "memory.room", "memory.used",
        "memory.hugepages", "persistence.disk", "persistence.fsync", "persistence.lasting",
        "persistence.folder", "persistence.loaded", "persistence.rewrite", "persistence.write",
        "replicas", "role", "server.version",
    },
    "llen": KEYS | {"bullmq.job"},
    "lrange": KEYS,
    "lpos": {"bullmq.features"},
    "lset": {"bullmq.features"},
    "memory|usage": set(),
    "multi": {"bullmq.features"},
    "ping": {"ping"},
    "pttl": {"bullmq.features", "keys.expiry"},
    "rpoplpush": TRIED,
    "rpush": {"bullmq.features"},
    "scan": KEYS,
    "script|exists": {"bullmq.features"},
    "set": {"roundtrip", *TRIED},
    "unlink": set(),
    "xadd": TRIED,
    "xlen": KEYS,
    "xread": {"bullmq.features"},
    "xtrim": TRIED,
    "zadd": TRIED,
    "zcard": KEYS | {"bullmq.job"},
    "zcount": KEYS,
    "zrange": KEYS,
}  # fmt: skip
"""Commands that a look needs, and the checks that cannot do without each."""


@pytest.fixture(params=SERVERS, scope="module")
def server(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("acl")
    with start_server(folder, *WELL, server=request.param) as server:
        server.call("SET", "mine", "1")
        server.call("SET", "bull:mails:id", "1")
        server.call("HSET", "bull:mails:meta", "version", "bullmq:6.7.0")
        yield server


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("command", NEEDED_BY)
def test_denied_command_makes_its_checks_unknown(server, command):
    rules = ("reset", "on", "nopass", "~*", "&*", "+@all", f"-{command}")
    server.call("ACL", "SETUSER", "looker", *rules)
    verdicts = find_problems(server.port, spec=SPEC, user="looker")
    defects = verdicts.pop("server.defects", "none open")
    if verdicts.get("persistence.fsync") == "warn":  # the disk is busy, whatever the user may do
        del verdicts["persistence.fsync"]
    expected = dict.fromkeys(set(NEEDED_BY[command]) - UNAVAILABLE_CHECKS, "unknown")
    if command == "config|get":
        expected |= dict.fromkeys(expected.keys() - OF_SETTINGS, "n/a")
    assert verdicts == expected
    assert (defects == "unknown") == (command == "info")


def test_cleans_up_without_unlink_permission(server):
    server.call("FLUSHALL")
    rules = ("reset", "on", "nopass", "~*", "&*", "+@all", "-unlink")
    server.call("ACL", "SETUSER", "looker", *rules)
    find_problems(server.port, spec=SPEC, user="looker")
    assert server.call("DBSIZE") == 0


def test_denied_keys_make_write_checks_unknown(server):
    rules = ("reset", "on", "nopass", "~bull:*", "&*", "+@all")
    server.call("ACL", "SETUSER", "looker", *rules)
    verdicts = find_problems(server.port, spec=SPEC, user="looker")
    assert (
        verdicts["roundtrip"] == verdicts["bullmq.job"] == verdicts["bullmq.features"] == "unknown"
    )
    assert "fail" not in verdicts.values()


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("program", SERVERS)
@pytest.mark.parametrize("command", ["CONFIG", "DBSIZE", "GET", "INFO", "PING", "SCAN"])
def test_renamed_command_makes_its_checks_unknown(tmp_path, program, command):
    ready = "" if command == "PING" else "+PONG"
    renamed = ("--rename-command", command, "elsewhere")
    with start_server(tmp_path, *WELL, *renamed, server=program, ready=ready) as server:
        server.call("SET", "mine", 1)
        verdicts = find_problems(server.port, spec=SPEC)
    verdicts.pop("server.defects", None)
    # BullMQ's scripts call GET and INFO by name: to them it is missing.
    broken = {check for check, verdict in verdicts.items() if verdict not in ("unknown", "n/a")}
    assert broken <= {"bullmq.job", "bullmq.features"}
    assert "unknown" in verdicts.values()


@pytest.mark.slow
@pytest.mark.parametrize("program", SERVERS)
def test_all_checks_are_unknown_for_user_without_permissions(tmp_path, program):
    with start_server(tmp_path, "--user", "nobody", "on", ">pw", "-@all", server=program) as server:
        url = f"redis://nobody@127.0.0.1:{server.port}"
        environ = {**os.environ, "REDISCLI_AUTH": "pw"}
        result = sturdis("verify", "-v", url, env=environ)
        assert result.returncode == 3
        assert result.stderr == ""
        assert "pass[bullmq.job]" not in result.stdout
        ping_result = sturdis("cli", "--target", url, "ping", env=environ)
        assert ping_result.returncode == 1
        assert ping_result.stdout.split()[0] == "NOPERM"
        other = sturdis("verify", f"{url}/3", env=environ)
        assert other.returncode == 13
        assert error_code(other) == "target.refused"
