"""Normal use raises no alert, but `restore` still offers deleted unfinished jobs."""

import json
import random
from contextlib import ExitStack

import pytest

from sturdis.access.connect.server import at_address
from sturdis.data.archive.status.kinds import open_backup
from tests.support.backup_sites import JournalEnv, StreamEnv, build_add_script
from tests.support.journals import JournalBackup, node_application
from tests.support.running import run_printed_command, sturdis
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node"), pytest.mark.slow]

both_kinds = pytest.mark.parametrize("backup_env", [StreamEnv, JournalEnv], indirect=True)

DELAYED = "{ delay: 86400000 }"

FAIL = build_add_script("mails", 4, "{}") + (
    "{ const worker = new library.Worker('mails', null, { connection });"
    "for (let n = 0; n < 4; n++)"
    " await (await worker.getNextJob('token')).moveToFailed(new Error('no'), 'token', false); }"
)


@pytest.fixture
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", JournalEnv)(tmp_path, stack)


def list_alerts(backup_env):
    status = open_backup(backup_env.address).status(at_address(backup_env.url))
    certain = (loss for loss in status.losses if loss.is_certain)
    return [(loss.kind, sorted(queue.name for queue in loss.queues)) for loss in certain]


def list_offered_losses(backup_env, *options):
    result = sturdis("restore", backup_env.address, "--into", backup_env.url, "--json", *options)
    return json.loads(result.stdout)["losses"]


def build_batch_script(name, rng):
    """Return code that fills a queue, works it off, and obliterates it at once."""
    jobs = rng.choice([3, 40, 200])
    workers = rng.randint(1, 5)
    job_ms = rng.choice([0, 400, 3000]) * workers // jobs
    return (
        f"{{ const q = queue('{name}'); await q.addBulk(Array({jobs}).fill({{ name: 'row' }}));"
        f"const run = () => new Promise((end) => setTimeout(end, {job_ms}));"
        f"const w = new library.Worker(q.name, run, {{ connection, concurrency: {workers} }});"
        f"let left = {jobs}; await new Promise((end) => w.on('completed', () => --left || end()));"
        "await w.close(); await q.obliterate(); }"
    )


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.every_other
def test_temporary_queues_do_not_alert(backup_env, seed):
    rng = random.Random(seed)  # noqa: S311
    backup_env.app(
        build_add_script("batch", 1) + "await queue('batch').drain();"
    )  # so that it is followed at once
    with backup_env.backed_up():
        backup_env.app(
            "".join(build_batch_script(rng.choice(["batch", f"new-{n}"]), rng) for n in range(8))
        )
        assert list_alerts(backup_env) == []
    assert backup_env.prune() == 0


def test_obliterating_a_busy_queue_with_a_backlog_raises_an_alert(backup_env):
    backup_env.app(build_add_script("mails", 100))
    with backup_env.backed_up():
        backup_env.app(
            "work('mails', 100); while ((ledger.ran.mails ?? []).length < 20) await add('mails');"
            "await queue('mails').obliterate({ force: true });"
        )
        assert list_alerts(backup_env) == [("obliterate", ["mails"])]


def test_trimming_all_events_does_not_alert(backup_env):
    backup_env.app(build_add_script("idle", 3, DELAYED) + build_add_script("mails", 200))
    with backup_env.backed_up():
        backup_env.app(
            "work('mails'); while (await queue('mails').getJobCountByTypes('wait', 'active'))"
            " for (const name of ['mails', 'idle']) await queue(name).trimEvents(0);"
            "await queue('mails').trimEvents(0);"
        )
        assert list_alerts(backup_env) == []
        assert not [note for note in backup_env.status()["notes"] if "idle" in note]


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ("clean(0, 'wait')", []),
        ("clean(0, 'delayed')", []),
        ("empty()", [("drain", ["mails"])]),
    ],
)
def test_alerts_on_bull_empty_but_not_on_routine_calls(backup_env, call, expected):
    backup_env.app(build_add_script("mails", 20, DELAYED if "delayed" in call else "{}"), "bull")
    with backup_env.backed_up():
        backup_env.app(f"await queue('mails').{call};", "bull")
        assert list_alerts(backup_env) == expected
        assert [loss["jobs"] for loss in list_offered_losses(backup_env)] == [20]


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("seed", range(3))
def test_flush_of_bull_is_one_loss(backup_env, seed):
    rng = random.Random(seed)  # noqa: S311
    names = [f"q{number}" for number in range(5)]
    options = [DELAYED, "{}", "{ jobId: `own-${serial}${Date.now()}` }"]

    def fill(least, most):
        return "".join(
            build_add_script(name, rng.randint(least, most), rng.choice(options)) for name in names
        )

    backup_env.app(fill(1, 20), "bull")
    with backup_env.backed_up():
        backup_env.app(fill(0, 5) + "await queue('q0').client.flushall();" + fill(0, 40), "bull")
        (loss,) = list_offered_losses(backup_env)
        (listed_loss,) = open_backup(backup_env.address).status(at_address(backup_env.url)).losses
    assert loss["kind"] == "flush"
    assert len(loss["queues"]) == 5
    assert listed_loss.is_of_all_queues is True
    assert loss["command"].endswith(f"--loss {listed_loss.short_id}")


