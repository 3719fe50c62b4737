"""Tests for the process and ACL users of the server that the start script runs."""

import hashlib
import os
import random
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from sturdis.access.kubernetes import logins
from sturdis.access.redis.client import RedisConnection
from sturdis.drill.events import JobProcessed
from sturdis.drill.ledger import JobOutcome
from sturdis.errors import AccessError
from sturdis.model.aof.scan import scan
from sturdis.model.render import redis_conf
from sturdis.model.render.pod_scripts import load_all_queues_script, render_queue_script
from sturdis.model.replies import ErrorReply
from sturdis.model.spec import Monitoring, Spec
from tests.drill import torn
from tests.support import loads, shells, started
from tests.support.loads import NODE, PYTHON
from tests.support.running import SERVERS
from tests.support.scrapes import assert_new_exporter_is_never_refused, exporter, scrape
from tests.support.servers import WAIT_TIMEOUT_SECONDS
from tests.support.shells import IMAGES
from tests.support.start_script import run
from tests.support.started import PASSWORDS, WITH_PASSWORDS, PodServer

SEED = 2048
CUTS = 12

every_server = pytest.mark.parametrize("server", SERVERS, scope="module")
every_image = pytest.mark.parametrize(("server", "shell_name"), IMAGES, scope="module")

FORBIDDEN = (
    "FLUSHALL", "FLUSHDB", "SWAPDB 0 1", "SHUTDOWN NOSAVE", "REPLICAOF no one",
    "SLAVEOF no one", "FAILOVER ABORT", "MIGRATE h 1 k 0 1", "SYNC", "PSYNC ? -1", "SAVE", "BGSAVE",
    "KEYS *", "CLIENT PAUSE 1", "CLIENT KILL TYPE normal", "MONITOR", "FUNCTION FLUSH",
    "SLOWLOG RESET", "CONFIG SET maxmemory 1", "CONFIG REWRITE",
    "CONFIG RESETSTAT", "ACL SETUSER default nopass", "ACL LIST", "ACL SAVE", "ACL DELUSER sturdis",
)  # fmt: skip
"""What the application may not do: each by its own words."""

ALLOWED = (
    "PING", "INFO", "CONFIG GET maxmemory-policy", "CLIENT LIST", "CLIENT SETNAME a", "SELECT 1",
    "SET k v", "SCAN 0", "PUBLISH c m", "ACL WHOAMI", "MEMORY USAGE k", "SLOWLOG GET",
    "SCRIPT FLUSH", "DBSIZE", "COMMAND COUNT", "BGREWRITEAOF",
)  # fmt: skip


@pytest.fixture(scope="module")
def shell(server, shell_name, tmp_path_factory):
    return shells.shell(shell_name, server, tmp_path_factory.mktemp("image"))


@pytest.fixture(scope="module")
def dash(server, tmp_path_factory):
    return shells.shell("dash", server, tmp_path_factory.mktemp("image"))


@pytest.fixture(scope="module")
def auth_server(dash, tmp_path_factory):
    """Give a server with passwords."""
    folder = tmp_path_factory.mktemp("pod")
    with started.start_pod_server(dash, folder, WITH_PASSWORDS, PASSWORDS) as instance:
        yield instance


def connect_as(name: str, one: PodServer) -> RedisConnection:
    (user,) = (user for user in redis_conf.USERS if user.name == name)
    username = None if name == "default" else name
    return RedisConnection(one.address(username, PASSWORDS[user.variable]))


@pytest.fixture(scope="module")
def bullmq(server, tmp_path_factory):
    """Give what BullMQ wrote on a server."""
    with torn.written(server, tmp_path_factory.mktemp("bullmq")) as (sample, _home):
        yield sample


@pytest.mark.slow
@every_image
def test_server_is_the_containers_main_process(shell, tmp_path):
    with started.start_pod_server(shell, tmp_path, Spec()) as instance:
        with RedisConnection(instance.address()) as conn:
            assert conn.call("SET", "k", "v") == b"OK"
            info = conn.call("INFO", "server")
        assert isinstance(info, bytes)
        assert f"process_id:{instance.process.pid}\r\n".encode() in info
    assert instance.process.returncode == 0, "SIGTERM reached the server itself"
    with (
        started.start_pod_server(shell, tmp_path, Spec()) as instance,
        RedisConnection(instance.address()) as conn,
    ):
        assert conn.call("GET", "k") == b"v"


