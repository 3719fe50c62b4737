"""Tests that commands suggested by `verify` and `doctor` never lose data."""

import contextlib
import json
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from sturdis.access.local import ports
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from tests import matrix
from tests.support import faults
from tests.support.examining import advised_commands
from tests.support.faults import url_of
from tests.support.running import run_local_server, run_printed_command, sturdis
from tests.support.servers import LOOPBACK, Server, is_responding, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

(STOCK,) = (row for row in matrix.ROWS if str(row) == "redis-7.0")

ROUNDS = 4
"""Maximum rounds of following advice, since one fix may lead to further advice."""

KEYS = 300

COMMAND = re.compile(r"sturdis (?:cli|doctor|verify|copy)\b")


def extract_commands(advice: str) -> Iterator[list[str]]:
    """Yield the arguments of each Sturdis command in a fix."""
    for line in advised_commands(advice):
        for command in filter(COMMAND.match, line.split(" && ")):
            yield shlex.split(command)[1:]


@dataclass(frozen=True)
class Kind:
    """How a server is started, again and again."""

    arguments: Sequence[str] = ()
    conf: str = ""
    """Its configuration file; empty: it has none."""
    is_remade: bool = False
    """Whether the file is written anew before each start, as in a pod."""

    def command(self, program: str, folder: Path, port: int) -> list[str]:
        file = folder / "redis.conf"
        if self.conf and (self.is_remade or not file.exists()):
            file.write_text(self.conf)
        named = [str(file)] if self.conf else []
        return [program, *named, "--port", str(port), "--dir", str(folder), *self.arguments]


DEBIAN = "bind 127.0.0.1 -::1\nappendonly no\nappendfsync everysec\n"
SNAPSHOTS = "appendonly no\nsave 900 1\nmaxmemory 0\nmaxmemory-policy volatile-lru\n"

KINDS = {
    "stock": Kind(),
    "cache": Kind(("--save", "", "--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lru")),
    "append-only": Kind(("--appendonly", "yes")),
    "file": Kind(conf=DEBIAN),
    "pod": Kind(conf=SNAPSHOTS, is_remade=True),
    "pod-append-only": Kind(conf="appendonly yes\nsave 900 1\n", is_remade=True),
    "renamed": Kind(("--rename-command", "CONFIG", "")),
    "forbidden": Kind(("--user", "default", "on", "nopass", "~*", "&*", "+@all", "-config")),
}


@contextlib.contextmanager
def run_server(kind: Kind, folder: Path, port: int) -> Iterator[Server]:
    command = kind.command(STOCK.server, folder, port)
    with (folder / "log").open("ab") as log, subprocess.Popen(command, stdout=log) as process:
        try:
            wait_until(lambda: is_responding(port, process, "+PONG"), "PONG")
            yield Server(port, process)
        finally:
            process.kill()


def fill(server: Server) -> None:
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        conn.call_all([("SET", f"key:{number}", "x" * 1000) for number in range(KEYS)])
    faults.fill_a_queue(server)


def collect_advice(url: str) -> list[list[str]]:
    """Return every command that `verify` and `doctor` suggest for the server."""
    checks = json.loads(sturdis("verify", url, "--json").stdout)["checks"]
    findings = json.loads(sturdis("doctor", url, "--json").stdout)["findings"]
    return [args for item in (*checks, *findings) for args in extract_commands(item["do"])]


def follow_all_advice(url: str) -> list[str]:
    executed: list[str] = []
    for _round in range(ROUNDS):
        commands = [args for args in collect_advice(url) if shlex.join(args) not in executed]
        if not commands:
            break
        for args in commands:
            sturdis(*args, *(("--yes",) if "--append-only" in args else ()))
            executed.append(shlex.join(args))
    return executed


def count_keys_and_jobs(server: Server) -> int:
    """Return the keys, and the jobs in the queue."""
    count = server.call("DBSIZE")
    waiting = server.call("LLEN", f"bull:{faults.ODD}:wait")
    assert isinstance(count, int)
    assert isinstance(waiting, int)
    return count + waiting


def stop_server(server: Server, how: str) -> None:
    if how == "kill":
        server.process.kill()
    else:
        server.process.terminate()
    server.process.wait()


