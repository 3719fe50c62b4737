"""The status of an export-mode backup keeps reporting a problem until it is fixed."""

import logging
from collections import Counter
from logging.handlers import BufferingHandler
from pathlib import Path

import pytest
from msgspec.structs import replace

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.data.archive.exports import export_creation, inventory, storage
from sturdis.data.archive.exports.changes import ExportBaseline
from sturdis.data.archive.exports.export_creation import create_export
from sturdis.data.archive.exports.restore_testing import run_restore_test
from sturdis.data.archive.layout import RestoreTestResult
from sturdis.data.archive.records import restores, segments
from sturdis.data.archive.status import blocked
from sturdis.data.archive.stores.keys import using_keys
from sturdis.data.archive.stores.opening import open_store
from sturdis.model.bullmq.queues import Queue
from tests.support.journals import JournalBackup
from tests.support.servers import start_server, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]


def add_job(server, job):
    server.call_all(
        [
            ("HSET", "bull:mails:meta", "opts.maxLenEvents", 10000),
            ("SET", "bull:mails:id", job),
            ("HSET", f"bull:mails:{job}", "name", "a", "data", "{}", "opts", "{}", "timestamp", 1),
            ("LPUSH", "bull:mails:wait", job),
            ("XADD", "bull:mails:events", "*", "event", "added", "jobId", job),
        ]
    )


def export(backup, **options):
    return create_export(at_address(backup.url), open_store(backup.address), 60_000, **options)


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data") as server:
        add_job(server, 7)
        yield server


@pytest.fixture
def backup(server, tmp_path):
    return JournalBackup(server.port, tmp_path / "backup")


@pytest.mark.parametrize("is_recreated", [False, True])
def test_loss_stays_open_if_restored_jobs_are_flushed_during_the_export(
    server, backup, is_recreated
):
    class FlushingBaseline(ExportBaseline):
        def start_export(self, time_ms, run_ids):
            server.call("FLUSHALL")
            if is_recreated:
                add_job(server, 1)
            return super().start_export(time_ms, run_ids)

    export(backup)
    server.call("FLUSHALL")
    export(backup)
    add_job(server, 7)
    assert backup.losses() == []
    baseline = FlushingBaseline(0)
    export(backup, baseline=baseline)
    baseline.close()
    assert backup.losses() == [("flush", 1)]
    add_job(server, 7)
    assert export(backup).losses[0].is_made_up


def test_reports_a_queue_that_is_deleted_during_the_last_attempt(server, backup):
    names = [f"temporary{attempt}" for attempt in range(1, export_creation.MAX_ATTEMPTS)]
    for name in (*names, "idle"):
        server.call("HSET", f"bull:{name}:meta", "opts.maxLenEvents", 10000)
        server.call("SET", f"bull:{name}:id", 1)
        server.call("XADD", f"bull:{name}:events", "*", "event", "drained")
    doomed = [*names, "mails"]
    checkpoints = Counter()
    log = BufferingHandler(capacity=10_000)  # only the debug log shows when an attempt starts
    logger = logging.getLogger(export_creation.__name__)

    def delete_one_queue_per_attempt():
        attempts = sum(record.funcName == "_export" for record in log.buffer)
        checkpoints[attempts] += 1
        if checkpoints[attempts] == 1:  # the keys have been scanned, but no job has been written
            return
        for name in doomed[:attempts]:
            for key in server.call("KEYS", f"bull:{name}:*"):
                server.call("DEL", key)

    export(backup)
    logger.setLevel(logging.DEBUG)
    logger.addHandler(log)
    try:
        export(backup, checkpoint=delete_one_queue_per_attempt)
    finally:
        logger.removeHandler(log)
        logger.setLevel(logging.NOTSET)
    assert not server.call("EXISTS", "bull:mails:7")
    assert [(loss.kind, loss.jobs) for loss in export(backup).losses] == [("obliterate", 1)]


def test_loss_stays_open_while_its_jobs_are_staged_from_another_file(server, backup):
    export(backup)
    server.call("FLUSHALL")
    export(backup)
    add_job(server, 7)
    server.call("DEL", "bull:mails:wait")
    for value in ("staged", "merging abc"):
        server.call("HSET", "bull:mails:sturdis:removed", "7@1@0123456789ab", value)
        assert backup.losses() == [("flush", 1)]
    server.call("LPUSH", "bull:mails:wait", 7)
    server.call("HSET", "bull:mails:sturdis:removed", "abc", 1)
    assert backup.losses() == []


