"""Single jobs, filters without CEL, pause notes, and removal from a list that others change."""

import json
import random
import subprocess
import time
from pathlib import Path

import pytest

from sturdis.access.bullmq import discovery, lists, queues
from sturdis.access.redis.client import RedisConnection
from sturdis.health.doctor.observe import history as observe_history
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import change_rules, changes
from sturdis.queues.find import JobSearch
from sturdis.queues.undo_file import UndoFile
from tests import tiers
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

QUEUE = Queue("bull", "mails")
FORGED = "deploy\nsturdis cli flushall"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with start_server(tmp_path_factory.mktemp("server") / "data") as server:
        yield server


@pytest.fixture
def conn(server):
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        conn.call("FLUSHALL")
        conn.call("HSET", QUEUE.key("meta"), "version", "bullmq:6.7.0", "opts.maxLenEvents", 100)
        yield conn


@pytest.fixture
def run(server, tmp_path):
    target = f"redis://{LOOPBACK}:{server.port}"
    return lambda *args: sturdis("queues", *args, "--target", target, cwd=tmp_path)


def add(conn, job, state, data="{}", *fields):
    conn.call(
        "HSET", QUEUE.key(job), "name", "x", "data", data, "opts", "{}", "timestamp", 1, *fields
    )
    key = QUEUE.key(state)
    conn.call(*(("LPUSH", key, job) if state == "wait" else ("ZADD", key, 2, job)))


def test_shows_job_with_its_flow_and_escapes_newlines(conn, run):
    failure = ("failedReason", FORGED, "stacktrace", json.dumps([FORGED]), "atm", 2)
    add(conn, "42", "failed", '{"to": "ann"}', "parentKey", "bull:orders:1", *failure)
    conn.call("RPUSH", QUEUE.key("42:logs"), "began", FORGED)
    conn.call("SADD", QUEUE.key("42:dependencies"), "bull:parts:7")
    conn.call("HSET", QUEUE.key("42:processed"), "bull:parts:8", "5")
    report = json.loads(run("show", "mails", "42", "--json").stdout)
    assert report["state"] == "failed"
    assert report["data"] == {"to": "ann"}
    assert report["attempts"] == 2
    assert report["parent"] == "bull:orders:1"
    assert report["logs"] == ["began", FORGED]
    assert [child["status"] for child in report["children"]] == ["pending", "completed"]
    output = run("show", "mails", "42").stdout
    assert all(part in output for part in ("ann", "began", "bull:orders:1", "bull:parts:7"))
    assert not any(line.strip().startswith("sturdis") for line in output.splitlines())
    assert "job meta not found" in run("show", "mails", "meta").stderr


def test_changes_specified_jobs_and_explains_skipped_ones(conn, run):
    for job, state in enumerate(("failed", "failed", "delayed", "delayed", "completed", "wait"), 1):
        add(conn, str(job), state)
    retried = run("retry", "mails", "1", "5", "9", "--yes", "--json")
    report = json.loads(retried.stdout)
    assert retried.returncode == 1
    assert report["changed_jobs"] == 1
    assert [entry["why"] for entry in report["skipped"]] == ["is completed", "does not exist"]
    assert run("promote", "mails", "3", "--yes").returncode == 0
    assert run("remove", "mails", "6", "5", "--yes").returncode == 0
    assert run("remove", "mails", "", "--yes").returncode == 2
    assert "job 9 does not exist" in run("remove", "mails", "9", "--yes").stderr
    assert conn.call("LRANGE", QUEUE.key("wait"), 0, -1) == (b"3", b"1")
    assert conn.call("EXISTS", *map(QUEUE.key, "2456")) == 2


def test_unevaluable_job_is_counted_and_not_changed(conn, run):
    for job, data in enumerate(('{"c": {"id": 42}}', '{"c": {"id": 421}}', '{"c": {"id": 42'), 1):
        add(conn, str(job), "failed", data)
    removed = run("remove", "mails", "--data", "c.id=42", "--yes")
    assert "job 3: data is not valid JSON" in removed.stderr
    assert "Removed 1 job in bull:mails\nSkipped 1 job that could not be checked" in removed.stdout
    report = json.loads(run("find", "mails", "--contains", "421", "--json").stdout)
    assert [job["id"] for job in report["jobs"]] == ["2"]
    assert report["unevaluated"] == 1