def count_after_restart(folder: Path, kind: Kind, how: str, act: Callable[[Server], object]) -> int:
    """Return what is left after `act` and a restart."""
    folder.mkdir()
    port = ports.free_port()
    with run_server(kind, folder, port) as server:
        fill(server)
        act(server)
        stop_server(server, how)
    with run_server(kind, folder, port) as server:
        return count_keys_and_jobs(server)


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
@pytest.mark.parametrize(
    ("kind", "how"), [*((kind, "terminate") for kind in KINDS), ("stock", "kill"), ("file", "kill")]
)
@pytest.mark.each_value
def test_following_advice_never_loses_data(tmp_path, kind, how):
    without = count_after_restart(tmp_path / "without", KINDS[kind], how, lambda _server: None)
    assert without or how == "kill" or kind == "cache", "or this test proves nothing"
    executed: list[str] = []
    with_advice = count_after_restart(
        tmp_path / "with",
        KINDS[kind],
        how,
        lambda it: executed.extend(follow_all_advice(url_of(it))),
    )
    assert executed
    assert with_advice >= without, executed


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
def test_advised_start_keeps_data_after_a_kill(tmp_path):
    port = ports.free_port()
    with run_server(KINDS["stock"], tmp_path, port) as server:
        fill(server)
        everything = count_keys_and_jobs(server)
        follow_all_advice(url_of(server))
        checks = json.loads(sturdis("verify", url_of(server), "--json").stdout)["checks"]
        (lasting,) = (item["do"] for item in checks if item["id"] == "persistence.lasting")
        added = re.findall(r"`(--appendonly yes)`", lasting)
        assert added, lasting
        server.kill()
    with run_server(Kind(added[0].split()), tmp_path, port) as server:
        assert count_keys_and_jobs(server) == everything


def run_check(url: str, check: str) -> dict[str, str]:
    checks = json.loads(sturdis("verify", url, "--json").stdout)["checks"]
    return next(item for item in checks if item["id"] == check)


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
@pytest.mark.tier("proc")
def test_advised_policy_change_persists(tmp_path):
    evicting = Kind(conf="appendonly yes\nmaxmemory 64mb\nmaxmemory-policy allkeys-lru\n")
    port = ports.free_port()
    with run_server(evicting, tmp_path, port) as server:
        fill(server)
        assert run_check(url_of(server), "settings.lasting")["verdict"] == "pass"
        server.call("CONFIG", "SET", "maxmemory-policy", "noeviction")
        check = run_check(url_of(server), "settings.lasting")
        assert check["verdict"] == "warn"
        with (tmp_path / "redis.conf").open("a") as conf:
            conf.writelines(f"{line}\n" for line in re.findall(r"`(maxmemory[^`]*)`", check["do"]))
        left = run_check(url_of(server), "settings.lasting")["do"]
        assert "`" not in left, "only a snapshot is left to take"
        server.kill()
    with run_server(evicting, tmp_path, port) as server:
        assert server.info("memory")["maxmemory_policy"] == "noeviction"
        assert run_check(url_of(server), "settings.lasting")["verdict"] == "pass"


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
def test_data_survives_a_start_command_that_disables_aof(tmp_path):
    overridden = Kind(("--appendonly", "no", "--save", ""), conf=DEBIAN)
    port = ports.free_port()
    with run_server(overridden, tmp_path, port) as server:
        fill(server)
        everything = count_keys_and_jobs(server)
        follow_all_advice(url_of(server))
        check = run_check(url_of(server), "persistence.lasting")
        assert check["verdict"] == "warn"
        assert "bgsave" in check["do"]
        wait_until(
            lambda: server.info("persistence")["rdb_bgsave_in_progress"] == "0", "a snapshot"
        )
        server.kill()
    with run_server(overridden, tmp_path, port) as server:
        assert server.info("persistence")["aof_enabled"] == "0"
        assert count_keys_and_jobs(server) == everything


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
@pytest.mark.tier("proc")
def test_warns_before_an_empty_server_overwrites_its_snapshot(tmp_path):
    port = ports.free_port()
    with run_server(KINDS["stock"], tmp_path, port) as server:
        fill(server)
        everything = count_keys_and_jobs(server)
        server.call("SAVE")
        server.kill()
    with run_server(KINDS["append-only"], tmp_path, port) as server:
        assert count_keys_and_jobs(server) == 0
        server.call("CONFIG", "SET", "slowlog-log-slower-than", 5000)
        loaded = run_check(url_of(server), "persistence.loaded")
        assert loaded["verdict"] == "fail"
        fix = run_check(url_of(server), "settings.lasting")["do"]
        (snapshot,) = (line for line in advised_commands(fix) if "bgsave" in line)
        run_printed_command(snapshot)
        wait_until(
            lambda: server.info("persistence")["rdb_bgsave_in_progress"] == "0", "a snapshot"
        )
        run_printed_command(advised_commands(loaded["do"])[0])  # suggests the same copy
        server.kill()
    (copy,) = tmp_path.glob("*.rdb.copy")
    copy.rename(tmp_path / "dump.rdb")
    with run_server(KINDS["stock"], tmp_path, port) as server:
        assert count_keys_and_jobs(server) == everything


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
def test_advice_to_persist_settings_includes_a_changed_dir(tmp_path):
    other = tmp_path / "other"
    other.mkdir()
    movable = Kind(("--enable-protected-configs", "yes"))
    with run_server(movable, tmp_path, ports.free_port()) as server:
        fill(server)
        server.call("CONFIG", "SET", "dir", str(other))
        follow_all_advice(url_of(server))
        assert f"`--dir {other}`" in run_check(url_of(server), "persistence.lasting")["do"]


