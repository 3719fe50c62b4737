"""Check the data loss table in docs/decisions/archive.md against both backup modes.

A job is lost if it was added, has not ended, and is not on the server.
"""

from contextlib import ExitStack

import pytest

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.notices import DataLossDetected
from sturdis.data.archive.records import segments
from sturdis.data.archive.stream import log
from sturdis.data.archive.stream.loss import review
from sturdis.data.archive.stream.loss.review_state import LossReview
from sturdis.data.archive.stream.prune import remove_expired
from tests.support.archives import wait_until_stored
from tests.support.backup_sites import (
    HOUR_MS,
    JournalEnv,
    StreamEnv,
    build_add_script,
    build_finish_script,
)
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]

KINDS = [StreamEnv, JournalEnv]

DELAYED = f"{{ delay: {HOUR_MS} }}"


def add_finished_jobs(name):
    """Return code that leaves two completed jobs and a failed one."""
    return (
        build_add_script(name, 3, "{}")
        + build_finish_script(name, 2)
        + f"{{ const q = queue('{name}');"
        "const w = isBull ? q : new library.Worker(q.name, null, { connection });"
        "await (await w.getNextJob('token')).moveToFailed(new Error('no'), isBull || 'token'); }"
    )


def add_unfinished_jobs(name):
    """Return code that adds four waiting jobs and two delayed ones."""
    return build_add_script(name, 4) + build_add_script(name, 2, DELAYED)


def obliterate(name):
    return f"await queue('{name}').obliterate({{ count: 2 }});"


def drain(name):
    return f"await (isBull ? queue('{name}').empty() : queue('{name}').drain(true));"


def remove(name):
    jobs = f"await queue('{name}').getJobs(['waiting', 'delayed'])"
    return f"for (const job of {jobs}) await job.remove();"


def clean(name):
    return (
        "for (const state of ['wait', 'delayed', 'completed', 'failed'])"
        f" await queue('{name}').clean(0, ...(isBull ? [state] : [0, state]));"
    )


ACCIDENTS = {
    "flush": lambda backup_env, _saved: backup_env.server.call("FLUSHALL"),
    "obliterate": lambda backup_env, _saved: backup_env.app(obliterate("mails")),
    "drain": lambda backup_env, _saved: backup_env.app(drain("mails")),
    "rollback": lambda backup_env, saved: backup_env.restart(saved),
    "empty restart": lambda backup_env, _saved: backup_env.restart(),
    "deleted hashes": lambda backup_env, _saved: backup_env.server.call(
        "DEL", *(f"bull:mails:{job}" for job in range(1, 10))
    ),
    "deleted list": lambda backup_env, _saved: backup_env.server.call("DEL", "bull:mails:wait"),
    "remove": lambda backup_env, _saved: backup_env.app(remove("mails")),
    "clean": lambda backup_env, _saved: backup_env.app(clean("mails")),
}

TABLE = [
    # the accident, whether the queue has unfinished jobs, and how many are lost
    ("flush", True, 6),
    ("obliterate", True, 6),
    ("drain", True, 6),
    ("rollback", True, 6),
    ("empty restart", True, 6),
    ("deleted hashes", True, 6),
    ("flush", False, 0),
    ("obliterate", False, 0),
    ("rollback", False, 0),
    ("empty restart", False, 0),
    ("deleted hashes", False, 0),
    ("deleted list", True, 4),
    ("remove", True, 0),
    ("clean", True, 0),
]


@pytest.fixture
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", StreamEnv)(tmp_path, stack)


