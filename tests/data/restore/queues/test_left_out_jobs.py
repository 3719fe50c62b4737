"""Advice covers all the jobs of a loss, and a restore names those that it leaves out."""

import json
import re
import subprocess
from contextlib import ExitStack

import pytest

from sturdis.access.reach.server import at_address
from sturdis.data.archive.exports import taking
from tests.support.backup_sites import HOUR_MS, Exports, Stream
from tests.support.running import STURDIS, sturdis, type_line
from tests.support.servers import LOOPBACK

pytestmark = pytest.mark.tier("embedded")

DATABASES = (0, 3, 5)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def flush_three_databases(site):
    with site.backed_up():
        for db in DATABASES:
            site.plant("mails", 20, db)
    with site.backed_up():
        site.server.call("FLUSHALL")


def waiting(site):
    return [site.unfinished("mails", db) for db in DATABASES]


def restore_command(text):
    return re.search(r"sturdis restore .* --loss \w+", text)[0]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Stream, Exports])
def test_restore_into_one_database_names_the_command_for_the_others(kind, tmp_path, stack):
    site = kind(tmp_path, stack)
    flush_three_databases(site)
    url = f"{site.url}/3"
    with site.backed_up():
        advised = restore_command(sturdis("archive", "status", url, site.address).stdout)
        assert f"--into {site.url} " in advised
        assert f"--into {site.url} " in sturdis("restore", site.address, "--into", url).stdout
        answer = sturdis(*advised.replace(site.url, url).split()[1:], "--yes", "--no-pause")
        assert (answer.returncode, waiting(site)) == (0, [0, 20, 0]), answer.stderr
        assert "bull:mails (database 0), bull:mails (database 5)" in answer.stderr
        assert "Some lost jobs were not restored" in answer.stdout
        type_line(f"{restore_command(answer.stderr)} --yes")
    assert waiting(site) == [20, 20, 20]


@pytest.mark.slow
def test_restore_of_a_queue_points_to_its_loss_in_another_database(tmp_path, stack):
    site = Stream(tmp_path, stack)
    with site.backed_up():
        site.plant("mails", 20, 5)
        site.server.call_all([("SELECT", 5), ("FLUSHDB",)])
        site.catch_up()
        command = ("restore", site.address, "--queue", "mails", "--into", f"{site.url}/3")
        refused = sturdis(*command)
        advised = restore_command(refused.stderr)
        (loss,) = site.status()["open_losses"]
        assert advised.split()[-1] == loss["loss"]
        answer = sturdis(*command, "--to", loss["to"], "--only")
        assert "was deleted from bull:mails of database 3" in answer.stdout
        type_line(f"{restore_command(answer.stdout)} --yes")
    assert waiting(site) == [0, 0, 20]


@pytest.mark.slow
@pytest.mark.parametrize("database", ["/3", ""])
def test_exports_of_one_database_restore_only_that_one(database, tmp_path, stack):
    site = Exports(tmp_path, stack)
    url = f"{site.url}/3"
    site.export = lambda previous=None: taking.take(
        at_address(url), site.store, HOUR_MS, previous=previous
    )
    flush_three_databases(site)
    advised = restore_command(sturdis("archive", "status", url, site.address).stdout)
    assert f"--into {url} " in advised
    answer = sturdis(*advised.replace(url, site.url + database).split()[1:], "--yes", "--json")
    assert (json.loads(answer.stdout)["other_databases"], waiting(site)) == ([], [0, 20, 0])


@pytest.mark.slow
def test_archiver_advises_with_its_login_and_a_proof_names_the_loss(tmp_path, stack):
    site, password = Stream(tmp_path, stack), tmp_path / "password"
    password.write_text("secret")
    site.server.call("ACL", "SETUSER", "bk", "on", ">secret", "~*", "&*", "+@all")
    url = f"redis://bk@{LOOPBACK}:{site.server.port}"
    command = [*STURDIS, "archive", "run", f"{url}/3", site.address, "--no-snapshots", "--json"]
    archiver = stack.enter_context(
        subprocess.Popen([*command, "--password-file", password], stdout=subprocess.PIPE)
    )
    stack.callback(archiver.terminate)
    events = map(json.loads, archiver.stdout)
    next(event for event in events if event["event"] == "archive-following")
    site.plant("mails", 20, 5)
    site.server.call("FLUSHALL")
    warning = next(event for event in events if event["event"] == "archive-shrunk")
    assert f"--into {url} --password-file {password} --loss " in warning["do"]
    proof = sturdis("archive", "prove", site.url, site.address)
    assert "has lost 20 jobs of mails" in proof.stderr


@pytest.mark.slow
def test_reports_bull_jobs_named_like_bullmq_keys(tmp_path, stack):
    site = Stream(tmp_path, stack)
    with site.backed_up():
        site.app(
            "for (const jobId of ['events', 'marker', 'meta', 'a']) await add('old', { jobId });",
            "bull",
        )
        exported = sturdis("queues", "export", site.url, "--output", str(tmp_path / "jobs.jsonl"))
        assert "skipped 3 jobs in bull:old" in exported.stderr
        site.server.call("FLUSHALL")
        site.catch_up()
        plan = sturdis("restore", site.address, "--all-queues", "--into", site.url, "--yes").stderr
    assert "3 Bull jobs (IDs events, marker, meta)" in plan
    assert site.unfinished("old") == 1
    whole = re.search(r"sturdis (restore .*) --into DIR", plan)[1].split()
    assert re.search(r"QUEUE +WAITING\nbull:old +4\n", sturdis(*whole, "--dry-run").stdout)