@pytest.mark.tier(STOCK.tier)
def test_manually_promoted_replica_may_revert_on_restart(tmp_path):
    with run_server(KINDS["append-only"], tmp_path, ports.free_port()) as server:
        server.call("REPLICAOF", "NO", "ONE")
        assert run_check(url_of(server), "settings.lasting")["verdict"] == "warn"


@pytest.mark.tier(STOCK.tier)
def test_reset_statistics_raise_no_finding(tmp_path):
    limited = ("--maxmemory", "300mb", "--save", "")
    healthy = Kind((*KINDS["append-only"].arguments, *limited))
    with run_server(healthy, tmp_path, ports.free_port()) as server:
        server.call("CONFIG", "RESETSTAT")
        assert run_check(url_of(server), "persistence.lasting")["verdict"] == "n/a"
        findings = json.loads(sturdis("doctor", url_of(server), "--json").stdout)["findings"]
        assert "persistence.lasting" not in {finding["id"] for finding in findings}


@pytest.mark.tier(STOCK.tier)
@pytest.mark.tier("proc")
def test_unwritable_config_file_is_left_to_the_user(tmp_path):
    with run_server(KINDS["file"], tmp_path, ports.free_port()) as server:
        fill(server)
        (tmp_path / "redis.conf").unlink()
        (tmp_path / "redis.conf").mkdir()
        assert sturdis("doctor", url_of(server), "--append-only", "--yes").returncode == 0
        fix = run_check(url_of(server), "persistence.lasting")["do"]
        assert "config rewrite" not in fix
        assert "`appendonly yes`" in fix


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
@pytest.mark.tier("proc")
def test_advice_is_safe_for_two_servers_in_one_directory(tmp_path):
    shared = tmp_path / "shared"
    own = tmp_path / "own"
    shared.mkdir()
    own.mkdir()
    kind = KINDS["stock"]
    port = ports.free_port()
    with run_server(kind, shared, ports.free_port()) as server:
        fill(server)
        with run_server(kind, shared, port) as neighbour:
            neighbour.call("SET", "its", "own")
            neighbour.call("SAVE")
            fix = run_check(url_of(server), "persistence.folder")["do"]
            switch_on = run_check(url_of(server), "persistence.appendonly")["do"]
            assert switch_on.startswith("give this server its own data directory first")
            follow_all_advice(url_of(server))
            assert server.info("persistence")["aof_enabled"] == "0"
            neighbour.kill()
        with run_server(kind, shared, port) as neighbour:
            assert neighbour.call("GET", "its") == b"own"
        (move,) = (line for line in advised_commands(fix) if "sturdis migrate" in line)
        with run_server(KINDS["append-only"], own, ports.free_port()) as new:
            run_printed_command(move.replace("ADDRESS", f"{url_of(new)} --yes"))
            paused = server.call("LLEN", f"bull:{faults.ODD}:paused")
            assert count_keys_and_jobs(new) == count_keys_and_jobs(server) + paused


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
@pytest.mark.parametrize("how", ["the same file", "included"])
@pytest.mark.tier("proc")
def test_shared_config_file_is_not_rewritten(tmp_path, how):
    conf = "appendonly no\n"
    others = tmp_path / "others"
    others.mkdir()
    kind = Kind(conf=conf)
    if how == "included":
        other_kind = Kind(conf=f"include {tmp_path}/redis.conf\n")
        folder = others
    else:
        other_kind = Kind(("--dir", str(others)), conf)
        folder = tmp_path
    with (
        run_server(kind, tmp_path, ports.free_port()) as server,
        run_server(other_kind, folder, ports.free_port()) as other,
    ):
        fill(server)
        assert sturdis("doctor", url_of(server), "--append-only", "--yes").returncode == 0
        assert server.info("persistence")["aof_enabled"] == "1"
        assert str(other.port) in run_check(url_of(server), "persistence.lasting")["do"]
    assert (tmp_path / "redis.conf").read_text() == conf


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
@pytest.mark.tier("proc")
def test_shared_directory_with_separate_files_is_healthy(tmp_path):
    named = Kind(("--dbfilename", "other.rdb", "--appendfilename", "other.aof"))
    with (
        run_server(KINDS["stock"], tmp_path, ports.free_port()) as server,
        run_server(named, tmp_path, ports.free_port()),
    ):
        fill(server)
        server.call("BGSAVE")  # a process in the same folder for a moment
        assert run_check(url_of(server), "persistence.folder")["verdict"] == "pass"
        assert sturdis("doctor", url_of(server), "--append-only", "--yes").returncode == 0
        with run_server(KINDS["stock"], tmp_path, ports.free_port()):
            assert run_check(url_of(server), "persistence.folder")["verdict"] == "fail"


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
@pytest.mark.tier("proc")
def test_append_only_file_that_is_off_is_not_shared(tmp_path):
    with (
        run_server(KINDS["stock"], tmp_path, ports.free_port()) as server,
        run_server(Kind(("--dbfilename", "other.rdb")), tmp_path, ports.free_port()) as other,
    ):
        fill(server)
        assert run_check(url_of(server), "persistence.folder")["verdict"] == "pass"
        other.call("CONFIG", "SET", "appendonly", "yes")
        assert run_check(url_of(server), "persistence.folder")["verdict"] == "pass"
        assert "would overwrite" in run_check(url_of(server), "persistence.appendonly")["do"]
        assert sturdis("doctor", url_of(server), "--append-only", "--yes").returncode != 0
        server.call("CONFIG", "SET", "appendonly", "yes")
        assert run_check(url_of(server), "persistence.folder")["verdict"] == "fail"


