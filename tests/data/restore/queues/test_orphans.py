"""Export-mode losses of orphans: jobs that kept their hash, and lost their list or set."""

import json
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from sturdis.data.archive.exports import inventory, storage
from tests.support import damaged_flows
from tests.support.backup_sites import ExportsEnv, JournalEnv, build_add_script, build_finish_script
from tests.support.evictions import OLD_JOBS, evict_counter, evict_keys, list_old_jobs
from tests.support.running import sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]


@pytest.fixture
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", ExportsEnv)(tmp_path, stack)


def requeue_orphans(backup_env):
    repair = damaged_flows.requeue_orphans(backup_env)
    assert repair.returncode == 0, repair.stdout + repair.stderr


def downgrade_loss(backup_env, *, is_closed=False):
    """A stand-in for 0.6.0: store the only loss without the fields that it did not write."""
    store = backup_env.store
    newest = storage.read_record(store, storage.list_objects(store).times[-1])
    (loss,) = newest.losses
    deletion = storage.read_loss_record(store, loss)
    content = b"".join(storage.read(store, deletion)).replace(b',"was_orphaned":true', b"")
    for path in (backup_env.folder / "store/exports").glob("*.gone.*"):
        path.unlink()
    size, sha256 = storage.upload_deleted_jobs(store, deletion.time_ms, [content])
    storage.write_record(store, replace(deletion, size=size, sha256=sha256))
    for path in (backup_env.folder / "store/exports").glob("*.json"):
        record = json.loads(path.read_text())
        (record["accident"] or {}).pop("flags_orphans", None)
        for stored in record["losses"]:
            stored.pop("reopened", None)
            stored.pop("settled", None)
            stored |= {"back": stored["queues"] if is_closed else [], "is_made_up": is_closed}
        path.write_text(json.dumps(record))


def test_completed_job_is_not_lost_if_its_events_and_its_state_are_evicted(backup_env):
    backup_env.app(OLD_JOBS + build_add_script("mails", 1, "{}"))
    with backup_env.backed_up():
        backup_env.app(build_finish_script("mails", 1))
        for suffix in ("events", "completed"):
            backup_env.server.call("EXPIRE", f"bull:mails:{suffix}", 9999)
        evict_counter(backup_env.server)
    assert backup_env.losses() == []


@pytest.mark.parametrize("has_lost_hash", [False, True])
@pytest.mark.parametrize("sequel", ["nothing", "overwrite", "repair", "repair and undo", "run"])
@pytest.mark.each_value
def test_job_whose_list_was_evicted_is_lost_until_it_is_requeued(backup_env, has_lost_hash, sequel):
    call = backup_env.server.call
    options = "{ removeOnComplete: true }"
    backup_env.app(OLD_JOBS + build_add_script("mails", 2, options))
    with backup_env.backed_up():
        for suffix in ("wait", "12") if has_lost_hash else ("wait",):
            call("EXPIRE", f"bull:mails:{suffix}", 9999)
        evict_counter(backup_env.server)
    backup_env.export()
    assert backup_env.losses() == [({"mails": 2 + has_lost_hash}, False)]

    if sequel in ("repair", "repair and undo", "run"):
        args = (backup_env.url, "--lost-jobs", "requeue", "--yes")
        repair = sturdis("queues", "repair", *args, cwd=backup_env.folder)
        assert call("LLEN", "bull:mails:wait") == 2, repair.stdout + repair.stderr
    if sequel == "repair and undo":
        (file,) = backup_env.folder.glob("queues-repair-*.jsonl")
        sturdis("queues", "restore", backup_env.url, str(file), "--yes")
        assert not call("EXISTS", "bull:mails:wait")
    if sequel in ("overwrite", "repair and undo"):
        call("SET", "bull:mails:id", 12)
        backup_env.app(build_add_script("mails", 1, options))
        call("DEL", "bull:mails:events")  # which hides that the next events are a new job's
        backup_env.app(build_finish_script("mails", 1))
    if sequel == "run":
        backup_env.app(build_finish_script("mails", 2))
        call("XTRIM", "bull:mails:events", "MAXLEN", 1)
    backup_env.export()
    assert bool(backup_env.losses()) == (has_lost_hash or sequel not in ("repair", "run"))

    backup_env.restore_losses()
    backup_env.export()
    assert backup_env.losses() == []
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    assert backup_env.server.call("LLEN", "bull:mails:wait") == (0 if sequel == "run" else 2)


