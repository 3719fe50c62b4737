"""In export mode, a second loss after a restore or a repair neither hides jobs nor repeats them."""

import json
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.records import receipts
from sturdis.data.archive.records.losses import RestoreMarkers, short_id
from sturdis.errors import OK, UNDETERMINED
from tests.support.backup_sites import ExportsEnv, JournalEnv, build_add_script, build_finish_script
from tests.support.damaged_flows import requeue_orphans, undo_repair
from tests.support.evictions import OLD_JOBS, evict_keys, list_old_jobs
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

BULL = pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))
DRAIN = "await (isBull ? queue('mails').empty() : queue('mails').drain(true));"
OBLITERATE = "await queue('mails').obliterate({ force: true });"


@pytest.fixture
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", ExportsEnv)(tmp_path, stack)


def restore_partly(backup_env, skipped):
    """A stand-in for an interrupted restore: take some jobs and their markers out again."""
    backup_env.restore_losses()
    call = backup_env.server.call
    for job in skipped:
        mark = f"{job}@".encode()
        marks = call("HKEYS", "bull:mails:sturdis:removed")
        call("HDEL", "bull:mails:sturdis:removed", *(m for m in marks if m.startswith(mark)))
        call("DEL", f"bull:mails:{job}")
        call("LREM", "bull:mails:wait", 0, job)
    for field in (m for m in call("HKEYS", "bull:mails:sturdis:removed") if m.startswith(b"batch")):
        event, counter, *values = json.loads(call("HGET", "bull:mails:sturdis:removed", field))
        jobs = (values[start : start + 3] for start in range(0, len(values), 3))
        kept = [value for job in jobs if int(job[0]) not in skipped for value in job]
        call("HSET", "bull:mails:sturdis:removed", field, json.dumps([event, counter, *kept]))

    (receipt,) = receipts.iter_since(backup_env.store, 0)
    fields = call("HGETALL", "bull:mails:sturdis:removed")
    marks = RestoreMarkers().read(zip(fields[::2], fields[1::2], strict=True))
    written = frozenset(receipts.digest_job(*job) for job in marks)
    queues = (replace(receipt.queues[0], jobs=written),)
    receipts.save(backup_env.store, replace(receipt, queues=queues))


def list_waiting_jobs(backup_env):
    backup_env.restart(backup_env.save())
    return sorted(map(int, backup_env.server.call("LRANGE", "bull:mails:wait", 0, -1)))


@pytest.mark.parametrize("package", ["bullmq", BULL])
@pytest.mark.parametrize("is_recorded", [False, True])
def test_flush_after_a_partial_restore_repeats_no_job(backup_env, package, is_recorded):
    backup_env.app(build_add_script("mails", 6), package)
    backup_env.export()
    backup_env.server.call("FLUSHALL")
    if is_recorded:
        backup_env.export()
    restore_partly(backup_env, skipped=(2, 6))
    backup_env.app(build_finish_script("mails", 2), package)
    record = backup_env.export()
    if is_recorded:
        assert backup_env.losses() == [({"mails": 2}, False)]
        backup_env.export(record)
    backup_env.server.call("FLUSHALL")
    backup_env.export(backup_env.export())
    assert [is_uncertain for _jobs, is_uncertain in backup_env.losses()] == [False, False]

    backup_env.restore_losses()
    backup_env.export()
    assert backup_env.losses() == []
    assert list_waiting_jobs(backup_env) == [2, 4, 5, 6]


@pytest.mark.parametrize("package", ["bullmq", BULL])
def test_flush_after_a_partial_repair_repeats_no_job(backup_env, package):
    backup_env.app(OLD_JOBS + build_add_script("mails", 3), package)
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait", "bull:mails:1")
    backup_env.export()
    requeue_orphans(backup_env)
    backup_env.app(build_finish_script("mails", 3), package)
    with backup_env.backed_up():
        assert backup_env.losses() == [({"mails": 1}, False)]
        backup_env.server.call("FLUSHALL")
    backup_env.restore_losses()
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    assert backup_env.unfinished("mails") == 12


