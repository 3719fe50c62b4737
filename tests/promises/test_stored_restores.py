"""Promise 2 for automatic restores, jobs that a restore left stuck, and held-back jobs."""

import pytest

from sturdis.data.archive.records import restores
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stream.loss import review
from tests.promises import jobs
from tests.promises.activity_samples import FLOW_QUEUE, journal_fields
from tests.promises.build import EMBEDDED
from tests.promises.journal_samples import json_lines
from tests.promises.restore_samples import AUTO_RESTORED, empty_server, url_of
from tests.promises.stored import filter_job_keys, find_differences, for_releases_with


@for_releases_with("auto-restored")
def test_every_field_of_automatic_restores_and_their_losses_is_read(stored):
    """The commands would silently skip a record that they cannot read."""
    for name in AUTO_RESTORED:
        backup = stored.folder / name
        records = [json_lines(path)[0] for path in backup.glob("restores/auto-*")]
        records.sort(key=lambda record: record["time_ms"])
        assert [record["state"] for record in records] == ["restored", "skipped"]
        stored.hold_fields(records, restores.list_auto_restores(FolderStore(backup)), name)

        (blocked,) = json_lines(backup / "restores/blocked.json.zst")
        assert [job["id"] for job in blocked["stuck"]] == ["parent"]
        stored.hold_fields(blocked["stuck"], restores.load_stuck(FolderStore(backup)), name)

    (lost_jobs,) = json_lines(stored.folder / "auto-restored/lost-jobs.json.zst")
    assert lost_jobs["losses"][-1]["came_back"] == "empty"
    store = FolderStore(stored.folder / "auto-restored")
    stored.hold_fields(lost_jobs, review.load(store, dict(store.objects())), "lost-jobs")

    newest_export = max(stored.folder.glob("auto-restored-exports/exports/*.json"))
    assert '"came_back":"empty"' in newest_export.read_text()
    stored.hold_export_backup("auto-restored-exports")


@for_releases_with("auto-restored")
@pytest.mark.parametrize("name", AUTO_RESTORED)
def test_skipped_loss_is_restored_by_its_recorded_id(stored, name):
    records = stored.expected(f"{name}-status")["auto_restores"]
    status = stored.json("archive", "status", name, statuses=(1,))
    stored.hold(find_differences(records, status["auto_restores"], "auto_restores"))

    (loss_id,) = records[-1]["losses"]
    options = ["--loss", loss_id]
    if "--exports" not in AUTO_RESTORED[name]:
        options += EMBEDDED
    with empty_server() as server:
        options += ("--into", url_of(server), "--yes", "--no-pause")
        report = stored.json("restore", name, *options, statuses=(0, 3))
        assert {job["id"] for job in report["stuck"]} <= {"parent"}  # see restore_samples.py
        contents = jobs.contents(url_of(server))
    stored.hold(find_differences(filter_job_keys(stored.expected(name)), contents, name))


@for_releases_with("journaled-held")
def test_held_back_job_is_restored_from_the_journal(stored):
    name = "journaled-held"
    assert "held" in journal_fields(stored.folder / name)
    stored.hold_export_backup(name)
    with empty_server() as server:
        stored.run(
            "restore", name, "--all-queues", "--into", url_of(server), "--yes", "--rerun-active"
        )
        contents = jobs.contents(url_of(server))
    key = f"bull:{FLOW_QUEUE}:dn:latest"
    stored.hold(find_differences({key: stored.expected(name)[key]}, contents, name))