def test_evicted_list_casts_no_doubt_on_jobs_that_complete_later(backup_env):
    call = backup_env.server.call
    backup_env.app(OLD_JOBS + build_add_script("mails", 3, "{ removeOnComplete: true }"))
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:delayed")
        call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        backup_env.app(build_finish_script("mails", 3))
    assert backup_env.losses() == [({"mails": 12}, False)]


def test_status_mentions_orphans_that_remain_after_an_eviction_is_restored(backup_env):
    backup_env.app(OLD_JOBS)
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:delayed")
    backup_env.restore_losses()
    backup_env.export()
    assert not any("in no state" in note for note in backup_env.status()["notes"])
    backup_env.server.call("ZREM", "bull:mails:delayed", 1)
    backup_env.export()
    assert any("1 job of bull:mails in no state" in note for note in backup_env.status()["notes"])


@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("remedy", ["restore", "repair", "accept"])
@pytest.mark.each_value
def test_loss_of_an_older_version_is_open_while_its_jobs_are_orphaned(
    backup_env, is_closed, remedy
):
    backup_env.app(OLD_JOBS)
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:delayed")
    downgrade_loss(backup_env, is_closed=is_closed)
    assert inventory.check_status(backup_env.store).closed_losses == ()
    (problem,) = backup_env.status()["problems"]
    assert "12 jobs" in problem
    record = backup_env.export(backup_env.export())
    assert backup_env.losses() == [({"mails": 12}, False)]

    if remedy == "restore":
        backup_env.follow_advice(problem)
    elif remedy == "repair":
        requeue_orphans(backup_env)
    else:
        backup_env.accept()
    status = backup_env.status()
    assert status["problems"] == []
    assert (status["closed_losses"][0]["outcome"] == "restored") == (remedy != "accept")
    backup_env.export(record)
    assert backup_env.losses() == []
    assert len(list_old_jobs(backup_env)) == (0 if remedy == "accept" else 12)


@pytest.mark.parametrize("has_orphans", [False, True])
def test_reopened_loss_does_not_repeat_the_jobs_that_have_run(backup_env, has_orphans):
    call = backup_env.server.call
    backup_env.app(OLD_JOBS + build_add_script("mails", 2))
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:delayed", "bull:mails:13", "bull:mails:14")
    backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", 2))
    call("DEL", "bull:mails:sturdis:removed")
    if has_orphans:
        call("DEL", "bull:mails:delayed")
    call("XTRIM", "bull:mails:events", "MAXLEN", 1)
    downgrade_loss(backup_env, is_closed=True)
    backup_env.export()
    assert backup_env.losses() == ([({"mails": 12}, False)] if has_orphans else [])
    backup_env.restore_losses()
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    assert backup_env.unfinished("mails") == 12


@pytest.mark.parametrize("deletion", ["eviction", "flush"])
def test_reopened_loss_restores_orphans_whose_hashes_are_deleted_later(backup_env, deletion):
    backup_env.app(OLD_JOBS)
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:delayed")
    downgrade_loss(backup_env, is_closed=True)
    with backup_env.backed_up():
        if deletion == "flush":
            backup_env.server.call("FLUSHALL")
        else:
            evict_keys(backup_env.server, *(f"bull:mails:{job}" for job in range(1, 13)))
    assert backup_env.losses() == [({"mails": 12}, False)]
    backup_env.restore_losses()
    assert backup_env.status()["open_losses"] == []
    assert list_old_jobs(backup_env) == [*range(1, 13)]


def test_completed_orphans_do_not_reopen_a_loss(backup_env):
    backup_env.app(build_add_script("mails", 2, "{}"))
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait")
    requeue_orphans(backup_env)
    backup_env.app(build_finish_script("mails", 2))
    backup_env.export()
    backup_env.server.call("XTRIM", "bull:mails:events", "MAXLEN", 1)
    evict_keys(backup_env.server, "bull:mails:completed", "bull:mails:sturdis:removed")
    downgrade_loss(backup_env, is_closed=True)
    assert backup_env.status()["problems"] == []


