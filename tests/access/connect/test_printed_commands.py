"""The commands in messages, findings and errors run as printed, for each kind of target.

A command is typed up to the end of its line, so prose after it fails the test.
tests/cluster/test_watch.py does the same in Kubernetes.
"""

import contextlib
import os
import re
import shlex

import pytest

from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from tests.support import archives
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.running import sturdis
from tests.support.sentinels import sentinel
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.tls_servers import Authority, start_tls_server
from tests.support.watching import build_waiting_queue
from tests.targets import TargetEnv

pytestmark = pytest.mark.tier("embedded")

QUEUE = "{a}"
JOBS = 20
WAIT = f"bull:{QUEUE}:wait"
SETTINGS = ("--appendonly", "yes", *archives.SETTINGS)
PLACEHOLDER = re.compile(r" (?:ADDRESS|DIR|FILE|QUEUE|STORE|TARGET)\b")


def target_env(folder, words, home, **environ):
    return TargetEnv(words, {QUEUE: home}, os.environ | environ, folder)


@contextlib.contextmanager
def with_user(folder):
    with start_server(folder / "data", *SETTINGS) as server:
        server.call("ACL", "SETUSER", "keeper", "on", ">its own", "~*", "&*", "+@all")
        server.call("CONFIG", "SET", "requirepass", "another")
        home = Address(LOOPBACK, server.port, username="keeper", password="its own")
        yield target_env(folder, [str(home)], home, REDISCLI_AUTH="its own")


@contextlib.contextmanager
def with_password_file(folder):
    file = folder / "pass word"
    file.write_text("its own")
    with with_user(folder) as user:
        yield target_env(folder, [*user.words, "--password-file", str(file)], user.homes[QUEUE])


@contextlib.contextmanager
def with_client_certificate(folder):
    authority = Authority(folder / "authority")
    files, (cert, key) = (authority.certificate(name, name) for name in ("jobs", "client"))
    with start_tls_server(folder / "data", authority, files, *SETTINGS, clients="yes") as server:
        options = ("--tls-ca", authority.ca, "--tls-cert", cert, "--tls-key", key)
        args = [server.url, *options, "--tls-server-name", "jobs"]
        yield target_env(folder, args, Address(LOOPBACK, server.plain_port))


@contextlib.contextmanager
def with_untrusted_certificate(folder):
    authority = Authority(folder / "authority")
    files = authority.certificate("jobs", "jobs")
    with start_tls_server(folder / "data", authority, files, *SETTINGS) as server:
        yield target_env(
            folder, [server.url, "--tls-insecure"], Address(LOOPBACK, server.plain_port)
        )


@contextlib.contextmanager
def with_database(folder):
    with start_server(folder / "data", *SETTINGS) as server:
        home = Address(LOOPBACK, server.port, db=3)
        yield target_env(folder, [str(home)], home)


@contextlib.contextmanager
def with_sentinel(folder):
    with (
        start_server(folder / "data", *SETTINGS) as server,
        start_server(folder / "cache") as cache,
        sentinel(folder / "sentinel", jobs=server.port, cache=cache.port) as watching,
    ):
        args = [f"redis://{LOOPBACK}:{watching.port}", "--master-name", "jobs"]
        yield target_env(folder, args, Address(LOOPBACK, server.port))


@contextlib.contextmanager
def with_redis_cluster(folder):
    with running_cluster(folder, binaries.find_embedded()) as nodes:
        home = find_key_owner(nodes, QUEUE)
        entry = next(node for node in nodes if node is not home)
        yield target_env(folder, [f"redis://{LOOPBACK}:{entry.port}"], Address(LOOPBACK, home.port))


TLS = pytest.mark.tier("redis-server")

ARCHIVED = [
    with_user,
    with_password_file,
    pytest.param(with_client_certificate, marks=TLS),
    pytest.param(with_untrusted_certificate, marks=TLS),
    with_database,
    with_sentinel,
]
"""A Redis Cluster has no archive of its stream."""


def add_jobs(target):
    with RedisConnection(target.homes[QUEUE]) as conn:
        conn.call_all(build_waiting_queue(QUEUE, JOBS))


