"""`queues restore` repeats no job of an export without pausing its queue."""

import json
import random
from contextlib import ExitStack

import pytest

from tests.support.backup_sites import BackupEnv, build_add_script, build_finish_script
from tests.support.running import sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

DRAIN = "await (isBull ? queue('mails').empty() : queue('mails').drain(true));"


@pytest.fixture
def env(tmp_path):
    with ExitStack() as stack:
        yield BackupEnv(tmp_path, stack)


def export(env):
    result = sturdis("queues", "export", env.url, "--output", env.folder / "jobs.jsonl")
    assert result.returncode == 0, result.stderr


def restore(env, *options):
    """Return the result, the waiting jobs after a restart, and whether the queue is paused."""
    arguments = (env.url, env.folder / "jobs.jsonl", "--yes", "--json", *options)
    result = sturdis("queues", "restore", *arguments)
    assert result.returncode == 0, result.stdout + result.stderr
    env.restart(env.save())
    lists = [env.server.call("LRANGE", f"bull:mails:{key}", 0, -1) for key in ("wait", "paused")]
    is_paused = env.server.call("HEXISTS", "bull:mails:meta", "paused")
    is_paused += env.server.call("EXISTS", "bull:mails:meta-paused")
    return json.loads(result.stdout), {job.decode() for job in sum(lists, ())}, bool(is_paused)


@pytest.mark.parametrize("seed", range(9))
def test_no_finished_job_comes_back_into_a_running_queue(env, seed):
    generator = random.Random(seed)  # noqa: S311  no secret
    jobs = generator.randint(6, 12)
    unseen, seen = generator.randint(1, 2), generator.randint(0, 3)
    loss = ("drain", "trim", "flush")[seed % 3]
    env.app(build_add_script("mails", jobs))
    export(env)
    env.app(build_finish_script("mails", unseen))
    if loss == "trim":
        env.server.call("XTRIM", "bull:mails:events", "MAXLEN", 0)
    env.app(build_finish_script("mails", seen) + DRAIN)
    if loss == "flush":
        env.server.call("FLUSHALL")

    result, waiting, is_paused = restore(env)
    ids = [*map(str, range(1, jobs + 1))]
    repeated = {"drain": [], "trim": ids[:unseen], "flush": ids[: unseen + seen]}[loss]
    assert waiting == {*repeated, *ids[unseen + seen :]}
    assert is_paused == bool(repeated)
    assert {job["id"] for job in result["may_have_run"]} == (waiting if repeated else set())


@pytest.mark.parametrize("option", ["--again", "--no-pause"])
def test_options_restore_without_a_pause(env, option):
    env.app(build_add_script("mails", 3))
    export(env)
    env.app(build_finish_script("mails", 1) + DRAIN)
    if option == "--no-pause":
        env.server.call("FLUSHALL")
    assert restore(env, option)[1:] == ({"1", "2", "3"}, False)


def test_jobs_that_are_not_due_need_no_pause(env):
    env.app(build_add_script("mails", 3, "{ delay: 36e5 }"))
    export(env)
    env.server.call("FLUSHALL")
    result, _waiting, is_paused = restore(env)
    assert (result["jobs"], is_paused) == (3, False)


def test_ends_of_newer_jobs_with_the_same_ids_are_ignored(env):
    env.app(build_add_script("mails", 3))
    export(env)
    env.server.call("FLUSHALL")
    env.app(build_add_script("mails", 3) + build_finish_script("mails", 3))
    assert restore(env)[1:] == ({"1", "2", "3"}, True)


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("is_in_use", [True, False])
def test_bull_queue_is_paused_unless_it_has_neither_keys_nor_workers(env, is_in_use):
    env.app(build_add_script("mails", 3), "bull")
    export(env)
    env.app(build_finish_script("mails", 3), "bull")
    if not is_in_use:
        env.server.call("FLUSHALL")
    result, _waiting, is_paused = restore(env)
    assert (len(result["may_have_run"]), is_paused) == (3, is_in_use)