@pytest.mark.parametrize("is_pruned", [False, True])
def test_orphans_that_an_older_version_requeued_do_not_run_twice(backup_env, is_pruned):
    backup_env.app(OLD_JOBS + build_add_script("mails", 2))
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait", "bull:mails:12")
    downgrade_loss(backup_env)
    if is_pruned:
        backup_env.prune()
    requeue_orphans(backup_env)
    backup_env.server.call("DEL", "bull:mails:sturdis:removed")  # 0.6.0 recorded no requeue
    backup_env.app(build_finish_script("mails", 2))
    args = ("--into", backup_env.url, "--loss", "all", "--yes")
    result = sturdis("restore", backup_env.address, *args)
    assert result.returncode == 0, result.stderr
    assert backup_env.status()["open_losses"] == []
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    assert backup_env.unfinished("mails") == 12
    assert not backup_env.server.call("HEXISTS", "bull:mails:meta", "paused")


@pytest.mark.parametrize(
    "package", ["bullmq", pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))]
)
@pytest.mark.parametrize("suffixes", [["delayed"], range(1, 13)])
def test_restores_requeued_orphans_that_are_evicted_before_the_next_export(
    backup_env, package, suffixes
):
    backup_env.app(OLD_JOBS, package)
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:delayed")
    requeue_orphans(backup_env)
    backup_env.server.call("PERSIST", "bull:mails:sturdis:removed")
    evict_keys(backup_env.server, *(f"bull:mails:{suffix}" for suffix in suffixes))
    assert [loss["jobs"] for loss in backup_env.status()["open_losses"]] == [12]
    backup_env.export()
    assert backup_env.losses() == [({"mails": 12}, False)]
    backup_env.restore_losses()
    assert list_old_jobs(backup_env) == [*range(1, 13)]


@pytest.mark.tier("older-bullmq")
def test_requeued_bull_job_keeps_its_backoff_if_it_is_lost_again(backup_env):
    fail_job = "await (await queue('mails').getNextJob()).moveToFailed(Error('no route'), true);"
    backup_env.app(
        build_add_script("mails", 1, "{ attempts: 2, backoff: 36e5 }") + fail_job, "bull"
    )
    backup_env.server.call("DEL", "bull:mails:delayed", "bull:mails:1:lock")
    with backup_env.backed_up():
        requeue_orphans(backup_env)
        delayed = backup_env.server.call("ZRANGE", "bull:mails:delayed", 0, -1, "WITHSCORES")
        assert delayed
        backup_env.server.call("PERSIST", "bull:mails:sturdis:removed")
        evict_keys(backup_env.server, "bull:mails:delayed")
    backup_env.restore_losses()
    assert backup_env.server.call("ZRANGE", "bull:mails:delayed", 0, -1, "WITHSCORES") == delayed


def test_repair_closes_a_loss_in_another_database(backup_env):
    call = backup_env.server.call
    backup_env.plant("mails", 2, db=1)
    with backup_env.backed_up():
        backup_env.server.call_all([("SELECT", 1), ("EXPIRE", "bull:mails:wait", 9999)])
        call("SET", "cache", 1)
        evict_keys(backup_env.server, "cache")
    downgrade_loss(backup_env, is_closed=True)
    assert [loss["jobs"] for loss in backup_env.status()["open_losses"]] == [2]
    requeue_orphans(backup_env)
    assert backup_env.unfinished("mails", db=1) == 2
    assert backup_env.status()["open_losses"] == []


