"""Tests that each server misconfiguration affects only its own check."""

import contextlib
import json
import os
import resource
import subprocess
from pathlib import Path

import pytest

from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import TargetError
from sturdis.model.address import Address
from sturdis.model.spec import Memory, Spec
from tests import tiers
from tests.support.faults import url_of
from tests.support.running import SERVERS, STURDIS, sturdis
from tests.support.servers import LOOPBACK, Server, start_server, wait_until
from tests.support.verdicts import find_problems, without_unavailable
from tests.support.watching import build_waiting_queue

SPEC = Spec(memory=Memory(maxmemory=16 * 2**20))
WELL = (
    "--appendonly", "yes", "--aof-timestamp-enabled", "yes", "--tcp-keepalive", "60",
    "--maxmemory", "16mb",
)  # fmt: skip

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path, *WELL) as server:
        yield server


def test_healthy_standalone_server_passes(server):
    assert find_problems(server.port, spec=SPEC) == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (("--appendfsync", "no"), {"persistence.appendfsync": "fail"}),
        (("--save", "3600 1"), {"persistence.snapshots": "n/a"}),
        (("--maxmemory-policy", "allkeys-lru"), {"memory.policy": "fail"}),
        (("--timeout", "300"), {"configuration": "warn"}),
        (
            ("--min-replicas-to-write", "1"),
            {
                "replicas": "fail",
                "roundtrip": "fail",
                "bullmq.job": "fail",
                "bullmq.features": "unknown",
            },
        ),
        (("--maxmemory", "17mb"), {"configuration": "warn"}),
        (("--no-appendfsync-on-rewrite", "yes"), {"configuration": "warn"}),
        (("--aof-use-rdb-preamble", "no"), {"configuration": "warn"}),
        (("--rename-command", "LPOS", ""), {"bullmq.features": "fail"}),
        (("--rename-command", "LSET", ""), {"bullmq.features": "fail"}),
        (("--rename-command", "BZPOPMIN", ""), {"bullmq.features": "fail"}),
        (
            ("--appendonly", "no"),
            {
                "persistence.appendonly": "fail",
                "persistence.lasting": "n/a",
                "persistence.loaded": "n/a",
                "persistence.fsync": "n/a",
                "persistence.disk": "n/a",
                "persistence.appendfsync": "n/a",
                "persistence.write": "n/a",
                "persistence.rewrite": "n/a",
            },
        ),
        (
            ("--maxmemory", "0"),
            {
                "memory.maxmemory": "fail",
                "memory.used": "n/a",
                "memory.room": "n/a",
                "keys.expiry": "n/a",
            },
        ),
        (
            ("--replicaof", "127.0.0.1 1", "--replica-read-only", "no"),
            {"role": "fail"},
        ),
        (
            ("--replicaof", "127.0.0.1 1"),
            {
                "role": "fail",
                "roundtrip": "fail",
                "bullmq.job": "fail",
                "bullmq.features": "unknown",
            },
        ),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_wrong_startup_option_affects_only_its_check(tmp_path, settings, expected):
    with start_server(tmp_path, *WELL, *settings) as server:
        assert find_problems(server.port, spec=SPEC) == without_unavailable(expected)


@pytest.mark.slow
@pytest.mark.parametrize("program", SERVERS)
def test_known_bug_warns_without_startup_check(tmp_path, program):
    torn = binaries.inspect(program).version < (9, 1, 2)
    with start_server(tmp_path, *WELL, server=program) as server:
        assert find_problems(server.port, spec=SPEC) == ({"server.defects": "warn"} if torn else {})


@pytest.mark.tier("proc")
def test_maxmemory_above_host_memory_fails(server):
    memory = int(server.info("memory")["total_system_memory"])
    server.call("CONFIG", "SET", "maxmemory", 2 * memory)
    verdicts = find_problems(
        server.port, spec=Spec(memory=Memory(limit=4 * memory, maxmemory=2 * memory))
    )
    # set to 1 the kernel refuses no fork, whatever there is
    forks = Path("/proc/sys/vm/overcommit_memory").read_text().strip() == "1"
    assert verdicts == {"memory.room": "fail"} | ({} if forks else {"memory.overcommit": "warn"})


