"""Server migrations under BullMQ load, with every job accounted for."""

import json
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO

import pytest

from sturdis.access.local import binaries
from sturdis.access.redis.client import REPLY_TIMEOUT_SECONDS, RedisConnection
from sturdis.data.migrate import contents, run
from sturdis.data.migrate.plan import MigrationGoal
from sturdis.data.migrate.server import MARKER_KEY
from sturdis.data.shared import key_copy
from sturdis.drill.events import AddAcknowledged, JobProcessed
from sturdis.drill.ledger import JobOutcome
from sturdis.model.address import Address
from sturdis.model.replies import Reply, as_text
from tests import matrix
from tests.support.loads import (
    SHORT_LOCKS,
    account,
    count_events,
    drain,
    get_unacknowledged_adds,
    load,
    wait_for_events,
)
from tests.support.moves import (
    GRACE,
    NO_SYNC_DELAY,
    Service,
    migrate,
    run_migration,
    two_servers,
    url,
)
from tests.support.running import STURDIS, sturdis
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, Server, start_server, wait_until
from tests.support.tls_servers import Authority, start_tls_server

pytestmark = pytest.mark.tier("embedded")

ROWS = {str(row): row for row in matrix.ROWS}


def make_case(source: str, target: str, language: str, *more: pytest.MarkDecorator):
    """Let a test run where both servers and the client are there."""
    tiers = {ROWS[source].tier, ROWS[target].tier} | ({"node"} if language == "node" else set())
    marks = [*map(pytest.mark.tier, tiers), *more]
    servers = ROWS[source].server, ROWS[target].server
    return pytest.param(*servers, language, marks=marks, id=f"{source}-{target}-{language}")


@pytest.mark.parametrize(
    ("source", "target", "language"),
    [
        make_case("redis-7.0", "valkey-9.1", "node"),
        make_case("redis-8.0", "valkey-9.1", "python", pytest.mark.slow),
        make_case("valkey-8.1", "redis-8.0", "node", pytest.mark.slow),
        make_case("valkey-9.1", "valkey-8.1", "python", pytest.mark.slow),
    ],
)
@pytest.mark.every_other
def test_migration_and_rollback_lose_and_duplicate_no_job(source, target, language, tmp_path):
    log = tmp_path / "log"
    with (
        two_servers(tmp_path, source, target) as (old, new),
        Service(old) as service,
        load(service.address, log, language, rate=50.0) as jobs,
    ):
        for goal in (MigrationGoal.MOVE, MigrationGoal.ABORT):
            wait_for_events(log, JobProcessed, count_events(log, JobProcessed) + 50)
            assert run_migration(old, new, service, goal).strays == 0
        wait_for_events(log, JobProcessed, count_events(log, JobProcessed) + 50)
        jobs.stop_adding()
        jobs.wait_until_added(WAIT_TIMEOUT_SECONDS)
        drain(service.address)
        jobs.end()
        accounting = account(service.address, log)
        assert old.info("replication")["role"] == "master"
    assert not get_unacknowledged_adds(log)
    assert accounting.outcome_counts == {JobOutcome.PROCESSED: accounting.asked}
    assert accounting.duplicates == {}
    assert accounting.done_twice == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "target", "language"),
    [
        make_case("valkey-9.1", "valkey-9.1", "python"),
        make_case("redis-8.0", "redis-7.0", "node"),  # which cannot replicate it: keys are copied
    ],
)
def test_waits_for_clients_with_fixed_address(source, target, language, tmp_path):
    log = tmp_path / "log"
    with two_servers(tmp_path, source, target) as (old, new), ThreadPoolExecutor() as background:
        with load(old, log, language, rate=100.0, workers=0) as jobs:
            wait_for_events(log, AddAcknowledged, 20)  # who connects later is not waited for
            moving = background.submit(migrate, old, new, "--json")
            wait_until(lambda: new.call("DBSIZE") != 0, "the move has begun")
            wait_for_events(log, AddAcknowledged, count_events(log, AddAcknowledged) + 100)
            assert not moving.done()
            jobs.stop_adding()
            jobs.wait_until_added(WAIT_TIMEOUT_SECONDS)
            jobs.end()
        assert json.loads(moving.result(WAIT_TIMEOUT_SECONDS).stdout)["done"]
        with load(new, log, language, writer="later", rate=50.0) as jobs:
            wait_for_events(log, JobProcessed, 100)
            jobs.stop_adding()
            jobs.wait_until_added(WAIT_TIMEOUT_SECONDS)
            drain(Address(LOOPBACK, new.port))
            jobs.end()
        accounting = account(Address(LOOPBACK, new.port), log)
        assert as_text(old.call("SET", "late", 1)).startswith("READONLY")
    assert accounting.outcome_counts == {JobOutcome.PROCESSED: accounting.asked}
    assert accounting.duplicates == {}
    assert accounting.done_twice == 0


