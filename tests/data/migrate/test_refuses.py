"""Migrations that would fail or lose jobs are rejected up front or rolled back."""

import contextlib
import functools
import json
import os
import signal
import subprocess
import threading
from pathlib import Path

import pytest

from sturdis.access.bullmq import bullmq_job
from sturdis.access.local import binaries, ports
from sturdis.access.redis.client import RedisConnection
from sturdis.data.migrate import run, trial_job
from sturdis.data.migrate.handover import Handover
from sturdis.data.migrate.plan import MigrationGoal, MigrationMarker, MigrationStep, StepKind
from sturdis.data.migrate.server import CLIENT_NAME, MARKER_KEY, MigrationServer
from sturdis.errors import MigrateError, SturdisError
from sturdis.model.address import Address
from tests.support.moves import Service, background_writes, migrate, run_migration, two_servers, url
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with two_servers(tmp_path_factory.mktemp("servers")) as pair:
        yield pair


@pytest.fixture
def source(servers):
    """Give a server with a job."""
    server: Server = servers[0]
    server.call("HSET", "bull:mails:1", "name", "x", "opts", "{}", "timestamp", 1)
    server.call("LPUSH", "bull:mails:wait", 1)
    server.call("SET", "bull:mails:id", 1)
    return server


@pytest.fixture
def target(servers):
    """Give an empty server."""
    server: Server = servers[1]
    server.call("REPLICAOF", "NO", "ONE")
    server.call("FLUSHALL")
    return server


def require_refused(source: Server, target: Server, code: str, words: str) -> None:
    """Require that a move is refused, and has changed neither server."""
    before = source.call("DBSIZE"), target.call("DBSIZE")
    ended = migrate(source, target)
    assert f"error[{code}]" in ended.stderr
    assert words in ended.stderr
    assert (source.call("DBSIZE"), target.call("DBSIZE")) == before
    assert source.call("EXISTS", MARKER_KEY) == 0
    assert {server.info("replication")["role"] for server in (source, target)} == {"master"}


def test_rejects_target_with_data(source, target):
    target.call("SELECT", 3)
    with RedisConnection(Address(LOOPBACK, target.port, db=3)) as conn:
        conn.call("SET", "theirs", 1)
    require_refused(source, target, "migrate.not_empty", "the new server is not empty")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("side", "options"), [(0, ()), (1, ()), (0, ("--abort",)), (1, ("--confirm",))]
)
def test_rejects_marker_of_a_newer_sturdis(side, options, source, target):
    marked = (source, target)[side]
    marker = '{"format": 2, "legs": []}'
    marked.call("SET", MARKER_KEY, marker)
    try:
        assert "error[format.newer]" in migrate(source, target, *options).stderr
        assert marked.call("GET", MARKER_KEY) == marker.encode()
        assert (source, target)[1 - side].call("EXISTS", MARKER_KEY) == 0
        assert {server.info("replication")["role"] for server in (source, target)} == {"master"}
    finally:
        marked.call("DEL", MARKER_KEY)


def test_marker_is_versioned_and_readable_without_a_version(target):
    note = MigrationMarker("id", "redis://old", "redis://new", begun=1)
    with MigrationServer(Address(LOOPBACK, target.port)) as server:
        server.write_marker(note)
        assert server.inspect().note == note
        stored = json.loads(target.call("GET", MARKER_KEY))
        assert stored.pop("format") == 1
        target.call("SET", MARKER_KEY, json.dumps(stored))
        assert server.inspect().note == note


def test_rejects_same_server_under_another_name(source):
    ended = migrate(source, source)
    assert "error[migrate.not_suited]" in ended.stderr
    assert "are the same server" in ended.stderr


@pytest.mark.parametrize(
    ("setting", "value", "words"),
    [
        ("maxmemory-policy", "allkeys-lru", "would evict jobs when its memory is full"),
        ("maxmemory", "100000", "the old server uses"),
        ("replica-serve-stale-data", "no", "would reject reads"),
    ],
)
def test_rejects_less_durable_or_too_small_destination(setting, value, words, source, target):
    before = target.call("CONFIG", "GET", setting)
    target.call("CONFIG", "SET", setting, value)
    try:
        require_refused(source, target, "migrate.not_suited", words)
    finally:
        target.call("CONFIG", "SET", setting, before[1])


