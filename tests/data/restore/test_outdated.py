"""Corrections after a restart from a snapshot: their undo, and changes that race with them."""

import json
import random
from contextlib import ExitStack

import pytest

from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.rules import (
    MAX_CLOCK_SKEW_MS,
    VersionFacts,
    compare_versions,
    prepare_for_restore,
)
from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.data.archive.exports.journal import history
from sturdis.data.archive.outdated.reports import RestartReport
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.ledger.rollbacks import UPTIME_ERROR_MS
from sturdis.data.restore.outdated.comparing import MAX_DIFFERENCES, compare
from sturdis.data.restore.outdated.sources import ComparisonRequest
from sturdis.data.restore.outdated.verdicts import LaterEvents, QueueJudge
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.queues import Queue
from tests.data.restore.auto_site import AutoRestoreEnv
from tests.support.backup_sites import JournalEnv, build_add_script
from tests.support.running import sturdis
from tests.support.servers import wait_until

RESCHEDULE = (
    "for (const jobId of ['ann', 'bob']) { await queue('mails').remove(jobId);"
    "await queue('mails').add('job', 'VERSION', { jobId, delay: 36e5, removeOnComplete: true }) }"
)

FINISH_ONE_JOB = (
    "const worker = new library.Worker('mails', null, { connection });"
    "await (await worker.getNextJob('token')).moveToCompleted(1, 'token', false)"
)


def needs_servers(test):
    return pytest.mark.slow(pytest.mark.tier("embedded")(pytest.mark.tier("node")(test)))


@pytest.fixture(
    params=[(), pytest.param(("--exports",), marks=pytest.mark.thorough)],
    ids=["replication", "exports"],
)
def env(request, tmp_path):
    with ExitStack() as stack:
        yield AutoRestoreEnv(tmp_path, stack, request.param)


def wait_for_differences(env):
    def has_differences():
        return any(summary["differences"] for summary in env.status()["outdated"])

    wait_until(has_differences, "the restart is compared")
    return env.status()["outdated"][-1]


def read_data(env, *ids):
    values = (env.server.call("HGET", f"bull:mails:{job}", "data") for job in ids)
    return [value and json.loads(value) for value in values]


@needs_servers
def test_lists_the_finished_jobs_that_a_snapshot_brings_back(env):
    env.app("await add('mails'); await add('mails')")
    saved = env.save()
    with env.backup():
        env.app(FINISH_ONE_JOB)
        env.await_current()
    env.come_back(saved=saved)
    env.app(FINISH_ONE_JOB)
    with env.backup():
        wait_until(lambda: any(s["repeated"] for s in env.status()["outdated"]), "a comparison")
        summary = env.status()["outdated"][-1]

    listing = sturdis("archive", "status", env.address, "--loss", summary["id"], "--json")
    assert [job["id"] for job in json.loads(listing.stdout)["repeated"]] == ["1"]


@needs_servers
def test_undoes_a_correction_and_keeps_later_changes(env):
    env.app(RESCHEDULE.replace("VERSION", "old"))
    env.app("await queue('mails').add('job', 'old', { jobId: 'eve', delay: 36e5 })")
    saved = env.save()
    env.app(RESCHEDULE.replace("VERSION", "new") + "; await queue('mails').remove('eve')")
    with env.backup():
        env.await_current()
        env.come_back(saved=saved)
        summary = wait_for_differences(env)
        kinds = {item["id"]: item["kind"] for item in summary["differences"]}
        assert kinds == {"ann": "replaced", "bob": "replaced", "eve": "removed"}
        doctor = sturdis("doctor", env.url, "--archive", env.address, "--json")
        assert f"--loss {summary['id']}" in doctor.stdout

        env.app("await queue('mails').remove('bob')")
        restore = ("restore", env.address, "--into", env.url, "--loss", "all")
        assert sturdis(*restore, "--dry-run").returncode == 0
        assert read_data(env, "ann", "bob", "eve") == ["old", None, "old"]
        other_database = ("restore", env.address, "--into", f"{env.url}/1", "--loss", "all")
        if not env.mode:  # in export mode, another database is a destination
            sturdis(*other_database, "--yes")
        assert read_data(env, "ann", "bob", "eve") == ["old", None, "old"]
        assert sturdis(*restore, "--yes").returncode == 0
        assert read_data(env, "ann", "bob", "eve") == ["new", None, None]
        assert not env.status()["outdated"][-1]["differences"]
        env.follow_advice(env.status()["outdated"][-1]["undo_command"])
    env.come_back(saved=env.save())
    assert read_data(env, "ann", "bob", "eve") == ["old", None, "old"]
    assert env.server.call("ZRANGE", "bull:mails:delayed", 0, -1) == (b"ann", b"eve")


