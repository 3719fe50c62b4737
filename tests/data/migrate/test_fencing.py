"""The old server cannot run the migrated jobs, and a rollback gets them back exactly."""

import subprocess

import pytest

from tests import tiers
from tests.support import SUPPORT
from tests.support.moves import NO_SYNC_DELAY, migrate
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("older-bullmq")]

PACKAGES = ["bullmq", "bullmq-5", "bullmq-3", "bull"]

PERSISTENCE = {
    "aof": ("--appendonly", "yes", "--appendfsync", "always"),
    "snapshot": ("--save", "3600 1"),
    "replication-snapshot": ("--save", "", "--repl-diskless-sync", "no"),
}

ADD_JOBS = """
await add('mails'); await add('mails', { priority: 5 }); await add('mails', { delay: 1 });
await add('held'); await queue('held').pause();
"""

# A worker takes the jobs of both queues in the same way, so the control shows how long that takes.
RUN_JOBS = """
await add('control', { delay: 300 });
const run = (name, processor) => isBull
  ? queue(name).process('*', processor)
  : new library.Worker(name, processor, { connection });
run('mails', async () => process.exit(1));
await new Promise((resolve) => run('control', async () => resolve()));
"""


def run_app(server, package, code):
    command = [tiers.program("node"), SUPPORT / "undo.mjs", str(server.port), package]
    line = code.replace("\n", " ")
    subprocess.run(command, input=line, text=True, check=True, stdout=subprocess.DEVNULL)


@pytest.mark.parametrize(
    ("package", "persistence"),
    [*((name, "aof") for name in PACKAGES[1:]), *(("bullmq", name) for name in PERSISTENCE)],
)
@pytest.mark.every_other
def test_old_server_runs_no_job_after_a_crash(package, persistence, tmp_path):
    settings = (*NO_SYNC_DELAY, *PERSISTENCE[persistence])
    with (
        start_server(tmp_path / "old", *settings) as old,
        start_server(tmp_path / "new", *PERSISTENCE["aof"]) as new,
    ):
        run_app(old, package, ADD_JOBS)
        old.call("SAVE")
        result = migrate(old, new)
        assert result.returncode == 0, result.stderr
        assert "Its queues are paused." in result.stdout
        assert new.call("HGET", "bull:mails:meta", "paused") is None
        old.kill()
    with start_server(tmp_path / "old", *settings) as restarted:
        assert restarted.info("replication")["role"] == "master"
        assert restarted.call("EXISTS", "bull:mails:1", "bull:mails:2", "bull:mails:3") == 3
        run_app(restarted, package, RUN_JOBS)
        url = f"redis://{LOOPBACK}:{restarted.port}"
        diagnosis = sturdis("doctor", url, "--json").stdout
        assert "point your application to" in diagnosis
        assert "would run twice" in sturdis("queues", "resume", url, "mails").stderr
        assert restarted.call("HGET", "bull:mails:meta", "paused") == b"1"
        assert sturdis("queues", "resume", url, "mails", "--force").returncode == 0
        assert restarted.call("EXISTS", "bull:mails:paused", "bull:mails:meta-paused") == 0


@pytest.mark.parametrize("package", PACKAGES)
@pytest.mark.every_other
def test_rollback_resumes_only_the_queues_that_the_migration_paused(package, tmp_path):
    def read_queues(server):
        keys = sorted(set(server.call("KEYS", "bull:*")) - set(server.call("KEYS", "*:id")))
        return dict(zip(keys, server.call("DEBUG", "DIGEST-VALUE", *keys), strict=True))

    settings = (*NO_SYNC_DELAY, *PERSISTENCE["aof"], "--enable-debug-command", "yes")
    with (
        start_server(tmp_path / "old", *settings) as old,
        start_server(tmp_path / "new", *settings) as new,
    ):
        run_app(old, package, ADD_JOBS)
        before = read_queues(old)
        assert migrate(old, new).returncode == 0
        assert migrate(old, new, "--abort").returncode == 0
        assert new.info("stats")["sync_full"] == "0"
        assert new.call("HGET", "bull:mails:meta", "paused") == b"1"
        old.kill()
    with start_server(tmp_path / "old", *settings) as restarted:
        assert read_queues(restarted) == before


def test_rollback_keeps_a_pause_that_followed_a_forced_resume(tmp_path):
    with (
        start_server(tmp_path / "old", *NO_SYNC_DELAY) as old,
        start_server(tmp_path / "first") as first,
        start_server(tmp_path / "second", *NO_SYNC_DELAY) as second,
    ):
        url = f"redis://{LOOPBACK}:{old.port}"
        run_app(old, "bullmq", "await add('mails');")
        assert migrate(old, first).returncode == 0
        assert migrate(old, first, "--confirm").returncode == 0
        old.call("REPLICAOF", "NO", "ONE")
        old.call("DEL", "sturdis:migrate")
        assert sturdis("queues", "resume", url, "mails", "--force").returncode == 0
        assert sturdis("queues", "pause", url, "mails").returncode == 0
        assert migrate(old, second).returncode == 0
        assert migrate(old, second, "--abort").returncode == 0
        assert old.call("HGET", "bull:mails:meta", "paused") == b"1"
