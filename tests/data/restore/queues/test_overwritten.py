"""Losses that resemble normal processing, such as jobs overwritten after an evicted ID counter."""

import json
import random
from contextlib import ExitStack, closing
from functools import partial

import pytest

from sturdis.access.connect.server import at_address
from sturdis.data.archive.exports.changes import ExportBaseline
from sturdis.data.archive.exports.export_creation import create_export
from sturdis.data.archive.exports.journal.recorder import JournalRecorder, PollIntervals
from sturdis.data.archive.stores.store import list_backup_objects
from sturdis.data.archive.stream.loss import review
from sturdis.data.archive.stream.loss.review_state import LossReview
from tests.support.backup_sites import (
    HOUR_MS,
    ExportsEnv,
    JournalEnv,
    StreamEnv,
    build_add_script,
    build_finish_script,
)
from tests.support.evictions import OLD_JOBS, evict_counter, list_old_jobs
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, TriggeringProxy, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

BULL = pytest.mark.tier("older-bullmq")


@pytest.fixture
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


@pytest.mark.parametrize(
    ("backup_env", "package", "seed"),
    [
        (StreamEnv, "bullmq", 1),
        (JournalEnv, "bullmq", 2),
        pytest.param(StreamEnv, "bull", 3, marks=BULL),
    ],
    indirect=["backup_env"],
)
def test_restores_overwritten_jobs_but_not_removed_jobs(backup_env, package, seed):
    rng = random.Random(seed)  # noqa: S311  a seed
    added = rng.randint(3, 8)
    removed = rng.randint(1, added)
    backup_env.app(OLD_JOBS, package)
    with backup_env.backed_up():
        evict_counter(backup_env.server)
        backup_env.catch_up()
        assert backup_env.losses() == []
        remove = f"await (await queue('mails').getJob('{removed}')).remove();"
        backup_env.app(remove + build_add_script("mails", added, "{ delay: 36e5 }"), package)
        backup_env.catch_up()
        assert backup_env.losses() == [({"mails": added - 1}, False)]
        if isinstance(backup_env, StreamEnv):
            saved = backup_env.folder / "store/lost-jobs.json.zst"
            wait_until(saved.exists, "the backup process has found the loss")
        backup_env.restore_losses()
        backup_env.plant("mails", 3)
        backup_env.catch_up()
        assert backup_env.losses() == []
    assert list_old_jobs(backup_env) == [n for n in range(1, 13) if n != removed]


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
def test_keeps_loss_open_when_the_overwriting_job_completes(backup_env):
    backup_env.app(OLD_JOBS)
    evict_counter(backup_env.server)
    with backup_env.backed_up():
        backup_env.app(build_add_script("mails", 2))
    backup_env.app(build_finish_script("mails", 2))
    backup_env.export()
    assert backup_env.losses() == [({"mails": 2}, False)]
    backup_env.restore_losses()
    backup_env.plant("mails", 3)
    assert list_old_jobs(backup_env) == [*range(1, 13)]


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
def test_job_that_was_restored_and_ran_before_its_loss_was_recorded_is_not_repeated(backup_env):
    backup_env.app(OLD_JOBS.replace("36e5", "36e5, removeOnComplete: true"))
    with backup_env.backed_up():
        evict_counter(backup_env.server)
        backup_env.app(build_add_script("mails", 1) + build_finish_script("mails", 1))
        backup_env.restore_losses()
        promote = "await (await queue('mails').getJob('1')).promote();"
        backup_env.app(promote + build_finish_script("mails", 1))
        backup_env.server.call("SET", "bull:mails:id", 1)  # so that the loss stays open
        backup_env.plant("mails", 1)
    backup_env.restore_losses()
    assert list_old_jobs(backup_env) == [*range(2, 13)]


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
@pytest.mark.parametrize("has_journal", [False, True])
@pytest.mark.parametrize("has_lost_events", [False, True])
@pytest.mark.parametrize("completed", [0, 1])
@pytest.mark.each_value
def test_restores_a_job_that_is_overwritten_just_after_an_export_has_read_it(
    backup_env, has_journal, has_lost_events, completed
):
    backup_env.app(OLD_JOBS)
    pace = PollIntervals(read_seconds=0.01, look_seconds=3600)
    with TriggeringProxy(backup_env.server.port) as proxy, ExitStack() as stack:
        target = at_address(f"redis://{LOOPBACK}:{proxy.port}")
        recorder = JournalRecorder(target, backup_env.store, lambda _notice: None, pace)
        stack.enter_context(closing(recorder))
        journal = recorder if has_journal else None
        export = partial(create_export, target, backup_env.store, HOUR_MS, journal=journal)
        record = export()
        if has_lost_events:
            backup_env.server.call("EXPIRE", "bull:mails:events", 9999)
        evict_counter(backup_env.server)
        proxy.action = partial(backup_env.plant, "mails", 1)
        proxy.reply_trigger = b'{"n":1}'
        record = export(previous=record)
        assert record.queues[0].before.last_id < record.queues[0].progress.last_id
        backup_env.app(build_finish_script("mails", completed))
        export(previous=record)
    assert backup_env.losses() == [({"mails": 1}, False)]
    backup_env.restore_losses()
    assert list_old_jobs(backup_env) == [*range(1, 13)]