FULL = ("the-memory-is-full", "the-memory-fills", "keys-are-evicted", "no-limit", "appendonly-off")


@pytest.mark.slow
@pytest.mark.tier(STOCK.tier)
@pytest.mark.parametrize("fault", FULL)
@pytest.mark.every_other
def test_advice_for_a_failing_server_loses_nothing(tmp_path, fault):
    sizes: list[int] = []

    def act(server: Server) -> None:
        faults.FAULTS[fault][0](server)
        sizes.append(count_keys_and_jobs(server))
        follow_all_advice(url_of(server))
        sizes.append(count_keys_and_jobs(server))

    restarted = count_after_restart(tmp_path / "data", KINDS["append-only"], "terminate", act)
    before, after = sizes
    assert after >= before
    assert restarted >= before or fault == "appendonly-off"


def test_advice_does_not_let_a_harmless_cache_fill_the_server(tmp_path):
    evicting = ("--maxmemory", "4mb", "--maxmemory-policy", "volatile-lru")
    with start_server(tmp_path / "data", *evicting) as server:
        server.call("HSET", "bull:mails:meta", "version", "bullmq:6.3.0")
        server.call_all([("SET", f"cache:{key}", "x" * 1000, "EX", 9999) for key in range(5000)])
        assert server.info("stats")["evicted_keys"] != "0"
        output = sturdis("doctor", f"redis://{LOOPBACK}:{server.port}").stdout
    assert "Make room before you change the policy" in output
    assert "maxmemory-policy noeviction" not in output


@pytest.mark.slow
@pytest.mark.parametrize("is_reversed", [False, True])
@pytest.mark.tier("proc")
def test_full_cache_accepts_writes_after_advice_in_any_order(is_reversed, tmp_path):
    evicting = ("--maxmemory", "4mb", "--maxmemory-policy", "allkeys-lru", "--appendonly", "yes")
    with start_server(tmp_path / "data", *evicting) as server:
        with RedisConnection(Address(LOOPBACK, server.port)) as conn:
            conn.call_all([("SET", f"key:{number}", "x" * 1000) for number in range(5000)])
        faults.fill_a_queue(server)
        assert server.info("stats")["evicted_keys"] != "0"
        commands = [args for args in collect_advice(url_of(server)) if "maxmemory-policy" in args]
        assert commands
        for args in reversed(commands) if is_reversed else commands:
            sturdis(*args)
            assert server.call("SET", "new", "x" * 1000) == b"OK", args
        assert server.info("memory")["maxmemory_policy"] == "noeviction"


@pytest.mark.slow
def test_advice_for_local_server_loses_no_data(tmp_path):
    data = ("--data", str(tmp_path / "data"))
    with run_local_server(*data) as up:
        for number in range(KEYS):
            up.cli("set", f"key:{number}", "x")
        up.cli("config", "set", "maxmemory-policy", "allkeys-lru")
        up.cli("config", "set", "appendonly", "no")
        assert follow_all_advice(up.url)
    with run_local_server(*data) as up:
        assert up.cli("dbsize").strip() == str(KEYS)


def test_parses_commands_from_advice():
    output = (
        "turn off snapshots:\n  sturdis cli --target redis://h config set save ''\n"
        "List the clients:\n  cp a b && sturdis cli client list\n"
        "Or repair the file:\n  sturdis doctor --heal\n"
        "Fix the disk, and check that it's fast:\n  sturdis verify redis://h"
    )
    assert list(extract_commands(output)) == [
        ["cli", "--target", "redis://h", "config", "set", "save", ""],
        ["cli", "client", "list"],
        ["doctor", "--heal"],
        ["verify", "redis://h"],
    ]
