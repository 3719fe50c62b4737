"""The settings and probes for operators, on real servers."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.access import temp_server
from sturdis.access.local import ports
from sturdis.access.redis.client import RedisConnection
from sturdis.model.render import operators
from sturdis.model.replies import as_text, decode_strings
from sturdis.model.spec import Spec
from tests.support.running import SERVERS, sturdis, write_executable
from tests.support.servers import (
    LOOPBACK,
    WAIT_TIMEOUT_SECONDS,
    Server,
    is_responding,
    start_server,
    wait_until,
)

OWN = """\
timeout 0
tcp-keepalive 60
save 900 1
save 300 10
save 60 10000
Appendonly yes
Appendfilename "Appendonly.aof"
include {additional}
"""
"""What redis-operator v0.26.0 writes itself, before the further settings."""


@pytest.mark.parametrize("program", SERVERS)
def test_extra_settings_take_precedence(tmp_path, program):
    additional = tmp_path / "additional.conf"
    conf = tmp_path / "redis.conf"
    additional.write_text(operators.render_additional_config(Spec()))
    conf.write_text(OWN.format(additional=additional))
    wrapper = write_executable(tmp_path / "server", f'exec {program} {conf} "$@"')
    (tmp_path / "data").mkdir()
    with temp_server.run_temporary_server(wrapper, tmp_path / "data", ()) as (conn, _address):
        config = {
            name: get_setting(conn, name) for name in ("save", "appendonly", "maxmemory-policy")
        }
        assert config == {"save": "", "appendonly": "yes", "maxmemory-policy": "noeviction"}
        assert int(get_setting(conn, "maxmemory")) == 644_245_094
        reply = as_text(conn.call("SET", "a", "1"))
        assert reply.startswith("NOREPLICAS"), "a master that is cut off takes no writes"


def get_setting(conn: RedisConnection, name: str) -> str:
    _name, value = decode_strings(conn.call("CONFIG", "GET", name))
    return value


PASSWORD = "a-test-password"
CLOSED = ("--requirepass", PASSWORD, "--masterauth", PASSWORD)


def run_cli(server: Server, *args: object) -> str:
    command = ["redis-cli", "-h", LOOPBACK, "-p", str(server.port), *map(str, args)]
    environment = {"PATH": os.environ["PATH"], "REDISCLI_AUTH": PASSWORD}
    return subprocess.check_output(command, env=environment, text=True).strip()


def run_probe(script: str, port: int, password: str = PASSWORD) -> bool:
    """Run a probe with the variables that redis-operator 0.25 and 0.26 give a container."""
    environment = {
        "PATH": os.environ["PATH"],
        "REDIS_PASSWORD": password,
        "SENTINEL_PORT": str(port),
        "MASTER_GROUP_NAME": "redis",
        "PORT": "6379",
    }
    command = script.replace("-h 127.0.0.1", f"-h 127.0.0.1 -p {port}")
    run = subprocess.run(["sh", "-c", command], capture_output=True, env=environment, check=False)
    return run.returncode == 0


@pytest.mark.tier("redis-server")
@pytest.mark.tier("pod-tools")
def test_replica_is_unready_only_while_it_waits_for_a_live_master(tmp_path):
    delayed = ("--repl-diskless-sync-delay", "600")
    with start_server(tmp_path / "master", *CLOSED, *delayed, ready="-NOAUTH") as master:
        assert run_probe(operators.LIVENESS_SCRIPT, master.port)
        assert run_probe(operators.READINESS_SCRIPT, master.port)
        assert not run_probe(operators.READINESS_SCRIPT, master.port, "another")
        follow = ("--replicaof", f"{LOOPBACK} {master.port}")
        with start_server(tmp_path / "replica", *CLOSED, *follow, ready="-NOAUTH") as replica:
            assert run_probe(operators.LIVENESS_SCRIPT, replica.port)
            wait_until(
                lambda: not run_probe(operators.READINESS_SCRIPT, replica.port),
                "unready",
                every=0.5,
            )
            run_cli(master, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
            wait_until(lambda: "connected" in run_cli(replica, "ROLE"), "its data", every=0.5)
            assert run_probe(operators.READINESS_SCRIPT, replica.port)
            master.kill()
            wait_until(lambda: "connected" not in run_cli(replica, "ROLE"), "a broken link")
            assert run_probe(operators.READINESS_SCRIPT, replica.port), (
                "or the operator would not relink it"
            )


@pytest.mark.tier("redis-server")
def test_server_that_loads_is_alive_and_not_ready(tmp_path):
    with start_server(tmp_path) as server:
        server.call("EVAL", "for i = 1, 10000 do redis.call('SET', i, i) end", 0)
        server.call("SAVE")
    assert not run_probe(operators.LIVENESS_SCRIPT, server.port), "nothing answers"
    assert not run_probe(operators.READINESS_SCRIPT, server.port)
    slow = ("--key-load-delay", "10000", "--loading-process-events-interval-bytes", "1024")
    with start_server(tmp_path, *CLOSED, *slow, ready="-NOAUTH") as loading:
        assert run_cli(loading, "PING").startswith("LOADING")
        assert run_probe(operators.LIVENESS_SCRIPT, loading.port)
        assert not run_probe(operators.READINESS_SCRIPT, loading.port)


def write_sentinel_entrypoint(folder: Path, port: int, master: str) -> list[str]:
    """Return a stand-in for the entry script of the operator's image, which only appends."""
    conf = folder / "sentinel.conf"
    settings = f"bind {LOOPBACK}\nport {port}\ndir {folder}\nrequirepass {PASSWORD}\n"
    (folder / "entry").write_text(
        f"echo '{settings}sentinel monitor redis {master} 2' >> {conf}\n"
        f"exec redis-server {conf} --sentinel\n"
    )
    return ["bash", str(folder / "entry")]


