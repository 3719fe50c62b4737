"""Incremental exports match full exports while using fewer commands."""

import json
import random
from contextlib import closing

import pytest
from msgspec.structs import replace

from sturdis.access.connect.server import at_address
from sturdis.data.archive.exports import cost, export_creation, storage
from sturdis.data.archive.exports.changes import ExportBaseline
from tests.support.export_sites import (
    HOUR_MS,
    MANAGED,
    ExportBackupEnv,
    application,
    get_waiting_ids,
    seed_jobs,
)
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

node = pytest.mark.tier("node")


class Exports(ExportBackupEnv):
    """A test environment in which each export builds on the previous export."""

    def __init__(self, server, folder, baseline):
        super().__init__(server, folder / "store")
        self.baseline = baseline
        self.full = ExportBackupEnv(server, folder / "full")
        self.last, self._reached = None, at_address(self.url)

    def export(self, checkpoint=lambda: None):
        self.last = export_creation.create_export(
            self._reached,
            self.store,
            60_000,
            checkpoint,
            previous=self.last,
            baseline=self.baseline,
        )
        return self.last

    def commands(self):
        """Run an export and return the number of commands that the server processed."""
        before = int(self.server.info("stats")["total_commands_processed"])
        self.export()
        return int(self.server.info("stats")["total_commands_processed"]) - before - 1

    def compare(self, after=""):
        ours = self.export()
        full = self.full.export()
        actual = read_export(self.store, ours)
        expected = read_export(self.full.store, full)
        for name in actual.keys() | expected.keys():
            assert actual.get(name) == expected.get(name), after
        assert [queue.counts for queue in ours.queues] == [queue.counts for queue in full.queues], (
            after
        )


def read_export(store, record):
    """Return an export's lines keyed by identity, without nondeterministic fields."""
    lines = {}
    for line in map(json.loads, b"".join(storage.read(store, record)).splitlines()[1:-1]):
        del line["file"]
        line["dependencies"] = sorted(line.get("dependencies", ()))
        # An expiry is worked out from two clocks.
        line["expires"], line["deduplication"] = (
            "expires" in line,
            line.get("deduplication", [])[:1],
        )
        name = (line["db"], line["queue"], line.get("kind"), line.get("id"), line.get("key"))
        assert lines.setdefault(name, line) is line
    return lines


@pytest.fixture
def backup_env(tmp_path):
    with (
        start_server(tmp_path / "live", *MANAGED) as server,
        closing(ExportBaseline(HOUR_MS)) as baseline,
    ):
        yield Exports(server, tmp_path, baseline)


HELPERS = """
const opened = {};
const worker = (one) => (opened[one] ??= new library.Worker(one, null, { connection }));
globalThis.refused = (error) => { if (error instanceof ReferenceError) throw error; };
globalThis.take = (one) => worker(one).getNextJob('t', { block: false });
globalThis.done = async (one) => (await take(one))?.moveToCompleted('done', 't', false);
globalThis.fail = async (one) => (await take(one))?.moveToFailed(new Error('no'), 't', false);
globalThis.first = async (one, state) => (await queue(one).getJobs([state], 0, 0)).at(0);
"""

STEPS = (
    "",
    "await add(q); await add(q, { lifo: true }); await add(q, { priority: 2 });",
    "await add(q, { removeOnComplete: true, lifo: true }); await done(q);",
    "await add(q, { removeOnComplete: 1, lifo: true }); await done(q);",
    "await add(q, { delay: 3600000 });",
    "await (await first(q, 'delayed'))?.changeDelay(7200000);",
    "await (await first(q, 'delayed'))?.promote();",
    "await (await first(q, 'prioritized'))?.changePriority?.({ priority: 7 });",
    "await addFlow('mails', 'parts');",
    "await addFlow(q);",
    "await done('parts');",
    "await done(q); await done(q);",
    "await fail(q);",
    "await add(q, { attempts: 3, lifo: true }); await fail(q);",
    "await (await first(q, 'failed'))?.retry();",
    "globalThis.running = await take(q);",
    "if (await globalThis.running?.isActive()) await running.log('step');",
    "await globalThis.running?.moveToCompleted('done', 't', false);",
    "await (await first(q, 'wait'))?.remove();",
    "await queue(q).remove('order:7:a'); await add(q, { jobId: 'order:7:a' });",
    "await add(q, { deduplication: { id: 'once' } });",
    "await queue(q).removeDeduplicationKey?.('once'); await add(q);",
    "await schedule(q, 1800000);",
    "await queue(q).removeJobScheduler?.('tick');",
    "await queue(q).pause();",
    "await queue(q).resume();",
    "await queue(q).clean(0, 1, 'completed');",
    "await queue(q).drain(); await add(q);",
    "await done(q); await (await queue(q).client).xtrim(`bull:${q}:events`, 'MAXLEN', 1);",
    "await queue(q).obliterate({ force: true }); await add(q); await add(q);",
    "await add(`new-${serial}`);",
)


@pytest.mark.slow
@node
@pytest.mark.parametrize(("package", "seed"), [("bullmq", 1), ("bullmq-5", 2), ("bullmq-4", 3)])
@pytest.mark.every_other
def test_incremental_export_equals_full_export_after_every_step(backup_env, package, seed):
    rng = random.Random(seed)  # noqa: S311  no secret
    with application(backup_env, package) as app:
        app(HELPERS.replace("\n", " "))
        app("await fill('mails'); await fill('parts'); await addFlow('mails', 'parts');")
        backup_env.compare()
        for step in rng.sample(STEPS, len(STEPS)):
            name = rng.choice(("mails", "parts"))
            # BullMQ refuses some steps in some states, such as the removal of a locked job.
            app(f"const q = '{name}'; try {{ {step} }} catch (error) {{ refused(error); }}")
            backup_env.compare(f"{name}: {step}")
            assert backup_env.last.full_ms is not None


