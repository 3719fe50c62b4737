"""A restore treats a job according to its hash, whatever its ID looks like."""

import json
import random
from contextlib import ExitStack

import pytest

from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.access.local import clock
from tests.support.backup_sites import (
    HOUR_MS,
    ExportsEnv,
    JournalEnv,
    StreamEnv,
    build_finish_script,
)
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("node"), pytest.mark.tier("older-bullmq")]

YEAR_MS = 365 * 24 * HOUR_MS
HASHING_PACKAGE = "bullmq-5.79"

in_both_modes = pytest.mark.parametrize("env", [StreamEnv, JournalEnv], indirect=True)


@pytest.fixture
def env(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", ExportsEnv)(tmp_path, stack)


def run(*args, exit_code=0):
    result = sturdis(*map(str, args))
    assert result.returncode == exit_code, result.stdout + result.stderr
    return result


def await_loss(env):
    env.catch_up()
    wait_until(env.losses, "the loss is listed")


def restore(env, *options):
    options = options or ("--loss", "all")
    run("restore", env.address, "--into", env.url, *options, "--yes", "--no-pause")
    env.restart(env.save())


def export(env):
    run("queues", "export", env.url, "-o", env.folder / "jobs.jsonl")


def restore_export(env, *options):
    run("queues", "restore", env.url, env.folder / "jobs.jsonl", *options, "--yes")
    env.restart(env.save())


def read_field(env, jobs, field):
    return sorted(env.server.call("HGET", b"bull:q:" + job, field).decode() for job in jobs)


def list_delayed(env):
    return env.server.call("ZRANGE", "bull:q:delayed", 0, -1)


def add_jobs(ids):
    return f"for (const jobId of {json.dumps(ids)}) await queue('q').add('job', {{}}, {{jobId}});"


@pytest.mark.parametrize("env", [StreamEnv, ExportsEnv], indirect=True)
@pytest.mark.parametrize("package", ["bull-4", "bullmq-3"])
def test_restores_custom_ids_of_any_shape_unless_added_again(env, package):
    rng = random.Random(package)  # noqa: S311  a seed
    shapes = ("{}", "order-{}", "repeat:order:{}", "repeat:order:1900000{}")
    numbers = rng.sample(range(100_000, 999_999), 4)
    ids = [shape.format(number) for number in numbers for shape in shapes]
    added_again, lost = ids[:8], ids[8:]
    env.app(add_jobs(ids[::2]), package)
    with env.backed_up():
        env.app(add_jobs(ids[1::2]) + "await add('q');", package)
    with env.backed_up():
        env.server.call("FLUSHALL")
        env.app(add_jobs(added_again) + build_finish_script("q", len(added_again)), package)
    env.server.call("DEL", "bull:q:completed", *(f"bull:q:{job}" for job in added_again))
    restore(env)
    waiting = env.server.call("LRANGE", "bull:q:wait", 0, -1)
    assert sorted(job.decode() for job in waiting) == sorted([*lost, "17"])
    assert env.server.call("GET", "bull:q:id") == b"17"


@in_both_modes
def test_counts_each_custom_id_that_starts_with_repeat_as_a_lost_job(env):
    env.app(add_jobs([f"repeat:order:{1_900_000_000_000 + number}" for number in range(20)]))
    with env.backed_up():
        env.server.call("FLUSHALL")
        await_loss(env)
        assert [sum(counts.values()) for counts, _is_uncertain in env.losses()] == [20]
        run("restore", env.address, "--into", env.url, "--loss", "all", "--yes", "--no-pause")
        wait_until(lambda: not env.losses(), "the loss is closed")


def test_check_ignores_custom_ids_that_look_generated_or_scheduled(env):
    ids = [700_001, f"repeat:order:{clock.now_ms() + YEAR_MS}"]
    env.app(f"for (const jobId of {ids}) await add('q', {{jobId, delay: {HOUR_MS}}});", "bull-4")
    assert json.loads(run("queues", "check", env.url, "--json").stdout)["problems"] == []


REPEAT_KEYS = {"plain": {}, "tenant:41:daily": {}, "tenant:42:daily": {"id": 42}}


def add_repeatables(env, every, keys=REPEAT_KEYS):
    env.app(
        f"for (const [key, data] of Object.entries({json.dumps(keys)}))"
        f"await queue('q').add(key, data, {{repeat: {{key, every: {every}}}}});",
        HASHING_PACKAGE,
    )


@pytest.mark.parametrize("env", [StreamEnv, JournalEnv, ExportsEnv], indirect=True)
def test_repeatable_job_has_one_next_job_after_a_restore(env):
    lost = {"tenant:43:daily": {"id": 43}}
    add_repeatables(env, YEAR_MS, REPEAT_KEYS | lost)
    env.plant("q", 20)
    is_file = type(env) is ExportsEnv
    if is_file:
        export(env)
        env.server.call("FLUSHALL")
    else:
        with env.backed_up():
            env.server.call("FLUSHALL")
            await_loss(env)
    add_repeatables(env, YEAR_MS + 1, REPEAT_KEYS)
    (restore_export if is_file else restore)(env)
    assert read_field(env, list_delayed(env), "rjk") == sorted(REPEAT_KEYS | lost)


def test_repair_removes_only_the_repeatable_job_that_has_no_next_job(env):
    add_repeatables(env, YEAR_MS)
    for job in list_delayed(env):
        if read_field(env, [job], "rjk") == ["tenant:41:daily"]:
            env.server.call_all([("ZREM", "bull:q:delayed", job), ("DEL", b"bull:q:" + job)])
    undo = env.folder / "undo.jsonl"
    run("queues", "repair", env.url, "--dead-schedulers", "remove", "--export", undo, "--yes")
    env.restart(env.save())
    assert [*env.server.call("ZRANGE", "bull:q:repeat", 0, -1)] == [b"plain", b"tenant:42:daily"]


def test_repair_restarts_repeatable_jobs_from_their_last_job(env):
    add_repeatables(env, YEAR_MS)
    for job in list_delayed(env):
        env.server.call("ZREM", "bull:q:delayed", job)
        env.server.call("ZADD", "bull:q:completed", clock.now_ms(), job)
        env.server.call("HSET", b"bull:q:" + job, "finishedOn", clock.now_ms(), "returnvalue", 1)
    undo = env.folder / "undo.jsonl"
    run("queues", "repair", env.url, "--dead-schedulers", "restart", "--export", undo, "--yes")
    env.restart(env.save())
    assert read_field(env, list_delayed(env), "rjk") == sorted(REPEAT_KEYS)


@in_both_modes
def test_restores_jobs_although_a_scheduler_has_an_infinite_score(env):
    add_repeatables(env, YEAR_MS)
    env.plant("q", 20)
    with env.backed_up():
        env.server.call("ZADD", "bull:q:repeat", "inf", "tenant:41:daily")
        env.server.call("FLUSHALL")
        await_loss(env)
    env.server.call("ZADD", "bull:q:repeat", "inf", "plain")
    restore(env)
    assert env.server.call("LLEN", "bull:q:wait") == 20


CHILD_SCRIPT = (
    "const opts = (jobId) => ({jobId, removeOnComplete: true});"
    "const worker = new library.Worker('parts', null, {connection});"
    "const finish = async (value) =>"
    "  (await worker.getNextJob('t')).moveToCompleted(value, 't', false);"
    "const reuse = async (id) => { await add('parts', {...opts(id), lifo: true});"
    "  await finish('other'); };"
    "const flow = (id, more) => flows.add({name: 'job', queueName: 'q', opts: {jobId: id, ...more},"
    "  children: [{name: 'job', queueName: 'parts', opts: opts(id)}]});"
)


@in_both_modes
def test_parent_never_gets_the_result_of_another_job_with_its_childs_id(env):
    env.app(CHILD_SCRIPT + "await reuse('first');")
    env.plant("q", 20)
    with env.backed_up():
        env.app(
            CHILD_SCRIPT + "await reuse('before');"
            "for (const id of ['before', 'after', 'removed']) await flow(id);"
        )
        env.catch_up()
        env.server.call("DEL", *env.server.call("KEYS", "bull:q:*"))
        env.app(
            CHILD_SCRIPT + "await finish('own');"
            "await finish('own'); await reuse('after');"
            "await queue('parts').remove('removed'); await reuse('removed');"
        )
        await_loss(env)
    sturdis("restore", env.address, "--into", env.url, "--queue", "q", "--yes")
    env.restart(env.save())
    assert env.server.call("EXISTS", "bull:q:removed") == 1
    results = {
        job: [*env.server.call("HVALS", f"bull:q:{job}:processed")]
        for job in ("before", "after", "removed")
    }
    assert results == {"before": [b'"own"'], "after": [b'"own"'], "removed": []}


@in_both_modes
@pytest.mark.parametrize(
    ("clock_lag_ms", "is_recorded"), [(0, False), (500, False), (500, True), (60_000, True)]
)
@pytest.mark.each_value
def test_parent_does_not_get_the_result_of_a_job_that_ended_as_it_was_added(
    env, clock_lag_ms, is_recorded
):
    env.app(CHILD_SCRIPT + "await reuse('first');")
    env.plant("q", 20)
    with env.backed_up():
        env.app(CHILD_SCRIPT + "await reuse('child');")
        ((last_event, _fields),) = env.server.call(
            "XREVRANGE", "bull:parts:events", "+", "-", "COUNT", 1
        )
        timestamp = int(last_event.partition(b"-")[0]) - clock_lag_ms
        env.app(CHILD_SCRIPT + f"await flow('child', {{timestamp: {timestamp}}});")
        env.catch_up()
        env.server.call("DEL", *env.server.call("KEYS", "bull:q:*"))
        if is_recorded and isinstance(env, JournalEnv):
            wait_until(lambda: env.journaled.newest().losses, "an export has the loss")
        env.app(CHILD_SCRIPT + "await finish('own');")
        await_loss(env)
    sturdis("restore", env.address, "--into", env.url, "--queue", "q", "--yes")
    env.restart(env.save())
    assert env.server.call("HVALS", "bull:q:child:processed") == (b'"own"',)


@pytest.mark.parametrize("clock_lag_ms", [500, HOUR_MS])
def test_parent_from_a_file_is_stuck_if_two_jobs_can_be_its_child(env, clock_lag_ms):
    options = f"{{timestamp: Date.now() - {clock_lag_ms}}}"
    env.app(CHILD_SCRIPT + f"await reuse('child'); await flow('child', {options});")
    file = env.folder / "jobs.jsonl"
    run("queues", "export", env.url, "q", "--output", file)
    env.server.call("DEL", *env.server.call("KEYS", "bull:q:*"))
    env.app(CHILD_SCRIPT + "await finish('own');")
    result = run("queues", "restore", env.url, file, "--yes", "--json", exit_code=3)
    assert json.loads(result.stdout)["stuck_parents"] == 1
    assert env.server.call("HVALS", "bull:q:child:processed") == ()


def assert_parent_gets_own_result_or_is_reported(env, file):
    result = sturdis("queues", "restore", env.url, str(file), "--yes")
    results = env.server.call("HVALS", "bull:q:child:processed")
    assert (results, result.returncode) in (((), 3), ((b'"own"',), 0)), result.stderr


def test_parent_from_a_file_does_not_get_the_result_of_the_job_nearest_to_its_timestamp(env):
    env.app(CHILD_SCRIPT + "await reuse('first'); await reuse('child');")
    earlier_ms = clock.now_ms()
    wait_until(lambda: clock.now_ms() > earlier_ms + MAX_CLOCK_SKEW_MS, "the jobs are far apart")
    env.app(CHILD_SCRIPT + f"await flow('child', {{timestamp: {earlier_ms}}});")
    file = env.folder / "jobs.jsonl"
    run("queues", "export", env.url, "q", "--output", file)
    env.server.call("DEL", *env.server.call("KEYS", "bull:q:*"))
    env.app(CHILD_SCRIPT + "await finish('own');")
    assert_parent_gets_own_result_or_is_reported(env, file)


def test_parent_from_a_file_does_not_get_the_result_of_a_later_job(env):
    options = "{timestamp: Date.now() + 3000}"
    env.app(CHILD_SCRIPT + f"await reuse('first'); await flow('child', {options});")
    file = env.folder / "jobs.jsonl"
    run("queues", "export", env.url, "q", "--output", file)
    added_ms = int(env.server.call("HGET", "bull:q:child", "timestamp"))
    env.server.call("DEL", *env.server.call("KEYS", "bull:q:*"))
    env.app(CHILD_SCRIPT + "await finish('own');")
    wait_until(lambda: clock.now_ms() > added_ms, "only the later job ends after the timestamp")
    env.app(CHILD_SCRIPT + "await reuse('child');")
    assert_parent_gets_own_result_or_is_reported(env, file)


@in_both_modes
def test_deferred_job_keeps_its_delay_and_priority(env):
    env.app(
        "const worker = new library.Worker('q', null, {connection});"
        f"for (const [id, opts] of [['a', {{delay: {HOUR_MS}}}], ['b', {{priority: 7}}]]) {{"
        "  const deduplication = {id, keepLastIfActive: true};"
        "  await add('q', {deduplication}); await worker.getNextJob('t');"
        "  await add('q', {deduplication, ...opts}); }"
    )
    env.server.call("HINCRBY", "bull:q:1", "processedOn", -HOUR_MS)
    env.plant("q", 20)
    started_ms = clock.now_ms()
    with env.backed_up():
        env.server.call("FLUSHALL")
        await_loss(env)
    restore(env)
    (delayed,) = list_delayed(env)
    due_ms = float(env.server.call("ZSCORE", "bull:q:delayed", delayed)) / 0x1000
    assert started_ms <= due_ms - HOUR_MS <= clock.now_ms()
    prioritized = env.server.call("ZRANGE", "bull:q:prioritized", 0, -1)
    assert read_field(env, prioritized, "priority") == ["7"]


HOLDING_SETUP = (
    "const worker = new library.Worker('q', null, {connection});"
    "const opts = {deduplication: {id: 'd', keepLastIfActive: true}, removeOnComplete: true};"
    "const owner = await library.Job.fromId(worker, 'sync');"
)
HOLDING_STEPS = {
    "add": "await queue('q').add('owner', {}, {...opts, jobId: 'sync'});",
    "start": "await worker.getNextJob('token');",
    "hold": "await queue('q').add('held', {}, opts);",
    "complete": "await owner.moveToCompleted('', 'token', false);",
    "fail": "await owner.moveToFailed(new Error('no'), 'token', false);",
    "postpone": "await owner.moveToWait('token');",
    "retry": "await owner.retry();",
    "work": build_finish_script("q", 1),
}


@in_both_modes
@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("complete work, add", ["owner"]),
        ("fail work, retry", ["owner"]),
        ("fail retry work", ["owner"]),
        ("postpone", ["owner", "held"]),
    ],
)
@pytest.mark.each_value
def test_held_job_is_restored_only_until_it_is_released(env, steps, expected):
    env.plant("other", 20)
    env.app(HOLDING_SETUP + HOLDING_STEPS["add"] + HOLDING_STEPS["start"])
    with env.backed_up():
        for group in ("hold", *steps.split(",")):
            env.app(HOLDING_SETUP + "".join(HOLDING_STEPS[step] for step in group.split()))
            env.catch_up()
        env.server.call("FLUSHALL")
        await_loss(env)
    restore(env)
    names = []
    while waiting := env.server.call("LRANGE", "bull:q:wait", -1, -1):
        names += read_field(env, waiting, "name")
        env.app(HOLDING_STEPS["work"])
    assert names == expected