@needs_servers
def test_restores_a_job_whose_predecessor_has_run_since_the_restart(env):
    env.app("await queue('mails').add('job', 'old', { jobId: 'ann', removeOnComplete: true })")
    saved = env.save()
    env.app(RESCHEDULE.replace("VERSION", "new"))
    with env.backup():
        env.await_current()
    env.come_back(saved=saved)
    env.app(FINISH_ONE_JOB)
    with env.backup():
        summary = wait_for_differences(env)
        assert summary["is_certain"]
        env.follow_advice(summary["command"])
    env.come_back(saved=env.save())
    assert read_data(env, "ann") == ["new"]


@needs_servers
@pytest.mark.parametrize("env", [("--exports",)], indirect=True)
def test_keeps_a_lost_scheduler_that_a_snapshot_brings_back(env):
    env.app("await queue('mails').upsertJobScheduler('yearly', { pattern: '0 0 1 1 *' })")
    saved = env.save()
    with env.backup():
        env.await_current()
        env.server.call("FLUSHALL")
        wait_until(lambda: env.status()["open_losses"], "the loss is listed")
        env.app("await queue('mails').pause()")
    started_ms = clock.now_ms()
    with env.backup():
        wait_until(lambda: env.status()["export"]["time_ms"] > started_ms, "another export")
        env.come_back(saved=saved)
        summary = wait_for_differences(env)
    assert [difference["kind"] for difference in summary["differences"]] == ["pause"]


@needs_servers
def test_fails_the_status_without_a_lost_job_until_it_is_acknowledged(env):
    env.app("await add('mails'); await queue('mails').pause()")
    saved = env.save()
    env.app("await queue('mails').resume()")
    with env.backup():
        env.await_current()
        env.come_back(saved=saved)
        summary = wait_for_differences(env)
        status = sturdis("archive", "status", env.url, env.address)
        assert status.returncode == 1
        assert "is paused, but had been resumed" in status.stdout
        env.accept("--loss", summary["id"])
        env.await_current()
    assert env.server.call("HEXISTS", "bull:mails:meta", "paused")


