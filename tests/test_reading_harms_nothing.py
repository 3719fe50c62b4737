"""Tests that read-only commands are safe on a server that is nearly out of memory.

`SEEDS=40` tries more servers.
"""

import contextlib
import os
import random
import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import click
import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.cli.shared.targets import TargetCommand
from sturdis.model.address import Address
from sturdis.model.replies import ErrorReply
from tests import matrix, tiers
from tests.support import SUPPORT
from tests.support.cli_commands import COMMANDS
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, TcpProxy, leave_free, start_server
from tests.targets import STORED, RefusedError, TargetEnv

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]

NOT_TRIED = {
    "cli": "sends what the user types",
    "copy": "reads files",
    "down": "ends the server",
    "drill run": "causes faults",
    "probe": "adds a job",
    "queues board": "is bull-board, whose reads are its own",
    "queues pause": "writes",
    "queues resume": "writes",
}

VALUES = {"queue": "reports", "store": "store", "file": "jobs.jsonl"}
"""What a command is given for a required parameter."""

FORMS = {
    "advise": ["--seconds 1s"],
    "archive missing": ["store"],
    "archive status": ["store"],
    "doctor": ["--html page.html"],
    "protect": ["--check --backup protected --listen 127.0.0.1:0"],
    "queues clean": ["--keep 1s"],
    "queues find": ["", "reports --contains nowhere"],
    "queues remove": ["--state failed"],
    "queues restore": ["--skip-damaged"],
    "queues show": ["", "80", "95"],
    "restore": ["store --all-queues"],
    "watch": ["--once"],
}
"""Further words for the commands that need some, or that read more with them."""

USERS = {"all": (), "no scripts": ("-@scripting",), "no MEMORY": ("-memory",)}
POLICIES = ("allkeys-lru", "noeviction")
SERVERS = [
    matrix.BY_NAME[name]
    for name in ("valkey-9.1", "redis-7.0", "redis-8.8", "redis-6.2", "redis-7.4")
]
SEEDS = range(int(os.environ.get("SEEDS", "4")))


def command_lines():
    """Yield every command that takes a server; one that changes it only shows its plan."""
    for name, command in COMMANDS.items():
        if not isinstance(command, TargetCommand) or name in (*NOT_TRIED, "archive run"):
            continue
        args = name.split()
        for parameter in command.params:
            if parameter.name == "dry_run" and name not in ("doctor", "verify"):
                args.append("--dry-run")
            elif parameter.required:
                option = parameter.opts[:1] if isinstance(parameter, click.Option) else []
                args += [*option, VALUES[parameter.name]]
        for form in FORMS.get(name, [""]):
            yield [*args, *form.split()]


class Meter(TcpProxy):
    """Notes the most bytes that the server has sent between two requests."""

    largest = current = 0

    def asks(self, _sent):
        self.current = 0

    def answers(self, received):
        self.current += len(received)
        self.largest = max(self.largest, self.current)


@contextlib.contextmanager
def write_continuously(server):
    """Write as an application does, since the server checks its memory at each command."""
    refusals = []
    stop = threading.Event()

    def write():
        with RedisConnection(Address(LOOPBACK, server.port), reply_seconds=60) as conn:
            while not stop.wait(0.002):
                if isinstance(reply := conn.call("SET", "written", "1"), ErrorReply):
                    refusals.append(reply)

    server.call("SET", "written", "1")
    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield refusals
    finally:
        stop.set()
        thread.join()


@contextlib.contextmanager
def start_filled_server(folder, row, seed):
    """Yield a server that has loaded the generated queues, and so holds nothing else."""
    debug = ("--enable-debug-command", "yes") if row.release >= (7, 0) else ()
    with start_server(folder, server=row.server) as server:
        script = [tiers.program("node"), SUPPORT / "uneven.mjs", str(server.port), str(seed)]
        subprocess.run(script, check=True)
        server.call("DEL", "bull:reports:stalled-check", "bull:legacy:stalled-check")
        server.call("SAVE")
    with start_server(folder, *debug, server=row.server) as server:
        yield server


def archive_once(url, store, folder):
    with TargetEnv([url], {}, os.environ, folder).started(
        "archive run", store, "--exports", "--no-snapshots"
    ) as notices:
        assert any(notice["event"] == "archive-exported" for notice in notices)


def iter_seed_params():
    for seed in SEEDS:
        row = SERVERS[seed % len(SERVERS)]
        marks = [pytest.mark.tier(row.tier), pytest.mark.xdist_group(f"reading-{seed}")]
        yield pytest.param(seed, row, id=f"{seed}-{row}", marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "row"), [*iter_seed_params()])