@pytest.mark.parametrize("deletion", [DRAIN, OBLITERATE], ids=["drain", "obliterate"])
@pytest.mark.parametrize("skipped", [(), (2,)])
def test_restored_jobs_that_are_deleted_before_the_next_export_stay_restorable(
    backup_env, deletion, skipped
):
    backup_env.app(build_add_script("mails", 4))
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    restore_partly(backup_env, skipped)
    backup_env.app(deletion)
    backup_env.export(backup_env.export())
    assert sum(jobs["mails"] for jobs, _is_uncertain in backup_env.losses()) == 4
    backup_env.server.call("FLUSHALL")
    exit_code = UNDETERMINED if deletion == OBLITERATE else OK
    backup_env.restore("--loss", "all", "--no-pause", exit_code=exit_code)
    if deletion == OBLITERATE:  # it deletes the events, so the restored jobs may have run
        assert list_waiting_jobs(backup_env) == [*skipped]
        backup_env.restore("--loss", "all", "--again", "--no-pause")
    assert list_waiting_jobs(backup_env) == [1, 2, 3, 4]


@pytest.mark.parametrize("has_other_loss", [False, True])
def test_undoing_a_repair_is_a_new_loss(backup_env, has_other_loss):
    backup_env.app(OLD_JOBS + build_add_script("mails", 2))
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait", *["bull:mails:1"] * has_other_loss)
    requeue_orphans(backup_env)
    with backup_env.backed_up():
        assert bool(backup_env.losses()) == has_other_loss
        assert undo_repair(backup_env).returncode == 0
    status = backup_env.status()
    assert status["closed_losses"] == []
    kinds = [loss["kind"] for loss in status["open_losses"]]
    assert kinds == [*["eviction"] * has_other_loss, "del"]

    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    backup_env.restore_losses()
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    assert backup_env.unfinished("mails") == 14


@pytest.mark.tier("older-bullmq")
def test_restored_bull_jobs_with_custom_ids_that_are_evicted_again_are_a_new_loss(backup_env):
    backup_env.app(OLD_JOBS.replace("{ delay", "{ jobId: 'old' + n, delay"), "bull")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    backup_env.restore_losses()
    backup_env.server.call("PERSIST", "bull:mails:sturdis:removed")
    evict_keys(backup_env.server, *(f"bull:mails:old{n}" for n in range(1, 13)))
    backup_env.export(backup_env.export())
    assert backup_env.losses() == [({"mails": 12}, False)]
    backup_env.restore_losses()
    assert list_old_jobs(backup_env) == [*range(1, 13)]


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_restored_bull_jobs_that_are_emptied_are_lost_unless_they_ran(backup_env):
    backup_env.app(build_add_script("mails", 15), "bull")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        wait_until(lambda: backup_env.journaled.newest().losses, "an export has the flush")
        backup_env.restore_losses()
        backup_env.app(build_finish_script("mails", 3) + DRAIN, "bull")
        wait_until(lambda: backup_env.journaled.newest().losses[1:], "an export has the drain")
    assert backup_env.losses() == [({"mails": 12}, False)]
    backup_env.restore_losses()
    assert list_waiting_jobs(backup_env) == [*range(4, 16)]


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("is_emptied", [False, True])
def test_restored_bull_queue_that_no_export_has_is_compared_job_by_job(backup_env, is_emptied):
    backup_env.app(build_add_script("mails", 5, "{ delay: 36e5 }"), "bull")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    backup_env.restore_losses()
    cancel = "await (await queue('mails').getJob('5')).remove();"
    backup_env.app(DRAIN if is_emptied else cancel, "bull")
    backup_env.export()
    assert backup_env.losses() == ([({"mails": 5}, False)] if is_emptied else [])


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("has_other_jobs", [False, True])
def test_restored_bull_jobs_that_run_unobserved_are_not_lost_again(backup_env, has_other_jobs):
    backup_env.app(build_add_script("mails", 15), "bull")
    backup_env.export()
    backup_env.server.call("FLUSHALL")
    backup_env.app(OLD_JOBS if has_other_jobs else "", "bull")
    backup_env.export()
    backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", 15), "bull")
    backup_env.export(backup_env.export())
    assert backup_env.losses() == []


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("has_other_jobs", [False, True])
@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("completed", [0, 3])
@pytest.mark.each_value
def test_bull_jobs_that_are_emptied_unobserved_are_a_possible_loss(
    backup_env, has_other_jobs, is_restored, completed
):
    backup_env.app(build_add_script("mails", 15), "bull")
    backup_env.export()
    if is_restored:
        backup_env.server.call("FLUSHALL")
    if has_other_jobs:
        backup_env.app(build_add_script("reports", 1), "bull")
    backup_env.export()
    backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", completed) + DRAIN, "bull")
    backup_env.export(backup_env.export())
    assert backup_env.losses() == [({"mails": 15}, True)]

    (loss,) = backup_env.held()
    report = backup_env.restore("--loss", short_id(format_time_ms(loss.export_ms)))
    assert len(report["may_have_run"]) == 15
    assert backup_env.server.call("LLEN", "bull:mails:paused") == 15


