"""`restore --queue` undoes accidents of real Bull and BullMQ, while the server keeps running."""

import json
import os
import subprocess
import time
from collections import Counter
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.layout import SegmentObject, StreamPosition
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.loss import deletion_index, deletions
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import export_run
from tests import tiers
from tests.support import SUPPORT
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]

PACKAGES = os.environ.get("UNDO_PACKAGES", "bull bullmq-4 bullmq-5 bullmq").split()


class Site:
    """An archived server, and an application on it."""

    def __init__(self, server, store, node, folder):
        self.server = server
        self.store = str(store)
        self._node = node
        self._folder = folder
        self.url = f"redis://{LOOPBACK}:{server.port}"

    def app(self, code):
        self._node.stdin.write(code + "\n")
        self._node.stdin.flush()
        return json.loads(self._node.stdout.readline())

    def restore(self, *options, queue="mails"):
        result = self.try_restore("--queue", queue, "--json", *options)
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    def try_restore(self, *options):
        return sturdis("restore", self.store, "--into", self.url, "--yes", *options)

    def now(self):
        """Return a time that lies between all that was written so far and what follows."""
        wait_until_stored(self.server)
        now = time.time_ns() // 1_000_000
        wait_until(lambda: time.time_ns() // 1_000_000 > now, "the clock has advanced")
        return str(now)

    def content(self, name="mails"):
        """Return the jobs, schedulers and settings of a queue, with the order of its list."""
        path = self._folder / "content.jsonl"
        with RedisConnection(Address(LOOPBACK, self.server.port)) as conn:
            export_run.export(conn, path, [Queue("bull", name)])
        lines = [json.loads(line) for line in path.read_text().splitlines()[1:-1]]
        path.unlink()
        for line in lines:
            del line["file"]
            line.pop("last_event", None)  # a deletion starts a new stream
            line.get("dependencies", []).sort()
        waiting = self.server.call("LRANGE", f"bull:{name}:wait", 0, -1)
        return (
            {(line.get("kind"), line.get("id")): line for line in lines},
            [job for job in waiting if not job.startswith(b"0:")],
        )


@contextmanager
def start_backup_env(folder, package="bullmq"):
    store = open_store(f"file://{folder}/store")
    with start_server(folder / "live", *SETTINGS) as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        command = [tiers.program("node"), SUPPORT / "undo.mjs", str(server.port), package]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, **pipes) as node:
            yield Site(server, store, node, folder)


@pytest.fixture
def backup_env(tmp_path):
    with start_backup_env(tmp_path) as env:
        yield env


@pytest.mark.slow
@pytest.mark.parametrize("package", PACKAGES)
def test_detects_and_restores_each_kind_of_deletion(tmp_path, package):
    with start_backup_env(tmp_path, package) as backup_env:
        backup_env.app("await fill('mails'); await fill('other')")
        accidents = {
            "obliterate": "await queue('mails').obliterate({ count: 3 })",
            "drain": "await (isBull ? queue('mails').empty() : queue('mails').drain(true))",
            "clean": "await queue('mails').clean(0, ...(isBull ? ['wait'] : [0, 'wait']))",
        }
        before = backup_env.content()
        other = backup_env.content("other")
        for kind, call in accidents.items():
            backup_env.app(call)
            assert backup_env.restore("--to", f"before:{kind}")["jobs"]
            assert backup_env.content() == before, kind
        assert backup_env.content("other") == other
        backup_env.server.call("FLUSHDB")
        backup_env.restore("--to", "before:flushdb", "--queue", "other")
        assert backup_env.content() == before
        assert backup_env.content("other") == other
        wait_until_stored(backup_env.server)
        listed = sturdis(
            "archive", "log", backup_env.store, "--losses", "--json"
        ).stdout.splitlines()
        assert [json.loads(line)["accident"] for line in listed] == [*accidents, "flushdb"]


