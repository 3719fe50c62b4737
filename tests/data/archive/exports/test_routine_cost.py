"""Routine work does not download or export again what has not changed."""

# ruff: noqa: S311  seeded test data

import random
from collections import Counter
from contextlib import closing

import pytest
from msgspec.structs import replace

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.data.archive.exports import export_creation, inventory, restore_testing, storage
from sturdis.data.archive.exports.changes import ExportBaseline
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.run import JobsLostNotice
from sturdis.data.archive.layout import EXPORTS_MARKER, format_time_ms
from sturdis.data.archive.status.exports_backup import ExportsBackup
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.restore import plan
from sturdis.data.restore.queues.choice import ExportDeletionFinder
from tests.support import buckets
from tests.support.delta_exports import ReadLog, add_large_jobs
from tests.support.export_sites import (
    HOUR_MS,
    ExportBackupEnv,
    application,
    build_add_script,
    build_finish_script,
    get_waiting_ids,
    seed_jobs,
)
from tests.support.journals import JournalBackup
from tests.support.servers import start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


class DeltaEnv(ExportBackupEnv):
    """A backup whose exports come from one process."""

    def __init__(self, server, store, baseline):
        super().__init__(server, store)
        self.store = ReadLog(self.store)
        self.baseline = baseline
        self.last = None

    def export(self):
        self.last = export_creation.create_export(
            at_address(self.url), self.store, 10_000, previous=self.last, baseline=self.baseline
        )
        return self.last

    def check(self):
        return ExportsBackup(self.store).status(at_address(self.url), use="routine")


@pytest.fixture
def env(tmp_path):
    with start_server(tmp_path / "live") as server, closing(ExportBaseline(HOUR_MS)) as baseline:
        yield DeltaEnv(server, tmp_path / "store", baseline)


@pytest.mark.parametrize("full_every_ms", [0, HOUR_MS])
def test_deltas_need_no_download_and_restore_after_pruning(env, full_every_ms):
    env.baseline.full_every_ms = full_every_ms
    for number, jobs in enumerate((40, 2, 2, 2)):
        add_large_jobs(env.server, random.Random(number), jobs)
        assert len(env.export().ancestors) == number
    assert env.store.list_data_reads() == []
    inventory.prune(env.store, env.last.time_ms)
    assert env.times() == (env.last.time_ms,)
    reads = [("HGET", f"bull:mails:{job}", "data") for job in range(1, 47)]
    data = env.server.call_all(reads)
    env.server.call("FLUSHALL")
    env.restore()
    assert get_waiting_ids(env.server) == [*map(str, range(1, 47))]
    assert env.server.call_all(reads) == data


@pytest.mark.slow
@pytest.mark.tier("s3")
def test_stores_deltas_in_s3(env, tmp_path):
    add_large_jobs(env.server, random.Random(1))
    with buckets.s3_server(tmp_path / "s3"):  # sets the credentials and a loopback endpoint
        bucket = DeltaEnv(env.server, f"s3://{buckets.BUCKET}/backup", env.baseline)
        for number in range(12):
            seed_jobs(env.server, "mails", 1)
            assert len(bucket.export().ancestors) == number
        inventory.prune(bucket.store, bucket.last.time_ms)
        env.server.call("FLUSHALL")
        assert bucket.restore()["jobs"] == 52


def test_restore_test_reads_the_store_and_ends_a_damaged_chain(env):
    add_large_jobs(env.server, random.Random(1))
    (name,) = env.export().data_names
    env.store.upload(name, [b"".join(env.store.read(name))[:-4], bytes(4)])
    assert name in restore_testing.run_restore_test(env.store, env.export()).differences[0]
    assert not restore_testing.run_restore_test(env.store, env.export()).differences


def test_restore_falls_back_to_the_export_before_a_damaged_delta(env):
    add_large_jobs(env.server, random.Random(1))
    for _ in range(8):
        env.export()
    env.store.remove(env.last.data_names[2])
    env.server.call("FLUSHALL")
    assert env.restore()["jobs"] == 40


def test_missing_marker_is_written_again_with_the_delta_format(env):
    add_large_jobs(env.server, random.Random(1))
    env.export()
    env.export()
    env.store.remove(EXPORTS_MARKER)
    env.baseline.close()
    env.export()
    assert b'"format":3' in b"".join(env.store.read(EXPORTS_MARKER))