@pytest.mark.slow
@pytest.mark.parametrize("backup_env", KINDS, indirect=True)
@pytest.mark.parametrize(("accident", "has_unfinished", "lost"), TABLE)
@pytest.mark.each_value
def test_only_unfinished_jobs_are_lost(backup_env, accident, has_unfinished, lost):
    backup_env.server.call("HSET", "bull:mails:meta", "opts.maxLenEvents", 10_000)
    saved = backup_env.save()
    is_restart = accident in ("rollback", "empty restart")
    with backup_env.backed_up():
        backup_env.app(
            add_finished_jobs("mails") + (add_unfinished_jobs("mails") if has_unfinished else "")
        )
        backup_env.catch_up()
        if not is_restart:
            ACCIDENTS[accident](backup_env, saved)
    if is_restart:
        ACCIDENTS[accident](backup_env, saved)
    is_held = bool(backup_env.prune())
    assert backup_env.losses() == ([({"mails": lost}, False)] if lost else [])
    assert is_held == bool(lost)
    if lost:
        with backup_env.backed_up():
            (problem,) = backup_env.status()["problems"]
            backup_env.follow_advice(problem)
        assert backup_env.unfinished("mails") == 6
        assert backup_env.losses() == []
        assert backup_env.prune() == 0


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bull", "bullmq-4", "bullmq-5"])
def test_older_libraries_report_the_same_losses(backup_env, package):
    calls = {"gone": obliterate, "drained": drain, "removed": remove, "cleaned": clean}
    code = [
        add_finished_jobs(name) + add_unfinished_jobs(name) + call(name)
        for name, call in calls.items()
    ]
    with backup_env.backed_up():
        backup_env.app("".join(code) + add_finished_jobs("done") + obliterate("done"), package)
    assert backup_env.losses() == [({"gone": 6}, False), ({"drained": 6}, False)]


@pytest.mark.slow
@pytest.mark.parametrize("backup_env", KINDS, indirect=True)
@pytest.mark.parametrize(("call", "lost"), [(drain, 5), (remove, 0), (clean, 0)])
@pytest.mark.each_value
def test_detects_losses_while_the_backup_process_was_stopped(backup_env, call, lost):
    with backup_env.backed_up():
        backup_env.app(add_unfinished_jobs("mails"))
    backup_env.app(build_finish_script("mails", 1) + call("mails") + build_add_script("mails", 1))
    assert backup_env.prune() == bool(lost)
    assert backup_env.losses() == ([({"mails": lost}, False)] if lost else [])
    if lost:
        with backup_env.backed_up():
            backup_env.follow_advice(backup_env.status()["problems"][0])
        assert backup_env.unfinished("mails") == lost + 1
        assert backup_env.losses() == []


@pytest.mark.slow
def test_running_backup_process_reports_a_drain_and_its_undo(backup_env):
    with backup_env.backed_up():
        backup_env.app(add_unfinished_jobs("mails") + drain("mails"))
        notice = backup_env.archiver.next(DataLossDetected)
        assert "the server has lost 6 jobs in mails in a drain" in notice.what
        assert not backup_env.archiver.is_healthy
        result = sturdis("archive", "missing", backup_env.url, backup_env.address)
        rows = " ".join(result.stdout.split())
        assert result.returncode == 1
        assert " mails waiting 4 " in rows
        backup_env.follow_advice(notice.do)
        wait_until(lambda: backup_env.archiver.is_healthy, "the archiver has seen the jobs")


@pytest.mark.slow
def test_obliterate_in_progress_is_reported_as_one_loss(backup_env):
    step = "await queue('mails').scripts.obliterate({ force: false, count: 4 });"
    with backup_env.backed_up():
        backup_env.app(
            add_unfinished_jobs("mails") + "await queue('mails').pause();" + step, "bullmq-5"
        )
        wait_until_stored(backup_env.server)
        stored = LossReview()
        review.update(backup_env.store, stored, dict(backup_env.store.objects()))
        backup_env.app(step, "bullmq-5")
    review.update(backup_env.store, stored, dict(backup_env.store.objects()))
    (loss,) = stored.losses
    (accident,) = log.iter_bulk_deletions(backup_env.address)
    assert loss.cause == "obliterate"
    assert loss.position == accident.position
    assert loss.queues[0].jobs == 6


