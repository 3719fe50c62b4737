"""Runs every subcommand against every kind of server listed in docs/targets.md.

Each site has the queues `{a}` and `{b}`; in a Cluster they are on different masters. A function of
`VERBS` runs its verb there, and asserts that it covered both.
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

from sturdis.access.redis.client import Link
from sturdis.model.address import Address
from sturdis.model.replies import text
from tests.support import preloaded
from tests.support.http_servers import asked
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.tiers import ROOT

QUEUES = ("{a}", "{b}")

WORKS = "yes"


def table() -> dict[tuple[str, str], str]:
    """Return `yes` or the expected error code for each subcommand and kind of server."""
    section = (ROOT / "docs/targets.md").read_text().partition("## Supported servers by command")[2]
    lines = re.findall(r"(?m)^\| (.*) \|$", section.partition("\n## ")[0])
    (_, *kinds), _rule, *rows = (line.split(" | ") for line in lines)
    return {
        (verb, kind): cell.strip("`")
        for verbs, *cells in rows
        for verb in re.findall(r"`([^`]+)`", verbs)
        for kind, cell in zip(kinds, cells, strict=True)
    }


class RefusedError(Exception):
    """A command failed. The arguments are the error code and the error details."""


def parsed(line):
    found = json.loads(line)
    if isinstance(found, dict) and isinstance(found.get("error"), dict):
        raise RefusedError(found["error"]["code"], found["error"])
    return found


@dataclass
class Site:
    """A target of one kind."""

    words: Sequence[str]
    """The command-line arguments that select this server."""
    homes: dict[str, Address]
    """The address of each queue's server, with full permissions."""
    environ: Mapping[str, str]
    folder: Path

    def call(self, queue, *words):
        with Link(self.homes[queue]) as link:
            return link.call(*words)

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

    def ask(self, verb, *words, place=None):
        """Run a subcommand, and return its JSON output and stderr.

        Raises:
            RefusedError: It ended with an error.
        """
        named = self.words if place is None else place
        done = sturdis(*verb.split(), *named, "--json", *map(str, words), env=self.environ)
        assert done.stdout, done.stderr
        return parsed(done.stdout.splitlines()[-1]), done.stderr

    @contextlib.contextmanager
    def started(self, verb, *words):
        """Run a verb until the block ends; yield its lines of JSON."""
        reading, writing = os.pipe()
        arguments = (*verb.split(), *self.words, "--json", *words)
        with os.fdopen(reading) as output, (self.folder / "stderr").open("w") as errors:
            process = preloaded.Process(arguments, stdout=writing, stderr=errors, env=self.environ)
            os.close(writing)
            try:
                yield map(parsed, output)
            finally:
                process.send_signal(signal.SIGINT)
                process.wait()

    def change(self, verb, *words):
        """Run a subcommand, and assert that it prints where the server address came from."""
        _found, said = self.ask(verb, *words)
        assert re.search(r"\(from (the command line|--context)\)", said), said


def names_both(verb, *words):
    def check(site):
        found, _said = site.ask(verb, *words)
        assert all(queue in json.dumps(found) for queue in QUEUES), found

    return check


