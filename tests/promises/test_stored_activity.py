"""Promise 2 for journals of flows and losses, the retries that `watch` counts, and removals."""

import json

import pytest
import redis

from sturdis.model.target import RunningLocalServer
from tests.promises import jobs
from tests.promises.activity_samples import FLOW_QUEUE, REMOVAL_RECORD
from tests.promises.build import EMBEDDED
from tests.promises.stored import filter_job_keys, find_differences, for_releases_with


@for_releases_with("journaled-flows")
def test_flow_the_job_order_and_schedulers_are_restored_from_the_journal(stored):
    stored.run("archive", "verify", "journaled-flows")
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        restore = ("restore", "journaled-flows", "--all-queues", "--into", url)
        stored.run(*restore, "--yes", "--no-pause")
        actual = filter_job_keys(jobs.contents(url), FLOW_QUEUE)
    expected = filter_job_keys(stored.expected("journaled-flows"), FLOW_QUEUE)
    # A journal does not store completed jobs. The child's result is in its parent's keys.
    (completed_child,) = expected.pop(f"bull:{FLOW_QUEUE}:completed")
    del expected[f"bull:{FLOW_QUEUE}:{completed_child}"]
    assert any(key.endswith(":processed") for key in expected)
    stored.hold(find_differences(expected, actual, "journaled-flows"))
    stored.hold(f"{key} was not on the server" for key in actual.keys() - expected.keys())


@for_releases_with("journaled-losses")
def test_obliterate_and_an_eviction_in_the_journal_are_reported(stored):
    stored.run("archive", "verify", "journaled-losses")
    status = stored.json("archive", "status", "journaled-losses", statuses=(0, 1))
    expected = stored.expected("journaled-losses")
    assert expected
    stored.hold(find_differences(expected, status["losses"], "losses"))


@for_releases_with("journaled-flows")
@pytest.mark.parametrize("name", ["journaled-flows", "journaled-losses"])
def test_every_field_of_a_backup_in_export_mode_is_read(stored, name):
    stored.hold_export_backup(name)


@for_releases_with("retries")
@pytest.mark.parametrize("name", ["retries", "digested"])
def test_every_field_that_watch_has_stored_is_read(stored, name):
    """`watch` itself would start afresh if it could not read these files."""
    notices = stored.hold_watch_state(name)
    assert name != "digested" or "digest" in {notice["kind"] for notice in notices}


@for_releases_with("removal-record.json")
def test_job_that_was_restored_once_is_not_restored_again(stored):
    record = json.loads((stored.folder / "removal-record.json").read_text())
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        with redis.Redis.from_url(variables["REDIS_URL"]) as client:
            client.hset(REMOVAL_RECORD, mapping=record)
        for state in ("delayed", "waiting"):
            stored.run(
                "queues", "restore", f"removed-{state}.jsonl", "--yes", "--bullmq-version", "6"
            )
        actual = filter_job_keys(jobs.contents(variables["REDIS_URL"]))
    assert sorted(actual) == [f"bull:{jobs.QUEUE}:4", f"bull:{jobs.QUEUE}:delayed"]


@for_releases_with("local-server.json")
def test_record_of_a_running_local_server_is_read(stored):
    stored.hold_file(stored.folder / "local-server.json", RunningLocalServer)


@for_releases_with("customized-server.json")
def test_reads_local_server_record_with_custom_settings(stored):
    stored.hold_file(stored.folder / "customized-server.json", RunningLocalServer)