def test_rejects_target_that_cannot_process_a_job(source, target):
    target.call("ACL", "SETUSER", "default", "-rpoplpush")
    try:
        require_refused(source, target, "migrate.not_suited", "cannot run a BullMQ test job")
    finally:
        target.call("ACL", "SETUSER", "default", "+@all")


def test_dry_run_runs_no_job(source, target):
    changes = target.info("persistence")["rdb_changes_since_last_save"]
    assert "a BullMQ test job on the new server" in migrate(source, target, "--dry-run").stdout
    assert target.info("persistence")["rdb_changes_since_last_save"] == changes


def test_ignores_leftover_keys_of_a_trial_job(tmp_path):
    left = (
        *bullmq_job.list_probe_keys(trial_job.TAGGED_PREFIX),
        *bullmq_job.list_probe_keys(trial_job.UNTAGGED_PREFIX),
    )
    assert left == trial_job.TEST_JOB_KEYS
    with two_servers(tmp_path) as (old, new):
        new.call("MSET", left[0], 1, left[-1], 1)
        assert run.migrate(url(old), url(new), confirm=bool, copies=True, seconds=30).is_applied
        assert new.call("KEYS", "*") == (MARKER_KEY.encode(),)


def test_rejects_target_without_aof(source, target):
    source.call("CONFIG", "SET", "appendonly", "yes")
    try:
        require_refused(source, target, "migrate.not_suited", "a crash would lose jobs")
    finally:
        source.call("CONFIG", "SET", "appendonly", "no")


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--abort",)])
def test_rejects_unrelated_replica(options, source, target):
    target.call("REPLICAOF", LOOPBACK, source.port)
    is_up = ("master_link_status", "up")
    wait_until(lambda: is_up in target.info("replication").items(), "it replicates")
    assert "already a replica of the old server" in migrate(source, target, *options).stderr
    assert is_up in target.info("replication").items()


def test_rejects_concurrent_migration(source, target):
    with RedisConnection(Address(LOOPBACK, target.port)) as first:
        first.call("CLIENT", "SETNAME", CLIENT_NAME)
        require_refused(source, target, "migrate.running", "another migration to or from")


def test_rejects_source_monitored_by_a_sentinel(source, target, tmp_path):
    conf = tmp_path / "sentinel.conf"
    program = binaries.find_embedded()
    assert program is not None
    port = ports.free_port()
    conf.write_text(f"port {port}\nsentinel monitor main {LOOPBACK} {source.port} 1\n")
    with subprocess.Popen([program, str(conf), "--sentinel"], stdout=subprocess.DEVNULL) as process:
        try:
            clients = functools.partial(source.call, "CLIENT", "LIST")
            wait_until(lambda: b"name=sentinel-" in clients(), "the Sentinel is connected")
            require_refused(
                source, target, "migrate.not_suited", "Sentinel monitors the old server"
            )
            assert migrate(source, target, "--copy").returncode == 0
            assert source.info("replication")["role"] == "master"
            source.call("DEL", MARKER_KEY)  # for the next test
        finally:
            process.kill()


@pytest.mark.slow
def test_rejects_source_that_cannot_buffer_writes(tmp_path):
    little = ("--client-output-buffer-limit", "replica 1 1 1", "--repl-backlog-size", "16384")
    slowly = ("--repl-diskless-sync", "no", "--rdb-key-save-delay", "2000")
    with (
        start_server(tmp_path / "source", *little, *slowly) as old,
        start_server(tmp_path / "target") as new,
        background_writes(old),
    ):
        old.call("MSET", *(word for key in range(300) for word in (key, key)))
        ended = migrate(old, new)
        assert "error[migrate.not_synced]" in ended.stderr
        assert "increase client-output-buffer-limit" in ended.stderr
        assert old.info("replication")["connected_slaves"] == "0"
        assert migrate(old, new, "--abort").returncode == 0
        assert old.call("SET", "later", 1) == b"OK"


def test_rejects_user_who_cannot_close_the_source(source, target):
    source.call("ACL", "SETUSER", "weak", "on", "nopass", "~*", "&*", "+@all", "-replicaof")
    ended = migrate(source, target, user="weak")
    assert "error[target.not_allowed]" in ended.stderr
    assert "REPLICAOF" in ended.stderr
    assert source.call("EXISTS", MARKER_KEY) == 0
    assert target.call("DBSIZE") == 0


