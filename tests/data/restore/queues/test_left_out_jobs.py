"""Advice covers all the jobs of a loss, and a restore names those that it leaves out."""

import json
import re
import subprocess
from contextlib import ExitStack

import pytest

from sturdis.access.connect.server import at_address
from sturdis.data.archive.exports import export_creation
from tests.support.backup_sites import HOUR_MS, ExportsEnv, StreamEnv
from tests.support.running import STURDIS, run_printed_command, sturdis
from tests.support.servers import LOOPBACK

pytestmark = pytest.mark.tier("embedded")

DATABASES = (0, 3, 5)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def flush_three_databases(backup_env):
    with backup_env.backed_up():
        for db in DATABASES:
            backup_env.plant("mails", 20, db)
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")


def count_waiting(backup_env):
    return [backup_env.unfinished("mails", db) for db in DATABASES]


def restore_command(text):
    return re.search(r"sturdis restore .* --loss \w+", text)[0]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [StreamEnv, ExportsEnv])
def test_restore_of_one_database_suggests_command_for_others(kind, tmp_path, stack):
    backup_env = kind(tmp_path, stack)
    flush_three_databases(backup_env)
    url = f"{backup_env.url}/3"
    with backup_env.backed_up():
        advised = restore_command(sturdis("archive", "status", url, backup_env.address).stdout)
        assert f"--into {backup_env.url} " in advised
        assert (
            f"--into {backup_env.url} "
            in sturdis("restore", backup_env.address, "--into", url).stdout
        )
        result = sturdis(*advised.replace(backup_env.url, url).split()[1:], "--yes", "--no-pause")
        assert result.returncode == 0, result.stderr
        assert count_waiting(backup_env) == [0, 20, 0], result.stderr
        assert "bull:mails (database 0), bull:mails (database 5)" in result.stderr
        assert "Some lost jobs were not restored" in result.stdout
        run_printed_command(f"{restore_command(result.stderr)} --yes")
    assert count_waiting(backup_env) == [20, 20, 20]


@pytest.mark.slow
def test_restore_of_a_queue_points_to_its_loss_in_another_database(tmp_path, stack):
    backup_env = StreamEnv(tmp_path, stack)
    with backup_env.backed_up():
        backup_env.plant("mails", 20, 5)
        backup_env.server.call_all([("SELECT", 5), ("FLUSHDB",)])
        backup_env.catch_up()
        command = (
            "restore",
            backup_env.address,
            "--queue",
            "mails",
            "--into",
            f"{backup_env.url}/3",
        )
        rejected = sturdis(*command)
        advised = restore_command(rejected.stderr)
        (loss,) = backup_env.status()["open_losses"]
        assert advised.split()[-1] == loss["loss"]
        result = sturdis(*command, "--to", loss["to"], "--only")
        assert "was deleted from bull:mails of database 3" in result.stdout
        run_printed_command(f"{restore_command(result.stdout)} --yes")
    assert count_waiting(backup_env) == [0, 0, 20]


@pytest.mark.slow
@pytest.mark.parametrize("database", ["/3", ""])
def test_single_database_export_restores_only_that_database(database, tmp_path, stack):
    backup_env = ExportsEnv(tmp_path, stack)
    url = f"{backup_env.url}/3"
    backup_env.export = lambda previous=None: export_creation.create_export(
        at_address(url), backup_env.store, HOUR_MS, previous=previous
    )
    flush_three_databases(backup_env)
    advised = restore_command(sturdis("archive", "status", url, backup_env.address).stdout)
    assert f"--into {url} " in advised
    result = sturdis(
        *advised.replace(url, backup_env.url + database).split()[1:], "--yes", "--json"
    )
    assert json.loads(result.stdout)["other_databases"] == []
    assert count_waiting(backup_env) == [0, 20, 0]


@pytest.mark.slow
def test_advice_includes_login_and_restore_test_reports_loss(tmp_path, stack):
    backup_env = StreamEnv(tmp_path, stack)
    password = tmp_path / "password"
    password.write_text("secret")
    backup_env.server.call("ACL", "SETUSER", "bk", "on", ">secret", "~*", "&*", "+@all")
    url = f"redis://bk@{LOOPBACK}:{backup_env.server.port}"
    command = [
        *STURDIS,
        "archive",
        "run",
        f"{url}/3",
        backup_env.address,
        "--no-snapshots",
        "--json",
    ]
    archiver = stack.enter_context(
        subprocess.Popen([*command, "--password-file", password], stdout=subprocess.PIPE)
    )
    stack.callback(archiver.terminate)
    events = map(json.loads, archiver.stdout)
    next(event for event in events if event["event"] == "archive-following")
    backup_env.plant("mails", 20, 5)
    backup_env.server.call("FLUSHALL")
    warning = next(event for event in events if event["event"] == "archive-shrunk")
    assert f"--into {url} --password-file {password} --loss " in warning["do"]
    proof = sturdis("archive", "test", backup_env.url, backup_env.address)
    assert "has lost 20 jobs in mails" in proof.stderr


@pytest.mark.slow
def test_reports_bull_jobs_named_like_bullmq_keys(tmp_path, stack):
    backup_env = StreamEnv(tmp_path, stack)
    with backup_env.backed_up():
        backup_env.app(
            "for (const jobId of ['events', 'marker', 'meta', 'a']) await add('old', { jobId });",
            "bull",
        )
        exported = sturdis(
            "queues", "export", backup_env.url, "--output", str(tmp_path / "jobs.jsonl")
        )
        assert "skipped 3 jobs in bull:old" in exported.stderr
        backup_env.server.call("FLUSHALL")
        backup_env.catch_up()
        plan = sturdis(
            "restore", backup_env.address, "--all-queues", "--into", backup_env.url, "--yes"
        ).stderr
    assert "3 Bull jobs (IDs events, marker, meta)" in plan
    assert backup_env.unfinished("old") == 1
    full_restore_args = re.search(r"sturdis (restore .*) --into DIR", plan)[1].split()
    assert re.search(
        r"QUEUE +WAITING\nbull:old +4\n", sturdis(*full_restore_args, "--dry-run").stdout
    )