@pytest.mark.slow
@pytest.mark.parametrize("slow", ["source", "target"])
def test_waits_for_server_frozen_before_the_sync(slow, tmp_path):
    """As a large source does that forks, or a target whose first DNS query is lost."""
    debug = ("--enable-debug-command", "yes")
    with (
        start_server(tmp_path / "source", *debug, "--repl-diskless-sync-delay", "600") as old,
        start_server(tmp_path / "target", *debug) as new,
        ThreadPoolExecutor() as background,
    ):
        add_job(old)
        move = background.submit(migrate, old, new)
        wait_until(lambda: old.info("replication")["connected_slaves"] == "1", "it follows")
        server = old if slow == "source" else new
        assert server.call("DEBUG", "SLEEP", int(REPLY_TIMEOUT_SECONDS) + 1) == b"OK"
        old.call("CONFIG", "SET", "repl-diskless-sync-delay", 0)
        assert move.result().returncode == 0, move.result().stderr
        assert new.call("LLEN", "bull:mails:wait") == 1


@pytest.mark.slow
def test_waits_for_source_frozen_while_clients_leave(tmp_path):
    with (
        start_server(tmp_path / "source", "--enable-debug-command", "yes", *NO_SYNC_DELAY) as old,
        start_server(tmp_path / "target") as new,
        ThreadPoolExecutor() as background,
    ):
        add_job(old)
        with RedisConnection(
            Address(LOOPBACK, old.port), reply_seconds=WAIT_TIMEOUT_SECONDS
        ) as client:
            client.call("LLEN", "bull:mails:wait")
            move = background.submit(migrate, old, new)
            wait_until(lambda: count_client_list_calls(old) > 10, "the move waits for the client")
            assert client.call("DEBUG", "SLEEP", int(REPLY_TIMEOUT_SECONDS) + 1) == b"OK"
        assert move.result().returncode == 0, move.result().stderr
        assert new.call("LLEN", "bull:mails:wait") == 1


def count_client_list_calls(server: Server) -> int:
    """Give how often the server was asked for its clients."""
    calls = server.info("commandstats").get("cmdstat_client|list", "calls=0")
    return int(calls.removeprefix("calls=").partition(",")[0])


MANAGED = tuple(
    word
    for name in ("CONFIG", "PSYNC", "REPLICAOF", "SLAVEOF", "SYNC")
    for word in ("--rename-command", name, f"HIDDEN-{name}")
)
"""A server whose provider keeps these commands for itself."""


@pytest.mark.slow
def test_managed_server_is_copied_on_request(tmp_path):
    with (
        start_server(tmp_path / "source", *MANAGED) as old,
        start_server(tmp_path / "target") as new,
    ):
        add_job(old)
        assert "add --copy" in migrate(old, new).stderr
        assert f"cannot make {url(old)} read-only" in migrate(old, new, "--copy").stdout
        assert new.call("LLEN", "bull:mails:wait") == 1
        add_job(new)
        assert "the old server is not empty" in migrate(old, new, "--abort", "--copy").stderr
        old.call("FLUSHALL")
        assert migrate(old, new, "--abort", "--copy").returncode == 0
        assert old.call("LLEN", "bull:mails:wait") == 2
        assert add_job(new).startswith("READONLY")


