"""The account of a loss counts and lists each job by what the restore did with it."""

import json
from contextlib import ExitStack

import pytest

from tests.support.backup_sites import JournalEnv, StreamEnv, build_add_script
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

ADD_DEDUPLICATED = "await add('mails', { deduplication: { id: 'once' } });"


@pytest.fixture(params=[StreamEnv, JournalEnv])
def env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


def list_jobs(env, loss_id, outcome):
    result = sturdis("archive", "status", env.address, "--loss", loss_id, "--json")
    return [job["id"] for job in json.loads(result.stdout)[outcome]]


def test_loss_ends_with_a_skipped_job_that_can_still_be_restored(env):
    env.app(ADD_DEDUPLICATED + build_add_script("mails", 2))
    with env.backed_up():
        env.app("await queue('mails').drain();" + ADD_DEDUPLICATED)
        wait_until(env.losses, "the loss is recorded")
        sturdis("restore", env.address, "--into", env.url, "--loss", "all", "--no-pause", "--yes")
    with env.backed_up():
        pass

    status = env.status()
    (loss,) = status["closed_losses"]
    assert (status["open_losses"], loss["account"]["restored"]) == ([], 2)
    assert list_jobs(env, loss["loss"], "skipped") == ["1"]
    assert env.restore("--loss", loss["loss"], "--new-ids", "--no-pause")["jobs"] == 1


def test_unobserved_loss_has_a_time_range(env):
    env.app(build_add_script("mails", 2, "{ delay: 36e5 }"))
    with env.backed_up():
        pass
    env.restart()
    with env.backed_up():
        pass

    (loss,) = env.status()["open_losses"]
    assert loss["since_ms"]
    env.restore_losses()
    with env.backed_up():
        pass
    assert " between " in env.status()["closed_losses"][0]["description"]
