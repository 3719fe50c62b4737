"""`queues retry --history` adds each finished job again once, as the library would."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from sturdis.data.history.replay import BATCH_SIZE
from sturdis.errors import CHECK_FAILED, USAGE
from tests.data.history.sites import MARKS, application, list_events, query, replay, run_history
from tests.support.backup_sites import StreamEnv
from tests.support.preloaded import Process
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = MARKS

GONE = {"removeOnComplete": True, "removeOnFail": True}
BY_RESULT = ("--result", "[{}]")


def list_skip_codes(report):
    return sorted(job["code"] for job in report["skipped"])


def describe_queue(server, name):
    """Return a queue's jobs, lists and events, without what depends on the time."""
    contents = {}
    for key in server.call("KEYS", f"bull:{name}:*"):
        suffix, kind = key.split(b":", 2)[2], server.call("TYPE", key)
        if kind == b"hash" and not suffix.startswith(b"sturdis"):
            words = server.call("HGETALL", key)
            value = dict(zip(words[::2], words[1::2], strict=True)) | {b"timestamp": None}
            value[b"opts"] = json.loads(value.get(b"opts", "{}")) | {"timestamp": None}
        elif kind == b"stream":
            value = [words for _id, words in server.call("XRANGE", key, "-", "+")]
        else:
            reads = {b"list": ("LRANGE", key, 0, -1), b"zset": ("ZRANGE", key, 0, -1, "WITHSCORES")}
            value = server.call(*reads.get(kind, ("GET", key))) if kind != b"hash" else None
        if value is not None:
            contents[suffix] = value, server.call("PTTL", key) > 0
    return contents


@pytest.mark.parametrize("is_paused", [False, True], ids=["running", "paused"])
@pytest.mark.parametrize(
    "package", ["bullmq", "bullmq-5", "bullmq-4", "bullmq-3", "bull-4", "bull"]
)
@pytest.mark.each_value
def test_copies_equal_the_jobs_that_the_library_adds(env, package, is_paused):
    variants = [{}, {"lifo": True}, {"priority": 3}, {"priority": 1}, {"jobId": "order-7"}]
    if package in ("bullmq", "bullmq-5"):
        variants += [{"deduplication": {"id": "a"}}, {"deduplication": {"id": "b", "ttl": 600_000}}]
    options = [{**GONE, "attempts": 2, **variant} for variant in variants]
    with application(env, package) as app:
        with env.backed_up():
            for number, option in enumerate(options):
                app.add(f"order-{number}", option, result=[{}])
                app.work()
        env.server.call("FLUSHALL")
    with application(env, package) as app:
        for name in ("mails", "twin"):
            app.run(f"await queue('{name}').add('first', {{}})")
            app.run(f"await queue('{name}').pause()" * is_paused)
        for number, option in enumerate(options):
            arguments = json.dumps(["job", {"order": f"order-{number}", "result": [{}]}, option])
            app.run(f"await queue('twin').add(...{arguments})")
        version = {"bullmq-4": ("--bullmq-version", "4"), "bullmq-3": ("--bullmq-version", "3")}
        assert replay(env, *BY_RESULT, *version.get(package, ()))["changed_jobs"] == len(options)

    env.restart(env.save())
    assert describe_queue(env.server, "mails") == describe_queue(env.server, "twin")


@pytest.mark.parametrize("mode", ["stream", "exports"])
def test_second_run_adds_nothing_even_after_a_flush(env):
    with application(env) as app:
        with env.backed_up():
            app.add("removed", {**GONE, "delay": 50}, result=[{}])
            app.add("kept", result=[{}])
            app.add("sent", GONE, result="sent")
            wait_until(lambda: len(query(env, "find")["jobs"]) == 3, "the backup has the jobs")
            app.work()
        with env.backed_up():
            assert replay(env, *BY_RESULT, "--dry-run")["changed_jobs"] == 0
            assert replay(env, *BY_RESULT)["changed_jobs"] == 2
            assert replay(env, *BY_RESULT)["changed_jobs"] == 0
            app.work()
        env.server.call("FLUSHALL")
        report = replay(env, *BY_RESULT)

        assert (report["changed_jobs"], list_skip_codes(report).count("replayed")) == (0, 2)
        assert {order: entry["runs"] for order, entry in app.record.items()} == {
            "removed": 2, "kept": 2, "sent": 1,
        }  # fmt: skip
        assert list_events(query(env, "show", "mails", "1")["jobs"][0])[-1] == "replayed"


def test_again_repeats_the_original_but_not_its_copy(env):
    with application(env) as app, env.backed_up():
        app.add("order-1", {**GONE, "jobId": "order-1"}, result=[{}])
        for options in ((), ("--again",)):
            app.work()
            env.catch_up()
            assert replay(env, *BY_RESULT, *options)["changed_jobs"] == 1
        app.work()
        assert app.record["order-1"]["runs"] == 3


def test_concurrent_runs_add_each_job_once(env):
    with application(env) as app, env.backed_up():
        app.run(
            "for (let n = 0; n < 250; n++) "
            "await put({ order: n, fails: 1 }, { removeOnFail: true })"
        )
        app.work()
    with ThreadPoolExecutor() as pool:
        reports = [*pool.map(lambda _: replay(env, "--reason", "no route"), range(3))]

    assert sum(report["changed_jobs"] for report in reports) == env.unfinished("mails") == 250


def test_marks_in_redis_cover_a_run_that_stored_no_record(env):
    with application(env) as app, env.backed_up():
        app.add("removed", GONE, result=[{}])
        app.add("kept", result=[{}])
        app.work()
        env.catch_up()
        replay(env, *BY_RESULT)
        app.work()
    for record in (env.folder / "store/restores").glob("replay-*"):
        record.unlink()

    for _run in range(2):
        assert list_skip_codes(replay(env, *BY_RESULT)) == ["copy", "replayed", "replayed"]
        env.server.call("FLUSHALL")