@pytest.mark.tier("older-bullmq")
def test_reset_of_the_statistics_does_not_make_bull_jobs_that_ran_a_loss(backup_env):
    backup_env.server.call_all([("PING",)] * 5000)  # a server that has been in use
    backup_env.app(build_add_script("mails", 15), "bull")
    backup_env.export()
    backup_env.app(build_finish_script("mails", 15), "bull")
    backup_env.server.call("CONFIG", "RESETSTAT")
    backup_env.export(backup_env.export())
    assert backup_env.losses() == []


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_reset_of_the_statistics_does_not_hide_an_observed_drain(backup_env):
    backup_env.server.call_all([("PING",)] * 20_000)
    backup_env.app(build_add_script("mails", 30), "bull")
    with backup_env.backed_up():
        backup_env.server.call("CONFIG", "RESETSTAT")
        backup_env.app(DRAIN, "bull")
        wait_until(lambda: backup_env.journaled.newest().losses, "an export has the drain")
    assert backup_env.losses() == [({"mails": 30}, False)]


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_status_does_not_claim_that_bull_jobs_ran_in_a_gap(backup_env):
    backup_env.app(build_add_script("mails", 15) + build_add_script("reports", 15), "bull")
    with backup_env.backed_up():
        pass
    backup_env.app(build_finish_script("reports", 15) + DRAIN, "bull")
    with backup_env.backed_up():
        wait_until(lambda: backup_env.journaled.newest().missed, "an export has the gap")
        notes = [note for note in backup_env.status()["notes"] if "gap in mails" in note]
    assert "unknown whether jobs that left the queue then ran or were deleted" in notes[0]


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("backup_env", [ExportsEnv, JournalEnv], indirect=True)
def test_flush_before_a_restore_is_not_blamed_for_the_bull_jobs_that_then_run(backup_env):
    backup_env.app(build_add_script("mails", 15), "bull")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        backup_env.app(build_add_script("mails", 1, "{ jobId: 'other' }"), "bull")
    backup_env.server.call("FLUSHALL")
    backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", 16), "bull")
    with backup_env.backed_up():
        assert backup_env.status()["problems"] == []
    assert backup_env.losses() == []


@pytest.mark.tier("older-bullmq")
def test_restore_of_one_bull_queue_does_not_prove_that_others_were_flushed(backup_env):
    backup_env.app(build_add_script("mails", 15) + build_add_script("reports", 5), "bull")
    with backup_env.backed_up():
        backup_env.app(build_finish_script("reports", 5) + OBLITERATE, "bull")
        backup_env.restore_losses()
        backup_env.server.call_all([("SELECT", 3), ("FLUSHDB",)])
    assert backup_env.losses() == []


@pytest.mark.tier("older-bullmq")
def test_unrelated_orphan_is_a_new_loss_and_reopens_none(backup_env):
    backup_env.app(build_add_script("mails", 3), "bull")
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait")
    with backup_env.backed_up():
        backup_env.restore_losses()
        backup_env.app(build_finish_script("mails", 3), "bull")
    earlier = backup_env.export()
    backup_env.app(build_add_script("mails", 1), "bull")
    backup_env.server.call("DEL", "bull:mails:wait", "bull:mails:sturdis:removed")
    backup_env.export(backup_env.export())
    (loss,) = backup_env.held()
    assert (loss.export_ms >= earlier.time_ms, loss.counts) == (True, (1,))