def test_restores_the_highest_bull_priority(env):
    env.app("for (const priority of [2147483647, 300000000]) await add('q', {priority});", "bull-4")
    scores = env.server.call("ZRANGE", "bull:q:priority", 0, -1, "WITHSCORES")
    export(env)
    env.server.call("FLUSHALL")
    restore_export(env)
    assert env.server.call("ZRANGE", "bull:q:priority", 0, -1, "WITHSCORES") == scores


@in_both_modes
def test_bull_queue_that_the_application_resumed_is_not_restored_as_paused(env):
    env.app("for (let n = 0; n < 20; n++) await add('q');", "bull-3.11")
    run("queues", "pause", env.url, "q")
    env.app("await queue('q').resume();", "bull-3.11")
    with env.backed_up():
        env.server.call("FLUSHALL")
        await_loss(env)
    restore(env)
    assert env.server.call("EXISTS", "bull:q:meta-paused") == 0
    assert env.server.call("LLEN", "bull:q:wait") == 20


@pytest.mark.parametrize("env", [JournalEnv], indirect=True)
def test_change_log_shows_which_bull_jobs_were_added_again_and_removed(env):
    def has_last_completion():
        changes = (change for block in env.journaled.blocks() for change in block.changes)
        return any(change.id == "order-1" and change.state == "completed" for change in changes)

    env.app(add_jobs([1, 5001, 5002, "order-1", "order-2"]), "bull-4")
    with env.backed_up():
        env.server.call("FLUSHALL")
        await_loss(env)
        # The first job gets the ID 1 from the counter, and is not the lost job with that ID.
        env.app(
            "for (const jobId of [undefined, 5001, 'order-1'])"
            "await add('q', {jobId, removeOnComplete: true});" + build_finish_script("q", 3),
            "bull-4",
        )
        wait_until(has_last_completion, "the change log has the new jobs")
    restore(env)
    assert sorted(env.server.call("LRANGE", "bull:q:wait", 0, -1)) == [b"1", b"5002", b"order-2"]
