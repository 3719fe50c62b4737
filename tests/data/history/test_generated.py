"""The history of generated programs equals the application's own record."""

import random

import pytest

from sturdis.data.archive.records import segments
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.history.jobs import Coverage
from sturdis.data.history.query import HistoryQuery
from sturdis.data.history.search import find_past_jobs
from sturdis.model.bullmq.queues import Queue
from sturdis.queues.data_filter import parse_data_filter
from sturdis.queues.find import JobSearch
from tests.data.history.sites import MARKS, application
from tests.support.servers import wait_until

pytestmark = MARKS

CUSTOMERS = ('Zoë "Z"', "a/b", "顧客", "plain")
RESULTS = ([{}], "sent", None)
ERRORS = ("SMTP timeout", "no route\r\n*1\r\n$5\r\nMULTI\r\n*1\r\n$8\r\nFLUSHALL\r\n")


def add_jobs(app, rng, planned):
    for _ in range(12):
        order = f"order-{len(planned):03}"
        options = {"attempts": rng.choice((1, 3))}
        options |= rng.choice(({}, {"removeOnComplete": True}, {"removeOnComplete": 2}))
        options |= rng.choice(({}, {"removeOnFail": True}))
        options |= rng.choice(({}, {}, {"jobId": f"id-{order}"}, {"priority": 2}, {"delay": 30}))
        options |= rng.choice(({}, {"backoff": 10}))
        planned[order] = {
            "customer": rng.choice(CUSTOMERS),
            "fails": rng.choice((0, 0, 1, 5)),
            "error": rng.choice(ERRORS),
            "result": rng.choice(RESULTS),
            "tag": rng.choice(("", "", "late")),
            "name": rng.choice(("welcome", "invoice")),
        }
        app.add(order, options, **planned[order])


def has_data(env, count):
    return sum(bool(job.first_fields) for job in search(env)[1]) >= count


def run_program(env, package, rng):
    """Add and run jobs across a flush with a restore and a restart. Return the jobs and record."""
    planned, record = {}, {}
    for fault in rng.sample(("flush", "restart", "none"), 3):
        with application(env, package) as app, env.backed_up():
            add_jobs(app, rng, planned)
            wait_until(lambda: has_data(env, len(planned)), "the backup has read the new jobs")
            if fault == "flush":
                env.server.call("FLUSHALL")
                wait_until(env.losses, "the backup has recorded the loss")
                env.restore_losses()
            app.work()
            record |= app.record
        if fault == "restart":
            env.restart(env.save())
    return planned, record


def search(env, **filters):
    query = HistoryQuery(
        queue=Queue("bull", "mails"), search=JobSearch(filters.pop("states", ()), **filters)
    )
    jobs = [*find_past_jobs(open_backup(env.address), query, Coverage())]
    return sorted(
        (job.original_id.decode(), int(job.fields.get(b"timestamp", 0))) for job in jobs
    ), jobs


def check_history(env, planned, record):
    def expect(predicate):
        entries = (entry for order, entry in record.items() if predicate(planned[order], entry))
        return sorted((entry["id"], entry["timestamp"]) for entry in entries)

    def has_result(job, entry):
        return entry["state"] == "completed" and job["result"] == [{}]

    assert search(env)[0] == expect(lambda _job, _entry: True)
    assert search(env, result="[{}]")[0] == expect(has_result)
    assert search(env, states=["failed"])[0] == expect(lambda _, entry: entry["state"] == "failed")
    assert search(env, states=["failed"], reason="smtp")[0] == expect(
        lambda job, entry: entry["state"] == "failed" and job["error"] == ERRORS[0]
    )
    assert search(env, name="invoice")[0] == expect(lambda job, _entry: job["name"] == "invoice")
    for customer in CUSTOMERS:
        expected = expect(lambda job, _entry, customer=customer: job["customer"] == customer)
        assert search(env, contains=[customer])[0] == expected
        assert search(env, data=[parse_data_filter(f"customer={customer}")])[0] == expected


@pytest.mark.parametrize(
    ("package", "seed"),
    [("bullmq", 1), ("bullmq", 2), ("bullmq-3", 3), ("bullmq-5", 4), ("bull", 5), ("bull-4", 6)],
)
@pytest.mark.every_other
def test_history_equals_the_record_in_replication_mode(env, package, seed):
    planned, record = run_program(env, package, random.Random(seed))  # noqa: S311  no secret
    assert any(
        stored.count > 1 for chain in segments.load_chains(env.store) for stored in chain.segments
    )
    check_history(env, planned, record)
    tagged = [record[order] for order, job in planned.items() if job["tag"]]
    assert search(env, contains=["late-set"])[0] == sorted(
        (e["id"], e["timestamp"]) for e in tagged
    )
    for entry in record.values():
        _found, (job,) = search(env, ids=[b"%b@%d" % (entry["id"].encode(), entry["timestamp"])])
        errors = [step.detail.decode() for step in job.steps if step.kind in ("error", "failed")]
        assert (job.state, errors, job.attempts) == (entry["state"], entry["errors"], entry["runs"])


@pytest.mark.parametrize("mode", ["exports"])
@pytest.mark.parametrize(("package", "seed"), [("bullmq", 7), ("bull-4", 8)])
def test_history_equals_the_record_in_export_mode(env, package, seed):
    planned, record = run_program(env, package, random.Random(seed))  # noqa: S311  no secret
    check_history(env, planned, record)
