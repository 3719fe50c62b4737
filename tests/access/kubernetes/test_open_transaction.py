"""A server without the guard that has cut its append-only file inside a transaction."""

import random
import subprocess

import pytest
from msgspec.structs import replace

from sturdis.access.kubernetes.open_transaction import SCRIPT
from sturdis.health.doctor.rules.redis.server import diagnose_facts
from sturdis.model.aof import resp
from sturdis.model.spec import Spec
from tests.support import shells
from tests.support.append_only import command
from tests.support.healthy_facts import get_check_finding
from tests.support.in_cluster import with_cluster
from tests.support.servers import start_server, wait_until

WRITE = ("SET", "torn", "x" * 99)
TRANSACTION = [("MULTI",), WRITE, WRITE, ("EXEC",)]


def start(folder):
    settings = ("--appendonly", "yes", "--appendfsync", "always")
    return start_server(folder, *settings, server="redis-server")


def find_open_transaction(folder, shell=("sh",)):
    return subprocess.check_output([*shell, "-c", SCRIPT, "sh", folder], text=True)


@pytest.mark.tier("redis-server")
@pytest.mark.parametrize("rewrites", [True, False])
@pytest.mark.tier("pod-tools")
def test_later_writes_survive_only_after_a_rewrite(tmp_path, rewrites):
    with start(tmp_path) as server:
        server.call_all(TRANSACTION)
        assert not find_open_transaction(tmp_path)
    (file,) = tmp_path.glob("appendonlydir/*incr.aof")
    file.write_bytes(file.read_bytes()[:-40])
    with start(tmp_path) as server:
        server.call("SET", "later", "1")
        assert find_open_transaction(tmp_path) == f"transaction 1 of {file.name}\n"
        if rewrites:
            server.call("BGREWRITEAOF")
            wait_until(lambda: not find_open_transaction(tmp_path), "the end of the finding")
    with start(tmp_path) as server:
        assert server.call("GET", "later") == (b"1" if rewrites else None)


@pytest.mark.slow
@pytest.mark.parametrize("shell", shells.SHELLS)
def test_finds_first_unterminated_transaction_for_any_values(tmp_path, shell):
    parts, rng = tmp_path / "appendonlydir", random.Random(1)  # noqa: S311
    parts.mkdir()
    (parts / "a.manifest").write_text("file a.incr.aof seq 1 type i\n")
    (parts / "left-over.incr.aof").write_bytes(resp.MULTI)
    values = (b"MULTI", b"EXEC", b"\0\xff\r\n", b"x" * 5000)
    for _ in range(30):
        are_open = [rng.random() < 0.2 for _ in range(rng.randrange(5))]
        text = b""
        for is_open in are_open:
            inside, after = (command(b"SET", b"key", rng.choice(values)) for _ in range(2))
            text += resp.MULTI + inside + (b"" if is_open else resp.EXEC) + after
        (parts / "a.incr.aof").write_bytes(text)
        first = f"transaction {are_open.index(True) + 1} of a.incr.aof\n" if any(are_open) else ""
        assert (
            find_open_transaction(tmp_path, ("busybox", "sh") if shell == "busybox" else (shell,))
            == first
        )


def test_doctor_and_verify_advise_a_rewrite_first():
    spec = Spec(profile="plain")
    facts = replace(with_cluster(open_transaction="transaction 9 of 1.incr.aof"), guarded=False)
    assert "persistence.loaded" in {diagnosis.id for diagnosis in diagnose_facts(spec, facts)}
    _purpose, command, *_later = get_check_finding(
        facts, "persistence.loaded", spec
    ).do.splitlines()
    assert command.endswith(" bgrewriteaof")