@pytest.mark.parametrize(
    ("backup_env", "may_scan"),
    [(StreamEnv, True), (ExportsEnv, True), (ExportsEnv, False)],
    indirect=["backup_env"],
)
def test_restored_job_avoids_the_id_of_a_job_that_is_held_behind_a_retry(backup_env, may_scan):
    file = str(backup_env.folder / "jobs.jsonl")
    options = "{ deduplication: { id: 'sync', keepLastIfActive: true } }"
    worker = "const worker = new library.Worker('mails', null, { connection });"
    backup_env.app(OLD_JOBS)
    assert sturdis("queues", "export", backup_env.url, "-o", file).returncode == 0
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        backup_env.app(
            f"{worker} {build_add_script('mails', 1, options)}"
            "const owner = await worker.getNextJob('token');"
            f"{build_add_script('mails', 1, options)} await owner.moveToWait('token');"
        )
        backup_env.server.call("XTRIM", "bull:mails:events", "MAXLEN", 1)  # as in a busy queue
    if may_scan:
        backup_env.restore_losses()
    else:
        backup_env.server.call("ACL", "SETUSER", "default", "-scan")
        result = sturdis("queues", "restore", backup_env.url, file, "--new-ids", "--yes")
        assert result.returncode == 0, result.stderr
    backup_env.app(build_finish_script("mails", 2))
    assert list_old_jobs(backup_env) == [*range(1, 13)]


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
def test_restores_overwritten_jobs_if_the_counter_was_evicted_during_a_gap(backup_env):
    backup_env.app(OLD_JOBS)
    with backup_env.backed_up():
        pass
    evict_counter(backup_env.server)
    backup_env.server.call("DEBUG", "CHANGE-REPL-ID")
    with backup_env.backed_up():
        backup_env.plant("mails", 2)
        backup_env.catch_up()
        assert backup_env.losses() == [({"mails": 2}, False)]
        backup_env.restore_losses()
        backup_env.plant("mails", 3)
    assert list_old_jobs(backup_env) == [*range(1, 13)]


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
@pytest.mark.parametrize("command", [None, ("SET", 4), ("DECRBY", 8)])
def test_restores_jobs_that_are_overwritten_after_the_counter_was_lowered(backup_env, command):
    backup_env.app(OLD_JOBS)
    if command is None:  # before the backup starts
        backup_env.server.call("SET", "bull:mails:id", 4)
    with backup_env.backed_up():
        if command:
            backup_env.server.call(command[0], "bull:mails:id", command[1])
        backup_env.plant("mails", 2)
        backup_env.catch_up()
        saved = backup_env.folder / "store/lost-jobs.json.zst"
        wait_until(saved.exists, "the backup process has found the low counter")
        assert backup_env.losses() == [({"mails": 2}, False)]
        backup_env.restore_losses()
        backup_env.plant("mails", 3)
    assert list_old_jobs(backup_env) == [*range(1, 13)]


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
def test_restores_a_job_that_a_held_job_overwrites_after_the_counter_was_raised(backup_env):
    options = "{ deduplication: { id: 'sync', keepLastIfActive: true } }"
    backup_env.app(OLD_JOBS + build_add_script("mails", 1, options))
    with backup_env.backed_up():
        evict_counter(backup_env.server)
        backup_env.app(
            "await new library.Worker('mails', null, { connection }).getNextJob('token');"
            + build_add_script("mails", 1, options)
        )
        backup_env.server.call("SET", "bull:mails:id", 20)
        backup_env.app(
            "await (await queue('mails').getJob('13')).moveToCompleted(1, 'token', false)"
        )
        backup_env.catch_up()
        assert backup_env.losses() == [({"mails": 1}, False)]
        backup_env.restore_losses()
    assert list_old_jobs(backup_env) == [*range(1, 13)]