@pytest.mark.parametrize("ending", ["restore", "accept", "accept queue"])
def test_open_loss_is_not_downloaded_and_its_end_is_detected(env, ending):
    seed_jobs(env.server, "mails", 5)
    env.export()
    env.server.call("FLUSHALL")
    env.export()
    seed_jobs(env.server, "mails", 1)
    for _ in range(6):
        env.export()
        assert [loss.jobs for loss in env.check().losses] == [5]
    assert env.store.list_data_reads() == []
    if ending == "restore":
        env.restore()
    else:
        inventory.accept(env.store, ["mails"] if ending == "accept queue" else [])
    assert not env.check().losses
    assert all(loss.is_made_up for loss in env.export().losses)
    inventory.prune(env.store, env.last.time_ms)
    assert not env.export().losses


def test_restore_reads_each_segment_once_and_few_later_deletions(env, tmp_path):
    seed_jobs(env.server, "mails", 5)
    lost_ms = env.export().time_ms
    env.server.call("FLUSHALL")
    wait_until(lambda: clock.now_ms() > lost_ms + 320, "there is room for 300 names")
    newest = env.export()
    deletion = storage.read_record(env.store, lost_ms, of_accident=True)
    for number in range(300):
        storage.write_record(env.store, replace(deletion, time_ms=lost_ms + 20 + number))
    for number in range(5):
        name = segments.build_name(newest.time_ms + number, "writer")
        segments.write(env.store, name, segments.SegmentHeader(is_last=True), [])
    env.store.names.clear()
    with listings.reusing_listings(), at_address(env.url).link() as conn:
        finder = ExportDeletionFinder(env.store, conn, (), FolderStore(str(tmp_path / "scratch")))
        (part,) = finder.choose(plan.AtTime(lost_ms), only=True).parts
    assert part.record == deletion
    assert Counter(name.partition("/")[0] for name in env.store.names)["journal"] == 5
    assert sum(".gone" in name for name in env.store.names) == 121


def test_export_deadline_is_three_times_first_duration(env):
    for journal_ms in (0, 1000):
        first = replace(
            env.export(), took_ms=20_000, every_ms=600_000, size=200 << 20, journal_ms=journal_ms
        )
        assert not inventory.is_overdue(first, first.next_ms + 3 * first.took_ms)
        assert inventory.is_overdue(first, first.next_ms + first.every_ms)


def test_segments_of_earlier_processes_are_removed(env):
    name = segments.build_name(env.export().time_ms, "killed")
    segments.write(env.store, name, segments.SegmentHeader(), [])
    with JournalBackup(env.server.port, env.address).running(every=0.05):
        wait_until(lambda: not env.store.exists(name), "the segment is removed")


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("kind", ["obliterate", "flush"])
def test_deleting_a_finished_queue_causes_no_export_but_a_later_loss_does(env, kind):
    backup = JournalBackup(env.server.port, env.address)
    with application(env) as app:
        app(build_add_script(9, "{}") + build_finish_script(9) + "await add('other');")
        with backup.running():
            app("await queue('mails').obliterate();")
            wait_until(lambda: any(block.gap for block in backup.blocks()), "the gap is stored")
            app("await add('other', { delay: 3600000 });")
            backup.await_change("2")
            assert backup.losses() == []
            assert len(env.times()) == 1
            if kind == "flush":
                env.server.call("FLUSHALL")
            else:
                app("await queue('other').obliterate();")
            backup.next(JobsLostNotice)
    (loss,) = backup.newest().losses
    assert loss.kind == kind
    assert backup.restore("--all-queues", "--to", format_time_ms(loss.export_ms))["jobs"] == 2
    assert not env.server.call("KEYS", "bull:mails:*")
    assert backup.restore("--queue", "mails", "--to", "before:obliterate")["jobs"] == 9


@pytest.mark.slow
@pytest.mark.tier("node")
def test_deleting_a_queue_that_finished_after_its_export_causes_no_export(env):
    backup = JournalBackup(env.server.port, env.address)
    with application(env) as app:
        app(build_add_script(3))
        with backup.running():
            # The poll that finds this queue also takes over the export's queues.
            app("await add('other');")
            backup.await_change("1")
            app(build_finish_script(3))
            backup.await_change("3", "completed")
            app("await queue('mails').obliterate(); await add('other', { jobId: 'last' });")
            wait_until(lambda: any(block.gap for block in backup.blocks()), "the gap is stored")
            backup.await_change("last")
            assert backup.losses() == []
    assert len(env.times()) == 1