@pytest.mark.slow
def test_undoes_obliterate_under_load_without_loss_or_duplicates(backup_env):
    names = ("mails", "images", "reports")
    backup_env.app("produce('mails', 30); work('mails', 120)")
    backup_env.app(f"for (const one of {[*names[1:]]}) {{ produce(one, 100); work(one) }}")
    backup_env.app("await schedule('mails', 500)")
    wait_until(
        lambda: backup_env.server.call("LLEN", "bull:mails:wait") > 40, "mails has a backlog"
    )
    since = backup_env.now()
    backup_env.app(
        "await addFlow('mails'); await (await add('mails', { delay: 2000 })).log('late');"
        "await add('mails', { jobId: 'order-7' });"
        "await queue('mails').obliterate({ force: true, count: 10 });"
        "await add('mails', { jobId: 'order-7', removeOnComplete: true })"
    )
    plan = backup_env.restore("--to", since, "--dry-run")
    assert [deletion["accident"] for deletion in plan["accidents"]] == ["obliterate"]
    assert [job["id"] for job in plan["reused"]] == ["order-7"]
    first = backup_env.restore("--to", "before:obliterate")
    second = backup_env.restore("--to", since, "--new-ids")
    assert first["schedulers"] == 1
    assert second["schedulers"] == 0
    assert second["conflicts"] == []
    backup_env.app("await stopProducing(); for (let n = 0; n < 4; n++) work('mails')")

    def has_run_all():
        ledger = backup_env.app("return ledger")
        return all({*ledger["added"][name]} <= {*ledger["ran"][name]} for name in names)

    wait_until(has_run_all, "every acknowledged job has run")
    ticks = backup_env.server.call("ZSCORE", "bull:mails:repeat", "tick")
    wait_until(
        lambda: backup_env.server.call("ZSCORE", "bull:mails:repeat", "tick") != ticks, "it ticks"
    )
    assert backup_env.restore("--to", since, "--new-ids")["jobs"] == 0
    runs_by_queue = backup_env.app("return ledger.ran")
    runs = Counter(
        job for name in names for job in runs_by_queue[name] if isinstance(job, int)
    )  # no ticks
    assert max(runs.values()) == 1
    wait_until_stored(backup_env.server)
    lines = sturdis("archive", "log", backup_env.store).stdout.splitlines()
    assert [line for line in lines if "paused" in line and "bull:mails" not in line] == []
    assert sum("obliterate of bull:mails" in line for line in lines) == 1
    assert not any("bull:mails:delay " in line for line in lines)  # one of its commands


def test_undoes_flush_under_load_without_loss_or_duplicates(backup_env):
    names = [*"abcde"]
    backup_env.app(f"for (const one of {names}) {{ produce(one); work(one, 100) }}")
    lists = [("LLEN", f"bull:{name}:wait") for name in names]
    wait_until(lambda: min(backup_env.server.call_all(lists)) > 9, "every queue has a backlog")
    backup_env.server.call("FLUSHALL")
    result = backup_env.try_restore("--all-queues")
    assert result.returncode == 0, result.stderr
    backup_env.app(f"await stopProducing(); for (const one of {names}) work(one)")

    def has_run_all():
        ledger = backup_env.app("return ledger")
        return all({*ledger["added"][name]} <= {*ledger["ran"][name]} for name in names)

    wait_until(has_run_all, "every acknowledged job has run")
    runs_by_queue = backup_env.app("return ledger.ran")
    assert max(Counter(job for name in names for job in runs_by_queue[name]).values()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["*", "wait", "[0-9]*", "[cd][oe][ml]*ed"])
def test_restores_manually_deleted_keys(backup_env, keys):
    backup_env.app("await fill('mails')")
    before = backup_env.content()
    for key in sorted(backup_env.server.call("KEYS", f"bull:mails:{keys}"), reverse=True):
        backup_env.server.call("DEL", key)
    assert backup_env.restore()["accidents"][0]["accident"] == "del"
    assert backup_env.content() == before


@pytest.mark.slow
def test_jobs_that_a_restore_has_merged_into_the_list_are_followed(backup_env):
    backup_env.app("for (let n = 0; n < 70; n++) await add('mails')")
    since = backup_env.now()
    backup_env.app("await queue('mails').drain(); await add('mails')")
    assert backup_env.restore()["jobs"] == 70
    assert backup_env.restore("--dry-run")["back_already"] == 70
    before = backup_env.content()
    backup_env.app("await queue('mails').drain()")
    assert backup_env.restore("--to", since)["jobs"] == 71
    assert backup_env.content() == before


