"""Promise 2 for restore timelines, partial restores, rollbacks, and the alerts about them."""

import json

import pytest

from sturdis.access.bullmq import export_format
from sturdis.data.archive.records import restores
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stream.chain_start import ChainStartRecord
from sturdis.health.watch.state import WatchState
from sturdis.model.bullmq.queues import parse_pause
from tests.promises import jobs
from tests.promises.alert_samples import values_at
from tests.promises.build import EMBEDDED
from tests.promises.journal_samples import json_lines
from tests.promises.restore_samples import empty_server, url_of
from tests.promises.stored import find_differences, for_releases_with, read_records
from tests.support.watching import build_waiting_queue

BACKUPS = (
    "partly-restored",
    "partly-restored-exports",
    "resumed-restore",
    "rolled-back",
    "rolled-back-exports",
)

SAMPLED_FIELDS = {
    "partly-restored*/restores/auto-*": (
        "doubtful_until_ms",
        "finished",
        "may_have_run",
        "points",
        "started_empty",
        "unobserved_ms",
    ),
    "partly-restored*/restores/timeline.json.zst": ("contact.run_id", "outages.*.last_contact"),
    "resumed-restore/restores/auto-*": ("is_resumed",),
    "archive/2*/*.json.zst": ("from_aof",),
    "rolled-back/2*/*.json.zst": ("increments",),
    "rolled-back-exports/exports/*.json": ("replication_ids",),
    "rolled-back-exports/**/*.jsonl.zst": ("is_untraced",),
    "lost-pause.jsonl": ("must_pause",),
    "awaiting-restore.json": ("awaiting_restore", "saved_at", "baseline.nodes.*.replication_id"),
    "partial-state.json": ("is_partial",),
    "merged-alerts/state.json": (
        "outbox.*.*.details_command",
        "outbox.*.*.finding.structure",
        "outbox.*.*.merged_into",
    ),
    "*-alerts/state.json": (
        "findings.*.finding.losses.*.command",
        "findings.*.finding.losses.*.queues",
        "findings.*.finding.losses.*.steps",
        "findings.*.finding.variant",
    ),
    "state/sturdis/drills/*/run.json": ("reasons.*.is_metric",),
}
"""Optional fields that must have a value in at least one of the matching files."""


@for_releases_with("partly-restored")
def test_samples_include_optional_fields(stored):
    missing = []
    for pattern, fields in SAMPLED_FIELDS.items():
        files = [*map(read_records, stored.folder.glob(pattern))]
        missing += [
            f"{pattern} {field}" for field in fields if not values_at(files, f"*.*.{field}")
        ]
    assert missing == []


@for_releases_with("partly-restored")
def test_reads_timelines_and_restore_records(stored):
    for name in BACKUPS:
        backup = stored.folder / name
        (timeline,) = json_lines(backup / "restores/timeline.json.zst")
        stored.hold_fields(timeline, restores.load_timeline(FolderStore(backup)), name)

        records = [json_lines(path)[0] for path in backup.glob("restores/auto-*")]
        records.sort(key=lambda record: record["time_ms"])
        stored.hold_fields(records, restores.list_auto_restores(FolderStore(backup)), name)

        expected = values_at(stored.expected(f"{name}-status"), "open_losses.*.jobs")
        status = stored.json("archive", "status", name, statuses=(0, 1))
        stored.hold(find_differences(expected, values_at(status, "open_losses.*.jobs"), name))


@for_releases_with("rolled-back")
def test_reads_rollback_evidence(stored):
    for name in ("archive", "rolled-back"):
        for path in stored.folder.glob(f"{name}/2*/*.json.zst"):
            stored.hold_object(path, ChainStartRecord)
    stored.hold_export_backup("rolled-back-exports")
    for path in stored.folder.glob("rolled-back-exports/**/*.jsonl.zst"):
        for line in json_lines(path):
            if line.get("is_untraced"):
                assert export_format.decode(json.dumps(line).encode(), path.name).is_untraced


@for_releases_with("partly-restored")
@pytest.mark.parametrize(
    ("name", "options"),
    [("partly-restored", EMBEDDED), ("partly-restored-exports", ())],
    ids=["replication", "exports"],
)
def test_restores_jobs_that_automatic_restore_left_out(stored, name, options):
    with empty_server() as server:
        target = ("--into", url_of(server), "--yes", "--no-pause")
        stored.run("restore", name, "--loss", "all", *target, *options)
        contents = jobs.contents(url_of(server))
    keys = (f"bull:{jobs.QUEUE}:{suffix}" for suffix in ("5", "6", "prioritized", "wait"))
    stored.hold(find_differences({key: stored.expected(name)[key] for key in keys}, contents, name))


@for_releases_with("lost-pause.jsonl")
def test_restores_lost_pause_although_queue_is_in_use(stored):
    with empty_server() as server:
        server.call_all(build_waiting_queue("mails", 10))
        target = ("--target", url_of(server))
        stored.run("queues", "restore", "lost-pause.jsonl", *target, "--new-ids", "--yes")
        assert server.call("HEXISTS", "bull:mails:meta", "paused") == 1


@for_releases_with("paused-by-restore.json")
def test_reads_pause_note_written_by_restore(stored):
    meta = json.loads((stored.folder / "paused-by-restore.json").read_text())
    (note,) = (value for value in meta.values() if "by_restore" in value)
    assert parse_pause(note.encode()).by_restore is True


@for_releases_with("merged-alerts")
def test_reads_alerts_about_restarts_and_flushes(stored):
    stored.hold_file(stored.folder / "awaiting-restore.json", WatchState)
    for name in ("merged-alerts", "flushed-alerts"):
        stored.hold_watch_state(name)


@for_releases_with("partial-state.json")
def test_reads_state_saved_during_storage_outage(stored):
    stored.hold_file(stored.folder / "partial-state.json", WatchState)
