"""Runs every subcommand against every kind of server listed in docs/targets.md.

Each site has the queues `{a}` and `{b}`; in a Cluster they are on different masters. A function of
`SUBCOMMAND_CHECKS` runs its verb there, and asserts that it covered both.
"""

import contextlib
import json
import os
import re
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.replies import as_text
from tests.support import preloaded
from tests.support.http_servers import http_request
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.tiers import ROOT

QUEUES = ("{a}", "{b}")

WORKS = "yes"


def read_support_table() -> dict[tuple[str, str], str]:
    """Return `yes` or the expected error code for each subcommand and kind of server."""
    section = (ROOT / "docs/targets.md").read_text().partition("## Supported servers by command")[2]
    lines = re.findall(r"(?m)^\| (.*) \|$", section.partition("\n## ")[0])
    (_, *kinds), _rule, *rows = (line.split(" | ") for line in lines)
    return {
        (subcommand, kind): cell.strip("`")
        for verbs, *cells in rows
        for subcommand in re.findall(r"`([^`]+)`", verbs)
        for kind, cell in zip(kinds, cells, strict=True)
    }


class RefusedError(Exception):
    """A command failed. The arguments are the error code and the error details."""


def parse_output(line):
    output = json.loads(line)
    if isinstance(output, dict) and isinstance(output.get("error"), dict):
        raise RefusedError(output["error"]["code"], output["error"])
    return output


@dataclass
class TargetEnv:
    """A target of one kind."""

    words: Sequence[str]
    """The command-line arguments that select this server."""
    homes: dict[str, Address]
    """The address of each queue's server, with full permissions."""
    environ: Mapping[str, str]
    folder: Path

    def call(self, queue, *args):
        with RedisConnection(self.homes[queue]) as conn:
            return conn.call(*args)

    def fill(self):
        """Give each queue a waiting, a delayed, a failed and a completed job, as BullMQ 6 does."""
        for queue in QUEUES:
            self.call(queue, "FLUSHALL")
        for queue in QUEUES:
            key = f"bull:{queue}:"
            self.call(queue, "HSET", key + "meta", "version", "bullmq:6.3.2")
            self.call(queue, "SET", key + "id", 4)
            for job in range(1, 5):
                fields = ("name", "mail", "data", "{}", "opts", "{}", "timestamp", 1)
                self.call(queue, "HSET", f"{key}{job}", *fields)
            self.call(queue, "LPUSH", key + "wait", 1)
            self.call(queue, "ZADD", key + "delayed", (1 << 42) * 4096, 2)
            for job, state in ((3, "failed"), (4, "completed")):
                self.call(queue, "HSET", f"{key}{job}", "finishedOn", 2)
                self.call(queue, "ZADD", key + state, 2, job)

    def count(self, state):
        command = "LLEN" if state == "wait" else "ZCARD"
        return [self.call(queue, command, f"bull:{queue}:{state}") for queue in QUEUES]

    def ask(self, verb, *args, place=None):
        """Run a subcommand, and return its JSON output and stderr.

        Raises:
            RefusedError: It ended with an error.
        """
        target_args = self.words if place is None else place
        result = sturdis(*verb.split(), *target_args, "--json", *map(str, args), env=self.environ)
        assert result.stdout, result.stderr
        return parse_output(result.stdout.splitlines()[-1]), result.stderr

    @contextlib.contextmanager
    def started(self, verb, *args):
        """Run a verb until the block ends; yield its lines of JSON."""
        reading, writing = os.pipe()
        arguments = (*verb.split(), *self.words, "--json", *args)
        with os.fdopen(reading) as output, (self.folder / "stderr").open("w") as errors:
            process = preloaded.Process(arguments, stdout=writing, stderr=errors, env=self.environ)
            os.close(writing)
            try:
                yield map(parse_output, output)
            finally:
                process.send_signal(signal.SIGINT)
                process.wait()

    def change(self, verb, *args):
        """Run a subcommand, and assert that it prints where the server address came from."""
        _output, stderr = self.ask(verb, *args)
        assert re.search(r"\(from (the command line|--context)\)", stderr), stderr


def expect_both_queues(verb, *args):
    def check(target_env):
        output, _stderr = target_env.ask(verb, *args)
        assert all(queue in json.dumps(output) for queue in QUEUES), output

    return check


