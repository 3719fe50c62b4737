"""Tests for cleaning up after a killed `verify`, and for read-only runs."""

import json
import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from uuid import uuid4

import pytest

from sturdis.health.verify.own_keys import MAX_RUN_SECONDS, REGISTRY_KEY, build_key_prefix
from sturdis.model.facts import SKIPPED_WRITE_CHECK
from tests.support.running import SERVERS, STURDIS, sturdis
from tests.support.servers import Server, TcpProxy, start_server, wait_until


class FreezingProxy(TcpProxy):
    """Once a client has asked for the key `at`, the server is still asked, but never heard."""

    def __init__(self, target: int, *, at: bytes) -> None:
        super().__init__(target)
        self._at = at
        self._frozen = threading.Event()
        self._over = threading.Event()

    def asks(self, _sent: bytes) -> None:
        if self._at in _sent:
            self._frozen.set()

    def answers(self, _sent: bytes) -> None:
        if self._frozen.is_set():
            self._over.wait()

    def __exit__(self, *_error: object) -> None:
        self._over.set()
        super().__exit__()


def read_keys(server: Server) -> set[bytes]:
    reply = server.call("KEYS", "*")
    assert isinstance(reply, tuple)
    return {key for key in reply if isinstance(key, bytes)}


def get_url(server: Server) -> str:
    return f"redis://127.0.0.1:{server.port}"


@contextmanager
def verify_in_the_middle_of_its_job(server: Server) -> Iterator[subprocess.Popen[bytes]]:
    """Run `verify` until its job was added, and stop it there until the block ends."""
    sturdis("verify", "--write", get_url(server))  # the server knows the scripts from now on
    assert read_keys(server) == set()
    with FreezingProxy(server.port, at=b":probe:marker") as proxy:
        command = [*STURDIS, "verify", "--write", f"redis://127.0.0.1:{proxy.port}"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            wait_until(lambda: any(b":probe:job" in key for key in read_keys(server)), "a job")
            process.send_signal(signal.SIGSTOP)
            try:
                yield process
            finally:
                process.kill()


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("server", SERVERS)
def test_removes_leftovers_of_a_killed_run(server, tmp_path):
    with (
        start_server(tmp_path, server=server) as running,
        verify_in_the_middle_of_its_job(running) as process,
    ):
        process.kill()
        process.wait()
        left = read_keys(running)
        assert REGISTRY_KEY.encode() in left
        assert len(left) > 3
        running.call("SET", "sturdis:verify:mine", "1")
        sturdis("verify", "--write", get_url(running))
        assert read_keys(running) == {b"sturdis:verify:mine"}


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("server", SERVERS)
def test_keeps_keys_of_an_active_run(server, tmp_path):
    with (
        start_server(tmp_path, server=server) as running,
        verify_in_the_middle_of_its_job(running),
    ):
        before = read_keys(running)
        sturdis("verify", "--write", get_url(running))
        assert read_keys(running) == before


def write_leftover(server: Server, client: object, age: int) -> str:
    """Write what a run leaves that began `age` seconds ago; give its key."""
    (key,) = write_leftovers(server, client, age, runs=1)
    return key


def write_leftovers(server: Server, client: object, age: int, runs: int) -> list[str]:
    now = server.call("TIME")
    assert isinstance(now, tuple)
    assert isinstance(now[0], bytes)
    entries = {str(uuid4()): f"{client} {int(now[0]) - age}" for _run in range(runs)}
    keys = [f"{build_key_prefix(uuid)}:probe:wait" for uuid in entries]
    server.call("HSET", REGISTRY_KEY, *(word for run in entries.items() for word in run))
    server.call("MSET", *(word for key in keys for word in (key, "x")))
    return keys


@pytest.mark.tier("embedded")
def test_uses_run_age_without_client_list(tmp_path):
    rules = ("on", "nopass", "~*", "&*", "+@all", "-client|list")
    with start_server(tmp_path, "--user", "looker", *rules) as server:
        young = write_leftover(server, 10**9, 5)
        write_leftover(server, 10**9, MAX_RUN_SECONDS + 1)
        environ = {**os.environ, "REDISCLI_AUTH": "any"}
        sturdis("verify", "--write", get_url(server).replace("//", "//looker@"), env=environ)
        assert read_keys(server) == {REGISTRY_KEY.encode(), young.encode()}


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_many_leftovers_are_removed_over_several_runs(tmp_path):
    with start_server(tmp_path) as server:
        # A hash of more than 512 fields is no list, and read in parts.
        write_leftovers(server, 10**9, MAX_RUN_SECONDS + 1, runs=700)
        sturdis("verify", "--write", get_url(server))
        left = len(read_keys(server))
        assert 350 < left < 680
        sturdis("verify", "--write", get_url(server))
        assert len(read_keys(server)) < left


@pytest.mark.tier("embedded")
def test_tolerates_register_key_of_the_wrong_type(tmp_path):
    with start_server(tmp_path) as server:
        server.call("SET", REGISTRY_KEY, "mine")
        result = sturdis("verify", "-v", "--write", get_url(server))
        assert "pass[bullmq.job]" in result.stdout
        assert read_keys(server) == {REGISTRY_KEY.encode()}


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize("command", ["client|id", "hdel", "hscan", "time"])
def test_checks_run_when_the_register_is_denied(tmp_path, command):
    rules = ("on", "nopass", "~*", "&*", "+@all", f"-{command}")
    with start_server(tmp_path, "--user", "looker", *rules) as server:
        environ = {**os.environ, "REDISCLI_AUTH": "any"}
        result = sturdis(
            "verify", "--write", get_url(server).replace("//", "//looker@"), "--json", env=environ
        )
        verdicts = {check["id"]: check["verdict"] for check in json.loads(result.stdout)["checks"]}
        assert verdicts["roundtrip"] == "pass"
        assert read_keys(server) <= {REGISTRY_KEY.encode()}
        sturdis("verify", "--write", get_url(server))
        assert read_keys(server) == set()


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_read_only_run_sends_nothing_that_writes(server, tmp_path):
    with start_server(tmp_path, server=server) as running:
        sturdis("verify", "--write", get_url(running))
        assert get_used_commands(running) & get_write_commands(running), (
            "or this test proves nothing"
        )
        write_leftover(running, 10**9, MAX_RUN_SECONDS + 1)
        before = read_keys(running)
        running.call("CONFIG", "RESETSTAT")
        result = sturdis("verify", get_url(running), "--read-only", "--json")
        assert not get_used_commands(running) & get_write_commands(running)
        assert not {
            name for name in get_used_commands(running) if name.startswith(("eval", "fcall"))
        }
        assert read_keys(running) == before
    report = json.loads(result.stdout)
    skipped = [check for check in report["checks"] if check["seen"] == SKIPPED_WRITE_CHECK.reason]
    assert {check["id"] for check in skipped} >= {"roundtrip", "bullmq.job"}
    assert {check["verdict"] for check in skipped} == {"n/a"}
    assert all("--write" in check["do"] for check in skipped)
    assert any(check["verdict"] == "pass" for check in report["checks"])


def get_used_commands(server: Server) -> set[str]:
    stats = server.info("commandstats")
    return {name.removeprefix("cmdstat_").partition("|")[0] for name in stats}


def get_write_commands(server: Server) -> set[str]:
    listed = server.call("COMMAND", "LIST", "FILTERBY", "ACLCAT", "write")
    assert isinstance(listed, tuple)
    return {name.decode().partition("|")[0] for name in listed if isinstance(name, bytes)}