@pytest.mark.slow
@pytest.mark.tier("redis-server")
def test_rollback_from_an_older_version_keeps_old_data_until_done(tmp_path):
    older = ROWS["redis-7.0"].server
    with two_servers(tmp_path, target=older) as (old, new), ThreadPoolExecutor() as background:
        add_job(old)
        assert migrate(old, new).returncode == 0
        add_job(new)
        backwards = migrate(new, old)
        assert re.search(
            r"roll back that migration:\n +\S*sturdis migrate .* --abort\n", backwards.stderr
        )
        new.call("CONFIG", "SET", "rdb-key-save-delay", 1_000_000)
        failing = background.submit(migrate, old, new, "--abort")
        wait_until(lambda: "master_sync_in_progress:1" in as_text(old.call("INFO")), "it receives")
        assert old.call("LLEN", "bull:mails:wait") == 1
        new.call("CLIENT", "KILL", "TYPE", "replica")
        assert old.call("LLEN", "bull:mails:wait") == 1
        new.call("CONFIG", "SET", "rdb-key-save-delay", 0)
        assert failing.result(WAIT_TIMEOUT_SECONDS).returncode == 0
        assert old.call("LLEN", "bull:mails:wait") == 2
        setting = "repl-diskless-load"
        assert old.call("CONFIG", "GET", setting) == (setting.encode(), b"disabled")
        assert add_job(new).startswith("READONLY")


