"""`queues find --history` and `queues show --history` through the command line."""

import json
import os
import re
from contextlib import suppress

import pytest

from sturdis.data.archive.exports.journal import history
from sturdis.data.archive.exports.journal import segments as journal
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.errors import UNDETERMINED, USAGE, ArchiveError
from sturdis.model.bullmq.changes import JobChange
from tests.data.history.sites import MARKS, application, list_events, query, run_history
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = MARKS

GONE = {"removeOnComplete": True, "removeOnFail": True}


def list_orders(report):
    return [job["data"]["order"] for job in report["jobs"]]


@pytest.mark.parametrize("package", ["bullmq", "bull-4"])
def test_shows_attempts_a_loss_and_its_restore(env, package):
    with application(env, package) as app, env.backed_up():
        app.add("order-1187", {"attempts": 2, **GONE}, "welcome", fails=1, result=[{}])
        env.catch_up()
        env.server.call("FLUSHALL")
        env.catch_up()
        env.restore_losses()
        app.work()
    with env.backed_up():
        pass

    (job,) = query(env, "show", "mails", "1")["jobs"]
    assert list_events(job) == [
        "added", "lost", "restored", "started", "error", "started", "completed", "removed",
    ]  # fmt: skip
    lines = re.findall(r"UTC  (.*)", run_history(env, "show", "mails", "1").stdout)
    assert re.fullmatch(r"lost in a FLUSHALL \(see loss \w{8}\)", lines[1])
    assert lines[4:7] == [
        "attempt 1 failed: no route 1",
        "attempt 2 started",
        "attempt 2 completed: [{}]",
    ]
    found = run_history(env, "find", "mails", "--contains", "order-1187").stdout
    assert re.search(r"completed +1 +welcome +\[\{\}\]\n\n1 match in the backup of mails", found)


def test_reused_id_shows_each_job_and_a_reference_selects_one(env):
    with application(env) as app, env.backed_up():
        for order in ("first", "second"):
            app.add(order, {"jobId": "ann@example.com", **GONE})
            app.work()

    report = query(env, "show", "mails", "ann@example.com")
    assert list_orders(report) == ["first", "second"]
    assert list_orders(query(env, "show", "mails", report["jobs"][1]["reference"])) == ["second"]


def test_searches_all_queues_prefixes_and_databases(env):
    with application(env) as app, env.backed_up():
        app.add("order-1", GONE)
        app.run(
            "const q = new library.Queue('bills', { connection: { ...connection, db: 2 }, "
            "prefix: 'shop:eu' }); await q.add('job', { order: 'order-1' }); await q.close()"
        )

    jobs = query(env, "find", "--contains", "order-1")["jobs"]
    assert [(job["prefix"], job["queue"], job["db"], job["id"]) for job in jobs] == [
        ("bull", "mails", 0, "1"),
        ("shop:eu", "bills", 2, "1"),
    ]


def test_period_selects_by_the_finish_time(env):
    with application(env) as app, env.backed_up():
        for order in ("early", "middle", "late"):
            app.add(order, GONE)
            app.work()
    middle_ms = query(env, "find", "mails")["jobs"][1]["time_ms"]
    moment = segments.layout.format_time_ms(middle_ms)

    assert list_orders(query(env, "find", "mails", "--since", moment)) == ["middle", "late"]
    assert list_orders(query(env, "find", "mails", "--until", moment)) == ["early", "middle"]
    assert list_orders(query(env, "find", "mails", "--limit", "1")) == ["early"]
    assert "nothing from that period" in run_history(env, "find", "--until", "3d").stdout


def test_names_the_gap_and_a_job_that_left_in_it(env):
    with application(env) as app:
        with env.backed_up():
            app.add("order-1", GONE)
        app.work()
    env.restart(env.save())
    with env.backed_up():
        pass

    report = query(env, "find", "mails", "--contains", "order-1")
    assert [job["state"] for job in report["jobs"]] == ["missing"]
    assert [gap["cause"] for gap in report["history"]["gaps"]] == ["interrupted"]


def test_finds_a_job_whose_add_was_pruned(env):
    with application(env) as app:
        with env.backed_up():
            app.add("order-1", GONE, result="sent")
        assert env.prune() == 0
        with env.backed_up():
            app.work()

    assert list_orders(query(env, "find", "mails", "--result", "sent")) == ["order-1"]


@pytest.mark.parametrize(
    "damage", [lambda path: path.unlink(), lambda path: path.write_bytes(b"x")]
)
def test_damage_is_a_gap_and_the_other_jobs_are_found(env, damage):
    with application(env) as app:
        for order in ("before", "damaged", "after"):
            with env.backed_up():
                app.add(order)
    (chain,) = segments.load_chains(env.store)
    for stored in chain.segments:
        if b"damaged" in b"".join(
            s.body for s in segments.read_segments(env.store, chain, [stored])
        ):
            damage(env.folder / "store" / chain.segment_name(stored))

    report = query(env, "find", "mails", code=UNDETERMINED)
    assert list_orders(report) == ["before", "after"]
    assert [gap["cause"] for gap in report["history"]["gaps"]] == ["damaged"]


@pytest.mark.parametrize("mode", ["exports"])
def test_export_mode_counts_the_jobs_that_it_never_read(env):
    with application(env) as app:
        with env.backed_up():
            app.add("read", GONE, result="sent")
            wait_until(lambda: query(env, "find")["jobs"], "the job is in the change log")
        app.add("unread", GONE, result="sent")
        app.work()
        with env.backed_up():
            pass

    report = query(env, "find", "mails", "--contains", "read")
    assert (list_orders(report), report["jobs_without_data"]) == (["read"], 1)
    assert len(query(env, "find", "mails", "--result", "sent")["jobs"]) == 2


