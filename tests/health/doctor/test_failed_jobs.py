"""Tests for failed and duplicate BullMQ and Bull jobs in `doctor` and `queues show`."""

import json
import subprocess
import uuid

import pytest
from msgspec.structs import replace

from sturdis.access.bullmq.queues import snapshot_queues
from sturdis.access.redis.client import RedisConnection
from sturdis.health.doctor import duplicate_jobs
from sturdis.health.doctor.diagnosis import OUTCOMES_UNKNOWN_MESSAGE
from sturdis.health.doctor.duplicate_jobs import JobFingerprint
from sturdis.health.doctor.observe.outcomes import BullEventListener
from sturdis.health.doctor.run import doctor
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from tests import tiers
from tests.support import SUPPORT
from tests.support.examining import (
    SETTINGS,
    advised_commands,
    diagnose_target,
    get_finding,
    list_finding_ids,
    run_advised_commands,
)
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]

both_libraries = pytest.mark.parametrize("library", ["bullmq-5", "bull"])

REMOVED = {"removeOnComplete": True, "removeOnFail": True}


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data", *SETTINGS) as started:
        yield started


@pytest.fixture
def app(server, library):
    command = [tiers.program("node"), SUPPORT / "failures.mjs", library, str(server.port)]
    with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as process:
        yield process
        process.kill()


def run(app, jobs):
    print(json.dumps(jobs), file=app.stdin, flush=True)
    assert app.stdout.readline() == "ended\n"


def make_job(error=None, name="send", **options):
    data = {"id": str(uuid.uuid4())} | ({} if error is None else {"error": error})
    return {"name": name, "data": data, "opts": options}


def find_note(diagnoses, words):
    (note,) = (note for note in diagnoses.notes if words in note)
    return note


def read_failed_ids(server):
    return set(server.call("ZRANGE", "bull:mails:failed", 0, -1))


@pytest.mark.slow
@both_libraries
def test_each_suggested_retry_selects_exactly_its_error_group(app, server, tmp_path):
    prisma = "\nInvalid `prisma.user.create()` invocation:\n\n\n"
    errors = [
        *(f"User {uuid.uuid4()} not found" for _ in range(7)),
        *(f"User {number} not found in $(the) 'cache'" for number in range(6)),
        *["Request failed with status code 401"] * 5,
        *["Request failed with status code 429"] * 4,
        *[f"{prisma}Unique constraint failed"] * 3,
        *[f"{prisma}Timed out"] * 2,
        "",
    ]
    run(app, [make_job(error) for error in errors])
    app.kill()
    show = ("queues", "show", "mails", "--target", url_of(server))
    assert "Not shown: 3 jobs with 2 other errors" in sturdis(*show, cwd=tmp_path).stdout
    groups = json.loads(sturdis(*show, "--json", cwd=tmp_path).stdout)["failures"]
    assert [group["jobs"] for group in groups] == [7, 6, 5, 4, 3, 2, 1]
    finding = get_finding(diagnose_target(server), "jobs.failing")
    assert "Not shown: 10 jobs with 4 other errors" in finding.seen
    retries = [group["retry"].replace(" mails ", " bull:mails ") for group in groups]
    assert advised_commands(finding.do)[:3] == retries[:3]
    first = 1
    for group in groups:
        before = read_failed_ids(server)
        run_advised_commands(group["retry"], tmp_path)
        expected = {b"%d" % number for number in range(first, first + group["jobs"])}
        assert before - read_failed_ids(server) == expected
        first += group["jobs"]


@pytest.mark.slow
@both_libraries
def test_outage_is_noted_until_its_jobs_are_retried(app, server, tmp_path):
    run(app, [make_job("database is down", name) for name in ("row", "row", "file") * 10])
    run(app, [make_job() for _ in range(300)])
    diagnoses = diagnose_target(server)
    assert list_finding_ids(diagnoses) <= {"bullmq.release"}
    assert not any(
        "duplicate" in note or OUTCOMES_UNKNOWN_MESSAGE in note for note in diagnoses.notes
    )
    note = find_note(diagnoses, "database is down")
    assert "30 jobs (row, file)" in note
    app.kill()
    run_advised_commands(note, tmp_path)
    assert read_failed_ids(server) == set()