@pytest.mark.slow
@pytest.mark.in_turns
@every_image
def test_script_truncates_bullmq_data_where_python_does(bullmq, shell, tmp_path):
    rng = random.Random(SEED)  # noqa: S311  nothing secret
    for number in range(CUTS):
        data = tmp_path / str(number) / "data"
        shutil.copytree(bullmq.folder, data / "appendonlydir")
        left = bullmq.increment[: rng.randrange(len(bullmq.increment))] + bytes(number % 2 * 300)
        (data / "appendonlydir" / bullmq.name).write_bytes(left)
        run(shell, data)
        end = scan([left]).safe_end
        assert (data / "appendonlydir" / bullmq.name).read_bytes() == left[:end]
        kept = [path.read_bytes() for path in data.glob("cut/*")]
        assert kept == ([left[end:]] if left[end:] else [])


@pytest.mark.slow
@pytest.mark.in_turns
@every_server
@pytest.mark.tier("dash")
@pytest.mark.parametrize("language", [PYTHON, NODE])
def test_bullmq_works_as_the_application_user(language, auth_server, tmp_path):
    address = auth_server.address(password=PASSWORDS["REDISCLI_AUTH"])
    with loads.load(address, tmp_path, language, rate=200.0) as load:
        loads.wait_for_events(tmp_path, JobProcessed, 20)
        load.stop_adding()
        load.wait_until_added(WAIT_TIMEOUT_SECONDS)
        loads.drain(address)
        load.end()
    accounting = loads.account(address, tmp_path)
    assert accounting.outcome_counts == {JobOutcome.PROCESSED: accounting.asked}


@every_server
@pytest.mark.tier("dash")
def test_application_user_cannot_reconfigure_the_server(auth_server):
    with connect_as("default", auth_server) as conn:
        for line in FORBIDDEN:
            reply = conn.call(*line.split())
            assert isinstance(reply, ErrorReply), line
            assert reply.is_forbidden, (line, reply)
        assert conn.call("DEBUG", "SLEEP", "0") != b"OK"  # switched off, or not allowed
        assert "unknown command" in str(conn.call("MODULE", "LIST"))
        for line in ALLOWED:
            assert not isinstance(conn.call(*line.split()), ErrorReply), line


@every_server
@pytest.mark.tier("dash")
def test_sturdis_user_has_all_permissions(auth_server):
    with connect_as("sturdis", auth_server) as conn:
        assert conn.call("CONFIG", "SET", "maxclients", 5000) == b"OK"
        assert conn.call("ACL", "WHOAMI") == b"sturdis"
        assert conn.call("SELECT", 3) == b"OK"
        assert not conn.call("KEYS", "nothing")
        assert b"-debug" in str(conn.call("ACL", "GETUSER", "default")).encode()
        assert conn.call("FLUSHDB") == b"OK"


@every_server
@pytest.mark.tier("dash")
def test_exporter_reads_no_value_and_writes_nothing(auth_server):
    with connect_as("default", auth_server) as conn:
        conn.call("SET", "bull:q:id", "1")
        conn.call("RPUSH", "bull:q:wait", "1")
    with connect_as("exporter", auth_server) as conn:
        for line in ("GET bull:q:id", "SET a b", "LRANGE bull:q:wait 0 1", "CONFIG SET port 1"):
            reply = conn.call(*line.split())
            assert isinstance(reply, ErrorReply), line
            assert reply.is_forbidden, line
        assert conn.call("LLEN", "bull:q:wait") == 1


@pytest.mark.slow
@every_server
@pytest.mark.tier("dash")
@pytest.mark.tier("exporter")
def test_real_exporter_scrapes_as_its_user(auth_server, tmp_path):
    with connect_as("sturdis", auth_server) as conn:
        conn.call("RPUSH", "bull:seen:wait", "1", "2")
        conn.call("ACL", "LOG", "RESET")
    environ = {
        "REDIS_USER": "exporter",
        "REDIS_PASSWORD": PASSWORDS["EXPORTER_PASSWORD"],
        "REDIS_EXPORTER_SCRIPT": str(tmp_path / "queues.lua"),
    }
    spec = Spec(monitoring=Monitoring(queues=("seen",)))
    (tmp_path / "queues.lua").write_text(render_queue_script(spec))
    with exporter(f"redis://127.0.0.1:{auth_server.port}", **environ) as url:
        scraped = scrape(url)
    assert scraped.value("redis_up") == 1
    assert scraped.value("redis_exporter_last_scrape_error", err="") == 0
    ((_name, _labels, waiting),) = (
        (*key, value) for key, value in scraped.values.items() if key[0] == "redis_script_values"
    )
    assert waiting == 2
    with connect_as("sturdis", auth_server) as conn:
        refusals = conn.call("ACL", "LOG")
    assert isinstance(refusals, tuple)
    # Any `verify` on this machine may have tried its own password here.
    assert not [entry for entry in refusals if isinstance(entry, tuple) and b"exporter" in entry]