@pytest.mark.parametrize("mode", ["stream", "exports"])
def test_skips_a_failed_job_that_left_redis_unobserved(env):
    with application(env) as app:
        with env.backed_up():
            app.add("kept", {"removeOnComplete": True}, fails=1)
            app.add("removed", GONE, fails=1)
            wait_until(lambda: len(query(env, "find")["jobs"]) == 2, "the backup has the jobs")
            app.work()
        app.run("await (await queue('mails').getJob('1')).retry()")
        app.work()

    report = replay(env, "--reason", "no route")
    assert (list_skip_codes(report), report["changed_jobs"]) == (["unobserved"], 1)


def test_leaves_a_lost_copy_and_a_lost_failed_job_to_restore(env):
    with application(env) as app, env.backed_up():
        app.add("copied", GONE, fails=1)
        app.add("kept", fails=1)
        app.work()
        env.catch_up()
        replay(env, "1")
        env.server.call("FLUSHALL")
        wait_until(
            lambda: "lost" in list_events(query(env, "show", "mails", "3")["jobs"][0]), "a loss"
        )

    assert list_skip_codes(replay(env, "--reason", "no route")) == ["copy lost", "lost"]
    assert list_skip_codes(replay(env, "1", "--again", code=CHECK_FAILED)) == ["copy lost"]


def test_skips_and_lists_the_jobs_that_cannot_run_alone(env):
    with application(env) as app, env.backed_up():
        app.run(
            "const node = (order, children) => ({ name: 'job', queueName: 'mails', "
            "data: { order }, opts: { removeOnComplete: true }, children });"
            "await flows.add(node('p', [node('c')]));"
            "await queue('mails').upsertJobScheduler('tick', { every: 50, limit: 1 }, "
            "{ name: 'job', opts: { removeOnComplete: true } })"
        )
        for order in ("old", "new"):
            app.add(order, {**GONE, "jobId": "shared"}, "job" if order == "old" else "other")
            app.work()
        app.add("deduplicated", {**GONE, "deduplication": {"id": "once", "ttl": 600_000}})
        app.work()
        app.add("waiting")

    report = replay(env, "--name", "job", "--state", "completed")
    assert list_skip_codes(report) == ["deduplication", "flow", "flow", "id", "scheduled"]
    assert list_skip_codes(replay(env, "shared", code=CHECK_FAILED)) == ["ambiguous"] * 2
    report = replay(env, "--name", "job", "--state", "completed", "--new-ids")
    assert (report["changed_jobs"], env.unfinished("mails")) == (2, 3)


def test_requires_a_filter_and_a_confirmation(env):
    with application(env) as app, env.backed_up():
        app.add("order-1", GONE, fails=1)
        app.work()

    assert "specify which jobs" in run_history(env, "retry", "mails", "--yes", code=USAGE).stderr
    result = sturdis(
        "queues", "retry", env.url, "mails", "1", "--history", "--archive", env.address
    )
    assert "1 job in bull:mails will run again" in result.stderr
    assert (result.returncode != 0, env.unfinished("mails")) == (True, 0)


def test_refuses_the_default_backup_for_another_server(env, tmp_path):
    with application(env) as app, env.backed_up(), ExitStack() as stack:
        app.add("order-1", GONE, fails=1)
        app.work()
        (tmp_path / "other").mkdir()
        other = StreamEnv(tmp_path / "other", stack)
        other.plant("mails", 1)
        environ = {**os.environ, "STURDIS_BACKUP": env.address}
        env.catch_up()
        result = sturdis(
            "queues", "retry", other.url, "mails", "1", "--history", "--yes", env=environ
        )
        assert "is the backup of another server" in result.stderr
        environ["REDIS_URL"] = env.url
        assert (
            sturdis("queues", "retry", "mails", "1", "--history", "--yes", env=environ).returncode
            == 0
        )
        assert (other.unfinished("mails"), env.unfinished("mails")) == (1, 1)


@pytest.mark.parametrize("options", [GONE, {}], ids=["copies", "in place"])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT], ids=["killed", "Ctrl-C"])
def test_interrupted_run_repeats_no_job_even_after_a_flush(env, options, number):
    count = BATCH_SIZE + 20
    with application(env) as app:
        with env.backed_up():
            add = f"await put({{ order: n, result: [{{}}] }}, {json.dumps(options)})"
            app.run(f"for (let n = 0; n < {count}; n++) {add}")
            app.work()
        replay(env, "1")  # loads the script
        env.server.call("CLIENT", "PAUSE", 60_000, "WRITE")
        words = ("queues", "retry", env.url, "mails", "--history", "--archive", env.address)
        with (env.folder / "retry.log").open("w") as log:
            process = Process((*words, *BY_RESULT, "--yes"), stdout=log)
        wait_until(lambda: b"flags=b" in env.server.call("CLIENT", "LIST"), "a batch is sent")
        process.send_signal(signal.SIGSTOP)
        env.server.call("CLIENT", "UNPAUSE")
        wait_until(lambda: env.unfinished("mails") > 1, "the batch has run")
        process.send_signal(number)
        process.send_signal(signal.SIGCONT)
        assert process.wait()
        app.work()
        env.server.call("FLUSHALL")
        app.add("new", GONE)
        report = replay(env, *BY_RESULT)
        app.work()

        assert {entry["runs"] for order, entry in app.record.items() if order != "new"} == {2}
    code = "interrupted" if number == signal.SIGKILL else "replayed"
    assert report["changed_jobs"] == count - BATCH_SIZE - 1
    assert list_skip_codes(report) == [*[code] * BATCH_SIZE, "replayed"]