@pytest.mark.slow
def test_removed_jobs_are_listed_and_return_only_on_request(backup_env):
    since = backup_env.now()
    backup_env.app("await (await add('mails')).remove(); await schedule('mails', 3600000)")
    backup_env.app("await queue('mails').removeJobScheduler('tick'); await fill('mails')")
    before = backup_env.content()
    backup_env.app("await queue('mails').drain()")
    result = backup_env.try_restore("--queue", "mails", "--to", since)
    assert "Skipping 1 job (ID 1) that the application removed" in result.stderr
    assert backup_env.content() == before
    assert backup_env.restore("--to", since, "--include-removed")["counts"] == {"waiting": 1}


@pytest.mark.slow
def test_readded_deduplicated_job_is_restored_only_on_request(backup_env):
    add = "await add('mails', { deduplication: { id: '%s' } });"
    backup_env.app(add % "again" + add % "once" + "await queue('mails').drain();" + add % "again")
    for restored in (1, 0):
        summary = backup_env.restore()
        assert summary["jobs"] == restored
        assert [job["id"] for job in summary["reused"]] == ["1"]
    assert sorted(backup_env.content()[1]) == [b"2", b"3"]
    assert backup_env.restore("--new-ids")["jobs"] == 1


@pytest.mark.slow
def test_deletion_that_the_backup_may_have_missed_is_unknown(tmp_path):
    store = open_store(f"file://{tmp_path}/store")
    with start_server(tmp_path / "live", *SETTINGS) as server:
        backup_env = Site(server, store, None, tmp_path)
        undo = ("--queue", "mails", "--to", "1h ago")
        server.call("HSET", "bull:mails:meta", "opts.maxLenEvents", 10_000)
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            assert "Nothing was deleted" in backup_env.try_restore(*undo).stdout
        after_end = backup_env.try_restore(*undo)
        server.call("DEBUG", "CHANGE-REPL-ID")
        with archiving(server, store, known=True) as archiver:
            archiver.next(InSync)
            in_gap = backup_env.try_restore(*undo)
    for result, why in ((after_end, "the backup ends at"), (in_gap, "nothing was backed up")):
        assert result.returncode == 19
        assert result.stdout == ""
        assert "cannot tell whether anything was deleted" in result.stderr
        assert why in result.stderr


@pytest.mark.slow
def test_parent_in_another_queue_waits_for_its_children_again(backup_env):
    backup_env.app("await add('mails'); await addFlow('reports', 'mails')")
    before = backup_env.content("reports"), backup_env.content()
    backup_env.app("await queue('mails').drain()")
    backup_env.restore("--to", "before:drain")
    assert (backup_env.content("reports"), backup_env.content()) == before


@pytest.mark.slow
def test_restores_active_job_as_failed_and_keeps_the_pause(backup_env):
    backup_env.app("await add('mails'); await add('mails')")
    backup_env.app("await new library.Worker('mails', null, { connection }).getNextJob('token')")
    backup_env.app("await queue('mails').pause(); await queue('mails').obliterate({ force: true })")
    assert backup_env.restore("--rerun-active", "--dry-run")["counts"] == {
        "active": 1,
        "waiting": 1,
    }
    assert backup_env.restore()["counts"] == {"failed": 1, "waiting": 1}
    assert backup_env.app("return queue('mails').isPaused()")
    assert "outcome is unknown" in backup_env.app(
        "return (await queue('mails').getJob('1')).failedReason"
    )


@pytest.mark.slow
def test_ambiguous_losses_are_listed_and_none_is_chosen(backup_env):
    backup_env.app("await add('mails')")
    backup_env.server.call("FLUSHALL")
    backup_env.server.call_all([("SELECT", 1), ("SET", "cache", 1), ("FLUSHDB",)] * 2)
    wait_until_stored(backup_env.server)
    full_plan = sturdis("restore", backup_env.store, "--to", "before:flushall", "--dry-run").stdout
    assert "QUEUE WAITING bull:mails 1 " in " ".join(full_plan.split())
    result = sturdis("restore", backup_env.store, "--to", "before:flushdb", "--dry-run")
    assert result.returncode == 2
    assert result.stderr.count("FLUSHDB of database 1") == 2