def test_evicted_scheduler_stays_lost_although_its_job_remains(backup_env):
    backup_env.app("await queue('mails').upsertJobScheduler('daily', { pattern: '0 0 1 1 *' });")
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:repeat")
    backup_env.export(backup_env.export())
    assert backup_env.losses() == [({"mails": 1}, False)]

    backup_env.restore_losses()
    backup_env.export()
    backup_env.restart(backup_env.save())
    assert backup_env.losses() == []
    assert backup_env.server.call("ZRANGE", "bull:mails:repeat", 0, -1) == (b"daily",)


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_backup_process_notices_a_drain_of_restored_jobs(backup_env):
    backup_env.app(build_add_script("mails", 12))
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        wait_until(backup_env.losses, "the flush is recorded")
        backup_env.restore_losses()
        wait_until(lambda: not backup_env.losses(), "the restore is recorded")
        backup_env.app(DRAIN)
        wait_until(backup_env.losses, "the drain is recorded")
    assert backup_env.losses() == [({"mails": 12}, False)]


def test_acknowledging_a_loss_does_not_make_its_completed_jobs_restorable(backup_env):
    backup_env.app(build_add_script("mails", 3) + build_add_script("other", 2))
    backup_env.export()
    backup_env.server.call("FLUSHALL")
    backup_env.restore("--to", "before:flushall", "--queue", "mails", "--no-pause")
    backup_env.app(build_finish_script("mails", 3))
    backup_env.export()
    backup_env.accept()
    backup_env.export()
    args = ("--into", backup_env.url, "--to", "before:flushall", "--queue", "mails", "--yes")
    result = sturdis("restore", backup_env.address, *args)
    assert "No jobs to restore" in result.stdout + result.stderr
    assert list_waiting_jobs(backup_env) == []


@pytest.mark.tier("older-bullmq")
def test_evicted_bull_job_is_lost_if_its_id_is_still_waiting(backup_env):
    backup_env.app(build_add_script("mails", 4), "bull")
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:1")
    assert backup_env.losses() == [({"mails": 1}, False)]
    backup_env.restore_losses()
    assert list_waiting_jobs(backup_env) == [1, 2, 3, 4]
    assert backup_env.server.call("HEXISTS", "bull:mails:1", "data")


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("is_scheduler_evicted", [False, True])
def test_evicted_job_of_a_bull_scheduler_is_not_presumed_to_have_run(
    backup_env, is_scheduler_evicted
):
    call = backup_env.server.call
    backup_env.app("await queue('mails').add({}, { repeat: { every: 1000 } });", "bull")
    (job,) = call("KEYS", "bull:mails:repeat:*")
    with backup_env.backed_up():
        wait_until(lambda: clock.now_ms() > int(job.rpartition(b":")[2]), "the job is due")
        keys = ["bull:mails:delayed", "bull:mails:wait", job]  # it may have been due at once
        evict_keys(backup_env.server, *keys, *["bull:mails:repeat"] * is_scheduler_evicted)
    assert backup_env.losses() == [({"mails": 1}, False)]
    backup_env.restore_losses()
    backup_env.restart(backup_env.save())
    assert backup_env.unfinished("mails") == 1
    assert backup_env.server.call("ZCARD", "bull:mails:repeat") == 1


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("other_keys", [(), ("bull:mails:delayed", "bull:mails:repeat")])
def test_evicted_job_of_a_bull_scheduler_is_not_taken_for_a_removal(backup_env, other_keys):
    call = backup_env.server.call
    backup_env.app("await queue('mails').add({}, { repeat: { cron: '0 0 1 1 *' } });", "bull")
    with backup_env.backed_up():
        evict_keys(backup_env.server, *call("KEYS", "bull:mails:repeat:*"), *other_keys)
        call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        backup_env.restore_losses()
    backup_env.restart(backup_env.save())
    assert backup_env.unfinished("mails") == 1
    assert backup_env.server.call("ZCARD", "bull:mails:repeat") == 1


@pytest.mark.tier("older-bullmq")
def test_new_orphan_is_lost_although_an_export_has_missed_its_queue(backup_env):
    add = "await queue('mails').add({}, { delay: 36e5 });"
    backup_env.app(add, "bull")
    with backup_env.backed_up():
        backup_env.app(add, "bull")
        evict_keys(backup_env.server, "bull:mails:id", "bull:mails:delayed")
    for _attempt in range(2):  # the first restore makes the queue visible again
        backup_env.restore_losses()
        backup_env.export()
    backup_env.restart(backup_env.save())
    assert backup_env.unfinished("mails") == 2


