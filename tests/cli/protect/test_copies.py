"""A copy of a deployment cannot take its backup, and a real replacement can."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack

import pytest

from sturdis.data.archive.ownership.records import OWNER_OBJECT, DeploymentRecords
from sturdis.data.archive.process import lease
from sturdis.data.archive.stores.opening import open_store
from tests import tiers
from tests.cli.protect.environments import REFUSAL, SHARED_URL, Environment
from tests.support import SUPPORT
from tests.support.archives import SETTINGS
from tests.support.watching import hook

pytestmark = [pytest.mark.slow, pytest.mark.tier("node"), pytest.mark.tier("proc")]

MODES = [True, pytest.param(False, marks=pytest.mark.thorough)]


@pytest.fixture
def store(tmp_path):
    return open_store(str(tmp_path / "backup"))


@pytest.fixture
def create(store, exports):
    variables = {
        "STURDIS_BACKUP": str(store),
        "STURDIS_EXPORTS": str(exports),
        "STURDIS_MAX_UNOBSERVED": "5m",
    }
    with ExitStack() as stack:
        yield lambda name, **others: Environment(name, stack, variables | others, SETTINGS)


def start_with_jobs(environment, store):
    jobs = sorted(environment.add_jobs(10))
    environment.deploy()
    environment.wait_for_backup(store)
    return jobs


def wait_for_sample(environment, store):
    environment.instance.wait_for(
        lambda: DeploymentRecords(store).read_owner().deployment.fingerprints, "jobs are sampled"
    )


def wait_until_current(environment):
    instance = environment.instance
    instance.wait_for(
        lambda: instance.run_inside("sturdis archive status").returncode == 0, "it is current"
    )


def wait_for_jobs(environment, jobs):
    environment.instance.wait_for(lambda: environment.list_jobs() == jobs, "the jobs are back")


@pytest.mark.parametrize("exports", MODES)
def test_rejects_a_copy_across_restarts_of_both_deployments(create, store):
    production = create("production")
    jobs = start_with_jobs(production, store)
    with hook() as receiver:
        copy = create("copy", STURDIS_NOTIFY=receiver.url)
        copy.deploy().wait_for_log(REFUSAL)
        production.instance.stop()
        copy.instance.wait_for(lambda: receiver.notices, "the copy has sent its alert")
        copy.crash_redis()
        copy.instance.wait_for(lambda: copy.is_known_copy(store), "the restart is recorded")
        copy.instance.stop()
        assert [notice["id"] for notice in receiver.notices].count("archive") == 1
        assert not any("sturdis restore" in json.loads(body)["text"] for body in receiver.bodies)
        copy.deploy().wait_for_log(REFUSAL)
        for command in ("protect --check", "restore --loss all --yes"):
            result = copy.instance.run_inside(f"sturdis {command}")
            assert result.returncode != 0
            assert "another Redis server" in " ".join((result.stdout + result.stderr).split())

        production.crash_redis()
        production.deploy()
        wait_for_jobs(production, jobs)
    assert copy.list_jobs() == []


@pytest.mark.parametrize("exports", [False, pytest.param(True, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("has_owner", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_production_takes_backup_back_from_unrecognized_clone(create, store, has_owner):
    production = create("production")
    jobs = start_with_jobs(production, store)
    production.instance.stop()
    if not has_owner:  # as in a backup of version 0.6.0
        store.remove(OWNER_OBJECT)
    copy = create("copy")  # indistinguishable from a restart of production's host
    copy.deploy(STURDIS_KEEP="1d")
    wait_for_jobs(copy, jobs)
    assert copy.is_paused()
    assert "nothing is pruned" in copy.instance.log
    assert lease.read(store).proofs.keep_ms == 30 * 86_400_000
    copy.add_jobs(5)

    production.deploy()
    production.wait_for_backup(store)
    copy.instance.wait_for_log(REFUSAL)
    production.instance.wait_for_log("Watching ")
    production.instance.wait_for_checks(3)
    assert production.list_jobs() == jobs


@pytest.mark.parametrize("exports", MODES)
def test_production_resumes_its_backup_after_a_copy_took_it_during_a_freeze(create, store):
    production = create("production")
    jobs = start_with_jobs(production, store)
    os.killpg(production.instance.process.pid, signal.SIGSTOP)
    copy = create("copy")
    copy.add_jobs(5)
    copy.deploy(STURDIS_AUTO_RESTORE="false", STURDIS_MAX_UNOBSERVED="")
    copy.wait_for_backup(store)

    os.killpg(production.instance.process.pid, signal.SIGCONT)

    copy.instance.wait_for_log(REFUSAL)
    production.wait_for_backup(store)
    production.instance.wait_for_checks(3)
    assert production.list_jobs() == jobs
    status = json.loads(production.instance.run_inside("sturdis archive status --json").stdout)
    assert status["problems"]
    assert all("may be the copy's jobs" in problem for problem in status["problems"])
    for selection in ("--loss all", "--all-queues"):
        refusal = production.instance.run_inside(f"sturdis restore {selection} --yes")
        assert (refusal.returncode, production.list_jobs()) == (2, jobs)
        assert "another deployment's jobs" in refusal.stderr
    listing = production.instance.run_inside("sturdis restore --dry-run").stdout
    assert "To restore it anyway" in listing
    production.crash_redis()
    wait_for_jobs(production, jobs)


@pytest.mark.parametrize("exports", MODES)
def test_environment_id_distinguishes_preview_from_replacement(create, store):
    old = create("production", RAILWAY_ENVIRONMENT_ID="1", STURDIS_NAME="shop")
    jobs = start_with_jobs(old, store)
    new = create("production", RAILWAY_ENVIRONMENT_ID="1", STURDIS_NAME="store")
    new.deploy().wait_for_log("for another backup process to exit")
    old.instance.stop()
    old.redis.kill()
    wait_for_jobs(new, jobs)
    new.instance.stop()

    preview = create("preview", RAILWAY_ENVIRONMENT_ID="2", STURDIS_NAME="store")
    preview.deploy().wait_for_log(REFUSAL)
    preview.instance.stop()
    assert preview.list_jobs() == []
    preview.deploy(STURDIS_ADOPT="true")
    preview.wait_for_backup(store)


@pytest.mark.parametrize("exports", MODES)
def test_pauses_what_it_restores_into_an_older_snapshot_under_another_name(create, store):
    environment = create("production", STURDIS_NAME="shop")
    saved_jobs = environment.add_jobs(4)
    environment.redis.call("SAVE")
    environment.deploy()
    environment.wait_for_backup(store)
    wait_for_sample(environment, store)
    jobs = sorted([*saved_jobs, *environment.add_jobs(6)])
    wait_until_current(environment)
    environment.instance.stop()
    environment.crash_redis()
    environment.deploy(STURDIS_NAME="staging")
    wait_for_jobs(environment, jobs)
    assert environment.is_paused()


@pytest.mark.parametrize("exports", [False, pytest.param(True, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("evidence", ["jobs", "volume"])
@pytest.mark.every_other
def test_production_takes_its_backup_back_after_a_reboot(create, store, evidence):
    production = create("production", STURDIS_AUTO_RESTORE="false", STURDIS_MAX_UNOBSERVED="")
    if evidence == "volume":
        production.variables |= production.volume
    else:
        production.keep_data()
    jobs = start_with_jobs(production, store)
    wait_for_sample(production, store)
    production.instance.stop()
    production.redis.kill()
    copy = create("copy", STURDIS_AUTO_RESTORE="false", STURDIS_MAX_UNOBSERVED="")
    copy.deploy().wait_for_log("may be that deployment's jobs")
    restore = copy.instance.run_inside("sturdis restore --loss all --yes")
    assert "may be a copy" in " ".join(restore.stdout.split())
    assert (copy.list_jobs(), copy.is_paused()) == (jobs, True)

    production.start_redis()
    production.deploy()

    production.wait_for_backup(store)
    copy.instance.wait_for_log(REFUSAL)
    assert DeploymentRecords(store).read_owner().provisional_ms == 0
    assert production.list_jobs() == (jobs if evidence == "jobs" else [])


@pytest.mark.parametrize("exports", MODES)
def test_restores_without_a_pause_after_a_reboot_that_keeps_the_volume(create, store):
    production = create("production")
    production.variables |= production.volume
    jobs = start_with_jobs(production, store)
    production.instance.stop()
    production.crash_redis()
    production.deploy()
    wait_for_jobs(production, jobs)
    assert not production.is_paused()


@pytest.mark.parametrize("exports", [False, True])
@pytest.mark.every_other
def test_provisional_owner_prunes_nothing_until_it_is_confirmed(create, store):
    production = create("production")
    jobs = start_with_jobs(production, store)
    production.instance.stop()
    with hook() as receiver:
        copy = create("copy", STURDIS_NOTIFY=receiver.url)
        copy.deploy().wait_for(
            lambda: any("queues resume" in json.loads(body)["text"] for body in receiver.bodies),
            "the alert says how to resume",
        )
        assert copy.list_jobs() == jobs
        assert any("STURDIS_ADOPT" in json.loads(body)["text"] for body in receiver.bodies)
        copy.instance.stop()
        assert "STURDIS_ADOPT" in copy.instance.run_inside("sturdis protect --check").stdout

    def prune():
        result = copy.instance.run_inside("sturdis archive prune --keep 0.001s --yes --json")
        return json.loads(result.stdout)

    copy.instance.run_inside("sturdis archive accept --yes")
    result = prune()
    assert result["removed"] == 0
    assert "may be a copy" in result["kept"][0]["why"]
    copy.deploy(STURDIS_ADOPT="true").wait_for_log("Watching ")
    copy.wait_for_backup(store)
    assert prune()["removed"] > 0


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("exports", MODES)
def test_provisional_owner_does_not_restore_n8n_jobs(create, store):
    production = create("production")
    command = [tiers.program("node"), SUPPORT / "undo.mjs", str(production.redis.port), "bull"]
    script = "await queue('jobs').add('job', { executionId: '1', loadStaticData: false });"
    subprocess.run(command, input=script, text=True, check=True)
    production.deploy()
    production.wait_for_backup(store)
    production.instance.stop()
    copy = create("copy")
    copy.deploy().wait_for_log("n8n's queue cannot be paused")
    assert copy.redis.call("KEYS", "bull:*") == ()


def test_distinguishes_copy_from_replacement_without_run_id(store):
    variables = {
        "STURDIS_BACKUP": str(store),
        "STURDIS_EXPORTS": "true",
        "STURDIS_AUTO_RESTORE": "false",
        "REDIS_URL": f"{SHARED_URL}?db=0",
    }
    settings = (*SETTINGS, "--rename-command", "INFO", "")
    with ExitStack() as stack:
        production = Environment("production", stack, variables, settings)
        first = production.deploy()
        first.wait_for(DeploymentRecords(store).read_owner, "the owner is recorded")
        copy = Environment("copy", stack, variables, settings)
        copy.deploy().wait_for_log(REFUSAL)

        second = production.deploy()
        second.wait_for_log("is stored")
        first.stop()
        second.stop()
        production.deploy().wait_for_log("is stored")
        assert "is stored" not in copy.instance.log