@pytest.mark.every_other
def test_no_reading_command_harms_a_nearly_full_server(seed, row, home):
    free = random.Random(seed).randrange(1_500_000, 4_500_000)  # noqa: S311
    with start_filled_server(home / "data", row, seed) as server, Meter(server.port) as meter:
        rules = [*USERS.values()][seed % len(USERS)]
        server.call(
            "ACL", "SETUSER", "reader", "on", ">secret", "~*", "allchannels", "+@all", *rules
        )
        url = f"redis://reader:secret@{LOOPBACK}:{meter.port}"
        archive_once(url, "store", home)
        assert 0 < meter.largest < 10_000_000 or has_larger_job(server, meter.largest)
        server.call("DEL", *server.call("KEYS", "bull:mails:*"))  # so that there is a loss to read
        server.call("CONFIG", "SET", "maxmemory-policy", POLICIES[seed % 2])
        with write_continuously(server) as refusals:
            digest = server.call("DEBUG", "DIGEST")
            meter.largest = 0
            leave_free(server, free)

            def measure_impact():
                return (
                    int(server.info("stats")["evicted_keys"]),
                    refusals,
                    meter.largest > 0.4 * free,
                )

            for args in command_lines():
                result = sturdis(*args, "--target", url, "--json")
                assert measure_impact() == (0, [], False), args
                assert not re.search('"code": "(usage|internal)', result.stdout), result.stdout
            with contextlib.suppress(RefusedError):
                archive_once(url, "another", home)
            assert measure_impact() == (0, [], False)
            assert isinstance(digest, bytes)
            assert server.call("DEBUG", "DIGEST") == digest


@contextlib.contextmanager
def run_application(server):
    """Run workers and a producer, and yield their process."""
    script = [tiers.program("node"), SUPPORT / "steady.mjs", str(server.port)]
    with subprocess.Popen(script, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"running\n"
            yield process
        finally:
            process.kill()


LIVE_SERVERS = [matrix.BY_NAME[name] for name in ("valkey-9.1", "redis-7.4", "redis-8.8")]
LIVE_POLICIES = ("volatile-lru", "allkeys-lru", "noeviction")
BACKLOGS = {"replication": "256kb", "export": "10mb"}
"""A backlog that fits and one that does not, by the mode in which a new backup must start."""


def iter_live_seed_params():
    for seed in range(int(os.environ.get("SEEDS", "2"))):
        row = LIVE_SERVERS[seed % len(LIVE_SERVERS)]
        marks = [pytest.mark.tier(row.tier), pytest.mark.xdist_group(f"reading-live-{seed}")]
        yield pytest.param(seed, row, id=f"{seed}-{row}", marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "row"), [*iter_live_seed_params()])
@pytest.mark.every_other
def test_concurrent_backup_and_commands_do_not_disturb_application(seed, row, home):
    rng = random.Random(seed)  # noqa: S311
    free = rng.randrange(3_000_000, 9_000_000)
    mode = [*BACKLOGS][seed % len(BACKLOGS)]
    with (
        start_filled_server(home / "data", row, seed) as server,
        run_application(server) as workers,
    ):
        url = f"redis://{LOOPBACK}:{server.port}"
        archive_once(url, "store", home)
        settings = {
            "maxmemory-policy": LIVE_POLICIES[(seed + seed // 3) % len(LIVE_POLICIES)],
            "maxmemory-clients": rng.choice(("2mb", "4mb", "20%")),
            "repl-backlog-size": BACKLOGS[mode],
            "repl-diskless-sync-delay": "0",
        }
        for name, value in settings.items():
            assert server.call("CONFIG", "SET", name, value) == b"OK"
        leave_free(server, free)
        # An old refusal must not lift any limit.
        server.call("EVAL", "return redis.error_reply('OOM command not allowed')", 0)

        def measure_impact():
            stats = server.info("stats") | server.info("errorstats")
            locks = len(server.call("KEYS", "bull:payments:*:lock"))
            counters = ("evicted_keys", "evicted_clients", "errorstat_OOM")
            return *(stats[counter] for counter in counters), locks, workers.poll()

        unharmed = ("0", "0", "count=1", 10, None)
        target_env = TargetEnv([url], {}, os.environ, home)
        with target_env.started("archive run", "live", "--no-snapshots") as notices:
            first = next(n for n in notices if n["event"] in ("archive-kind", *STORED))
            assert (first["event"] == "archive-kind") == (mode == "export")
            lines = [*command_lines()]
            rng.shuffle(lines)
            with ThreadPoolExecutor(2) as pool:
                runs = pool.map(lambda args: sturdis(*args, "--target", url, "--json"), lines)
                for args, result in zip(lines, runs, strict=True):
                    assert measure_impact() == unharmed, args
                    assert not re.search('"code": "(target.lost|internal)', result.stdout), args
        assert measure_impact() == unharmed


def has_larger_job(server, size):
    """Return whether a reply of that size can be a single job, which cannot be read in parts."""
    jobs = [key for key in server.call("KEYS", "bull:*") if key[-1:].isalnum()]
    replies = server.call_all([("HEXISTS", key, "timestamp") for key in jobs])
    usage = [
        ("MEMORY", "USAGE", key, "SAMPLES", 0)
        for key, is_job in zip(jobs, replies, strict=True)
        if is_job == 1
    ]
    return max(server.call_all(usage)) >= size