def verify(site):
    site.call("{b}", "CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    try:
        found, _said = site.ask("verify")
    finally:
        site.call("{b}", "CONFIG", "SET", "maxmemory-policy", "noeviction")
    assert "fail" in {one["verdict"] for one in found["checks"] if one["id"] == "memory.policy"}


def mends(flag):
    return lambda site: site.ask("doctor", flag, "--yes")


def show(site):
    for queue in QUEUES:
        assert site.ask("queues show", queue)[0]["queue"] == queue


def find(site):
    for queue in QUEUES:
        assert len(site.ask("queues find", queue)[0]["jobs"]) == 4


def export(site):
    saved, _said = site.ask("queues export", "--output", site.folder / "all")
    assert len(saved["queues"]) == len(QUEUES)
    assert saved["coverage"]["complete"]


def empties(task, state, *words):
    def check(site):
        for queue in QUEUES:
            site.change(f"queues {task}", queue, *words, "--yes")
        assert site.count(state) == [0, 0]

    return check


def clean_and_restore(site):
    site.change("queues clean", "--keep", "1h", "--export", site.folder / "jobs", "--yes")
    assert site.count("completed") == [0, 0]
    site.change("queues restore", site.folder / "jobs", "--yes")
    assert site.count("completed") == [1, 1]


def check_and_repair(site):
    for queue in QUEUES:
        site.call(queue, "XADD", f"bull:{queue}:events", "*", "event", "x", "jobId", "removed")
        site.call(queue, "RPUSH", f"bull:{queue}:removed:logs", "a line")
    found, _said = site.ask("queues check")
    leaks = [one["queue"] for one in found["problems"] if one["kind"] == "leak.parts"]
    assert sorted(leaks) == sorted(QUEUES)
    site.change("queues repair", "--no-export", "--yes")
    assert not any(site.call(queue, "EXISTS", f"bull:{queue}:removed:logs") for queue in QUEUES)


def pause_and_resume(site):
    for task, paused in (("pause", 1), ("resume", 0)):
        for queue in QUEUES:
            site.change(f"queues {task}", queue)
            assert site.call(queue, "HEXISTS", f"bull:{queue}:meta", "paused") == paused


def probe(site):
    found, _said = site.ask("probe", *QUEUES, "--seconds", "1s")
    assert json.dumps(found).count('"stuck"') >= len(QUEUES), found


def watch(site):
    with site.started("watch", "--every", "1s", "--state", site.folder / "state") as messages:
        told = set()
        while not told >= {*QUEUES}:
            told |= {one["queue"] for one in next(messages)["notices"]}


def cli(site):
    for queue in QUEUES:
        assert site.ask("cli", "incr", f"bull:{queue}:id")[0] == 5
        assert text(site.call(queue, "GET", f"bull:{queue}:id")) == "5"


def copy(site):
    site.ask("copy", site.folder / "copy")
    base = next((site.folder / "copy").glob("appendonlydir/*.base.*")).read_bytes()
    assert all(queue.encode() in base for queue in QUEUES)


def board(site):
    with site.started("queues board", "--port", 0, "--modules", ROOT / "tests/bullmq") as lines:
        url = f"{next(lines)['url']}api/queues"
        wait_until(lambda: all(queue in asked(url)[1] for queue in QUEUES), "both queues")


STORED = ("archive-following", "archive-exported")


@contextlib.contextmanager
def archived(site):
    """Yield the store that the site is being archived to: by exports if it is a Cluster."""
    store = f"file://{site.folder}/store"
    with site.started("archive run", store) as lines:
        next(line for line in lines if line["event"] in STORED)
        yield store


def archive_run(site):
    store = f"file://{site.folder}/store"
    with site.started("archive run", store) as lines:
        first = next(line for line in lines if line["event"] in STORED)
        if first["event"] == "archive-exported":
            assert len(first["queues"]) == len(QUEUES)
        else:
            assert len(site.ask("restore", store, "--dry-run", place=())[0]["jobs"]) == len(QUEUES)


def with_archive(verb, check):
    """Return the test of a verb that takes the site's own store."""

    def run(site):
        with archived(site) as store:
            check(site.ask(verb, store)[0])

    return run


@contextlib.contextmanager
def elsewhere(site):
    """Yield a site on a server of its own, with the same queues."""
    settings = ("--appendonly", "yes", "--repl-diskless-sync-delay", "0")
    with start_server(site.folder / "elsewhere", *settings) as server:
        homes = dict.fromkeys(QUEUES, Address(LOOPBACK, server.port))
        other = Site([str(homes["{a}"])], homes, site.environ, site.folder)
        other.fill()
        yield other


def restore(site):
    with contextlib.ExitStack() as stack:
        is_cluster = len(set(site.homes.values())) > 1  # it takes only exports
        source = site if is_cluster else stack.enter_context(elsewhere(site))
        store = stack.enter_context(archived(source))
        for queue in QUEUES:
            site.call(queue, "FLUSHALL")
        site.change("restore", store, "--yes", *(["--all-queues"] if is_cluster else []))
    for queue in QUEUES:
        home = Address(LOOPBACK, site.homes[queue].port)  # an archive has its own databases
        with Link(home) as link:
            assert link.call("LLEN", f"bull:{queue}:wait") == 1


def migrate(site):
    with elsewhere(site) as other:
        other.call("{a}", "FLUSHALL")
        both = ("--from", *site.words, "--to", *other.words)
        found, _said = site.ask("migrate", "--dry-run", place=both)
    assert found["jobs"] == 4 * len(QUEUES)


def is_empty(found):
    assert not found


def has_no_problem(found):
    assert (found["behind"], found["problems"]) == (0 if found["chain"] else None, [])


def is_proven(found):
    assert (found["queues"], found["differences"]) == (len(QUEUES), [])


VERBS = {
    "verify": verify,
    "doctor": names_both("doctor"),
    "doctor --heal": mends("--heal"),
    "doctor --free-memory": mends("--free-memory"),
    "doctor --append-only": mends("--append-only"),
    "advise": lambda site: site.ask("advise", "--seconds", "1s"),
    "queues list": names_both("queues list"),
    "queues memory": names_both("queues memory"),
    "queues check": check_and_repair,
    "queues repair": check_and_repair,
    "queues show": show,
    "queues find": find,
    "queues export": export,
    "queues retry": empties("retry", "failed"),
    "queues promote": empties("promote", "delayed"),
    "queues remove": empties("remove", "wait", "--state", "waiting", "--no-export"),
    "queues clean": clean_and_restore,
    "queues restore": clean_and_restore,
    "queues pause": pause_and_resume,
    "queues resume": pause_and_resume,
    "watch": watch,
    "probe": probe,
    "cli": cli,
    "copy": copy,
    "queues board": board,
    "connect": lambda site: site.ask("connect"),
    "archive run": archive_run,
    "archive status": with_archive("archive status", has_no_problem),
    "archive prove": with_archive("archive prove", is_proven),
    "archive missing": with_archive("archive missing", is_empty),
    "restore": restore,
    "migrate": migrate,
}


def cross(site, verb, kind):
    """Run a subcommand and compare the outcome with the documented support table."""
    site.fill()
    promised = table()[verb, kind]
    if promised == WORKS:
        VERBS[verb](site)
        return
    with pytest.raises(RefusedError) as refusal:
        VERBS[verb](site)
    assert refusal.value.args[0] == promised, refusal.value.args[1]


def parameters():
    """Return the verbs, for `parametrize`."""
    page = [pytest.mark.tier("node"), pytest.mark.tier("older-bullmq")]
    return [pytest.param(verb, marks=page if verb == "queues board" else []) for verb in VERBS]
