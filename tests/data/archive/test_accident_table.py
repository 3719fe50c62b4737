"""Check the data loss table in docs/decisions/archive.md against both backup modes.

A job is lost if it was added, has not ended, and is not on the server.
"""

from contextlib import ExitStack

import pytest

from sturdis.access.local import clock
from sturdis.data.archive import layout, log, run, segments
from sturdis.data.archive.notices import Shrunk
from sturdis.data.archive.stream.loss import review
from tests.support.archives import wait_until_stored
from tests.support.backup_sites import HOUR_MS, Journal, Stream, add, finish
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]

KINDS = [Stream, Journal]

DELAYED = f"{{ delay: {HOUR_MS} }}"


def finished(name):
    """Return code that leaves two completed jobs and a failed one."""
    return (
        add(name, 3, "{}") + finish(name, 2) + f"{{ const q = queue('{name}');"
        "const w = isBull ? q : new library.Worker(q.name, null, { connection });"
        "await (await w.getNextJob('token')).moveToFailed(new Error('no'), isBull || 'token'); }"
    )


def unfinished(name):
    """Return code that adds four waiting jobs and two delayed ones."""
    return add(name, 4) + add(name, 2, DELAYED)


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
    "flush": lambda site, _saved: site.server.call("FLUSHALL"),
    "obliterate": lambda site, _saved: site.app(obliterate("mails")),
    "drain": lambda site, _saved: site.app(drain("mails")),
    "rollback": lambda site, saved: site.restart(saved),
    "empty restart": lambda site, _saved: site.restart(),
    "deleted hashes": lambda site, _saved: site.server.call(
        "DEL", *(f"bull:mails:{job}" for job in range(1, 10))
    ),
    "deleted list": lambda site, _saved: site.server.call("DEL", "bull:mails:wait"),
    "remove": lambda site, _saved: site.app(remove("mails")),
    "clean": lambda site, _saved: site.app(clean("mails")),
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
    ("deleted list", True, 0),
    ("remove", True, 0),
    ("clean", True, 0),
]


