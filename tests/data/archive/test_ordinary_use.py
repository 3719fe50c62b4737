"""Normal use raises no alert, but `restore` still offers deleted unfinished jobs."""

import json
import random
from contextlib import ExitStack

import pytest

from sturdis.access.reach.server import at_address
from sturdis.data.archive.kinds import open_backup
from tests.support.backup_sites import Journal, Stream, add
from tests.support.journals import Journaled, node_application
from tests.support.running import sturdis, type_line

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node"), pytest.mark.slow]

both_kinds = pytest.mark.parametrize("site", [Stream, Journal], indirect=True)

DELAYED = "{ delay: 86400000 }"

FAIL = add("mails", 4, "{}") + (
    "{ const worker = new library.Worker('mails', null, { connection });"
    "for (let n = 0; n < 4; n++)"
    " await (await worker.getNextJob('token')).moveToFailed(new Error('no'), 'token', false); }"
)


@pytest.fixture
def site(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", Journal)(tmp_path, stack)


def alarms(site):
    status = open_backup(site.address).status(at_address(site.url))
    certain = (loss for loss in status.losses if loss.is_certain)
    return [(loss.kind, sorted(queue.name for queue in loss.queues)) for loss in certain]


def offered(site, *options):
    answer = sturdis("restore", site.address, "--into", site.url, "--json", *options)
    return json.loads(answer.stdout)["losses"]


def batch(name, chance):
    """Return code that fills a queue, works it off, and obliterates it at once."""
    jobs, workers = chance.choice([3, 40, 200]), chance.randint(1, 5)
    job_ms = chance.choice([0, 400, 3000]) * workers // jobs
    return (
        f"{{ const q = queue('{name}'); await q.addBulk(Array({jobs}).fill({{ name: 'row' }}));"
        f"const run = () => new Promise((end) => setTimeout(end, {job_ms}));"
        f"const w = new library.Worker(q.name, run, {{ connection, concurrency: {workers} }});"
        f"let left = {jobs}; await new Promise((end) => w.on('completed', () => --left || end()));"
        "await w.close(); await q.obliterate(); }"
    )


@pytest.mark.parametrize("seed", range(2))
def test_temporary_queues_raise_no_alarm(site, seed):
    chance = random.Random(seed)  # noqa: S311
    site.app(add("batch", 1) + "await queue('batch').drain();")  # so that it is followed at once
    with site.backed_up():
        site.app("".join(batch(chance.choice(["batch", f"new-{n}"]), chance) for n in range(8)))
        assert alarms(site) == []
    assert site.prune() == 0


def test_obliterating_a_busy_queue_with_a_backlog_raises_an_alarm(site):
    site.app(add("mails", 100))
    with site.backed_up():
        site.app(
            "work('mails', 100); while ((ledger.ran.mails ?? []).length < 20) await add('mails');"
            "await queue('mails').obliterate({ force: true });"
        )
        assert alarms(site) == [("obliterate", ["mails"])]


def test_trimming_all_events_raises_no_alarm(site):
    site.app(add("idle", 3, DELAYED) + add("mails", 200))
    with site.backed_up():
        site.app(
            "work('mails'); while (await queue('mails').getJobCountByTypes('wait', 'active'))"
            " for (const name of ['mails', 'idle']) await queue(name).trimEvents(0);"
            "await queue('mails').trimEvents(0);"
        )
        assert alarms(site) == []
        assert not [note for note in site.status()["notes"] if "idle" in note]


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ("clean(0, 'wait')", []),
        ("clean(0, 'delayed')", []),
        ("empty()", [("drain", ["mails"])]),
    ],
)
def test_only_the_empty_of_bull_raises_an_alarm(site, call, expected):
    site.app(add("mails", 20, DELAYED if "delayed" in call else "{}"), "bull")
    with site.backed_up():
        site.app(f"await queue('mails').{call};", "bull")
        assert alarms(site) == expected
        assert [loss["jobs"] for loss in offered(site)] == [20]


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("seed", range(3))
def test_a_flush_of_bull_is_one_loss(site, seed):
    chance = random.Random(seed)  # noqa: S311
    names = [f"q{number}" for number in range(5)]
    options = [DELAYED, "{}", "{ jobId: `own-${serial}${Date.now()}` }"]

    def fill(least, most):
        return "".join(
            add(name, chance.randint(least, most), chance.choice(options)) for name in names
        )

    site.app(fill(1, 20), "bull")
    with site.backed_up():
        site.app(fill(0, 5) + "await queue('q0').client.flushall();" + fill(0, 40), "bull")
        (loss,) = offered(site)
        (listed,) = open_backup(site.address).status(at_address(site.url)).losses
    assert (loss["kind"], len(loss["queues"]), listed.is_of_all_queues) == ("flush", 5, True)
    assert loss["command"].endswith(f"--loss {listed.short_id}")