def test_restore_points_to_a_much_larger_earlier_chain(tmp_path):
    store = open_store(f"file://{tmp_path}/store")
    with start_server(tmp_path / "live", *SETTINGS) as server:
        server.call_all([("SET", number, 1) for number in range(50)])
        for is_known in (False, True):
            with archiving(server, store, known=is_known) as archiver:
                archiver.next(InSync)
            server.call_all([("FLUSHALL",), ("DEBUG", "CHANGE-REPL-ID")])  # as an empty restart
    result = sturdis("restore", str(store), "--dry-run", "--json")
    position = json.loads(result.stdout)["earlier"]["position"]
    assert f"--to {position}" in result.stderr
    earlier = sturdis("restore", str(store), "--dry-run", "--json", "--to", position)
    assert json.loads(earlier.stdout)["keys"] == 50
    assert earlier.stderr == ""


@pytest.mark.slow
def test_job_restored_and_run_during_a_gap_is_not_restored_again(tmp_path):
    store = open_store(f"file://{tmp_path}/store")
    file = str(tmp_path / "saved.jsonl")
    with start_server(tmp_path / "live", *SETTINGS) as server:
        url = f"redis://{LOOPBACK}:{server.port}"

        def add(job):
            server.call("HSET", f"bull:mails:{job}", "name", "x", "opts", "{}", "timestamp", job)
            server.call_all([("LPUSH", "bull:mails:wait", job), ("INCR", "bull:mails:id")])

        with archiving(server, store) as archiver:
            archiver.next(InSync)
            add(1)
            sturdis("queues", "export", url, "--output", file)
            add(2)
            server.call("FLUSHDB")
            wait_until_stored(server)
        assert sturdis("queues", "restore", url, file, "--yes", "--no-pause").returncode == 0
        server.call("DEBUG", "CHANGE-REPL-ID")
        with archiving(server, store, known=True) as archiver:
            archiver.next(InSync)
            take = ("RPOPLPUSH", "bull:mails:wait", "bull:mails:active")
            finish = ("LREM", "bull:mails:active", -1, 1), ("DEL", "bull:mails:1")
            server.call_all([take, ("MULTI",), *finish, ("EXEC",)])
            result = sturdis("restore", str(store), url, "--queue", "mails", "--yes")
        assert "Gap in the backup: " in result.stderr
        assert server.call("LRANGE", "bull:mails:wait", 0, -1) == (b"2",)


@pytest.mark.slow
def test_queue_is_found_in_its_database_under_its_prefix(backup_env):
    options = "{ connection: { ...connection, db }, prefix: '{app}' }"
    backup_env.app(
        f"for (const db of [1, 2]) {{ const one = new library.Queue('mails', {options});"
        "await one.add('job', { db }); await one.drain() }"
    )
    wait_until_stored(backup_env.server)
    args = ("restore", backup_env.store, "--queue", "{app}:mails", "--json")
    alone = json.loads(sturdis(*args, "--to", "1h ago", "--dry-run").stdout)
    assert alone["target"] is None
    assert [queue["db"] for queue in alone["queues"]] == [1, 2]
    assert sturdis(*args, "--to", "before:drain", f"{backup_env.url}/2", "-y").returncode == 0
    lengths = [(("SELECT", db), ("LLEN", "{app}:mails:wait")) for db in (1, 2)]
    assert [backup_env.server.call_all(commands)[1] for commands in lengths] == [0, 1]


@pytest.mark.slow
def test_old_damage_does_not_end_the_search_for_a_loss(backup_env):
    for code in ("await add('mails')", "await queue('mails').drain()", "await add('mails')"):
        backup_env.app(code)
        wait_until_stored(backup_env.server)
    store = open_store(backup_env.store)
    (chain,) = segments.load_chains(store)
    skipped, damaged = [], SegmentObject(StreamPosition(0, 0, 0))  # listed, and gone
    read = segments.read_intact(
        store, replace(chain, segments=(damaged, *chain.segments)), skipped.append
    )
    traces = deletion_index.scan(read, deletions.DeletionDetector(()), flushes_only=False)
    assert [event.kind for event in deletions.group_traces(traces)] == ["drain"]
    assert skipped == [damaged]