def test_exports_continue_if_an_open_loss_needs_an_old_key(server, backup, tmp_path):
    pyrage = pytest.importorskip("pyrage")
    old, new = tmp_path / "old", tmp_path / "new"
    for path in (old, new):
        path.write_text(str(pyrage.x25519.Identity.generate()))
    with using_keys(old):
        export(backup)
        server.call("FLUSHALL")
        export(backup)
    with using_keys(old, new):
        export(backup)
    add_job(server, 1)
    with using_keys(new):
        assert not export(backup).losses[0].is_made_up


def test_lists_losses_despite_a_damaged_restore_test_result(server, backup):
    result = run_restore_test(backup.store, export(backup))
    Path(backup.address, result.name).write_text("damaged")
    server.call("FLUSHALL")
    assert backup.losses() == [("flush", 1)]
    assert [fault.code for fault in backup.status().faults] == ["unproven"]


def test_future_restore_test_does_not_hide_a_failed_one(backup):
    record = export(backup)
    passed = RestoreTestResult(clock.now_ms() + 3_600_000, "", 0, 1, 1, ())
    segments.save_restore_test(backup.store, passed)
    Path(backup.address, record.data_names[0]).write_text("damaged")
    run_restore_test(backup.store, record)
    assert "unproven" in [fault.code for fault in backup.status().faults]


def test_parent_stays_stuck_while_one_of_many_children_is_missing(server, backup):
    children = [f"bull:parts:{number}" for number in range(2000)]
    fields = ("timestamp", 1, "parentKey", "bull:mails:7")
    server.call_all([("HSET", child, *fields) for child in children[1:]])
    server.call("SADD", "bull:mails:7:dependencies", *children)
    server.call_all([("DEL", "bull:mails:wait"), ("ZADD", "bull:mails:waiting-children", 1, 7)])
    stuck = [restores.StuckItem("parent", Queue("bull", "mails"), "7")]
    with at_address(backup.url).link() as conn:
        assert blocked.check(conn, [stuck[0].queue]).stuck == stuck
    restores.record_stuck(backup.store, stuck)
    for _ in range(2):
        assert blocked.find_still_stuck(backup.store, at_address(backup.url)) == stuck
    server.call("HSET", children[0], *fields)
    assert blocked.find_still_stuck(backup.store, at_address(backup.url)) == []


def test_reports_jobs_that_a_key_prefix_keeps_out_of_the_backup(server, backup):
    for suffix in ("meta", "id", "wait", "events"):
        server.call("RENAME", f"bull:mails:{suffix}", f"shop:bull:mails:{suffix}")
    with backup.running():
        wait_until(lambda: "keyPrefix" in str(backup.status().faults), "the status names the cause")


def test_backup_from_the_future_is_not_reported_as_recent(backup):
    record = export(backup)
    future = replace(record, time_ms=record.time_ms + 3_600_000)
    storage.write_record(backup.store, future)
    backup.store.upload(future.data_names[0], [*backup.store.read(record.data_names[0])])
    assert [fault.code for fault in inventory.check_status(backup.store).faults] == ["unknown"]


@pytest.mark.parametrize(("limit", "is_stuck"), [(0, True), (2, False)])
def test_scheduler_is_stuck_once_a_job_that_was_active_at_the_restore_ends(
    server, backup, limit, is_stuck
):
    job = "repeat:daily:1000"
    server.call_all(
        [
            ("ZADD", "bull:mails:repeat", 1000, "daily"),
            ("HSET", "bull:mails:repeat:daily", "every", 1000, "ic", 2, "limit", limit),
            ("HSET", f"bull:mails:{job}", "timestamp", 1, "processedOn", 1000, "opts", "{}"),
            ("LPUSH", "bull:mails:active", job),
        ]
    )
    target = at_address(backup.url)
    with target.link() as conn:
        checked = blocked.check(conn, [Queue("bull", "mails")])
        blocked.record(backup.store, conn, checked)
    assert (checked.stuck, blocked.find_still_stuck(backup.store, target)) == ([], [])

    server.call("DEL", "bull:mails:active", f"bull:mails:{job}")
    assert [item.id for item in blocked.find_still_stuck(backup.store, target)] == [
        "daily"
    ] * is_stuck