@pytest.mark.slow
def test_surviving_jobs_do_not_hide_drained_ones(backup_env):
    bulk = "[0, 0, 1e7, 1e7].map((delay) => ({ name: 'job', opts: { timestamp: now, delay } }))"
    with backup_env.backed_up():
        backup_env.app(f"const now = Date.now(); await queue('mails').addBulk({bulk});")
        backup_env.app("await queue('mails').drain();")
    backup_env.restart(backup_env.save())
    assert backup_env.prune() == 1
    assert backup_env.losses() == [({"mails": 2}, False)]


@pytest.mark.slow
def test_restored_jobs_that_are_drained_again_are_lost_again(backup_env):
    with backup_env.backed_up():
        backup_env.app(add_unfinished_jobs("mails") + drain("mails"))
        backup_env.follow_advice(backup_env.status()["problems"][0])
        backup_env.app(drain("mails"))
    backup_env.restart(backup_env.save())
    assert backup_env.prune() == 1
    assert backup_env.losses() == [({"mails": 6}, False)]


@pytest.mark.slow
def test_keeps_the_snapshot_from_before_a_drain(backup_env):
    with backup_env.backed_up():
        backup_env.app(add_unfinished_jobs("mails") + drain("mails"))
    (chain,) = segments.load_chains(backup_env.store)
    assert sturdis("archive", "snapshot", backup_env.address).returncode == 0
    assert remove_expired(backup_env.store, clock.now_ms() + HOUR_MS, print).held_by
    assert segments.load_chains(backup_env.store)[0].snapshots[0] == chain.snapshots[0]


@pytest.mark.slow
def test_one_command_accepts_every_drain_of_a_queue(backup_env):
    with backup_env.backed_up():
        backup_env.app(
            (add_unfinished_jobs("nightly") + drain("nightly")) * 2
            + build_add_script("mails", 1)
            + drain("mails")
        )
        (note,) = backup_env.status()["notes"]
    assert note.endswith("--expect bull:nightly:drained=on-purpose")
    backup_env.accept("--queue", "nightly")
    assert backup_env.losses() == [({"mails": 1}, False)]
    backup_env.accept()
    backup_env.accept("--queue", "nightly")  # as after a night on which the queue was empty
    assert backup_env.prune() == 0


@pytest.mark.slow
def test_drain_is_still_reported_after_older_version_ran(backup_env):
    with backup_env.backed_up():
        backup_env.app(add_unfinished_jobs("mails") + drain("mails"))
        backup_env.archiver.next(DataLossDetected)
    content = b"".join(
        segments.decompress(
            layout.LOST_JOBS_FILENAME, backup_env.store.read(layout.LOST_JOBS_FILENAME)
        )
    )
    assert b'"format":2' in content


WORK = """
const q = queue('mails');
for (const every of [3600000, 7200000]) await schedule('mails', every);
for (let n = 0; n < 2; n++) {
  await add('mails', { delay: 3600000, deduplication: { id: 'latest', replace: true } });
  await add('mails', { jobId: 'order-1', removeOnComplete: true });
  await add('mails', { removeOnComplete: 1 });
}
await addFlow('mails');
const children = [{ name: 'job', queueName: 'other' }];
const parent = await flows.add({ name: 'job', queueName: 'mails', children });
await (await q.getJob(parent.job.id)).remove();
""".replace("\n", " ")

WORK_OFF = """
work('mails');
while (await q.getJobCountByTypes('wait', 'active', 'waiting-children')) await q.getJobCounts();
await workers.pop().close();
await q.removeJobScheduler('tick');
""".replace("\n", " ")


@pytest.mark.slow
@pytest.mark.parametrize("backup_env", KINDS, indirect=True)
def test_normal_traffic_is_not_reported_as_loss(backup_env):
    with backup_env.backed_up():
        backup_env.app(f"{{ {WORK} {WORK_OFF} }} {{ {WORK} }}")
    backup_env.app(WORK + WORK_OFF)  # in a gap
    assert backup_env.prune() == 0
    assert backup_env.losses() == []