@node
def test_restores_same_jobs_and_flow_completes(backup_env):
    with application(backup_env) as app:
        app(HELPERS.replace("\n", " "))
        app("await addFlow('mails', 'parts'); await schedule('clock', 3600000);")
        backup_env.export()
        app("await done('parts'); await add('mails', { delay: 3600000 });")
        backup_env.export()
        last = backup_env.export()
        full = backup_env.full.export()
        backup_env.server.call("FLUSHALL")
        result = json.loads(backup_env.try_restore("--all-queues", "--no-pause", "--json").stdout)
        assert (result["jobs"], result["schedulers"]) == (full.jobs, 1) == (last.jobs, 1)
        app("for (let n = 0; n < 4; n++) await done('parts'); await done('mails');")
        assert app("return queue('mails').getCompletedCount()") == 1
    backup_env.compare()


@pytest.mark.slow
@node
def test_export_under_load_misses_no_job_and_keeps_flows_consistent(backup_env):
    with application(backup_env) as app:
        app("await fill('idle'); work('mails', 2); work('parts', 2); produce('mails');")
        for number in range(1, 9):
            app("await add('mails', { delay: 3600000 });")
            app("for (let n = 0; n < 3; n++) await addFlow('mails', 'parts');")
            lines = read_export(backup_env.store, backup_env.export()).values()
            jobs = {f"bull:{line['queue']}:{line['id']}": line for line in lines if "state" in line}
            assert backup_env.last.queues[1].counts["delayed"] == number
            for child in (key for job in jobs.values() for key in job["dependencies"]):
                assert jobs[child]["state"] != "completed"
        app("await stopProducing(); await Promise.all(workers.map((one) => one.close()));")
    backup_env.compare()


@pytest.mark.slow
@node
def test_bull_has_no_events_and_is_always_read(backup_env):
    with application(backup_env, "bull") as app:
        app("await fill('mails');")
        backup_env.export()
        app("await (await queue('mails').getJob('order-7')).update({ number: 0 });")
    backup_env.compare()


@pytest.mark.slow
def test_command_count_follows_changes_and_matches_the_estimate(backup_env):
    seed_jobs(backup_env.server, "mails", 600)
    seed_jobs(backup_env.server, "other", 5)
    full = backup_env.commands()
    first = backup_env.last
    assert full > 2 * 600
    assert first.commands == pytest.approx(full, abs=10)
    idle = backup_env.commands()
    assert idle <= 30
    assert cost.estimate_daily_commands(first).idle == pytest.approx(
        24 * full + 1416 * idle, rel=0.2
    )
    seed_jobs(backup_env.server, "mails", 1)
    single_job_commands = backup_env.commands()
    assert cost.estimate_daily_commands(first).busy >= 24 * full + 1416 * single_job_commands
    seed_jobs(backup_env.server, "mails", 50)
    assert backup_env.commands() <= single_job_commands + 3 * 50
    assert backup_env.last.jobs == 656
    assert cost.estimate_daily_commands(replace(first, full_every_ms=0)).idle == pytest.approx(
        1440 * full, rel=0.1
    )


def test_change_without_an_event_waits_for_the_next_full_export(backup_env):
    def export_job_data():
        return read_export(backup_env.store, backup_env.export())[0, "mails", None, "1", None][
            "fields"
        ]["data"]

    seed_jobs(backup_env.server, "mails", 2)
    first = backup_env.export()
    backup_env.server.call("HSET", "bull:mails:1", "data", '{"new":1}')
    assert export_job_data() == "{}"
    assert backup_env.last.full_ms == first.time_ms
    backup_env.baseline.full_every_ms = 1
    assert export_job_data() == '{"new":1}'
    assert backup_env.last.full_ms is None


@pytest.mark.slow
def test_jobs_that_are_written_or_moved_without_an_event_are_exported(backup_env):
    seed_jobs(backup_env.server, "mails", 3)
    backup_env.export()
    backup_env.server.call("COPY", "bull:mails:1", "bull:mails:silent")
    backup_env.server.call("RPUSH", "bull:mails:wait", "silent")
    backup_env.compare("a new job")
    backup_env.server.call("DEL", "bull:mails:wait")
    backup_env.compare("a deleted list")
    seed_jobs(backup_env.server, "mails", 1)
    backup_env.compare("orphans beside a new job")
    backup_env.server.call("LPUSH", "bull:mails:wait", "2")
    backup_env.compare("an orphan that is listed again")
    assert get_waiting_ids(backup_env.server) == ["4", "2"]


def test_includes_child_added_to_an_idle_queue_during_export(backup_env):
    seed_jobs(backup_env.server, "mails", 1)
    seed_jobs(backup_env.server, "parts", 1)
    backup_env.export()
    seed_jobs(backup_env.server, "mails", 1)

    def add_child():
        if backup_env.server.call("SADD", "bull:mails:2:dependencies", "bull:parts:2"):
            seed_jobs(backup_env.server, "parts", 1)

    _mails, parts = backup_env.export(add_child).queues
    assert parts.jobs == 2
    assert parts.progress.last_id == 2