@both_kinds
@pytest.mark.parametrize("kind", ["flush", "obliterate", "clean"])
def test_failed_jobs_are_offered_without_an_alarm(site, kind):
    calls = {"obliterate": "obliterate()", "clean": "clean(0, 0, 'failed')"}
    site.app(FAIL)
    with site.backed_up():
        if kind == "flush":
            site.server.call_all([("FLUSHALL",), ("SET", "cache", 1)])
        else:
            site.app(f"await queue('mails').{calls[kind]};")
        assert site.status()["problems"] == []
        (loss,) = offered(site)
        assert (loss["kind"], loss["jobs"], loss["quiet"]) == (kind, 4, True)
        type_line(f"{loss['command']} --yes")
        assert (site.server.call("ZCARD", "bull:mails:failed"), offered(site)) == (4, [])


@both_kinds
def test_a_queue_that_is_drained_on_purpose_raises_only_the_alarm_of_a_flush(site):
    site.expect = ["night*:drained=on-purpose"]
    site.app(add("nightly", 3) + add("mails", 2))
    with site.backed_up():
        site.app("await queue('nightly').drain();")
        assert alarms(site) == []
        assert [(loss["jobs"], loss["quiet"]) for loss in offered(site)] == [(3, True)]
    assert site.prune() == 0
    site.app(add("nightly", 3))
    with site.backed_up():
        site.app("await queue('nightly').drain(); await queue('mails').drain();")
        assert alarms(site) == [("drain", ["mails"])]
        site.follow_advice(site.status()["problems"][0])
    assert (site.unfinished("nightly"), site.unfinished("mails")) == (0, 2)
    site.app(add("nightly", 3))
    with site.backed_up():
        site.server.call("FLUSHALL")
        assert alarms(site) == [("flush", ["mails", "nightly"])]


@both_kinds
def test_a_dry_run_lists_the_same_losses(site):
    site.app(add("mails", 3))
    with site.backed_up():
        site.server.call("FLUSHALL")
        for _is_in_use in (False, True):
            site.catch_up()
            real, dry = offered(site), offered(site, "--dry-run")
            assert [(loss["id"], loss["jobs"]) for loss in dry] == [(real[0]["id"], 3)]
            site.app(add("newer", 1))


@both_kinds
def test_missing_lists_and_saves_the_lost_jobs(site):
    site.app(add("mails", 3))
    with site.backed_up():
        site.server.call("FLUSHALL")
    with site.backed_up():
        file = site.folder / "lost.jsonl"
        for words in ((site.address,), (site.url, site.address, "--export", str(file))):
            answer = sturdis("archive", "missing", "--json", *words)
            (group,) = json.loads(answer.stdout)
            assert (answer.returncode, sorted(group["ids"])) == (1, ["1", "2", "3"])
        assert (
            sturdis("queues", "restore", str(file), "--yes", "--target", site.url).returncode == 0
        )
        assert site.unfinished("mails") == 3
        assert sturdis("archive", "missing", site.url, site.address).returncode == 0


def test_a_deployment_with_two_archivers_invents_no_loss(site):
    site.app(add("mails", 1))
    old = Journaled(site.server.port, site.address)
    with node_application(site.server.port) as app, site.backed_up():
        app("work('mails', 20); produce('mails', 2);")
        for _deployment in range(3):
            with old.running():
                alarms(site)  # which takes a while
        app("await stopProducing();")
        assert alarms(site) == []
