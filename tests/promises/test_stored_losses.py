"""Promise 2 for corrections, receipts, deltas, deployment records and the markers of restores."""

import json

import pytest

from sturdis.access.bullmq import history
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.outdated import reports
from sturdis.data.archive.ownership.records import OWNER_OBJECT, DeploymentRecords
from sturdis.data.archive.records import receipts
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stream.chain_start import ChainStartRecord
from sturdis.data.archive.stream.loss.review_state import LossReview
from sturdis.model import address
from sturdis.model.bullmq.queues import Queue
from sturdis.model.target import RunningLocalServer
from tests.promises import jobs
from tests.promises.alert_samples import values_at
from tests.promises.build import EMBEDDED
from tests.promises.journal_samples import json_lines
from tests.promises.restore_samples import empty_server, url_of
from tests.promises.stored import (
    filter_job_keys,
    find_differences,
    for_releases_with,
    read_records,
    render_over,
)

SAMPLED_FIELDS = {
    "corrected/2*/*.json.zst": ("loaded_keys", "observed_stop"),
    "drained/2*/*.json.zst": ("flushes",),
    "drained/lost-jobs.json.zst": (
        "losses.*.queues.*.event_before_deletion",
        "losses.*.queues.*.last_id",
        "losses.*.total_jobs",
    ),
    "orphaned/lost-jobs.json.zst": ("losses.*.queues.*.orphans",),
    "overwritten/lost-jobs.json.zst": ("above_counter", "overwrites"),
    "auto-restored/lost-jobs.json.zst": ("closed",),
    "closed-loss-watch/state.json": ("closed_losses",),
    "closed-loss-exports/exports/*.gone.json": ("accident.flags_orphans", "flushes"),
    "closed-loss-exports/exports/*Z.json": ("covered_flushes", "total_commands"),
    "orphaned-exports/exports/*.jsonl.zst": ("lock", "was_orphaned"),
    "obliterated-twice/exports/*.jsonl.zst": ("was_restored",),
    "delta-exports/exports/*.json": ("ancestors",),
}
"""Optional fields that must have a value in at least one of the matching files."""

MAILS = Queue("bull", jobs.QUEUE)


@for_releases_with("receipted")
def test_samples_include_optional_fields(stored):
    missing = [
        f"{pattern} {field}"
        for pattern, fields in SAMPLED_FIELDS.items()
        for field in fields
        if not values_at([*map(read_records, stored.folder.glob(pattern))], f"*.*.{field}")
    ]
    assert missing == []


@for_releases_with("receipted")
def test_reads_chain_starts_and_lost_jobs(stored):
    for name in ("corrected", "drained", "orphaned", "overwritten", "auto-restored"):
        for path in stored.folder.glob(f"{name}/2*/*.json.zst"):
            stored.hold_object(path, ChainStartRecord)
        stored.hold_object(stored.folder / name / "lost-jobs.json.zst", LossReview)
    stored.hold_watch_state("closed-loss-watch")


@for_releases_with("receipted")
def test_reads_export_and_deletion_records(stored):
    for name in ("orphaned", "overwritten", "closed-loss"):
        stored.hold_export_backup(f"{name}-exports")
    stored.hold_export_backup("obliterated-twice")


@for_releases_with("receipted")
def test_reports_the_same_open_losses(stored):
    for path in stored.folder.glob("expected/*-status.json"):
        name = path.name.removesuffix("-status.json")
        if name.startswith(("drained", "orphaned", "overwritten", "closed-loss")):
            status = stored.json("archive", "status", name, statuses=(0, 1))
            expected, actual = (
                values_at(report, "open_losses.*.jobs")
                for report in (stored.expected(path.stem), status)
            )
            stored.hold(find_differences(expected, actual, name))