def test_plan_and_result_list_skipped_jobs_with_reasons(conn, run):
    scheduled = "repeat:report:9"
    add(conn, "1", "delayed")
    add(conn, "2", "delayed", "{}", "parentKey", "bull:orders:1")
    add(conn, "3", "delayed", "{}", "parentKey", "bull:orders:gone")
    add(conn, scheduled, "delayed", "{}", "rjk", "report")
    conn.call("SADD", "bull:orders:1:dependencies", QUEUE.key("2"))
    conn.call("ZADD", QUEUE.key("repeat"), 9, "report")
    planned = json.loads(run("promote", "mails", "--dry-run", "--json").stdout)
    assert planned["selected"] == {"delayed": 3}
    assert planned["stayed"] == [{"id": scheduled, "why": "next job of a scheduler"}]
    removed = run("remove", "mails", "--state", "delayed", "--yes")
    assert "2 delayed jobs in bull:mails will be removed" in removed.stderr
    assert removed.stdout.splitlines()[:5] == [
        "Removed 2 jobs in bull:mails",
        "Skipped 2 jobs:",
        "  JOBS  REASON                   JOB IDS",
        "     1  awaited by a parent      2",
        f"     1  next job of a scheduler  {scheduled}",
    ]
    named = run("remove", "mails", "2", "--yes")
    assert named.returncode == 1
    assert "awaited by a parent  2" in named.stdout


def test_jobs_that_change_after_the_plan_are_reported(conn):
    for job in "123":
        add(conn, job, "wait", "{}", "parentKey", "bull:orders:1")
    plan = change_rules.plan_change(conn, QUEUE, "remove", JobSearch(["waiting"]))
    stayed = {}
    conn.call("RPOPLPUSH", QUEUE.key("wait"), QUEUE.key("active"))
    conn.call("SADD", "bull:orders:1:dependencies", QUEUE.key("2"))
    assert [*change_rules.apply_plan(conn, plan, UndoFile(None), stayed)][-1] == 1
    assert stayed == {b"1": "no longer waiting", b"2": "awaited by a parent"}


def test_undo_of_a_removal_restores_expiries(conn, run):
    for job in "12":
        add(conn, job, "failed")
    conn.call("RPUSH", QUEUE.key("1:logs"), "began")
    conn.call_all([("EXPIRE", QUEUE.key("1"), 9_000), ("EXPIRE", QUEUE.key("1:logs"), 5_000)])
    assert run("remove", "mails", "1", "2", "--export", "saved", "--yes").returncode == 0
    assert run("restore", "saved", "--yes").returncode == 0
    job, logs, other = (conn.call("TTL", QUEUE.key(key)) for key in ("1", "1:logs", "2"))
    assert round(job, -3) == 9_000
    assert round(logs, -3) == 5_000
    assert other == -1


def test_attempts_are_reset_only_on_request(conn, run):
    counters = ("atm", "ats", "attemptsMade")
    for job in "12":
        add(conn, job, "failed", "{}", "atm", 3, "ats", 4, "attemptsMade", 3)
    assert run("retry", "mails", "1", "--yes").returncode == 0
    assert run("retry", "mails", "2", "--reset-attempts", "--yes").returncode == 0
    assert conn.call("HMGET", QUEUE.key("1"), *counters) == (b"3", b"4", b"3")
    assert conn.call("HMGET", QUEUE.key("2"), *counters) == (None, None, None)


def test_all_queues_of_all_databases_are_searched(conn, run):
    for db, names in ((3, ("app:orders",)), (0, ("bull:mails", "bull:sms"))):
        conn.call("SELECT", db)
        for base in names:
            conn.call("HSET", f"{base}:meta", "version", "bullmq:6.7.0")
            for job, data in enumerate(('{"c": 42}', '{"c": 7}', "{"), 1):
                conn.call("HSET", f"{base}:{job}", "data", data, "timestamp", 1)
                conn.call("LPUSH", f"{base}:wait", job)
    report = json.loads(run("find", "--data", "c=42", "--json").stdout)
    jobs = [(job["queue"], job.get("db"), job["id"]) for job in report["jobs"]]
    assert jobs == [("mails", None, "1"), ("sms", None, "1"), ("orders", 3, "1")]
    assert report["searched"] == 9
    assert report["unevaluated"] == 3
    headline, table, more = run("find", "--limit", "4").stdout.split("\n\n")
    assert headline.startswith("4 matches in 3 queues")
    assert [line.split()[0] for line in table.splitlines()[1:]] == [*["mails"] * 3, "sms"]
    assert "Increase --limit" in more