@contextlib.contextmanager
def run_sentinel(command: list[str], port: int, **variables: str) -> Iterator[Server]:
    environment = {"PATH": os.environ["PATH"], **variables}
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: is_responding(port, process, "-NOAUTH"), "a sentinel")
            yield Server(port, process)
        finally:
            process.kill()


@pytest.mark.tier("redis-server")
def test_sentinel_is_ready_with_a_master_and_survives_restart(tmp_path):
    port = ports.free_port()
    master_port = ports.free_port()
    entry = write_sentinel_entrypoint(tmp_path, port, f"0.0.0.0 {master_port}")
    ready = operators.SENTINEL_READINESS_SCRIPT.replace("$PORT", str(master_port))
    resume = tmp_path / operators.RESUME_KEY
    resume.write_text(  # as in a container, where it is process 1
        operators.RESUME_SCRIPT.replace("$$ = 1", "1 = 1")
        .replace("/etc/redis", str(tmp_path))
        .replace("redis-sentinel", "redis-server")
        .replace(".conf\nfi", ".conf --sentinel\nfi")
    )
    with run_sentinel(entry, port, BASH_ENV=str(resume)) as first:
        assert run_probe(operators.SENTINEL_LIVENESS_SCRIPT, port)
        assert not run_probe(ready, port)
        run_cli(first, "SENTINEL", "REMOVE", "redis")
        assert not run_probe(ready, port)
        run_cli(first, "SENTINEL", "MONITOR", "redis", LOOPBACK, master_port, 2)
        assert run_probe(ready, port)
    assert not run_probe(operators.SENTINEL_LIVENESS_SCRIPT, port)
    with run_sentinel(entry, port, BASH_ENV=str(resume)):
        assert run_probe(ready, port)
    bare = subprocess.run(
        entry, capture_output=True, text=True, check=False, timeout=WAIT_TIMEOUT_SECONDS
    )
    assert "Duplicate master name" in bare.stdout + bare.stderr


def test_output_lists_operator_drawbacks_first():
    result = sturdis("render", "--as", "dragonfly")
    assert result.returncode == 0
    assert result.stdout.startswith("# there is no append-only file")
    assert "warning: there is no append-only file" in result.stderr
    failed_result = sturdis("render", "--as", "operator", "--helm")
    assert "--helm cannot be combined with --as" in failed_result.stderr