START_JOB = (
    "const worker = isBull ? queue('mails') : new library.Worker('mails', null, { connection });"
    "await worker.getNextJob('token');"
)
COMPLETE_JOB = (
    "await (await queue('mails').getJob('%s')).moveToCompleted(1, isBull || 'token', isBull);"
)


@pytest.mark.parametrize(
    ("backup_env", "package", "remover", "is_interrupted", "runs_without_data"),
    [
        (StreamEnv, "bullmq", "worker", False, True),
        (JournalEnv, "bullmq", "worker", True, True),
        (JournalEnv, "bullmq", "worker with a fast clock", False, True),
        (JournalEnv, "bullmq", "worker with a fast clock", True, True),
        (JournalEnv, "bullmq", "retention", False, True),
        pytest.param(StreamEnv, "bull", "retention", True, False, marks=BULL),
    ],
    indirect=["backup_env"],
)
@pytest.mark.each_value
def test_restores_a_new_job_that_is_removed_in_place_of_an_older_job(
    backup_env, package, remover, is_interrupted, runs_without_data
):
    is_worker = remover.startswith("worker")
    options = "{ removeOnComplete: %s }" % ("true" if is_worker else "1")
    add_job = f"await queue('mails').add('%s', {{}}, {options});"
    active_id = 1 if is_worker else 2
    earlier_job = add_job % "old" + build_finish_script("mails", 1) if active_id == 2 else ""
    backup_env.app(earlier_job + add_job % "old" + START_JOB, package)
    backup_env.server.call("PERSIST", f"bull:mails:{active_id}:lock")
    if remover == "worker with a fast clock":
        backup_env.server.call("HINCRBY", "bull:mails:1", "processedOn", HOUR_MS)
    with ExitStack() as stack:
        stack.enter_context(backup_env.backed_up())
        evict_counter(backup_env.server)
        backup_env.app(add_job % "new", package)
        backup_env.catch_up()
        if is_interrupted:
            stack.close()
            stack.enter_context(backup_env.backed_up())
        backup_env.app(COMPLETE_JOB % active_id, package)
        assert not backup_env.server.call("EXISTS", "bull:mails:1")
        if runs_without_data:
            backup_env.app(build_finish_script("mails", 1), package)
        backup_env.catch_up()
        lost_jobs = sum(jobs["mails"] for jobs, is_minor in backup_env.losses() if not is_minor)
        assert lost_jobs == (2 if is_worker else 1)
        backup_env.restore_losses()
        backup_env.catch_up()
        assert backup_env.losses() == []
    backup_env.restart(backup_env.save())
    call = backup_env.server.call
    waiting = call("LRANGE", "bull:mails:wait", 0, -1)
    assert [call("HGET", b"bull:mails:" + job, "name") for job in waiting] == [b"new"]


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
@pytest.mark.parametrize("is_deleted", [True, False])
def test_counts_a_new_job_that_an_older_job_deletes_before_it_is_read(backup_env, is_deleted):
    options = json.dumps({"removeOnComplete": is_deleted})
    backup_env.app(build_add_script("mails", 1, options) + START_JOB)
    backup_env.server.call("PERSIST", "bull:mails:1:lock")
    with backup_env.backed_up():
        evict_counter(backup_env.server)
        backup_env.app(build_add_script("mails", 1, options) + COMPLETE_JOB % 1)
    args = ("--into", backup_env.url, "--loss", "all", "--dry-run")
    plan = sturdis("restore", backup_env.address, *args).stdout
    assert ("Cannot restore 1 job whose data" in plan) == is_deleted, plan


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_new_job_that_runs_after_the_older_job_has_failed_is_not_repeated(backup_env):
    add_job = "await queue('mails').add('%s', {}, { removeOnComplete: true });"
    fail_job = "await (await queue('mails').getJob('1')).moveToFailed(Error(), 'token', false);"
    backup_env.app(add_job % "old" + START_JOB)
    backup_env.server.call("PERSIST", "bull:mails:1:lock")
    with backup_env.backed_up():
        evict_counter(backup_env.server)
        backup_env.app(add_job % "new")
    backup_env.app(fail_job + build_finish_script("mails", 1))
    with backup_env.backed_up():
        pass
    backup_env.restore_losses()
    assert backup_env.server.call("LLEN", "bull:mails:wait") == 0


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_active_job_is_lost_if_its_queue_is_deleted_together_with_a_backlog(backup_env):
    backlog = build_add_script("reports", 2, "{ delay: 36e5 }")
    backup_env.app(backlog + build_add_script("mails", 1))
    with backup_env.backed_up():
        backup_env.app(START_JOB)
        backup_env.catch_up()
        backup_env.server.call("DEL", *backup_env.server.call("KEYS", "bull:*"))
        wait_until(lambda: backup_env.journaled.newest().losses, "the loss is recorded")
        assert backup_env.losses() == [({"mails": 1, "reports": 2}, False)]


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
@pytest.mark.parametrize("has_data", [True, False])
def test_job_whose_id_is_listed_twice_is_lost_only_if_no_run_had_its_data(backup_env, has_data):
    backup_env.plant("mails", 1)
    backup_env.server.call("DEL", "bull:mails:id")
    backup_env.app(build_add_script("mails", 1))
    with backup_env.backed_up():
        if not has_data:
            backup_env.server.call("EXPIRE", "bull:mails:1", 9999)
        evict_counter(backup_env.server)
        backup_env.app(build_finish_script("mails", 2))
    assert backup_env.losses() == ([] if has_data else [({"mails": 1}, False)])


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
@pytest.mark.parametrize("is_during_comparison", [False, True])
def test_keeps_a_job_that_may_have_run_without_data_before_its_id_was_reused(
    backup_env, is_during_comparison
):
    reuse_id = partial(backup_env.plant, "mails", 1)
    backup_env.app(build_add_script("mails", 1, "{}"))
    with TriggeringProxy(backup_env.server.port) as proxy:
        target = at_address(f"redis://{LOOPBACK}:{proxy.port}")
        record = create_export(target, backup_env.store, HOUR_MS)
        backup_env.server.call("EXPIRE", "bull:mails:1", 9999)
        evict_counter(backup_env.server)
        backup_env.server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        backup_env.app(build_finish_script("mails", 1))
        if is_during_comparison:
            proxy.action = reuse_id
            proxy.trigger = b"timestamp\r\n$11\r\nprocessedOn"  # the search for stubs
        else:
            reuse_id()
        create_export(target, backup_env.store, HOUR_MS, previous=record)
    assert backup_env.server.call("LRANGE", "bull:mails:wait", 0, -1) == (b"1",)
    assert backup_env.losses() == [({"mails": 1}, True)]


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
def test_job_that_runs_without_data_just_after_it_was_added_is_lost(backup_env):
    backup_env.app(OLD_JOBS)
    target = at_address(backup_env.url)
    pace = PollIntervals(read_seconds=0.01, look_seconds=3600)
    with closing(JournalRecorder(target, backup_env.store, lambda _notice: None, pace)) as journal:
        export = partial(create_export, target, backup_env.store, HOUR_MS, journal=journal)
        record = export()
        backup_env.plant("mails", 1)
        journal.sync()
        backup_env.server.call("EXPIRE", "bull:mails:13", 9999)
        evict_counter(backup_env.server)
        backup_env.server.call("SET", "bull:mails:id", 13)
        backup_env.server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
        backup_env.app(build_finish_script("mails", 1))
        export(previous=record)
    assert backup_env.losses() == [({"mails": 1}, False)]


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
def test_job_that_runs_without_data_during_the_comparison_is_lost(backup_env):
    backup_env.app(build_add_script("mails", 1, "{}"))
    with TriggeringProxy(backup_env.server.port) as proxy:
        target = at_address(f"redis://{LOOPBACK}:{proxy.port}")
        record = create_export(target, backup_env.store, HOUR_MS)
        for suffix in ("1", "meta"):  # without `meta` and `id`, the export does not find the queue
            backup_env.server.call("EXPIRE", f"bull:mails:{suffix}", 9999)
        evict_counter(backup_env.server)
        start_job = [  # a stand-in for a worker, which could take longer than the reply timeout
            ("RPOPLPUSH", "bull:mails:wait", "bull:mails:active"),
            ("HSET", "bull:mails:1", "processedOn", 1),
            ("XADD", "bull:mails:events", "*", "event", "active", "jobId", 1, "prev", "waiting"),
        ]
        proxy.action = partial(backup_env.server.call_all, start_job)
        proxy.trigger = b"timestamp\r\n$10\r\nfinishedOn"  # the search for surviving jobs
        create_export(target, backup_env.store, HOUR_MS, previous=record)
    assert backup_env.server.call("LRANGE", "bull:mails:active", 0, -1) == (b"1",)
    assert backup_env.losses() == [({"mails": 1}, False)]