@pytest.fixture
def site(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", Stream)(tmp_path, stack)


@pytest.mark.slow
@pytest.mark.parametrize("site", KINDS, indirect=True)
@pytest.mark.parametrize(("accident", "has_unfinished", "lost"), TABLE)
def test_only_unfinished_jobs_are_lost(site, accident, has_unfinished, lost):
    site.server.call("HSET", "bull:mails:meta", "opts.maxLenEvents", 10_000)
    saved = site.save()
    is_restart = accident in ("rollback", "empty restart")
    with site.backed_up():
        site.app(finished("mails") + unfinished("mails") * has_unfinished)
        site.catch_up()
        if not is_restart:
            ACCIDENTS[accident](site, saved)
    if is_restart:
        ACCIDENTS[accident](site, saved)
    is_held = bool(site.prune())
    assert (site.losses(), is_held) == ([({"mails": lost}, False)] * bool(lost), bool(lost))
    if lost:
        with site.backed_up():
            (problem,) = site.status()["problems"]
            site.follow_advice(problem)
        assert site.unfinished("mails") == lost
        assert (site.losses(), site.prune()) == ([], 0)


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bull", "bullmq-4", "bullmq-5"])
def test_older_libraries_report_the_same_losses(site, package):
    calls = {"gone": obliterate, "drained": drain, "removed": remove, "cleaned": clean}
    code = [finished(name) + unfinished(name) + call(name) for name, call in calls.items()]
    with site.backed_up():
        site.app("".join(code) + finished("done") + obliterate("done"), package)
    drained = 4 if package == "bull" else 6  # its `empty` leaves the hashes of delayed jobs
    assert site.losses() == [({"gone": 6}, False), ({"drained": drained}, False)]


@pytest.mark.slow
@pytest.mark.parametrize("site", KINDS, indirect=True)
@pytest.mark.parametrize(("call", "lost"), [(drain, 5), (remove, 0), (clean, 0)])
def test_detects_losses_while_the_archiver_was_stopped(site, call, lost):
    with site.backed_up():
        site.app(unfinished("mails"))
    site.app(finish("mails", 1) + call("mails") + add("mails", 1))
    assert (site.prune(), site.losses()) == (bool(lost), [({"mails": lost}, False)] * bool(lost))
    if lost:
        with site.backed_up():
            site.follow_advice(site.status()["problems"][0])
        assert (site.unfinished("mails"), site.losses()) == (lost + 1, [])


@pytest.mark.slow
def test_a_running_archiver_reports_a_drain_and_its_undo(site):
    with site.backed_up():
        site.app(unfinished("mails") + drain("mails"))
        notice = site.archiver.next(Shrunk)
        assert "the server has lost 6 jobs of mails in a drain" in notice.what
        assert not site.archiver.is_healthy
        listed = sturdis("archive", "missing", site.url, site.address)
        rows = " ".join(listed.stdout.split())
        assert (listed.returncode, " mails waiting 4 " in rows) == (1, True)
        site.follow_advice(notice.do)
        wait_until(lambda: site.archiver.is_healthy, "the archiver has seen the jobs")


@pytest.mark.slow
def test_obliterate_reviewed_halfway_is_one_loss(site):
    step = "await queue('mails').scripts.obliterate({ force: false, count: 4 });"
    with site.backed_up():
        site.app(unfinished("mails") + "await queue('mails').pause();" + step, "bullmq-5")
        wait_until_stored(site.server)
        stored = review.Review()
        review.update(site.store, stored, dict(site.store.objects()))
        site.app(step, "bullmq-5")
    review.update(site.store, stored, dict(site.store.objects()))
    (loss,) = stored.losses
    (accident,) = log.accidents(site.address)
    assert (loss.cause, loss.position, loss.queues[0].jobs) == ("obliterate", accident.position, 6)


@pytest.mark.slow
def test_surviving_jobs_do_not_hide_drained_ones(site):
    bulk = "[0, 0, 1e7, 1e7].map((delay) => ({ name: 'job', opts: { timestamp: now, delay } }))"
    with site.backed_up():
        site.app(f"const now = Date.now(); await queue('mails').addBulk({bulk});")
        site.app("await queue('mails').drain();")
    site.restart(site.save())
    assert (site.prune(), site.losses()) == (1, [({"mails": 2}, False)])


@pytest.mark.slow
def test_restored_jobs_that_are_drained_again_are_lost_again(site):
    with site.backed_up():
        site.app(unfinished("mails") + drain("mails"))
        site.follow_advice(site.status()["problems"][0])
        site.app(drain("mails"))
    site.restart(site.save())
    assert (site.prune(), site.losses()) == (1, [({"mails": 6}, False)])


@pytest.mark.slow
def test_keeps_the_snapshot_from_before_a_drain(site):
    with site.backed_up():
        site.app(unfinished("mails") + drain("mails"))
    (chain,) = segments.chains(site.store)
    assert sturdis("archive", "snapshot", site.address).returncode == 0
    assert run.remove_expired(site.store, clock.now_ms() + HOUR_MS, print).held_by
    assert segments.chains(site.store)[0].snapshots[0] == chain.snapshots[0]


@pytest.mark.slow
def test_one_command_accepts_every_drain_of_a_queue(site):
    with site.backed_up():
        site.app((unfinished("nightly") + drain("nightly")) * 2 + add("mails", 1) + drain("mails"))
        (note,) = site.status()["notes"]
    assert note.endswith("--expect bull:nightly:drained=on-purpose")
    site.accept("--queue", "nightly")
    assert site.losses() == [({"mails": 1}, False)]
    site.accept()
    site.accept("--queue", "nightly")  # as after a night on which the queue was empty
    assert site.prune() == 0


@pytest.mark.slow
def test_an_earlier_release_cannot_forget_a_drain(site):
    with site.backed_up():
        site.app(unfinished("mails") + drain("mails"))
        site.archiver.next(Shrunk)
    content = b"".join(segments.decompress(layout.REVIEW, site.store.read(layout.REVIEW)))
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
@pytest.mark.parametrize("site", KINDS, indirect=True)
def test_ordinary_work_is_no_loss(site):
    with site.backed_up():
        site.app(f"{{ {WORK} {WORK_OFF} }} {{ {WORK} }}")
    site.app(WORK + WORK_OFF)  # in a gap
    assert (site.prune(), site.losses()) == (0, [])