def test_table_shows_parents_column_only_when_needed(conn, run):
    add(conn, "1", "waiting-children")
    _headline, table, sums = run("list").stdout.strip().split("\n\n")
    head, row = table.splitlines()
    assert dict(zip(head.split(), row.split(), strict=True))["PARENTS"] == "1"
    assert sums.endswith("0 failed, 1 waiting for children")


def test_pause_reason_is_one_line_and_is_cleared_on_resume(conn):
    assert change_rules.pause(conn, QUEUE, FORGED)
    assert discovery.require_queue(conn, QUEUE).paused_by.endswith(r"deploy\nsturdis cli flushall")
    conn.call("HDEL", QUEUE.key("meta"), "paused")  # as BullMQ resumes, and pauses again
    assert not discovery.require_queue(conn, QUEUE).paused_by
    events = ["added"] * 600 + ["resumed", "paused"]
    conn.call_all([("XADD", QUEUE.key("events"), "*", "event", event) for event in events])
    conn.call("HSET", QUEUE.key("meta"), "paused", 1)
    assert not discovery.require_queue(conn, QUEUE).paused_by


def test_idle_queues_of_bull_are_listed_with_whole_names(conn, run):
    long = "notifications-" * 5
    for base in (f"bull:{long}a", f"bull:{long}b", "jobs:held", "jobs:watched", "cart:42"):
        conn.call("SET", f"{base}:id", 3)
    conn.call("SET", "jobs:held:meta-paused", 1)
    conn.call("SET", "jobs:watched:stalled-check", 1)
    table = run("list").stdout.split("\n\n")[1]
    names = {line.split()[0] for line in table.splitlines()[1:]}
    assert names == {"mails", f"{long}a", f"{long}b", "jobs:held", "jobs:watched"}
    assert len(queues.snapshot_queues(conn, [Queue("jobs", "watched"), Queue("cart", "42")])) == 1
    assert change_rules.resume(conn, Queue("jobs", "held"))


FILL = """
for job = 1, tonumber(ARGV[1]) do
  redis.call("HSET", "bull:mails:" .. job, "name", "x", "data", "{}", "opts", "{}", "timestamp", 1)
  redis.call("LPUSH", "bull:mails:wait", job)
end
"""


def list_waiting(conn):
    return [*reversed(conn.call("LRANGE", QUEUE.key("wait"), 0, -1))]


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.02, 0.3, 1])
def test_list_stays_complete_and_ordered_after_every_step(conn, share):
    """Between steps, jobs leave at the tail and come at both ends."""
    rng = random.Random(share)  # noqa: S311
    conn.call("EVAL", FILL, 0, 12_000 if share < 0.1 else 3_000)
    model = list_waiting(conn)
    to_remove = {job: b"" for job in model if rng.random() < share}
    steps = changes.change_jobs(
        conn,
        action="remove",
        queue=QUEUE,
        state="waiting",
        places=to_remove,
        export=UndoFile(None),
        release=6,
    )
    for number, step in enumerate(steps):
        gone = set(step.changed)
        model = [job for job in model if job not in gone]
        assert list_waiting(conn) == model
        taken = rng.choice((0, 5, 500))
        new = [b"%d-%d" % (number, index) for index in range(100)]
        conn.call("LTRIM", QUEUE.key("wait"), 0, -taken - 1)
        del model[:taken]
        if rng.random() < 0.5:
            conn.call("LPUSH", QUEUE.key("wait"), *new)
            model += new
        else:
            conn.call("RPUSH", QUEUE.key("wait"), *new)
            model[:0] = reversed(new)
    assert list_waiting(conn) == model
    assert to_remove.keys().isdisjoint(model)


@pytest.mark.slow
@pytest.mark.parametrize("leaving", [1, 150, 2_500, 5_000])
def test_concurrent_changes_skip_no_job(conn, leaving):
    """Between pages, jobs come at the head, and so many leave around the last one that was read."""
    rng = random.Random(leaving)  # noqa: S311
    conn.call("RPUSH", QUEUE.key("wait"), *range(1, 14_001))
    seen = {}
    gone = set()
    for number, places in enumerate(lists.iter_job_positions(conn, QUEUE, "waiting", 1_000)):
        seen |= places
        if number in {1, 3, 5}:
            entries = [*conn.call("LRANGE", QUEUE.key("wait"), 0, -1)]
            end = entries.index([*places][-1]) + 101 if [*places][-1] in entries else 0
            span = slice(max(0, end - leaving), end)
            gone.update(entries[span])
            del entries[span]
            new = [b"%d-%d" % (number, index) for index in range(rng.choice((1, 3_000)))]
            conn.call_all(
                [("DEL", QUEUE.key("wait")), ("RPUSH", QUEUE.key("wait"), *new, *entries)]
            )
    assert {b"%d" % job for job in range(1, 14_001)} - gone <= seen.keys()
    assert seen[b"13999"] == b"14000"
    assert seen[b"14000"] == b""