@pytest.mark.parametrize(
    ("backup_env", "state", "package"),
    [
        (ExportsEnv, "wait", "bullmq"),
        (StreamEnv, "completed", "bullmq"),
        pytest.param(StreamEnv, "completed", "bull", marks=BULL),
    ],
    indirect=["backup_env"],
)
def test_clean_loses_a_new_job_only_if_it_was_meant_for_the_older_job(backup_env, state, package):
    backup_env.app(build_add_script("mails", 1, "{}") + build_finish_script("mails", 1), package)
    backup_env.server.call("SET", "bull:mails:id", 0)
    backup_env.server.call("DEL", "bull:mails:1:lock")  # Bull's manual completion leaves it
    if state == "wait":
        backup_env.plant("mails", 1)
    with backup_env.backed_up():
        if state == "completed":
            wait_until((backup_env.folder / "store/lost-jobs.json.zst").exists, "it is tracked")
            backup_env.app(build_add_script("mails", 1), package)
        limit = "" if package == "bull" else "0, "
        backup_env.app(f"await queue('mails').clean(0, {limit}'{state}');", package)
    assert backup_env.losses() == ([] if state == "wait" else [({"mails": 1}, False)])
    if state == "completed":
        backup_env.restore_losses()
        assert backup_env.server.call("LRANGE", "bull:mails:wait", 0, -1) == (b"1",)
        assert not backup_env.server.call("HEXISTS", "bull:mails:1", "finishedOn")
        assert backup_env.server.call("HEXISTS", "bull:mails:1", "data")


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
def test_resumed_review_does_not_apply_an_earlier_removal_to_a_new_job(backup_env):
    server, store, progress = backup_env.server, backup_env.store, LossReview()
    backup_env.plant("mails", 3)
    server.call("HSET", "bull:mails:3", "returnvalue", 1)
    server.call("RPOPLPUSH", "bull:mails:wait", "bull:mails:active")
    with backup_env.backed_up():
        server.call("DEL", "bull:mails:id")
        backup_env.catch_up()
        review.update(store, progress, dict(list_backup_objects(store)))
        finish = [("LREM", "bull:mails:active", -1, 1), ("DEL", "bull:mails:1")]
        adds = [("HSET", f"bull:mails:{job}", "opts", "{}", "timestamp", 1) for job in (1, 2)]
        server.call_all([("MULTI",), *finish, ("EXEC",), *adds])

    def interrupt():
        if progress.above_counter[0].unstarted:
            raise InterruptedError

    sizes = dict(list_backup_objects(store))
    with pytest.raises(InterruptedError):
        review.update(store, progress, sizes, checkpoint=interrupt)
    review.update(store, progress, sizes)
    assert [job for loss in progress.losses for job in loss.queues[0].by_id] == [b"2"]
    assert progress.stranded == []


