"""Tests that ambiguous keys are reported by `queues check` and kept by `repair`."""

import json

import pytest

from sturdis.access.bullmq import schedulers
from sturdis.access.local.clock import now_ms
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import detail
from sturdis.queues.check import run as check
from sturdis.queues.repair.plan import RepairChoices
from tests.support import empty_server
from tests.support.queue_exports import dump_exported_keys
from tests.support.queue_repairs import QUICK, add, count_problems, fix, node, queues, undo
from tests.support.running import error_code

pytestmark = pytest.mark.tier("embedded")

started = empty_server.started
conn = empty_server.conn

QUEUE = Queue("bull", "q")
STAGING = Queue("staging:bull", "mails")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "production", "kind"),
    [
        ("environments", Queue("prod:bull", "mails"), ProblemKind.JOB_CONFLICT),
        ("unprefixed", Queue("bull", "mails"), ProblemKind.JOB_SHARED),
    ],
)
def test_does_not_move_hash_that_could_belong_to_two_queues(conn, tmp_path, task, production, kind):
    node(conn, "bullmq-5", task)
    assert count_problems(conn, STAGING) == {(ProblemKind.JOB_CONFLICT, "mails"): 2}
    assert count_problems(conn, production) == {(kind, "mails"): 2}
    before = dump_exported_keys(conn)
    for number, names in enumerate([(), [STAGING], [production]]):
        assert fix(conn, tmp_path / str(number), names=names) == {}
    assert error_code(queues(conn, "repair", "--conflicts", "unlist", "--yes")) == "usage"
    assert dump_exported_keys(conn) == before

    fixed = fix(conn, tmp_path / "ids", RepairChoices(conflicts="unlist"), names=[STAGING])
    assert fixed == {ProblemKind.JOB_CONFLICT: 2}
    fix(conn, tmp_path / "move")
    assert count_problems(conn) == {}
    assert conn.call("HGET", production.key("2"), "data") == b'{"env":"prod"}'
    assert conn.call("LLEN", production.key("wait")) == 2


@pytest.mark.slow
def test_displaced_hash_that_is_overwritten_after_the_check_stays(conn, tmp_path):
    node(conn, "bullmq-5", "prefixed")
    fixed = fix(conn, tmp_path / "file", meanwhile=lambda: add(conn, 1, base="bull:mails"))
    assert fixed == {ProblemKind.JOB_DISPLACED: 2}
    assert conn.call("EXISTS", "bull:mails:1") == 1


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bullmq-5", "bullmq-4", "bull"])
def test_repeatable_that_reached_its_limit_is_not_dead(conn, package, tmp_path):
    node(conn, package, "limited")
    assert count_problems(conn) == {(ProblemKind.SCHEDULER_STOPPED, "mails"): 1}
    assert fix(conn, tmp_path / "file") == {}
    assert schedulers.count_dead(conn, Queue("bull", "mails"), now_ms() + 60_000) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("events", "kind", "expected"),
    [
        ((), ProblemKind.SCHEDULER_STOPPED, "would lose the limit"),
        (("delayed", "active", "completed"), ProblemKind.SCHEDULER_STOPPED, "would lose the limit"),
        (("delayed",), ProblemKind.SCHEDULER_DEAD, "`limit` is lost"),
    ],
)
def test_events_tell_whether_a_scheduler_without_a_stored_limit_died(conn, events, kind, expected):
    add(conn, 1)
    conn.call("HSET", "bull:q:meta", "version", "bullmq:5.40.2")
    conn.call("ZADD", "bull:q:repeat", 1_000, "tick")
    conn.call("HSET", "bull:q:repeat:tick", "name", "tick", "every", 1_000, "ic", 1)
    for event in events:
        conn.call("XADD", "bull:q:events", "*", "event", event, "jobId", "repeat:tick:1000")
    conn.call_all([("XADD", "bull:q:events", "*", "event", "drained")] * 600)
    assert count_problems(conn) == {(kind, "q"): 1}
    assert expected in queues(conn, "repair", "--dead-schedulers", "restart", "--dry-run").stdout


def test_orphaned_failed_jobs_require_explicit_option(conn, tmp_path):
    add(conn, "broken", state="", finishedOn=5, failedReason="down")
    add(conn, "recovered", state="", finishedOn=5, failedReason="down", returnvalue="null")
    assert fix(conn, tmp_path / "default") == {ProblemKind.FINISHED_ORPHAN: 1}
    before = dump_exported_keys(conn)
    for choice, score, exists in (("relist", b"5", 1), ("drop", None, 0)):
        assert fix(conn, tmp_path / choice, RepairChoices(failed_jobs=choice)) == {
            ProblemKind.FAILED_ORPHAN: 1
        }
        assert conn.call("ZSCORE", "bull:q:failed", "broken") == score
        assert conn.call("EXISTS", "bull:q:broken") == exists
        undo(conn, tmp_path / choice)
        assert dump_exported_keys(conn) == before


def test_failing_a_parent_reports_the_grandparent_that_is_stuck_now(conn, tmp_path):
    add(conn, "top", "waiting-children", base="bull:reports")
    add(conn, "mid", "waiting-children", parentKey="bull:reports:top")
    conn.call("SADD", "bull:reports:top:dependencies", "bull:q:mid")
    conn.call("SADD", "bull:q:mid:dependencies", "bull:q:gone")
    args = ("--stuck-parents", "fail", "--yes", "--json", "--export")
    result = queues(conn, "repair", "q", *args, tmp_path / "first")
    (stuck,) = json.loads(result.stdout)["stuck"]
    assert result.returncode == 1
    assert stuck["queue"] == "reports"
    assert stuck["examples"] == ["top"]
    assert queues(conn, "repair", "reports", *args, tmp_path / "second").returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("choice", ["requeue", "drop"])
@pytest.mark.parametrize("others", [600, 3_000])
def test_lost_job_that_moved_deep_into_a_list_is_not_modified(conn, tmp_path, choice, others):
    add(conn, "lost", state="")

    def bury():
        conn.call("LPUSH", "bull:q:wait", *range(others), "lost", *range(others, 2 * others))

    assert fix(conn, tmp_path / "file", RepairChoices(choice), bury) == {ProblemKind.JOB_LOST: 0}
    assert conn.call("LLEN", "bull:q:wait") == 2 * others + 1
    assert conn.call("EXISTS", "bull:q:lost") == 1


def test_reports_legacy_duplicate_by_key_and_promises_no_lost_next_job(conn):
    due = now_ms() + 3_600_000
    legacy = "ab" * 16
    for name in ("digest", legacy):
        conn.call("ZADD", "bull:q:repeat", due, name)
        conn.call("HSET", f"bull:q:repeat:{name}", "name", "digest", "pattern", "0 5 * * *")
        add(conn, f"repeat:{name}:{due}", "delayed")
    problem = check.check(conn, QUICK).problems[0]
    assert f"digest (0 5 * * *) with legacy key `{legacy}`" in problem.examples
    conn.call("ZREM", "bull:q:delayed", f"repeat:{legacy}:{due}")
    statuses = {
        scheduler.id: scheduler.status for scheduler in detail.inspect_queue(conn, QUEUE).schedulers
    }
    assert statuses == {"digest": "scheduled", legacy: "dead"}