def verify(target_env):
    target_env.call("{b}", "CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    try:
        output, _stderr = target_env.ask("verify")
    finally:
        target_env.call("{b}", "CONFIG", "SET", "maxmemory-policy", "noeviction")
    assert "fail" in {
        entry["verdict"] for entry in output["checks"] if entry["id"] == "memory.policy"
    }


def make_fix_check(flag):
    return lambda target_env: target_env.ask("doctor", flag, "--yes")


def show(target_env):
    for queue in QUEUES:
        assert target_env.ask("queues show", queue)[0]["queue"] == queue


def find(target_env):
    for queue in QUEUES:
        assert len(target_env.ask("queues find", queue)[0]["jobs"]) == 4


def export(target_env):
    saved, _stderr = target_env.ask("queues export", "--output", target_env.folder / "all")
    assert len(saved["queues"]) == len(QUEUES)
    assert saved["coverage"]["complete"]


def expect_empty_state(task, state, *args):
    def check(target_env):
        for queue in QUEUES:
            target_env.change(f"queues {task}", queue, *args, "--yes")
        assert target_env.count(state) == [0, 0]

    return check


def clean_and_restore(target_env):
    target_env.change(
        "queues clean", "--keep", "1h", "--export", target_env.folder / "jobs", "--yes"
    )
    assert target_env.count("completed") == [0, 0]
    target_env.change("queues restore", target_env.folder / "jobs", "--yes")
    assert target_env.count("completed") == [1, 1]


def check_and_repair(target_env):
    for queue in QUEUES:
        target_env.call(
            queue, "XADD", f"bull:{queue}:events", "*", "event", "x", "jobId", "removed"
        )
        target_env.call(queue, "RPUSH", f"bull:{queue}:removed:logs", "a line")
    output, _stderr = target_env.ask("queues check")
    leaks = [entry["queue"] for entry in output["problems"] if entry["kind"] == "leak.parts"]
    assert sorted(leaks) == sorted(QUEUES)
    target_env.change("queues repair", "--no-export", "--yes")
    assert not any(
        target_env.call(queue, "EXISTS", f"bull:{queue}:removed:logs") for queue in QUEUES
    )


def pause_and_resume(target_env):
    for task, paused in (("pause", 1), ("resume", 0)):
        for queue in QUEUES:
            target_env.change(f"queues {task}", queue)
            assert target_env.call(queue, "HEXISTS", f"bull:{queue}:meta", "paused") == paused


def probe(target_env):
    output, _stderr = target_env.ask("probe", *QUEUES, "--seconds", "1s")
    assert json.dumps(output).count('"stuck"') >= len(QUEUES), output


def watch(target_env):
    with target_env.started(
        "watch", "--every", "1s", "--state", target_env.folder / "state"
    ) as messages:
        notified = set()
        while not notified >= {*QUEUES}:
            notified |= {entry["queue"] for entry in next(messages)["notices"]}


def protect(target_env):
    options = ("--backup", target_env.folder / "protected", "--listen", "127.0.0.1:0")
    report, _stderr = target_env.ask("protect", "--check", *options)
    assert report["ready"] is True, report
    assert report["queues"] == len(QUEUES), report
    with target_env.started("protect", "--every", "1s", *options) as lines:
        notified = set()
        while not notified >= {*QUEUES}:
            notified |= {entry["queue"] for entry in next(lines).get("notices", ())}
        wait_until(
            lambda: not target_env.ask("archive status", options[1])[0]["problems"],
            "it is backed up",
        )


def cli(target_env):
    for queue in QUEUES:
        assert target_env.ask("cli", "incr", f"bull:{queue}:id")[0] == 5
        assert as_text(target_env.call(queue, "GET", f"bull:{queue}:id")) == "5"


def copy(target_env):
    target_env.ask("copy", target_env.folder / "copy")
    base = next((target_env.folder / "copy").glob("appendonlydir/*.base.*")).read_bytes()
    assert all(queue.encode() in base for queue in QUEUES)


def board(target_env):
    with target_env.started(
        "queues board", "--port", 0, "--modules", ROOT / "tests/bullmq"
    ) as lines:
        url = f"{next(lines)['url']}api/queues"
        wait_until(lambda: all(queue in http_request(url)[1] for queue in QUEUES), "both queues")


STORED = ("archive-following", "archive-exported")


@contextlib.contextmanager
def archived(target_env):
    """Yield the store that the site is being archived to: by exports if it is a Cluster."""
    store = f"file://{target_env.folder}/store"
    with target_env.started("archive run", store) as lines:
        next(line for line in lines if line["event"] in STORED)
        yield store


def archive_run(target_env):
    store = f"file://{target_env.folder}/store"
    with target_env.started("archive run", store) as lines:
        first = next(line for line in lines if line["event"] in STORED)
        if first["event"] == "archive-exported":
            assert len(first["queues"]) == len(QUEUES)
        else:
            assert len(target_env.ask("restore", store, "--dry-run", place=())[0]["jobs"]) == len(
                QUEUES
            )


def with_archive(verb, check):
    """Return the test of a verb that takes the site's own store."""

    def run(target_env):
        with archived(target_env) as store:
            check(target_env.ask(verb, store)[0])

    return run


@contextlib.contextmanager
def second_server(target_env):
    """Yield a site on a server of its own, with the same queues."""
    settings = ("--appendonly", "yes", "--repl-diskless-sync-delay", "0")
    with start_server(target_env.folder / "elsewhere", *settings) as server:
        homes = dict.fromkeys(QUEUES, Address(LOOPBACK, server.port))
        other = TargetEnv([str(homes["{a}"])], homes, target_env.environ, target_env.folder)
        other.fill()
        yield other


def restore(target_env):
    with contextlib.ExitStack() as stack:
        is_cluster = len(set(target_env.homes.values())) > 1  # it takes only exports
        source = target_env if is_cluster else stack.enter_context(second_server(target_env))
        store = stack.enter_context(archived(source))
        for queue in QUEUES:
            target_env.call(queue, "FLUSHALL")
        target_env.change("restore", store, "--yes", *(["--all-queues"] if is_cluster else []))
    for queue in QUEUES:
        home = Address(LOOPBACK, target_env.homes[queue].port)  # an archive has its own databases
        with RedisConnection(home) as conn:
            assert conn.call("LLEN", f"bull:{queue}:wait") == 1


def migrate(target_env):
    with second_server(target_env) as other:
        other.call("{a}", "FLUSHALL")
        both = ("--from", *target_env.words, "--to", *other.words)
        output, _stderr = target_env.ask("migrate", "--dry-run", place=both)
    assert output["jobs"] == 4 * len(QUEUES)


def assert_empty(found):
    assert not found


def assert_no_problems(found):
    assert found["behind"] == (0 if found["chain"] else None)
    assert found["problems"] == []


def assert_restore_test_passed(found):
    assert found["queues"] == len(QUEUES)
    assert found["differences"] == []


SUBCOMMAND_CHECKS = {
    "verify": verify,
    "protect": protect,
    "doctor": expect_both_queues("doctor"),
    "doctor --heal": make_fix_check("--heal"),
    "doctor --free-memory": make_fix_check("--free-memory"),
    "doctor --append-only": make_fix_check("--append-only"),
    "advise": lambda target_env: target_env.ask("advise", "--seconds", "1s"),
    "queues list": expect_both_queues("queues list"),
    "queues memory": expect_both_queues("queues memory"),
    "queues check": check_and_repair,
    "queues repair": check_and_repair,
    "queues show": show,
    "queues find": find,
    "queues export": export,
    "queues retry": expect_empty_state("retry", "failed"),
    "queues promote": expect_empty_state("promote", "delayed"),
    "queues remove": expect_empty_state("remove", "wait", "--state", "waiting", "--no-export"),
    "queues clean": clean_and_restore,
    "queues restore": clean_and_restore,
    "queues pause": pause_and_resume,
    "queues resume": pause_and_resume,
    "watch": watch,
    "probe": probe,
    "cli": cli,
    "copy": copy,
    "queues board": board,
    "connect": lambda target_env: target_env.ask("connect"),
    "archive run": archive_run,
    "archive status": with_archive("archive status", assert_no_problems),
    "archive test": with_archive("archive test", assert_restore_test_passed),
    "archive missing": with_archive("archive missing", assert_empty),
    "restore": restore,
    "migrate": migrate,
}


def assert_documented_support(target_env, verb, kind):
    """Run a subcommand and compare the outcome with the documented support table."""
    target_env.fill()
    expected = read_support_table()[verb, kind]
    if expected == WORKS:
        SUBCOMMAND_CHECKS[verb](target_env)
        return
    with pytest.raises(RefusedError) as exc_info:
        SUBCOMMAND_CHECKS[verb](target_env)
    assert exc_info.value.args[0] == expected, exc_info.value.args[1]


def parameters():
    """Return the verbs, for `parametrize`."""
    page = [pytest.mark.tier("node"), pytest.mark.tier("older-bullmq")]
    return [
        pytest.param(subcommand, marks=page if subcommand == "queues board" else [])
        for subcommand in SUBCOMMAND_CHECKS
    ]