@pytest.mark.tier("older-bullmq")
def test_evicted_scheduler_stays_lost_although_its_job_was_restored_before(backup_env):
    backup_env.app("await queue('mails').add({}, { repeat: { cron: '0 0 1 1 *' } });", "bull")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    backup_env.restore_losses()
    evict_keys(backup_env.server, "bull:mails:repeat")
    backup_env.export(backup_env.export())
    assert backup_env.losses() == [({"mails": 1}, False)]


@pytest.mark.tier("older-bullmq")
def test_bull_job_that_was_evicted_before_a_snapshot_is_not_taken_for_a_removal(backup_env):
    backup_env.app(OLD_JOBS, "bull")
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:5")
        backup_env.restart(backup_env.save())
    backup_env.restore_losses()
    assert backup_env.server.call("EXISTS", "bull:mails:5")


def test_restore_reports_a_scheduler_whose_next_job_is_in_no_state(backup_env):
    backup_env.app("await queue('mails').upsertJobScheduler('daily', { pattern: '0 0 1 1 *' });")
    backup_env.server.call("DEL", "bull:mails:delayed")
    backup_env.plant("mails", 3)
    with backup_env.backed_up():
        backup_env.app(DRAIN)
    backup_env.restore_losses(UNDETERMINED)
    assert [item["id"] for item in backup_env.status()["stuck"]] == ["daily"]

    requeue_orphans(backup_env)
    assert backup_env.status()["stuck"] == []


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
@pytest.mark.parametrize("sign", ["stub", "waiting ID", "orphan"])
def test_lists_an_empty_run_if_only_another_job_shows_an_eviction(backup_env, sign):
    env = backup_env
    env.app(build_add_script("mails", 2) + build_add_script("mails", 1, "{ delay: 36e5 }"))
    with env.backed_up():
        pass
    other_key = "bull:mails:delayed" if sign == "orphan" else "bull:mails:2"
    evict_keys(env.server, "bull:mails:1", other_key)
    env.app(build_finish_script("mails", 2 if sign == "stub" else 1))
    env.server.call_all([("ZREM", "bull:mails:completed", 1), ("DEL", "bull:mails:1")])
    env.restart(env.save())
    assert list_missing_ids(env) == {"1", "3" if sign == "orphan" else "2"}
    env.restore_losses()
    assert list_missing_ids(env) == {"1"}


def list_missing_ids(env):
    missing = sturdis("archive", "missing", env.url, env.address, "--json")
    return {job for group in json.loads(missing.stdout) for job in group["ids"]}


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_records_an_eviction_with_the_events_that_follow_it(backup_env):
    env = backup_env
    env.app(build_add_script("mails", 1))
    evict = ("CONFIG", "SET", "maxmemory-policy", "volatile-lru", "maxmemory", 1)
    stop_evicting = ("CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", 0)
    with env.backed_up():
        env.server.call_all([("SET", "cache", "x", "EX", 9999), evict, ("PING",), stop_evicting])
        env.app(build_finish_script("mails", 1))
        env.journaled.await_change("1", "completed")
        env.restart()
    assert any(block.evicted_after is not None for block in env.journaled.blocks())


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
@pytest.mark.tier("older-bullmq")
def test_due_job_that_a_bull_scheduler_still_points_to_is_lost_in_an_eviction(backup_env):
    call = backup_env.server.call
    backup_env.app("await queue('mails').add({}, { repeat: { every: 1000 } });", "bull")
    backup_env.app("await queue('other').add({}, { delay: 36e5 });", "bull")
    (job,) = call("KEYS", "bull:mails:repeat:*")
    with backup_env.backed_up():
        wait_until(lambda: clock.now_ms() > int(job.rpartition(b":")[2]), "the job is due")
        keys = ("bull:mails:delayed", "bull:mails:wait", job, "bull:other:delayed")
        evict_keys(backup_env.server, *keys)
        backup_env.restore_losses()
    backup_env.restart(backup_env.save())
    assert backup_env.unfinished("mails") == 1
