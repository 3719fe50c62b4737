"""Promise 2 for journals, exports of Bull, obliterates, and steps of the clock."""

import json

import pytest

from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stream.loss import review
from sturdis.model import formats
from tests.promises import jobs
from tests.promises.build import EMBEDDED
from tests.promises.journal_samples import BULL_QUEUE, json_lines
from tests.promises.stored import filter_job_keys, find_differences, for_releases_with


@for_releases_with("bull.jsonl")
def test_export_of_bull_is_restored_field_for_field(stored):
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        stored.run("queues", "restore", "bull.jsonl", "--yes", "--no-pause")
        actual = jobs.contents(variables["REDIS_URL"])
    stored.hold(
        find_differences(filter_job_keys(stored.expected("bull"), BULL_QUEUE), actual, "bull")
    )


@for_releases_with("journaled")
def test_jobs_that_only_the_journal_has_are_restored(stored):
    stored.run("archive", "verify", "journaled")
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        stored.run("restore", "journaled", "--all-queues", "--into", url, "--yes", "--no-pause")
        actual = jobs.contents(url)
    expected = stored.expected("journaled")
    # A journal has a job as it was first read, and then only its events, with their own times.
    for job in ("mails:bad", "mails:last", "pages:of-bull"):
        del expected[f"bull:{job}:logs"]
    for field in ("processedOn", "finishedOn", "ats", "atm", "stacktrace"):
        del expected["bull:mails:bad"][field]
    failed = expected["bull:mails:failed"]
    failed["bad"] = pytest.approx(failed["bad"], abs=1000)
    stored.hold(
        find_differences(
            filter_job_keys(expected) | filter_job_keys(expected, BULL_QUEUE), actual, "journaled"
        )
    )
    assert f"bull:{jobs.QUEUE}:unwanted" not in actual


@for_releases_with("journaled")
def test_every_field_of_journals_and_records_is_read(stored):
    for folder in (stored.folder / "journaled", stored.folder / "flushed-exports"):
        store = FolderStore(folder)
        names = segments.list_since(store, 0)
        assert len(names) == len([*folder.glob("journal/*")]) > 0
        for segment in segments.read(store, names):
            written = json_lines(folder / segment.name)
            for block in written:  # an empty list is read, but no longer written
                if block.get("schedulers") == []:
                    del block["schedulers"]
            stored.hold_fields(written, [segment.header, *segment.blocks], segment.name)
        for path in folder.glob("exports/*.json"):
            content = path.read_bytes()
            stored.hold_fields(
                json.loads(content), formats.decode(content, ExportRecord), path.name
            )


@for_releases_with("marked-exports")
def test_markers_of_damage_and_of_an_accepted_queue_are_read(stored):
    status = stored.json("archive", "status", "marked-exports", statuses=(1,))
    assert any("was found damaged" in problem for problem in status["problems"]), status
    stored.hold(find_differences([], status["losses"], "losses"))


@for_releases_with("obliterated")
def test_obliterate_is_listed_and_undone(stored):
    """An unreadable list would go unnoticed by the commands, which make it again."""
    (written,) = json_lines(stored.folder / "obliterated/lost-jobs.json.zst")
    assert written["format"] >= 2
    store = FolderStore(stored.folder / "obliterated")
    stored.hold_fields(written, review.load(store, dict(store.objects())), "lost-jobs")
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        undo = ("--queue", jobs.QUEUE, "--to", "before:obliterate", "--into", url, *EMBEDDED)
        stored.run("restore", "obliterated", *undo, "--yes", "--no-pause")
        actual = jobs.contents(url)
    stored.hold(
        find_differences(filter_job_keys(stored.expected("obliterated")), actual, "obliterated")
    )


@for_releases_with("set-back")
def test_restores_to_time_after_clock_jump(stored):
    expected = stored.expected("set-back")
    point = ("--to", str(expected["time_ms"]))
    result = stored.run("restore", "set-back", *point, "--into", "restored", *EMBEDDED)
    assert "clock was set back" in result.stderr
    with stored.up("--data", "restored", *EMBEDDED) as variables:
        stored.run("queues", "resume", "--restored")
        actual = jobs.contents(variables["REDIS_URL"])
    stored.hold(
        find_differences(filter_job_keys(expected["contents"]) | {"first": "0"}, actual, "set-back")
    )