@both_kinds
@pytest.mark.parametrize("kind", ["flush", "obliterate", "clean"])
@pytest.mark.each_value
def test_failed_jobs_are_offered_without_an_alert(backup_env, kind):
    calls = {"obliterate": "obliterate()", "clean": "clean(0, 0, 'failed')"}
    backup_env.app(FAIL)
    with backup_env.backed_up():
        if kind == "flush":
            backup_env.server.call_all([("FLUSHALL",), ("SET", "cache", 1)])
        else:
            backup_env.app(f"await queue('mails').{calls[kind]};")
        assert backup_env.status()["problems"] == []
        (loss,) = list_offered_losses(backup_env)
        assert loss["kind"] == kind
        assert loss["jobs"] == 4
        assert loss["quiet"] is True
        run_printed_command(f"{loss['command']} --yes")
        assert backup_env.server.call("ZCARD", "bull:mails:failed") == 4
        assert list_offered_losses(backup_env) == []


@both_kinds
def test_allowed_drain_does_not_alert_but_flush_does(backup_env):
    backup_env.expect = ["night*:drained=on-purpose"]
    backup_env.app(build_add_script("nightly", 3) + build_add_script("mails", 2))
    with backup_env.backed_up():
        backup_env.app("await queue('nightly').drain();")
        assert list_alerts(backup_env) == []
        assert [(loss["jobs"], loss["quiet"]) for loss in list_offered_losses(backup_env)] == [
            (3, True)
        ]
    assert backup_env.prune() == 0
    backup_env.app(build_add_script("nightly", 3))
    with backup_env.backed_up():
        backup_env.app("await queue('nightly').drain(); await queue('mails').drain();")
        assert list_alerts(backup_env) == [("drain", ["mails"])]
        backup_env.follow_advice(backup_env.status()["problems"][0])
    assert backup_env.unfinished("nightly") == 0
    assert backup_env.unfinished("mails") == 2
    backup_env.app(build_add_script("nightly", 3))
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        assert list_alerts(backup_env) == [("flush", ["mails", "nightly"])]


@both_kinds
def test_dry_run_lists_the_same_losses(backup_env):
    backup_env.app(build_add_script("mails", 3))
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        for _is_in_use in (False, True):
            backup_env.catch_up()
            real = list_offered_losses(backup_env)
            dry = list_offered_losses(backup_env, "--dry-run")
            assert [(loss["id"], loss["jobs"]) for loss in dry] == [(real[0]["id"], 3)]
            backup_env.app(build_add_script("newer", 1))


@both_kinds
def test_archive_missing_lists_and_exports_lost_jobs(backup_env):
    backup_env.app(build_add_script("mails", 3))
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    with backup_env.backed_up():
        file = backup_env.folder / "lost.jsonl"
        for args in (
            (backup_env.address,),
            (backup_env.url, backup_env.address, "--export", str(file)),
        ):
            result = sturdis("archive", "missing", "--json", *args)
            (group,) = json.loads(result.stdout)
            assert result.returncode == 1
            assert sorted(group["ids"]) == ["1", "2", "3"]
        assert (
            sturdis(
                "queues", "restore", str(file), "--yes", "--no-pause", "--target", backup_env.url
            ).returncode
            == 0
        )
        assert backup_env.unfinished("mails") == 3
        assert sturdis("archive", "missing", backup_env.url, backup_env.address).returncode == 0


def test_overlapping_backup_processes_report_no_false_loss(backup_env):
    backup_env.app(build_add_script("mails", 1))
    old = JournalBackup(backup_env.server.port, backup_env.address)
    with node_application(backup_env.server.port) as app, backup_env.backed_up():
        app("work('mails', 20); produce('mails', 2);")
        for _deployment in range(3):
            with old.running():
                list_alerts(backup_env)  # which takes a while
        app("await stopProducing();")
        assert list_alerts(backup_env) == []


@pytest.mark.tier("older-bullmq")
def test_offers_cleaned_bull_jobs_before_the_next_export(backup_env):
    backup_env.app(build_add_script("mails", 20, "{}"), "bull")
    backup = JournalBackup(backup_env.server.port, backup_env.address)
    with backup.running(is_restoring=lambda: True):  # postpones the export
        backup_env.app("await queue('mails').clean(0, 'wait');", "bull")
        wait_until(lambda: sum(len(b.removed + b.deleted) for b in backup.blocks()) == 20, "a read")
        assert [loss["jobs"] for loss in list_offered_losses(backup_env)] == [20]