@BULL
@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_reused_id_does_not_hide_the_deletion_of_a_bull_queue(backup_env):
    reset = "await queue('mails').client.del('bull:mails:id');"
    old_jobs = build_add_script("mails", 4, "{}") + build_finish_script("mails", 1)
    backup_env.app(old_jobs + reset + build_add_script("mails", 1), "bull")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        assert backup_env.losses() == [({"mails": 4}, False)]


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize("is_tracked", [False, True])
def test_job_that_runs_without_its_evicted_data_is_restored_if_it_failed_or_was_tracked(
    backup_env, has_failed, is_tracked
):
    if not is_tracked:
        backup_env.server.call("ACL", "SETUSER", "default", "-client|tracking")
    backup_env.app(build_add_script("mails", 2, "{}"))
    target = at_address(backup_env.url)
    pace = PollIntervals(read_seconds=0.01, look_seconds=3600)
    end = "moveToFailed(new Error('no data')," if has_failed else "moveToCompleted(1,"
    with closing(JournalRecorder(target, backup_env.store, lambda _notice: None, pace)) as journal:
        export = partial(create_export, target, backup_env.store, HOUR_MS, journal=journal)
        record = export()
        backup_env.server.call("EXPIRE", "bull:mails:1", 9999)
        evict_counter(backup_env.server)
        assert not backup_env.server.call("EXISTS", "bull:mails:1")
        if is_tracked:
            journal.sync()
        backup_env.server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        job = "await new library.Worker('mails', null, { connection }).getNextJob('token')"
        backup_env.app(f"await ({job}).{end} 'token', false)")
        backup_env.server.call("DEL", "bull:mails:1")
        journal.sync()
        backup_env.server.call("DEL", "bull:mails:events")
        export(previous=record)
    sturdis("restore", backup_env.address, "--into", backup_env.url, "--loss", "all", "--yes")
    assert backup_env.server.call("EXISTS", "bull:mails:1") == (has_failed or is_tracked)


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
def test_export_keeps_a_queue_whose_settings_and_newest_job_were_evicted(backup_env):
    backup_env.app(OLD_JOBS)
    export = partial(create_export, at_address(backup_env.url), backup_env.store, HOUR_MS)
    with closing(ExportBaseline(HOUR_MS)) as baseline:
        record = export(baseline=baseline)
        evict_counter(backup_env.server)
        backup_env.server.call("DEL", "bull:mails:meta", "bull:mails:12")
        record = export(baseline=baseline, previous=record)
    assert [(loss.kind, loss.jobs) for loss in record.losses] == [("eviction", 1)]


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
def test_held_job_of_a_restored_orphan_does_not_overwrite_a_new_job(backup_env):
    options = "{ deduplication: { id: 'sync', keepLastIfActive: true } }"
    add = build_add_script("mails", 1, options)
    backup_env.app(f"{add} {START_JOB} {add}")
    with backup_env.backed_up():
        evict_counter(backup_env.server)
        backup_env.server.call("DEL", "bull:mails:active", "bull:mails:1:lock")
        backup_env.server.call("SET", "bull:mails:id", 1)
        backup_env.app("await queue('mails').add('new', {}, { delay: 36e5 })")
    args = ("--into", backup_env.url, "--loss", "all", "--rerun-active", "--yes")
    assert sturdis("restore", backup_env.address, *args).returncode == 0
    backup_env.app(build_finish_script("mails", 1))
    assert backup_env.server.call("HGET", "bull:mails:2", "name") == b"new"
    assert backup_env.server.call("LLEN", "bull:mails:wait") == 1


@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
def test_job_that_is_restored_as_failed_does_not_run_in_place_of_a_deleted_job(backup_env):
    backup_env.app(build_add_script("mails", 1, "{}") + START_JOB)
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        backup_env.app("await queue('mails').add('new', {}, { delay: 36e5 })")
        backup_env.server.call("DEL", "bull:mails:1")
    backup_env.restore_losses()
    assert backup_env.server.call("ZRANGE", "bull:mails:failed", 0, -1) == (b"1",)
    assert backup_env.server.call("ZCARD", "bull:mails:delayed") == 0