@needs_servers
def test_does_not_resume_a_queue_whose_removed_jobs_do_not_fit_the_report(env):
    env.plant("bulk", MAX_DIFFERENCES // 2)
    env.app("await add('mails'); await queue('mails').pause()")
    saved = env.save()
    env.app("await queue('bulk').drain(); await queue('mails').drain()")
    env.app("await queue('mails').resume()")
    env.plant("newer", 1)
    with env.backup("--auto-restore"):
        env.await_current()
        env.come_back(saved=saved)
        assert env.await_result()["state"] == "restored"
    assert env.server.call("HEXISTS", "bull:mails:meta", "paused")


@needs_servers
def test_manual_correction_resumes_a_queue_only_after_its_removed_jobs_are_gone(env):
    env.plant("bulk", MAX_DIFFERENCES // 2)
    env.app("await add('mails'); await queue('mails').pause()")
    saved = env.save()
    env.app("await queue('bulk').drain(); await queue('mails').drain()")
    env.app("await queue('mails').resume()")
    with env.backup():
        env.await_current()
        env.come_back(saved=saved)
        report_id = wait_for_differences(env)["id"]
        restore = ("restore", env.address, "--into", env.url, "--loss", report_id, "--yes")
        first = sturdis(*restore)
        assert env.waiting() == [b"1"]
        assert env.server.call("HEXISTS", "bull:mails:meta", "paused")
        assert "resuming the queue could run" in first.stdout

        assert sturdis(*restore).returncode == 0
    env.come_back(saved=env.save())
    assert env.waiting() == []
    assert not env.server.call("HEXISTS", "bull:mails:meta", "paused")


@needs_servers
def test_queue_stays_paused_while_a_finished_job_is_active_again(env):
    worker = "new library.Worker('mails', null, { connection, lockDuration: 36e5 })"
    env.app(f"await add('mails'); await {worker}.getNextJob('t'); await queue('mails').pause()")
    saved = env.save()
    env.app("await (await queue('mails').getJob('1')).moveToCompleted(1, 't', false)")
    env.app("await queue('mails').resume()")
    with env.backup():
        env.await_current()
        env.come_back(saved=saved)
        report_id = wait_for_differences(env)["id"]
        result = sturdis("restore", env.address, "--into", env.url, "--loss", report_id, "--yes")
    assert result.returncode == 1
    assert env.server.call("HEXISTS", "bull:mails:meta", "paused")


@needs_servers
@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("env", [("--exports",)], indirect=True)
def test_resume_after_an_automatic_restore_is_not_a_difference(env):
    env.app("await add('mails')", "bull")
    saved = env.save()
    env.app("await queue('mails').pause(); await add('mails', { delay: 36e5 })", "bull")
    with env.backup("--auto-restore"):
        env.await_current()
        env.come_back(saved=saved)
        assert env.await_result()["paused"]
        env.app("await queue('mails').resume()", "bull")
        assert not any(summary["differences"] for summary in env.status()["outdated"])


@needs_servers
def test_keeps_what_the_application_does_after_the_comparison(env):
    add = "await queue('mails').add('job', 'old', {{ jobId: '{}' }});".format
    env.app(add("ann") + add("bob") + add("eve") + "await schedule('mails', 36e5)")
    saved = env.save()
    env.app(RESCHEDULE.replace("VERSION", "new"))
    env.app("await queue('mails').remove('eve'); await queue('mails').removeJobScheduler('tick')")
    with env.backup():
        env.await_current()
        env.come_back(saved=saved)
        summary = wait_for_differences(env)
        assert {item["id"] for item in summary["differences"]} == {"ann", "bob", "eve", "tick"}
        env.app(
            add("eve") + "await schedule('mails', 36e5); await queue('mails').remove('ann');"
            "await (await queue('mails').getJob('bob')).updateData('edited')"
        )
        env.follow_advice(summary["command"])
    assert read_data(env, "ann", "bob", "eve") == [None, "edited", "old"]
    assert env.server.call("ZCARD", "bull:mails:repeat") == 1


@needs_servers
def test_lists_a_restored_scheduler_that_was_removed_after_the_restart(env):
    env.app("await queue('mails').upsertJobScheduler('tick', { pattern: '0 1 29 2 *' })")
    saved = env.save()
    env.app("await queue('mails').upsertJobScheduler('tick', { pattern: '0 2 29 2 *' })")
    with env.backup():
        env.await_current()
    env.come_back(saved=saved)
    env.app("await queue('mails').removeJobScheduler('tick')")
    with env.backup():
        wait_for_differences(env)
        env.follow_advice(env.status()["open_losses"][0]["command"])
        env.follow_advice(wait_for_differences(env)["command"])
    env.come_back(saved=env.save())
    assert not env.server.call("EXISTS", "bull:mails:repeat", "bull:mails:delayed")


@needs_servers
def test_lists_a_lost_postponement_without_events(env):
    env.app("await queue('mails').add('job', 'old', { jobId: 'ann', delay: 1 })")
    saved = env.save()
    env.app("await (await queue('mails').getJob('ann')).changeDelay(36e5)")
    with env.backup():
        env.await_current()
    env.come_back(saved=saved)
    env.server.call("DEL", "bull:mails:events")
    with env.backup():
        (difference,) = wait_for_differences(env)["differences"]
    assert difference["description"].startswith("had another due time")


@needs_servers
@pytest.mark.parametrize("options", ["", " --rerun-active"])
def test_restores_a_held_job_once_if_its_owner_was_lost(env, options):
    add = (
        "await queue('mails').add('job', '{}', {{ removeOnComplete: true, deduplication }});".format
    )
    start = (
        "const deduplication = { id: 'sync', keepLastIfActive: true };"
        "const worker = new library.Worker('mails', null, { connection });"
        "const take = () => worker.getNextJob('token', { block: false });"
    )
    finish = "await (await queue('mails').getJob('1')).moveToCompleted(1, 'token', false);"
    env.app(start + add("first") + "await take();" + add("second"))
    saved = env.save()
    env.app(start + finish + "await take();" + add("third"))
    with env.backup():
        env.await_current()
        env.come_back(saved=saved)
        summary = wait_for_differences(env)
    drain = (
        "for (let job; job = await take(); ) { await queue('runs').add('run', job.data);"
        "await job.moveToCompleted(1, 'token', false) }"
    )
    env.app(start + finish + drain)
    for loss in env.status()["open_losses"]:
        env.follow_advice(loss["command"] + options)
    for _attempt in range(2):
        env.app(start + drain)
        env.follow_advice(summary["command"])
    keys = env.server.call("KEYS", "bull:runs:[0-9]*")
    assert [env.server.call("HGET", key, "data") for key in keys].count(b'"third"') == 1


def test_change_after_restart_is_never_reported_as_outdated():
    rng = random.Random(105)  # noqa: S311
    for _ in range(5_000):
        end_ms = 1_000_000
        restart_ms = end_ms + rng.randrange(20_000)
        skew_ms, other_skew_ms = (rng.randint(-MAX_CLOCK_SKEW_MS, MAX_CLOCK_SKEW_MS) for _ in "ab")
        backup_ms = rng.choice([0, end_ms - rng.randrange(20_000) + other_skew_ms])
        server_ms = restart_ms + rng.randrange(10_000) + skew_ms
        facts = VersionFacts(server_ms, backup_ms, end_ms, restart_ms, rng.choice([None, True]))
        assert compare_versions(facts) != "older", facts


ACTIVE_JOB = JobLine(
    prefix="bull",
    queue="mails",
    id="ann",
    state="active",
    place="",
    fields={"timestamp": "20000", "processedOn": "21000"},
)


def make_judge(*later_events):
    events = [Event("1000-0", "added", b"bob", {}), *later_events]
    return QueueJudge(
        queue=Queue("bull", "mails"),
        events=LaterEvents.from_events(events, "21000-0"),
        backup_end_ms=22_000,
        restart_ms=30_000,
        now_ms=50_000,
        has_all_writes=False,
        is_bull=False,
        file="f",
    )


@pytest.mark.pure
def test_active_job_that_was_restored_as_failed_is_not_outdated():
    restored = prepare_for_restore(ACTIVE_JOB, "interrupted", 22_000)
    assert make_judge().compare_same_job(restored, ACTIVE_JOB) is None


@pytest.mark.pure
def test_active_job_that_was_restored_and_retried_is_not_missing():
    retry = Event("40000-0", "waiting", b"ann", {b"prev": b"failed"})
    completion = Event("41000-0", "completed", b"ann", {})
    assert make_judge(completion).check_missing_job(ACTIVE_JOB)
    assert make_judge(retry, completion).check_missing_job(ACTIVE_JOB) is None


@needs_servers
@pytest.mark.tier("older-bullmq")
def test_tells_a_removed_bull_job_from_a_new_one_between_close_exports(tmp_path):
    with ExitStack() as stack:
        env = JournalEnv(tmp_path, stack)
        env.app(build_add_script("mails", 2), "bull-4")
        saved = env.save()
        with env.backed_up():
            export = env.journaled.newest()
            env.app("await (await queue('mails').getJob(2)).remove()", "bull-4")
            wait_until(lambda: any(b.removed for b in env.journaled.blocks()), "the removal")
            env.server.kill()
            added_ms = clock.now_ms()
            env.restart(saved)
            env.app(f"await add('mails', {{ timestamp: {added_ms} }})", "bull-4")
            wait_until(lambda: env.journaled.newest().run_ids != export.run_ids, "an export")
            noticed_ms = env.journaled.newest().time_ms
        history.retire_segments(env.store, noticed_ms, lambda: None)  # as the next export does
        # The uptime is in whole seconds, so it can date the restart before that export.
        report = RestartReport(
            point=str(export.time_ms),
            restart_ms=export.time_ms - UPTIME_ERROR_MS,
            noticed_ms=noticed_ms,
        )
        request = ComparisonRequest(env.address, None, lambda: None)
        with at_address(env.url).link() as conn:
            report = compare(open_backup(env.address), report, conn, request)

    assert [(item.kind, item.id) for item in report.differences] == [("removed", "2")]