WORKER = """
const { Worker } = require('bullmq');
const connection = { host: '127.0.0.1', port: Number(process.argv[1]) };
new Worker('mails', async (job) => console.log(job.id), { connection });
"""


@pytest.mark.tier("older-bullmq")
def test_with_a_worker_each_job_is_removed_or_runs_once_in_order(server, conn, tmp_path):
    conn.call("EVAL", FILL, 0, 1_501)
    all_jobs = list_waiting(conn)
    to_remove = dict.fromkeys(all_jobs[1::2], b"")
    command = [tiers.program("node"), "-e", WORKER, str(server.port)]
    folder = Path(__file__).parents[1] / "bullmq"
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as worker:
        try:
            processed_jobs = [worker.stdout.readline().strip()]
            with UndoFile(tmp_path / "jobs") as export:
                steps = changes.change_jobs(
                    conn,
                    action="remove",
                    queue=QUEUE,
                    state="waiting",
                    places=to_remove,
                    export=export,
                )
                removed = {job for step in steps for job in step.changed}
            while processed_jobs[-1] not in {all_jobs[-1], b""}:
                processed_jobs.append(worker.stdout.readline().strip())
        finally:
            worker.kill()
    assert processed_jobs == [job for job in all_jobs if job not in removed]
    assert removed <= to_remove.keys()


def test_clean_without_export_skips_protected_jobs(conn, run):
    conn.call(
        "EVAL",
        FILL.replace('"LPUSH", "bull:mails:wait"', '"ZADD", "bull:mails:completed", job'),
        0,
        900,
    )
    for job in range(1, 301):
        conn.call("HSET", QUEUE.key(str(job)), "parentKey", "bull:orders:1")
        conn.call("SADD", "bull:orders:1:dependencies", QUEUE.key(str(job)))
    conn.call("RPUSH", QUEUE.key("700:logs"), "began")
    conn.call("ZADD", QUEUE.key("completed"), 400, "meta", 2**52, "900")
    assert json.loads(run("clean", "--no-export", "--yes", "--json").stdout)["jobs"] == 599
    assert conn.call("ZCARD", QUEUE.key("completed")) == 302
    assert conn.call("EXISTS", QUEUE.key("700"), QUEUE.key("700:logs")) == 0


def test_failure_age_falls_back_to_its_score(conn, run):
    add(conn, "7", "failed", "{}", "failedReason", "unknown outcome", "parentKey", "bull:a:1")
    conn.call("ZADD", QUEUE.key("failed"), int(1000 * (time.time() - 7200)), "7")
    (failure,) = json.loads(run("show", "mails", "--json").stdout)["failures"]
    assert 7100 < failure["seconds"] < 9000
    history = observe_history.read_histories(conn, [discovery.require_queue(conn, QUEUE)])[QUEUE]
    assert 7100 < history.failed[0].finished < 9000
    for since, jobs in (("3h", 1), ("1h", 0)):
        report = json.loads(run("find", "mails", "--since", since, "--json").stdout)
        assert len(report["jobs"]) == jobs
    for age, stays in (("3h", 1), ("1h", 0)):
        result = run("clean", "mails", "--keep-failed", age, "--no-export", "--yes")
        assert conn.call("EXISTS", QUEUE.key("7")) == stays, result.stderr


def test_empty_result_reports_what_was_searched(conn, run):
    add(conn, "1", "wait", '{"to": "ann"}')
    ann = ("mails", "--data", "to=ann", "--yes")
    assert (
        "Only delayed jobs were searched. Jobs in other states cannot"
        in run("promote", *ann).stdout
    )
    assert "add --state completed" in run("retry", *ann).stdout
    output = run("remove", *ann).stdout
    assert "Only failed jobs were searched" in output
    assert "Removed 1 job " in run("remove", *ann, *output.rpartition(" add ")[2].split()).stdout


def test_removing_waiting_jobs_says_that_prioritized_ones_stay(conn, run):
    add(conn, "1", "wait", '{"to": "ann"}')
    args = ("remove", "mails", "--data", "to=ann", "--dry-run", "--state", "waiting")
    assert "add --state prioritized" in run(*args).stdout
    assert "not searched" not in run(*args, "--state", "prioritized").stdout
