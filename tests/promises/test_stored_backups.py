"""Compatibility tests for backups with encryption, damage or bulk deletions."""

import pytest

from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stream.loss import deletion_index
from tests.promises import jobs
from tests.promises.backup_samples import KEYS
from tests.promises.build import EMBEDDED
from tests.promises.stored import filter_job_keys, find_differences, for_releases_with


def assert_jobs_restored(stored, name, url):
    stored.hold(find_differences(filter_job_keys(stored.expected(name)), jobs.contents(url), name))


def get_losses(stored, store):
    return stored.json("archive", "status", store, statuses=(0, 1))["losses"]


@for_releases_with("encrypted")
@pytest.mark.parametrize("keys", [KEYS, ("--key-file", "keys/safe")], ids=["rotated", "safe"])
def test_encrypted_backup_restores_all_its_keys(stored, keys):
    stored.run("archive", "verify", "encrypted", *keys)
    chains = stored.json("archive", "list", "encrypted", *keys)
    stored.hold(find_differences(stored.expected("encrypted-list"), chains, "chains"))
    stored.run("restore", "encrypted", "--into", "restored", *EMBEDDED, *keys, "--no-pause")
    with stored.up("--data", "restored", *EMBEDDED) as variables:
        contents = jobs.contents(variables["REDIS_URL"])
    expected = stored.expected("encrypted")
    del expected[f"bull:{jobs.QUEUE}:id"]  # raised, so that no id is reused
    stored.hold(find_differences(expected, contents, "encrypted"))


@for_releases_with("encrypted")
def test_encrypted_backup_is_continued(stored):
    recipient = (stored.folder / "keys/safe").read_text().split()[3]
    stored.run("restore", "encrypted", "--into", "restored", *EMBEDDED, *KEYS, "--no-pause")
    archive = ("--archive", "encrypted", *KEYS, "--recipient", recipient)
    with stored.up("--data", "restored", *EMBEDDED, *archive) as variables:
        jobs.wait_for_archive(variables["REDIS_URL"])
    stored.run("archive", "verify", "encrypted", *KEYS)
    chains = stored.json("archive", "list", "encrypted", *KEYS)
    earlier = [{"name": chain["name"]} for chain in stored.expected("encrypted-list")]
    stored.hold(find_differences(earlier, chains[: len(earlier)], "chains"))


@for_releases_with("accidents")
def test_index_of_losses_is_read(stored):
    """An unreadable index would go unnoticed elsewhere, since the stream is read in its place."""
    store = FolderStore(stored.folder / "accidents")
    ((name,),) = deletion_index.list_index_objects(store).values()
    assert len(deletion_index.load(store, name).traces) == 2
    log = stored.run("archive", "log", "accidents", "--losses").stdout
    stored.hold(find_differences(stored.expected("accidents-log"), log, "log"))


@for_releases_with("accidents")
def test_restores_losses_from_old_backup(stored):
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        first_position = stored.expected("accidents-log").split()[1]
        undo = ("--queue", jobs.QUEUE, "--to", first_position, "--into", url, *EMBEDDED)
        stored.run("restore", "accidents", *undo, "--yes", "--no-pause")
        assert_jobs_restored(stored, "accidents", url)


@for_releases_with("accepted")
def test_lost_jobs_are_reported_unless_they_were_accepted(stored):
    # Releases after 0.2.0 record only the jobs that had not ended.
    count, flushed = (5, 6) if stored.release == "0.2.0" else (3, 5)
    for store, cause in (("accidents", "flushall"), ("restarted", "restart")):
        expected = [{"cause": cause, "queues": [{"queue": jobs.QUEUE, "jobs": count}]}]
        # For this sample, 0.5.0 and 0.7.0 themselves also list the drop in the key count.
        if store == "restarted" and stored.release in ("0.5.0", "0.7.0"):
            expected.insert(0, {"cause": cause, "keys_before": 23, "keys_after": 1, "queues": []})
        stored.hold(find_differences(expected, get_losses(stored, store), store))
    stored.hold(
        find_differences(
            [{"jobs": flushed}], get_losses(stored, "flushed-exports"), "flushed-exports"
        )
    )
    for store in ("accepted", "accepted-exports"):
        stored.hold(find_differences([], get_losses(stored, store), store))


@for_releases_with("missing.jsonl")
def test_jobs_that_archive_missing_saved_are_restored(stored):
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        stored.run("queues", "restore", "missing.jsonl", "--yes")
        contents = jobs.contents(variables["REDIS_URL"])
    expected = stored.expected("restarted")
    keys = [f"bull:{jobs.QUEUE}:{job}" for job in ("2", "own-id", "4", "5", "6")]
    stored.hold(find_differences({key: expected[key] for key in keys}, contents, "restarted"))


@for_releases_with("damaged-archive")
def test_recorded_damage_fails_the_status(stored):
    status = stored.json("archive", "status", "damaged-archive", statuses=(1,))
    assert any("Data corruption" in problem for problem in status["problems"]), status


@for_releases_with("encrypted-exports")
@pytest.mark.parametrize(
    ("store", "keys"), [("flushed-exports", ()), ("encrypted-exports", KEYS[:2])]
)
def test_flush_is_undone_from_exports(stored, store, keys):
    stored.run("archive", "verify", store, *keys)
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        stored.run("restore", store, "--all-queues", "--into", url, "--yes", "--no-pause", *keys)
        assert_jobs_restored(stored, store, url)