@pytest.mark.parametrize("mode", ["exports"])
def test_export_mode_takes_the_data_of_a_kept_job_from_the_next_export(env):
    with application(env) as app:
        with env.backed_up():
            app.add("first")
            env.journaled.await_change("1")
        app.add("kept", result="sent")
        app.work()
        with env.backed_up():
            pass

    report = query(env, "find", "mails", "--result", "sent")
    assert (list_orders(report), report["jobs_without_data"]) == (["kept"], 0)


class UndeletableStore(FolderStore):
    """A stand-in for a bucket without permission to delete."""

    def remove(self, name):
        raise ArchiveError("archive.store", f"cannot delete {name}", why="denied", do="allow it")


@pytest.mark.parametrize("mode", ["exports"])
@pytest.mark.parametrize("store_type", [FolderStore, UndeletableStore])
def test_export_mode_keeps_its_history_until_it_is_pruned(env, store_type):
    with application(env) as app, env.backed_up():
        app.add("order-1", GONE, result="sent")
        env.journaled.await_change("1")
        app.work()
    before = query(env, "show", "mails", "1")["jobs"]
    for _export in range(2):
        with env.backed_up():
            pass
        with suppress(ArchiveError):
            store = store_type(env.folder / "store")
            history.retire_segments(store, env.journaled.newest().time_ms, lambda: None)

    assert bool(env.journaled.changes()) == (store_type is UndeletableStore)
    report = query(env, "show", "mails", "1")
    assert (report["jobs"], report["history"]["gaps"]) == (before, [])
    assert len(env.store.objects("history/")) >= 2
    env.prune()
    assert env.store.objects("history/") == []


@pytest.mark.parametrize("mode", ["exports"])
def test_export_mode_takes_a_loss_from_the_ledger(env):
    with application(env) as app, env.backed_up():
        app.add("order-1", {"delay": 3_600_000})
        env.journaled.await_change("1")
        env.server.call("FLUSHALL")
        wait_until(lambda: env.journaled.newest().losses, "a loss")

    (job,) = query(env, "show", "mails", "1")["jobs"]
    assert (job["state"], job["steps"][-1]["loss"]) == (
        "lost",
        env.status()["open_losses"][0]["loss"],
    )


def test_follows_jobs_through_a_restore_of_the_whole_server(env):
    with application(env) as app, env.backed_up():
        app.add("order-1", GONE, result="sent", padding="compressible " * 50)
        env.catch_up()
        env.server.call("FLUSHALL")
        env.catch_up()
        env.restore("--replace", "--to", "before:flushall", "--no-pause")
    with application(env) as app, env.backed_up():
        app.work()

    for words in (("--result", "sent"), ("--contains", "order-1"), ()):
        (job,) = query(env, "find", "mails", *words)["jobs"]
        assert (job["db"], list_events(job)[1:5]) == (
            0,
            ["lost", "restored", "started", "completed"],
        )


def test_job_text_cannot_control_the_terminal_or_show_a_password(env):
    with application(env) as app, env.backed_up():
        app.add("x", GONE, "\x1b[2J", fails=1, error="redis://app:hunter2@db\n\x1b[2J")
        app.work()

    for words in (("find", "mails"), ("show", "mails", "1")):
        lines = run_history(env, *words).stdout.splitlines()
        assert not [line for line in lines if "\x1b" in line]
        assert not [line for line in lines if "hunter2" in line and not line.startswith("Data")]


def test_uses_the_backup_from_the_environment(env):
    with application(env) as app, env.backed_up():
        app.add("order-1")
    environ = {**os.environ, "STURDIS_BACKUP": env.address}

    result = sturdis("queues", "find", "mails", "--history", "--json", env=environ)
    assert list_orders(json.loads(result.stdout)) == ["order-1"]
    assert "has no queue bull:mail " in run_history(env, "find", "mail", code=USAGE).stderr


def test_history_options_require_history():
    result = sturdis("queues", "find", "mails", "--archive", "backup")
    assert (result.returncode, "--archive requires --history" in result.stderr) == (USAGE, True)


def test_show_explains_a_removed_job_from_the_events(env):
    with application(env) as app:
        app.add("order-1", GONE, result="sent")
        app.work()

    result = sturdis("queues", "show", env.url, "mails", "1")
    assert re.findall(r"UTC +(.*)", result.stderr) == ["added", "started", 'completed: "sent"']
    assert "add --history" in result.stderr


@pytest.mark.parametrize("mode", ["exports"])
@pytest.mark.parametrize("source", ["changes", "edits"])
def test_export_mode_lists_a_job_once_if_it_is_read_before_its_last_events(env, source):
    env.plant("mails", 1)
    now_ms = env.export().time_ms + 1
    timestamp = env.server.call("HGET", "bull:mails:1", "timestamp").decode()
    fields = {"timestamp": timestamp, "opts": "{}", "finishedOn": f"{now_ms}", "returnvalue": "1"}
    reading = JobChange("1", f"{now_ms}-0" if source == "changes" else "", "waiting", fields=fields)
    events = (JobChange("1", f"{now_ms}-1", state) for state in ("active", "completed"))
    contents = ({source: [reading]}, *({"changes": [event]} for event in events))
    blocks = [journal.JournalBlock("bull", "mails", 0, now_ms, **parts) for parts in contents]
    lines = [*map(journal.encode, blocks)]
    journal.write(env.store, journal.build_name(now_ms, "a"), journal.SegmentHeader(), lines)

    (job,) = query(env, "show", "mails", "1")["jobs"]
    assert list_events(job).count("completed") == 1