@pytest.mark.parametrize(
    "package", ["bullmq", pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))]
)
@pytest.mark.parametrize("first", ["set", "hashes"])
@pytest.mark.parametrize("second", ["set", "hashes", "drain"])
@pytest.mark.each_value
def test_restored_jobs_that_are_lost_again_before_the_next_export_are_a_new_loss(
    backup_env, package, first, second
):
    keys = {"set": ["bull:mails:delayed"], "hashes": [f"bull:mails:{n}" for n in range(1, 13)]}
    backup_env.app(OLD_JOBS, package)
    with backup_env.backed_up():
        evict_keys(backup_env.server, *keys[first])
    backup_env.restore_losses()
    backup_env.server.call("PERSIST", "bull:mails:sturdis:removed")
    if second == "drain":
        drain = "await (isBull ? queue('mails').empty() : queue('mails').drain(true));"
        backup_env.app(drain, package)
    else:
        evict_keys(backup_env.server, *keys[second])
    assert [loss["jobs"] for loss in backup_env.status()["open_losses"]] == [12]
    backup_env.export(backup_env.export())
    assert backup_env.losses() == [({"mails": 12}, False)]
    backup_env.restore_losses()
    backup_env.export()
    assert backup_env.losses() == []
    assert list_old_jobs(backup_env) == [*range(1, 13)]


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
@pytest.mark.parametrize("is_reopened", [False, True])
def test_restored_orphans_that_ran_before_a_flush_do_not_run_again(backup_env, is_reopened):
    backup_env.app(build_add_script("mails", 5))
    backup_env.export()
    evict_keys(backup_env.server, "bull:mails:wait")
    backup_env.export()
    if is_reopened:
        downgrade_loss(backup_env, is_closed=True)
    backup_env.export()
    with backup_env.backed_up():
        backup_env.restore_losses()
        backup_env.app(build_finish_script("mails", 3))
        backup_env.catch_up()
        backup_env.server.call("FLUSHALL")
    backup_env.export()
    backup_env.restore_losses()
    backup_env.restart(backup_env.save())
    assert backup_env.server.call("LRANGE", "bull:mails:wait", 0, -1) == (b"5", b"4")


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
@pytest.mark.parametrize("deletion", ["eviction", "flush"])
def test_second_loss_after_a_repair_and_a_restore_repeats_no_job(backup_env, deletion):
    call = backup_env.server.call
    backup_env.app(OLD_JOBS + build_add_script("mails", 2))
    backup_env.export()
    evict_keys(backup_env.server, "bull:mails:wait", "bull:mails:11", "bull:mails:12")
    backup_env.export()
    requeue_orphans(backup_env)
    backup_env.app(build_finish_script("mails", 2))
    backup_env.export()
    with backup_env.backed_up():
        backup_env.restore_losses()
        call("PERSIST", "bull:mails:sturdis:removed")
        if deletion == "flush":
            backup_env.app("await (await queue('mails').getJob('11')).changeDelay(72e5);")
            backup_env.catch_up()
            call("FLUSHALL")
        else:
            evict_keys(backup_env.server, "bull:mails:delayed")
    backup_env.export()
    backup_env.restore_losses()
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    assert backup_env.unfinished("mails") == 12


@pytest.mark.tier("older-bullmq")
def test_restored_bull_job_that_fails_by_stalling_is_not_lost_again(backup_env):
    backup_env.app(build_add_script("mails", 2), "bull")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    backup_env.restore_losses()
    # Bull's check for stalled jobs fails a job without setting `finishedOn`.
    job = backup_env.server.call("RPOP", "bull:mails:wait")
    backup_env.server.call("ZADD", "bull:mails:failed", 1, job)
    backup_env.export()
    assert backup_env.losses() == []


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_run_of_an_evicted_bull_job_after_a_gap_is_not_taken_for_a_successor(backup_env):
    backup_env.app(OLD_JOBS + "await add('mails', { jobId: 'order-1' });", "bull")
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:order-1")
        backup_env.server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    backup_env.export()
    assert backup_env.losses() == [({"mails": 1}, False)]

    with backup_env.backed_up():
        run = "queue('mails').process(async () => 1);"
        backup_env.app(
            f"{run} await new Promise((r) => queue('mails').on('completed', r));", "bull"
        )
        backup_env.journaled.await_change("order-1", "completed")
    report = backup_env.restore("--loss", "all")

    assert [queue["queue"] for queue in report["paused_queues"]] == ["mails"]
    backup_env.restart(backup_env.save())
    assert backup_env.server.call("HEXISTS", "bull:mails:order-1", "data")