@pytest.mark.slow
@every_image
@pytest.mark.tier("new-exporter")
def test_newer_exporter_has_all_required_permissions(shell, tmp_path):
    script = tmp_path / "every-queue.lua"
    script.write_text(load_all_queues_script())
    with (
        started.start_pod_server(shell, tmp_path, WITH_PASSWORDS, PASSWORDS) as server,
        connect_as("sturdis", server) as admin,
    ):
        assert_new_exporter_is_never_refused(
            admin,
            server.port,
            REDIS_PASSWORD=PASSWORDS["EXPORTER_PASSWORD"],
            REDIS_EXPORTER_SCRIPT=str(script),
        )


def run_in_container(one: PodServer, script: str, *args: str) -> list[str]:
    """Run a script as in the server's container."""
    command = ["sh", "-c", script, "sh", f"{one.port}", *args]
    environ = {**os.environ, **PASSWORDS}
    result = subprocess.run(command, env=environ, capture_output=True, text=True, check=True)
    return result.stdout.splitlines()


def digest(password: str) -> str:
    return hashlib.sha256(password.encode()).hexdigest()


@pytest.mark.slow
@every_server
@pytest.mark.tier("dash")
@pytest.mark.tier("redis-server")  # its client
def test_new_password_is_added_without_a_restart(auth_server):
    users = [user.name for user in redis_conf.USERS]
    known = run_in_container(auth_server, logins.LIST_HASHES_SCRIPT, *users)
    assert known == [f"{user.name} {digest(PASSWORDS[user.variable])}" for user in redis_conf.USERS]
    with connect_as("default", auth_server) as connected:
        pairs = ("default", digest("new"), "sturdis", digest("ours"))
        assert run_in_container(auth_server, logins.ADD_PASSWORDS_SCRIPT, *pairs) == ["OK", "OK"]
        assert connected.call("PING") == b"PONG", "who is connected stays so"
    with (
        connect_as("default", auth_server),
        RedisConnection(auth_server.address(password="new")) as conn,
    ):
        assert conn.call("ACL", "WHOAMI") == b"default"
    assert f"default {digest('new')}" in run_in_container(
        auth_server, logins.LIST_HASHES_SCRIPT, *users
    )


@pytest.mark.slow
@every_server
@pytest.mark.tier("dash")
def test_password_that_is_being_replaced_survives_a_restart(dash, tmp_path):
    environ = {**PASSWORDS, "PREVIOUS_PASSWORD": "the $(old) one"}
    with started.start_pod_server(dash, tmp_path, WITH_PASSWORDS, environ) as instance:
        for password in ("the $(old) one", PASSWORDS["REDISCLI_AUTH"]):
            with RedisConnection(instance.address(password=password)) as conn:
                assert conn.call("ACL", "WHOAMI") == b"default"


@every_server
@pytest.mark.tier("dash")
def test_password_is_required(auth_server):
    for address in (auth_server.address(), auth_server.address(password="wrong")):
        with pytest.raises(AccessError):
            RedisConnection(address).call("PING")


@every_server
@pytest.mark.tier("dash")
def test_passwords_are_not_readable_by_others(auth_server):
    users = auth_server.folder / "run/users.acl"
    assert stat.S_IMODE(users.stat().st_mode) == 0o600
    process = Path(f"/proc/{auth_server.process.pid}")
    visible_bytes = users.read_bytes()
    if process.exists():  # Linux
        visible_bytes += (process / "environ").read_bytes() + (process / "cmdline").read_bytes()
        assert b"PATH=" in (process / "environ").read_bytes()
    for password in PASSWORDS.values():
        if len(password) > 1:
            assert password.encode() not in visible_bytes
    assert b"AUTH" not in visible_bytes
    assert b"PASSWORD" not in visible_bytes
    others = {path.name: path.read_bytes() for path in users.parent.iterdir() if path != users}
    assert others == {"users.acl.known": b""}


@pytest.mark.parametrize(("server", "shell_name"), IMAGES[-2:], scope="module")
@pytest.mark.parametrize("variable", PASSWORDS)
@pytest.mark.parametrize("value", ["", None])
def test_empty_password_is_rejected(variable, value, shell, tmp_path):
    environ = {name: text for name, text in PASSWORDS.items() if name != variable}
    if value is not None:
        environ[variable] = value
    result = shell.run(started.write_script(tmp_path, WITH_PASSWORDS, 0), environ=environ)
    assert result.returncode == AccessError.exit_status
    assert result.stderr.startswith("error[access.no_password]: ")
    assert not any(text in result.stderr for text in PASSWORDS.values() if len(text) > 1)