@for_releases_with("delta-exports")
def test_restores_an_export_from_its_deltas(stored):
    newest = max(stored.folder.glob("delta-exports/exports/*Z.json"))
    assert json.loads(newest.read_text())["format"] == 3
    stored.hold_file(newest, ExportRecord)
    stored.run("archive", "verify", "delta-exports")
    with empty_server() as server:
        target = ("--into", url_of(server), "--yes", "--no-pause")
        stored.run("restore", "delta-exports", "--all-queues", *target)
        contents = jobs.contents(url_of(server))
    expected = filter_job_keys(stored.expected("delta-exports"))
    stored.hold(find_differences(expected, contents, "delta-exports"))


@for_releases_with("receipted")
def test_reads_receipt_of_a_manual_restore(stored):
    backup = stored.folder / "receipted"
    (path,) = backup.glob("restores/receipt-*")
    (receipt,) = receipts.iter_since(FolderStore(backup), 0)
    stored.hold_fields(json_lines(path)[0], receipt, path.name)
    assert len(receipt.queues[0].jobs) >= 200


@for_releases_with("corrected")
@pytest.mark.parametrize(("name", "kind"), [("outdated", "outdated"), ("corrected", "undo")])
def test_reads_differences_and_the_undo_of_their_correction(stored, name, kind):
    store = FolderStore(stored.folder / name)
    (path,) = stored.folder.glob(f"{name}/restores/{kind}-*")
    (report,) = reports.list_reports(store, kind)
    stored.hold_fields(json_lines(path)[0], report, path.name)
    (contents,) = json_lines(path.with_name(f"contents-{report.id}.json.zst"))
    stored.hold_fields(contents["items"], reports.load_items(store, report), "contents")
    assert report.differences


@for_releases_with("receipted")
def test_reads_deployment_records(stored):
    for name in ("protected", "receipted", "obliterated-twice"):
        (written,) = json_lines(stored.folder / name / OWNER_OBJECT)
        owner = DeploymentRecords(FolderStore(stored.folder / name)).read_owner()
        for identity in filter(None, (written["deployment"], written.get("predecessor"))):
            for unused in ("boot_id", "booted_ms", "has_saved_data", "restores"):  # compatible.toml
                identity.pop(unused, None)
        stored.hold_fields(written, owner, name)


@for_releases_with("receipted")
def test_reads_markers_of_restores(stored):
    markers = {}
    for name in ("receipted", "obliterated-twice"):
        markers |= json.loads((stored.folder / f"{name}-markers.json").read_text())
    with empty_server() as server, RedisConnection(address.parse(url_of(server))) as conn:
        server.call_all(
            [("HSET", MAILS.key(history.HISTORY_KEY), *pair) for pair in markers.items()]
        )
        history.require_readable(conn, MAILS)
        (obliterated,) = (name.partition("@")[2] for name in markers if "obliterate@" in name)
        assert history.has_obliterate(history.read_all(conn, MAILS), obliterated)
        for kind in ("after ", "renamed ", "ann@"):
            name = next(name for name in markers if name.startswith(kind))
            read = dict(
                history.filter_markers(history.read_all(conn, MAILS), name.rpartition("@")[2])
            )
            assert read[name.encode()] == (b"skipped" if kind == "ann@" else b"yes")


@for_releases_with("drained")
def test_restores_a_drained_queue(stored):
    with empty_server() as server:
        target = ("--into", url_of(server), "--yes", "--no-pause")
        stored.run("restore", "drained", "--loss", "all", *target, *EMBEDDED)
        assert server.call("LLEN", "bull:mails:wait") == 200


@for_releases_with("gitops-tree")
def test_reads_argo_cd_settings_and_monitoring_labels(stored):
    expected = stored.expected("gitops")
    del expected["monitoring"]["exporter"]["image"]  # a default that follows security fixes
    shown = stored.json("spec", "show", "--spec", "gitops.yaml")
    stored.hold(find_differences(expected, shown, "gitops"))
    stored.hold_file(stored.folder / "gitops-server.json", RunningLocalServer)
    render_over(stored, "-o", "gitops-tree", spec="gitops.yaml")
