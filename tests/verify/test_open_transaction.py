"""A server without the guard that has cut its append-only file inside a transaction."""

import subprocess

import pytest
from msgspec.structs import replace

from sturdis.aof import resp
from sturdis.doctor.judge.server import of_facts
from sturdis.spec import Spec
from sturdis.verify.open_transaction import search_command
from tests.support.healthy_facts import finding
from tests.support.in_cluster import seen
from tests.support.servers import start_server, wait_until

pytestmark = pytest.mark.tier("redis-server")

WRITE = ("SET", "torn", "x" * 99)
TRANSACTION = [("MULTI",), WRITE, WRITE, ("EXEC",)]


def start(folder):
    settings = ("--appendonly", "yes", "--appendfsync", "always")
    return start_server(folder, *settings, server="redis-server")


def tear(folder, commands, size):
    with start(folder) as server:
        server.call_all(commands)
        assert not evidence(folder)
    (file,) = folder.glob("appendonlydir/*incr.aof")
    file.write_bytes(file.read_bytes()[:-size])


def evidence(folder):
    command = search_command((folder / "server.log").read_text(), str(folder))
    return command and subprocess.check_output(command, text=True)


@pytest.mark.parametrize("rewrites", [True, False])
def test_later_writes_survive_only_after_a_rewrite(tmp_path, rewrites):
    tear(tmp_path, TRANSACTION, 40)
    with start(tmp_path) as server:
        server.call("SET", "later", "1")
        assert "1.incr.aof at byte" in evidence(tmp_path)
        if rewrites:
            server.call("BGREWRITEAOF")
            wait_until(lambda: not evidence(tmp_path), "the end of the finding")
    with start(tmp_path) as server:
        assert server.call("GET", "later") == (b"1" if rewrites else None)


@pytest.mark.parametrize(
    ("commands", "size"), [([*TRANSACTION, WRITE], 40), (TRANSACTION, len(resp.EXEC))]
)
def test_a_cut_that_leaves_no_open_transaction_is_not_reported(tmp_path, commands, size):
    tear(tmp_path, commands, size)
    with start(tmp_path):
        assert evidence(tmp_path) == ""


def test_doctor_and_verify_advise_a_rewrite_first():
    spec = Spec(profile="plain")
    facts = replace(seen(open_transaction="1.incr.aof at byte 99"), guarded=False)
    facts = replace(facts, info={**facts.info, "valkey_version": "8.1.1"})
    assert "persistence.loaded" in {diagnosis.id for diagnosis in of_facts(spec, facts)}
    for check in ("persistence.loaded", "server.defects"):
        assert "bgrewriteaof" in finding(facts, check, spec).do.splitlines()[0]