def test_rejects_user_who_cannot_read_all_keys(tmp_path):
    with two_servers(tmp_path) as (old, new):
        old.call("ACL", "SETUSER", "weak", "on", "nopass", "~*", "&*", "+@all", "-sscan")
        old.call("SADD", "set", "a")
        ended = migrate(old, new, "--copy", user="weak")
        assert "error[target.not_allowed]" in ended.stderr
        assert "rejected SSCAN" in ended.stderr
        assert old.call("SADD", "set", "b") == 1
        assert migrate(old, new, "--abort").returncode == 0


@pytest.mark.slow
def test_detects_writes_to_the_target_during_the_copy(tmp_path):
    with two_servers(tmp_path) as (old, new):
        old.call("MSET", *(word for key in range(5_000) for word in (f"key:{key}", key)))
        messages = []

        def interfere(text: str) -> None:
            messages.append(text)
            if "copying keys" in text:
                new.call("LPUSH", "theirs", 1)

        with pytest.raises(MigrateError) as exc_info:
            run.migrate(
                url(old), url(new), confirm=lambda _plan: True, on_progress=interfere, copies=True
            )
        assert exc_info.value.code == "migrate.clients"
        assert new.call("LLEN", "theirs") == 1
        assert old.call("SET", "later", 1) == b"OK"
        with RedisConnection(Address(LOOPBACK, new.port)) as early:
            early.call("LPUSH", "theirs", 1)
            new.call("FLUSHALL")
            assert "error[migrate.clients]" in migrate(old, new, "--copy", "--wait", "0").stderr


@pytest.mark.slow
def test_ctrl_c_during_the_copy_reopens_the_source(tmp_path):
    with two_servers(tmp_path) as (old, new):
        old.call("MSET", *(word for key in range(40_000) for word in (f"key:{key}", key)))
        sending = threading.Thread(target=os.kill, args=(os.getpid(), signal.SIGINT))

        def interrupt(text: str) -> None:
            if "copying keys" in text and sending.ident is None:
                sending.start()  # it comes while replies are read
            elif text.startswith("copying keys: 20,"):
                sending.join()

        with pytest.raises(KeyboardInterrupt):
            run.migrate(
                url(old), url(new), confirm=lambda _plan: True, on_progress=interrupt, copies=True
            )
        assert old.call("SET", "later", 1) == b"OK"


@pytest.mark.slow
def test_handles_target_crash_while_writes_are_paused(tmp_path):
    with two_servers(tmp_path) as (old, new), Service(old) as service:
        old.call("SET", "kept", 1)
        service.at_hold = new.kill
        with pytest.raises(SturdisError):
            run_migration(old, new, service)
        assert old.call("SET", "later", 1) == b"OK"
        assert service.target == old.port


def test_handles_target_crash_after_the_source_is_closed(tmp_path):
    class Dying(Handover):
        def do(self, step: MigrationStep) -> None:
            super().do(step)
            if step.act is StepKind.CLOSE:
                new.kill()

    with two_servers(tmp_path) as (old, new), Service(old) as service:
        with (
            MigrationServer(Address(LOOPBACK, old.port)) as source,
            MigrationServer(Address(LOOPBACK, new.port)) as target,
            pytest.raises(SturdisError),
        ):
            run.run_handover(MigrationGoal.MOVE, Dying(source, target, service))
        assert old.call("SET", "later", 1) == b"OK"
        assert service.target == old.port


@pytest.mark.slow
def test_rejects_another_target_during_a_migration(source, target, tmp_path):
    with contextlib.ExitStack() as third, Service(source) as service:
        service.at_hold = _give_up
        with pytest.raises(MigrateError):
            run_migration(source, target, service)
        other = third.enter_context(start_server(Path(tmp_path / "third")))
        ended = migrate(source, other)
        assert "error[migrate.running]" in ended.stderr
        assert f"is already being migrated to {url(target)}" in ended.stderr
    assert migrate(source, target, "--abort").returncode == 0
    assert source.call("EXISTS", MARKER_KEY) == 0


def _give_up() -> None:
    raise MigrateError("migrate.clients", "they cannot be held", why="a test", do="nothing")