def printed_commands(output):
    commands = re.findall(r"(?<!\S)sturdis .*", output)
    return [command for command in dict.fromkeys(commands) if not PLACEHOLDER.search(command)]


def printed_restore(output):
    restores = [command for command in printed_commands(output) if " restore " in command]
    assert restores, output
    return restores[0]


def run(target, *args):
    """Run a command, agree if it asks, and return all that it printed."""
    result = sturdis(*args, env=target.environ, cwd=target.folder)
    if "error[usage.not_agreed]" in result.stderr:
        result = sturdis(*args, "--yes", env=target.environ, cwd=target.folder)
    return result.stdout + result.stderr


def run_suggested_command(target, command):
    output = run(target, *shlex.split(command)[1:])
    assert not re.search(r"error\[|\(error\)|^ERR ", output, re.MULTILINE), f"{command}\n{output}"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ARCHIVED)
@pytest.mark.every_other
def test_restore_commands_from_watch_doctor_and_status_work(kind, tmp_path):
    store = str(tmp_path / "store")
    with kind(tmp_path) as target, target.started("archive run", store) as archiver:
        add_jobs(target)
        next(line for line in archiver if line["event"] == "archive-following")
        watch = ("watch", *target.words, "--once", "--archive", store, "--state", "state")
        run(target, *watch)
        target.call(QUEUE, "FLUSHALL")

        def status():
            return run(target, "archive", "status", *target.words, store)

        wait_until(lambda: "sturdis restore" in status(), "the archiver has found the loss")
        alerts = run(target, *watch).split("\n\n")
        (alert,) = (alert for alert in alerts if "server.flushed" in alert)
        doctor = run(target, "doctor", *target.words, "--archive", store)
        assert "before you restart your application" in alert
        (undo,) = printed_commands(alert)
        listing, _loss_id = undo.split(" --loss ")
        listed = sturdis(*shlex.split(listing)[1:], env=target.environ, cwd=target.folder).stdout
        offered = [printed_restore(output) for output in (listed, status(), doctor)]
        for command in offered:
            assert command.replace("file://", "") == undo.replace("file://", "")
        run_suggested_command(target, undo)
        assert target.call(QUEUE, "LLEN", WAIT) == JOBS
        # It reaches the server, and finds that the loss is restored.
        assert "no open loss has the ID" in run(target, *shlex.split(offered[0])[1:])
        assert target.call(QUEUE, "LLEN", WAIT) == JOBS


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*ARCHIVED, with_redis_cluster])
@pytest.mark.every_other
def test_suggested_commands_run_successfully(kind, tmp_path):
    with kind(tmp_path) as target:
        add_jobs(target)
        target.call(QUEUE, "HSET", f"bull:{QUEUE}:meta", "paused", 1)
        target.call(QUEUE, "CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        everything = ("--state", "waiting", "--export", "removed.jsonl")
        for log in ("redis.log", "worker.log"):  # advice names these, for the user to supply
            (target.folder / log).write_text("started\n")
        for args in (
            ("doctor",),
            ("verify",),
            ("queues", "remove", QUEUE, *everything),
        ):
            output = run(target, *args, *target.words)
            commands = printed_commands(output)
            assert commands, output
            for command in commands:
                run_suggested_command(target, command.replace(" SIZE", " 256mb"))
        assert target.call(QUEUE, "LLEN", WAIT) == JOBS
        assert not target.call(QUEUE, "HEXISTS", f"bull:{QUEUE}:meta", "paused")
        assert b"noeviction" in target.call(QUEUE, "CONFIG", "GET", "maxmemory-policy")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ARCHIVED)
def test_command_suggested_by_error_targets_same_server(kind, tmp_path):
    with kind(tmp_path) as target:
        target.call(QUEUE, "CONFIG", "SET", "appendonly", "no")
        refusal = run(target, "copy", "--target", *target.words, "copy")
        assert "error[target.no_aof]" in refusal
        (command,) = printed_commands(refusal)
        assert "fail[persistence.appendonly]" in run(target, *shlex.split(command)[1:])