@pytest.mark.slow
def test_key_expiring_during_the_copy_never_becomes_permanent(tmp_path):
    with two_servers(tmp_path) as (old, new):
        with (
            RedisConnection(Address(LOOPBACK, old.port)) as source,
            RedisConnection(Address(LOOPBACK, new.port)) as target,
        ):
            due = int(old.info("server")["server_time_usec"]) // 1000 + 500
            locks = [
                ("SET", f"lock:{index}", 1, "PXAT", due + index // 20) for index in range(20_000)
            ]
            assert set(source.call_all(locks)) == {b"OK"}
            source.call("HSET", "hash", "lasts", 1, "ends", 2)
            source.call("HPEXPIREAT", "hash", due + 1_000_000, "FIELDS", 1, "ends")
            key_copy.copy_all(
                source,
                target,
                lambda _done: None,
                without=b"",
                passing=set(),
                fields_expire=True,
            )
            expiries = target.call("HPEXPIRETIME", "hash", "FIELDS", 2, "lasts", "ends")
            assert expiries == (-1, due + 1_000_000)
        assert contents.count_persistent_keys(new.info("keyspace")) == {"db0": 1}


@pytest.mark.slow
def test_lock_expiring_during_the_copy_is_not_a_client_write(tmp_path):
    with two_servers(tmp_path) as (old, new):
        with RedisConnection(Address(LOOPBACK, old.port)) as source:
            source.call_all([("SET", f"lock:{index}", 1, "EX", 1_000) for index in range(5_000)])
        ended: list[Reply] = []

        def end_a_lock(message: str) -> None:
            locks = new.call("KEYS", "lock:*") if "copying keys" in message else ()
            if isinstance(locks, tuple) and locks:
                ended.append(new.call("DEL", as_text(locks[0])))  # as the server does in time

        run.migrate(
            url(old), url(new), confirm=lambda _plan: True, on_progress=end_a_lock, copies=True
        )
        assert ended


LIBRARY = "#!lua name=mails\n{api}.register_function('answer', function() return 42 end)"


@pytest.mark.slow
def test_copies_functions_and_reports_missing_acl_users(tmp_path):
    with two_servers(tmp_path) as (old, new):
        old.call("FUNCTION", "LOAD", LIBRARY.format(api="redis"))
        old.call("ACL", "SETUSER", "alice", "on", "nopass", "+@all")
        add_job(old)
        result = migrate(old, new, "--copy")
        assert result.returncode == 0, result.stderr
        assert "missing on the new server: alice" in result.stderr
        assert new.call("FCALL", "answer", 0) == 42


@pytest.mark.tier("redis-server")
def test_functions_that_the_target_cannot_load_are_rejected_before_the_move(tmp_path):
    with two_servers(tmp_path, target=ROWS["redis-7.0"].server) as (old, new):
        old.call("FUNCTION", "LOAD", LIBRARY.format(api="server"))
        add_job(old)
        result = migrate(old, new)
        assert "error[migrate.not_suited]" in result.stderr
        assert "cannot load the function library mails" in result.stderr
        assert old.call("EXISTS", MARKER_KEY) == 0
        assert new.call("FUNCTION", "LIST") == ()


@pytest.mark.slow
def test_clients_that_keep_their_address_are_forwarded(tmp_path):
    log = tmp_path / "log"
    output_path = tmp_path / "printed"
    with (
        two_servers(tmp_path) as (old, new),
        # A job whose reply ends with the killed command is stalled.
        load(old, log, "python", rate=50.0, **SHORT_LOCKS) as jobs,
    ):
        wait_for_events(log, JobProcessed, 50)
        for ending in (signal.SIGKILL, signal.SIGINT):
            with output_path.open("w") as output, start_forwarding(old, new, output) as process:
                wait_until(lambda: "Migrated" in output_path.read_text(), "clients are forwarded")
                wait_for_events(log, JobProcessed, count_events(log, JobProcessed) + 50)
                process.send_signal(ending)
        assert migrate(old, new, "--abort", "--wait", "60").returncode == 0
        wait_for_events(log, JobProcessed, count_events(log, JobProcessed) + 50)
        jobs.stop_adding()
        jobs.wait_until_added(WAIT_TIMEOUT_SECONDS)
        drain(Address(LOOPBACK, old.port))
        jobs.end()
        accounting = account(Address(LOOPBACK, old.port), log)
        assert old.info("replication")["role"] == "master"
    assert not get_unacknowledged_adds(log)
    assert accounting.outcome_counts == {JobOutcome.PROCESSED: accounting.asked}


def start_forwarding(old: Server, new: Server, output: IO[str]) -> subprocess.Popen[bytes]:
    server_args = ("--from", url(old), "--to", url(new))
    command = (*STURDIS, "migrate", *server_args, "--forward", "--yes", *GRACE)
    return subprocess.Popen(command, stdout=output)


@pytest.mark.slow
@pytest.mark.tier("redis-server")
def test_each_server_keeps_its_own_tls_and_password(tmp_path):
    authority = Authority(tmp_path / "authority")
    cert = authority.certificate("server", LOOPBACK)
    for name in ("old", "new"):
        (tmp_path / name).write_text(name)
    with (
        start_tls_server(
            tmp_path / "a", authority, cert, *NO_SYNC_DELAY, "--requirepass", "old"
        ) as old,
        start_tls_server(tmp_path / "b", authority, cert, "--requirepass", "new") as new,
    ):
        files = (f"--password-file={tmp_path}/old", f"--to-password-file={tmp_path}/new")
        command = ("migrate", "--from", old.url, "--to", new.url, "--yes", "--tls-ca", authority.ca)
        for goal in ((), ("--abort",), (), ("--confirm",)):
            ended = sturdis(*command, *files, *goal)
            assert ended.returncode == 0, ended.stderr
        with RedisConnection(Address(LOOPBACK, new.plain_port, password="new")) as conn:
            assert conn.call("CONFIG", "GET", "masterauth") == (b"masterauth", b"")
            assert conn.call("EXISTS", MARKER_KEY) == 0


def write_server_wrapper(folder: Path) -> str:
    """Give a server program that has a configuration file, as a service of the system has."""
    conf = folder / "redis.conf"
    script = folder / "server"
    conf.touch()
    script.write_text(f'#!/bin/sh\nexec {binaries.find_embedded()} {conf} "$@"\n')
    script.chmod(0o700)
    return str(script)


@pytest.mark.slow
def test_old_server_stays_read_only_after_restart(tmp_path):
    program = write_server_wrapper(tmp_path)
    with start_server(tmp_path / "target", *DURABLE) as new:
        with start_server(tmp_path / "source", *NO_SYNC_DELAY, *DURABLE, server=program) as old:
            add_job(old)
            assert migrate(old, new).returncode == 0
        with start_server(tmp_path / "source", *DURABLE, port=old.port, server=program) as old:
            assert add_job(old).startswith("READONLY")
            assert migrate(old, new).returncode == 0


@pytest.mark.slow
def test_reports_jobs_added_to_old_server_after_its_restart(tmp_path):
    with start_server(tmp_path / "target", *DURABLE) as new:
        with start_server(tmp_path / "source", *NO_SYNC_DELAY, *DURABLE) as old:
            add_job(old)
            assert "if redis://" in migrate(old, new).stdout
        with start_server(tmp_path / "source", *DURABLE, port=old.port) as old:
            add_job(old)
            rerun = migrate(old, new)
            assert rerun.returncode == 1
            assert "1 job was added to redis://" in rerun.stdout
            assert migrate(old, new).returncode == 1
            assert add_job(old).startswith("READONLY")


DURABLE = ("--appendonly", "yes")


def add_job(server: Server) -> str:
    """Add a job as BullMQ does, as far as it matters here; return the last reply."""
    job = as_text(server.call("INCR", "bull:mails:id"))
    server.call("HSET", f"bull:mails:{job}", "name", "x", "opts", "{}", "timestamp", 1)
    return as_text(server.call("LPUSH", "bull:mails:wait", job))