@pytest.mark.slow
@pytest.mark.parametrize("library", ["bullmq-5"])
def test_removed_failures_are_read_from_old_events(app, server):
    run(app, [make_job(f"no row {number}", **REMOVED) for number in range(20)])
    run(app, [make_job(**REMOVED) for _ in range(400)])
    note = find_note(diagnose_target(server), "no row")
    assert "20 jobs (send)" in note
    assert "were removed" in note
    assert "queues retry" not in note


@pytest.mark.slow
@pytest.mark.parametrize("library", ["bull"])
def test_removed_bull_failures_are_observed_or_unknown(app, server):
    run(app, [make_job("no record", **REMOVED) for _ in range(20)])
    result = diagnose_target(server)
    assert "0 jobs completed and 0 failed" in find_note(result, OUTCOMES_UNKNOWN_MESSAGE)
    assert replace(result, found=(), unseen=()).counts.endswith("not everything was checked")
    run(app, [make_job("no record", **REMOVED) | {"every": 50}])
    finding = get_finding(diagnose_target(server), "jobs.failing")
    assert "no record" in finding.seen
    assert "queues retry" not in finding.do


@pytest.mark.slow
@both_libraries
def test_stored_results_that_mean_failure_are_reported(app, server):
    run(app, [make_job() | {"data": {"n": n, "result": {"sent": False}}} for n in range(20)])
    result = doctor(url_of(server), expect=['mails:failedResult="sent":false'])
    assert "20 of the last 20 jobs completed with" in get_finding(result, "jobs.failing").seen


def test_counts_only_the_last_outcome_of_a_retried_bull_job(server):
    queue = Queue("bull", "mails")
    server.call("SET", queue.key("id"), 2)
    server.call("HSET", queue.key("2"), "timestamp", 1, "opts", "{}", "data", "{}")
    server.call("LPUSH", queue.key("wait"), 2)
    outcomes = [*[("failed", "1"), ("failed", "2")] * 5, ("completed", "1")]
    with (
        RedisConnection(Address(LOOPBACK, server.port)) as conn,
        BullEventListener(conn, snapshot_queues(conn, [queue])) as listener,
    ):
        for channel, job in outcomes:  # a stand-in for Bull's messages
            server.call("PUBLISH", queue.key(channel), json.dumps({"jobId": job, "val": "error"}))
        published = listener.collect_outcomes()[queue]
    assert len(published.results) == 1
    assert [failure.job for failure in published.failures] == ["2"]


@pytest.mark.slow
@both_libraries
def test_batch_that_is_added_twice_gets_a_note(app, server):
    jobs = [make_job() for _ in range(30)]
    run(app, jobs + jobs)
    assert "30 of the last 60 jobs" in find_note(diagnose_target(server), "possible duplicate jobs")


@pytest.mark.parametrize(
    ("times", "has_data", "sets"),
    [
        ([0, 0.01], True, 1),
        ([0, 60], True, 0),
        ([0, 0.01], False, 0),
        ([0, 0.2, 60, 60.1, 120, 120.3], False, 3),
        ([0, 9.99, 20, 29.98, 40], True, 0),
        ([number / 10 for number in range(50)], True, 0),
        ([0] * 50, True, 0),
    ],
)
def test_timers_and_uniform_batches_are_not_duplicates(times, has_data, sets):
    adds = [
        JobFingerprint(seconds=seconds, job=str(index), name="send", content=b"", has_data=has_data)
        for index, seconds in enumerate(times)
    ]
    assert len(duplicate_jobs.find_duplicates(adds).sets) == sets


def test_scheduled_jobs_and_other_delays_or_parents_are_not_duplicates():
    fields = {b"name": b"send", b"data": b'{"to":1}', b"timestamp": b"1000"}
    jobs = {
        b"1": fields,
        b"2": fields | {b"opts": b'{"delay":60000}'},
        b"3": fields | {b"parentKey": b"bull:reports:1"},
        b"4": fields | {b"opts": b'{"repeat":{"every":5}}'},
        b"repeat:a:1000": fields,
    }
    adds = filter(None, (duplicate_jobs.fingerprint_job(*entry) for entry in jobs.items()))
    assert duplicate_jobs.find_duplicates(adds) == duplicate_jobs.DuplicateJobs(compared=3, sets=[])
