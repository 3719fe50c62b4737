"""`queues restore` repeats no job of an export without pausing its queue."""

import json
import random
from contextlib import ExitStack, contextmanager

import pytest
from msgspec.structs import asdict

from sturdis.access.bullmq.restore.plan import plan_restore
from sturdis.access.bullmq.restore.targets import JobRestoreOptions
from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.connect.server import at_address
from sturdis.data.restore.queues.from_file import ExportFileReview
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions
from sturdis.errors import TargetError
from sturdis.queues import restore as queue_restore
from tests.support.backup_sites import BackupEnv, build_add_script, build_finish_script
from tests.support.running import run_printed_command, sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

DRAIN = "await (isBull ? queue('mails').empty() : queue('mails').drain(true));"


@pytest.fixture
def env(tmp_path):
    with ExitStack() as stack:
        yield BackupEnv(tmp_path, stack)


def export(env, name="jobs.jsonl"):
    result = sturdis("queues", "export", env.url, "--output", env.folder / name)
    assert result.returncode == 0, result.stderr
    return env.folder / name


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
    repeated = [] if loss == "drain" else ids[: unseen + seen]
    assert waiting == {*repeated, *ids[unseen + seen :]}
    assert is_paused == bool(repeated)
    assert {job["id"] for job in result["may_have_run"]} == (waiting if repeated else set())
    assert len(result["paused_queues"]) == is_paused


def test_jobs_that_are_not_due_need_no_pause(env):
    env.app(build_add_script("mails", 3, "{ delay: 36e5 }"))
    export(env)
    env.server.call("FLUSHALL")
    result, _waiting, is_paused = restore(env)
    assert (result["jobs"], is_paused) == (3, False)


@pytest.mark.parametrize("is_trimmed", [False, True])
def test_ends_of_newer_jobs_with_the_same_ids_are_ignored(env, is_trimmed):
    env.app(build_add_script("mails", 3))
    export(env)
    env.server.call("FLUSHALL")
    env.app(build_add_script("mails", 3) + build_finish_script("mails", 3))
    if is_trimmed:
        env.server.call("XTRIM", "bull:mails:events", "MAXLEN", 4)
    assert restore(env)[1:] == ({"1", "2", "3"}, True)


@pytest.mark.tier("older-bullmq")
def test_bull_queue_is_paused(env):
    env.app(build_add_script("mails", 3), "bull")
    export(env)
    env.app(build_finish_script("mails", 3), "bull")
    env.server.call("FLUSHALL")
    result, _waiting, is_paused = restore(env)
    assert (len(result["may_have_run"]), is_paused) == (3, True)


def test_no_pause_leaves_the_queue_running(env):
    env.app(build_add_script("mails", 3))
    export(env)
    env.server.call("FLUSHALL")
    assert restore(env, "--no-pause")[1:] == ({"1", "2", "3"}, False)


def test_again_restores_removed_and_redeleted_jobs_but_not_finished_ones(env):
    env.app(build_add_script("mails", 3))
    export(env)
    env.app("await queue('mails').remove('3');" + DRAIN)
    result, waiting, _is_paused = restore(env)
    assert (waiting, [job["id"] for job in result["removed"]]) == ({"1", "2"}, ["3"])
    env.app(build_finish_script("mails", 1) + DRAIN)
    assert restore(env, "--again")[1:] == ({"2", "3"}, False)


def test_job_that_ran_without_its_data_is_restored(env):
    env.app(build_add_script("mails", 3))
    export(env)
    env.server.call("DEL", "bull:mails:2")
    env.app(build_finish_script("mails", 3))
    assert restore(env)[1:] == ({"2"}, False)


def test_queue_of_concatenated_exports_is_paused(env):
    env.app(build_add_script("mails", 3))
    first = export(env, "first.jsonl")
    env.app(build_finish_script("mails", 2))
    second = export(env, "second.jsonl")
    (env.folder / "jobs.jsonl").write_bytes(first.read_bytes() + second.read_bytes())
    env.app(DRAIN)
    assert restore(env)[1:] == ({"1", "2", "3"}, True)


def test_finished_job_whose_custom_id_was_added_again_needs_a_pause(env):
    add = build_add_script("mails", 1, "{ jobId: 'order', removeOnComplete: true }")
    env.app(add)
    export(env)
    env.app(build_finish_script("mails", 1) + add)
    result, _waiting, is_paused = restore(env, "--new-ids")
    assert (len(result["may_have_run"]), is_paused) == (1, True)


def test_printed_command_resumes_a_queue_that_was_exported_as_paused(env):
    env.app(build_add_script("mails", 3) + "await queue('mails').pause();")
    path = export(env)
    env.server.call("FLUSHALL")
    plan = sturdis("queues", "restore", env.url, path, "--yes").stderr
    (command,) = (line for line in plan.splitlines() if "queues resume" in line)
    run_printed_command(command)
    assert env.server.call("HEXISTS", "bull:mails:meta", "paused") == 0


@contextmanager
def confirming_restore(env):
    """Plan the restore before the block, and carry it out afterwards."""
    path, review = env.folder / "jobs.jsonl", ExportFileReview(QueueRestoreOptions())
    saved, options = read_summary(path), JobRestoreOptions(review=review.judge_jobs)
    with at_address(env.url).link() as conn, plan_restore(conn, path, saved, options) as plan:
        review.plan_pauses(conn, plan)
        yield
        queue_restore.restore(conn, path, saved, lambda _: None, planned=plan, **asdict(options))


def test_restore_stops_if_jobs_become_unsure_after_the_plan(env):
    env.app(build_add_script("mails", 3))
    export(env)
    env.app("await queue('mails').remove('3');")
    with pytest.raises(TargetError) as stop, confirming_restore(env):
        env.server.call("FLUSHALL")
    assert stop.value.code == "target.changed"
    assert env.server.call("EXISTS", "bull:mails:1", "bull:mails:2") == 0


def test_jobs_that_another_restore_has_run_since_the_plan_are_skipped(env):
    env.app(build_add_script("mails", 3))
    export(env)
    other = export(env, "other.jsonl")
    env.app(DRAIN)
    with confirming_restore(env):
        assert sturdis("queues", "restore", env.url, other, "--yes").returncode == 0
        env.app(build_finish_script("mails", 3))
    assert env.server.call("LLEN", "bull:mails:wait") == 0


def test_saved_pause_is_restored_if_jobs_are_added_after_the_plan(env):
    env.app(build_add_script("mails", 3) + "await queue('mails').pause();")
    export(env)
    env.server.call("FLUSHALL")
    with confirming_restore(env):
        env.app(build_add_script("mails", 3))
    assert env.server.call("HEXISTS", "bull:mails:meta", "paused") == 1