@pytest.mark.slow
@pytest.mark.parametrize(("share", "verdict"), [(85, "warn"), (97, "fail")])
def test_warns_before_memory_is_full(server, share, verdict):
    limit = 64 * 2**20
    server.call("CONFIG", "SET", "maxmemory", limit)
    fill = """
        local used = function() return redis.call('INFO', 'memory'):match('used_memory:(%d+)') end
        local n = 0
        while tonumber(used()) < tonumber(ARGV[1]) do
            n = n + 1; redis.call('SET', n, string.rep('x', 100000), 'EX', 1000)
        end"""
    server.call("EVAL", fill, 0, limit * share // 100)
    assert find_problems(server.port, spec=Spec(memory=Memory(maxmemory=limit))) == {
        "memory.used": verdict
    }


def test_reports_connections_near_the_limit(server):
    server.call("CONFIG", "SET", "maxclients", 40)
    with contextlib.ExitStack() as idle:
        for _ in range(33):
            idle.enter_context(RedisConnection(Address(LOOPBACK, server.port)))
        assert find_problems(server.port, spec=SPEC) == {"clients": "warn"}


def test_reports_rejected_connections(server):
    with RedisConnection(Address(LOOPBACK, server.port)) as only:
        wait_until(lambda: str(only.call("CLIENT", "LIST")).count("id=") == 1, "being alone")
        only.call("CONFIG", "SET", "maxclients", 1)
        with pytest.raises(TargetError) as exc_info:
            server.call("PING")
        assert "max number of clients" in exc_info.value.why
        only.call("CONFIG", "SET", "maxclients", 100)
    assert find_problems(server.port, spec=SPEC) == {"clients": "warn"}


QUEUE = """
    redis.call('SET', KEYS[1] .. 'id', 1)
    redis.call('HSET', KEYS[1] .. 'meta', 'opts.maxLenEvents', 10000, 'version', 'bullmq:6.7.0')"""
"""What BullMQ leaves of each queue."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "check"),
    [
        ("for i = 1, 10001 do redis.call('ZADD', KEYS[1] .. 'completed', i, i) end",
         "bullmq.retention"),
        ("for i = 1, 10001 do redis.call('ZADD', KEYS[1] .. 'failed', i, i) end",
         "bullmq.retention"),
        ("for i = 1, 20001 do redis.call('XADD', KEYS[1] .. 'events', '*', 'e', 'x') end",
         "bullmq.events"),
        ("redis.call('XADD', KEYS[1] .. 'events', '*', 'e', string.rep('x', 11000000))",
         "bullmq.events"),
        ("redis.call('RPUSH', KEYS[1] .. 'paused', '1')", "bullmq.formats"),
        ("redis.call('SET', KEYS[1] .. 'meta-paused', '1')", "bullmq.formats"),
        ("redis.call('HSET', KEYS[1] .. 'meta', 'version', 'bullmq:6.3.0')", "bullmq.release"),
        ("for i = 1, 300 do redis.call('SET', 'cache:' .. i, string.rep('x', 9000)) end",
         "keys.expiry"),
    ],
)  # fmt: skip
def test_reports_leftovers_of_queues_and_caches(server, script, check):
    server.call("EVAL", f"{QUEUE} {script}", 1, "bull:mails:")
    assert find_problems(server.port, spec=SPEC) == {check: "warn"}


def test_short_event_stream_that_is_trimmed_approximately_passes(server):
    script = """
        redis.call('HSET', KEYS[1] .. 'meta', 'opts.maxLenEvents', 10)
        for i = 1, 199 do
            redis.call('XADD', KEYS[1] .. 'events', 'MAXLEN', '~', 10, '*', 'e', 'x')
        end"""
    server.call("EVAL", f"{QUEUE} {script}", 1, "bull:mails:")
    assert server.call("XLEN", "bull:mails:events") > 20
    assert find_problems(server.port, spec=SPEC) == {}


def test_bounded_queue_and_expiring_cache_pass(server):
    script = """
        for i = 1, 1000 do
            redis.call('HSET', KEYS[1] .. i, 'data', string.rep('x', 3000))
            redis.call('LPUSH', KEYS[1] .. 'wait', i)
            redis.call('SET', 'cache:' .. i, string.rep('x', 3000), 'EX', 1000)
        end"""
    server.call("EVAL", f"{QUEUE} {script}", 1, "bull:mails:")
    assert find_problems(server.port, spec=SPEC) == {}


@contextlib.contextmanager
def limit_file_size(server: Server, size: int):
    """Let what the server writes end at `size` bytes: writes fail as on a full disk."""
    tiers.need("prlimit")
    resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))
    yield
    unlimited = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
    resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE, unlimited)


IGNORING_XFSZ = ("sh", "-c", "trap '' XFSZ; exec \"$@\"", "sh")
"""A write beyond the limit then fails instead of ending the process."""


@pytest.mark.parametrize("program", SERVERS)
def test_reports_failed_write(tmp_path, program):
    with start_server(tmp_path, *WELL, before=IGNORING_XFSZ, server=program) as server:
        with limit_file_size(server, 1000):
            server.call("SET", "k", "x" * 2000, "EX", 1000)
            wait_until(
                lambda: server.info("persistence")["aof_last_write_status"] == "err", "the failure"
            )
            verdicts = find_problems(server.port, spec=SPEC)
        verdicts.pop("server.defects", None)
        assert verdicts == {
            "ping": "fail",
            "roundtrip": "fail",
            "persistence.write": "fail",
            "bullmq.features": "unknown",
            "bullmq.job": "unknown",
        }


def test_reports_failed_rewrite(tmp_path):
    with start_server(tmp_path, *WELL, before=IGNORING_XFSZ) as server:
        server.call("SET", "k", "x" * 200_000, "EX", 1000)
        with limit_file_size(server, 100_000):
            server.call("CONFIG", "SET", "rdbcompression", "no")
            server.call("BGREWRITEAOF")
            wait_until(
                lambda: server.info("persistence")["aof_last_bgrewrite_status"] == "err",
                "the failure",
            )
        verdicts = find_problems(server.port, spec=SPEC)
        assert verdicts == {"persistence.rewrite": "fail", "persistence.lasting": "warn"}


SLOW_FSYNC = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>
static int slowly(const char *name, int fd) {
    if (access(getenv("SLOW_WHILE"), F_OK) == 0) sleep(3);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(fd);
}
int fsync(int fd) { return slowly("fsync", fd); }
int fdatasync(int fd) { return slowly("fdatasync", fd); }
"""
"""Makes each fsync of a server take 3 s for as long as a file exists."""


@pytest.mark.slow
@pytest.mark.tier("compiler")
def test_reports_slow_disk(tmp_path):
    shim = tmp_path / "slow.so"
    slow = tmp_path / "slow"
    compiler = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", str(shim), "-ldl"]
    subprocess.run(compiler, input=SLOW_FSYNC, text=True, check=True)
    shimmed = ("env", f"LD_PRELOAD={shim}", f"SLOW_WHILE={slow}")
    with start_server(tmp_path / "data", *WELL, before=shimmed) as server:
        slow.touch()

        def delayed() -> bool:
            server.call("SET", "k", "x", "EX", 1000)
            return server.info("persistence")["aof_delayed_fsync"] != "0"

        wait_until(delayed, "an fsync that delays a write")
        slow.unlink()
        assert find_problems(server.port, spec=SPEC) == {"persistence.fsync": "warn"}


@pytest.mark.slow
@pytest.mark.tier("mounts")
@pytest.mark.parametrize(("room", "verdict"), [("1500k", "fail"), ("2700k", "warn")])
def test_reports_disk_too_full_for_a_rewrite(tmp_path, room, verdict):
    fill = "for i = 1, 100 do redis.call('SET', i, string.rep('x', 9000), 'EX', 1000) end"
    sturdis = " ".join(STURDIS)
    (tmp_path / "look").write_text(
        'mount -t tmpfs -o size="$1" none "$2"\n'
        f'exec {sturdis} up --server embedded --port 0 --metrics-port 0 --data "$2" -- '
        f"sh -c '{sturdis} cli eval \"$FILL\" 0 >&2; {sturdis} verify --json'\n"
    )
    (tmp_path / "disk").mkdir()
    result = subprocess.run(
        ["unshare", "--map-root-user", "--mount", "sh", tmp_path / "look", room, tmp_path / "disk"],
        env={**os.environ, "FILL": fill}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    verdicts = {entry["id"]: entry["verdict"] for entry in json.loads(result.stdout)["checks"]}
    assert {check: actual for check, actual in verdicts.items() if actual != "pass"} == {
        "persistence.disk": verdict
    }, result


@pytest.mark.slow
def test_failover_is_not_a_settings_change(tmp_path):
    quick = (*WELL, "--repl-diskless-sync-delay", "0")
    with start_server(tmp_path / "master", *quick) as master:
        master.call_all(build_waiting_queue("mails", 1))
        follows = ("--replicaof", LOOPBACK, str(master.port))
        with start_server(tmp_path / "replica", *quick, *follows) as replica:

            def is_rewritten():
                persistence = replica.info("persistence")
                is_pending = (
                    persistence["aof_rewrite_in_progress"],
                    persistence["aof_rewrite_scheduled"],
                )
                return persistence["aof_rewrites"] != "0" and is_pending == ("0", "0")

            wait_until(
                lambda: replica.call("LLEN", "bull:mails:wait") == 1, "the replica has the job"
            )
            replica.call("REPLICAOF", "NO", "ONE")
            replica.call_all([("BGREWRITEAOF",)])
            wait_until(is_rewritten, "its append-only file is rewritten")
            output = sturdis("verify", url_of(replica)).stdout
            assert "role was changed" in output
            assert "were changed" not in output
            replica.call("CONFIG", "SET", "appendonly", "yes")
            assert "Settings were changed" in sturdis("verify", url_of(replica)).stdout
