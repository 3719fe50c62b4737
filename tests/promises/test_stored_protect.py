"""Promise 2 for the backups of `protect`, and the watcher's state in them."""

import json
import os

import pytest

from sturdis.data.archive.process.lease import ArchiverRecord
from sturdis.data.archive.records.segments import SnapshotUpload, decompress
from sturdis.health.watch.notify.delivery import AlertDestination
from sturdis.health.watch.remote import snapshot, storage
from sturdis.health.watch.remote.lease import StandbyToken, WatcherLease
from tests.promises import jobs
from tests.promises.alert_samples import values_at
from tests.promises.build import EMBEDDED
from tests.promises.journal_samples import json_lines
from tests.promises.protect_samples import KEY_FILE, read_state, run_protect
from tests.promises.restore_samples import empty_server, url_of
from tests.promises.stored import filter_job_keys, find_differences, for_releases_with
from tests.support.servers import wait_until
from tests.support.watching import hook


@for_releases_with("protected")
def test_reads_leases_and_standby_token(stored):
    backup = stored.folder / "protected"
    remote = storage.StateStorage(str(backup))
    records = {storage.LEASE_OBJECT: WatcherLease, storage.STANDBY_OBJECT: StandbyToken}
    for name, record_type in records.items():
        (written,) = json_lines(backup / "watch-state" / name)
        stored.hold_fields(written, remote.read_record(name, record_type), name)
    assert stored.hold_object(stored.folder / "answered-lease.json.zst", WatcherLease).run_id
    assert stored.hold_object(backup / "archiver.json.zst", ArchiverRecord).auto_restore


@for_releases_with("protected")
@pytest.mark.parametrize("name", ["protected", "protected-encrypted"])
def test_installs_stored_state_and_history_on_empty_disk(stored, name):
    if name == "protected-encrypted":
        os.environ["STURDIS_KEY_FILE"] = str(stored.folder / KEY_FILE)
    remote = storage.StateStorage(str(stored.folder / name))
    saved = remote.read_record(storage.STATE_OBJECT, snapshot.StateSnapshot)
    written = json.loads(saved.files["state.json"])
    disk = stored.folder / "disk"
    disk.mkdir()

    history = remote.read(storage.HISTORY_OBJECT)
    state = snapshot.install_snapshot(disk, written["target"], saved, history)

    assert state.confirmed_backup
    stored.hold_fields(written, state, name)
    (disk / "state.json").write_text(saved.files["state.json"])
    stored.hold_watch_state(disk.name)


def replace_text(path, old, new):
    content = b"".join(decompress(path.name, (path.read_bytes(),)))
    path.write_bytes(b"".join(SnapshotUpload((content.replace(old.encode(), new.encode()),))))


@pytest.mark.slow
@for_releases_with("protected")
def test_protect_continues_backup_and_delivers_pending_alerts(stored):
    backup = stored.folder / "protected"
    state = read_state(backup)
    ((destination, pending),) = state["outbox"].items()
    with empty_server() as server, hook() as webhook:
        # The recorded ports may be in use.
        for path in backup.glob("*/*.json.zst"):
            replace_text(path, state["target"], url_of(server))
            replace_text(path, destination, AlertDestination(webhook.url, "webhook").key)
        with run_protect(url_of(server), backup, webhook) as process:
            wait_until(lambda: webhook.notices or process.poll() is not None, "an alert is sent")
            assert process.poll() is None
            wait_until(lambda: len([*backup.glob("*/begun")]) > 1, "the backup has a new chain")
    missing = {*values_at(pending, "*.finding.id")} - {*values_at(webhook.notices, "*.id")}
    stored.hold(f"{finding_id} was not delivered" for finding_id in missing)


@for_releases_with("protected")
@pytest.mark.parametrize(
    ("name", "options"),
    [("protected", EMBEDDED), ("protected-encrypted", ("--key-file", KEY_FILE))],
    ids=["replication", "encrypted-exports"],
)
def test_restores_jobs_from_protect_backup(stored, name, options):
    with empty_server() as server:
        target = ("--into", url_of(server), "--yes", "--no-pause")
        stored.run("restore", name, "--all-queues", *target, *options)
        contents = jobs.contents(url_of(server))
    stored.hold(find_differences(filter_job_keys(stored.expected(name)), contents, name))
