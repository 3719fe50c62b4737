"""A write leaves alone what the application has changed since the plan or the repair."""

import pytest

from sturdis.access.local.clock import now_ms
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import change_rules, changes
from sturdis.queues.find import JobSearch
from sturdis.queues.repair.plan import RepairChoices
from tests.support import empty_server
from tests.support.queue_exports import dump_exported_keys
from tests.support.queue_repairs import add, count_problems, fix, undo

pytestmark = pytest.mark.tier("embedded")

started = empty_server.started
conn = empty_server.conn

QUEUE = Queue("bull", "q")
DAY_MS = 86_400_000


@pytest.mark.parametrize("action", ["remove", "promote"])
@pytest.mark.parametrize(
    "change",
    [
        ("HINCRBY", "bull:q:order", "timestamp", 1),
        ("HSET", "bull:q:order", "data", '{"plan":"paid"}'),
        ("HSET", "bull:q:order", "processedOn", 5),
        ("ZINCRBY", "bull:q:delayed", 1, "order"),
    ],
    ids=["replaced", "updated", "attempted", "rescheduled"],
)
def test_job_that_differs_from_the_plan_is_skipped(conn, tmp_path, action, change):
    for job in ("order", "other"):
        add(conn, job, "delayed", data='{"plan":"trial"}')
    plan = change_rules.plan_change(conn, QUEUE, action, JobSearch(["delayed"], contains=["trial"]))
    conn.call(*change)

    skipped = {}
    assert change_rules.execute(conn, plan, tmp_path / "undo", server="", stayed=skipped) == 1

    assert skipped == {b"order": "changed or replaced since the plan"}
    assert conn.call("ZRANGE", "bull:q:delayed", 0, -1) == (b"order",)


@pytest.mark.parametrize("action", ["clean", "remove", "retry"])
@pytest.mark.parametrize("inherited", [{"finishedOn": 5}, {}], ids=["overwritten", "evicted"])
def test_unfinished_job_with_the_id_of_a_finished_job_is_skipped(conn, action, inherited):
    states = ("wait", "paused", "active", "delayed", "prioritized", "waiting-children")
    # The last job has finished, on a worker whose clock is behind.
    for job, state in enumerate((*states, None), 1):
        add(conn, job, state, **inherited)
        conn.call("ZADD", "bull:q:failed", 5, job)

    if action == "clean":
        changes.clean_oldest(conn, QUEUE, "failed", now_ms(), 0)
    else:
        plan = change_rules.plan_change(conn, QUEUE, action, JobSearch(["failed"]))
        change_rules.execute(conn, plan, None, server="")

    assert conn.call("ZRANGE", "bull:q:failed", 0, -1) == (b"1", b"2", b"3", b"4", b"5", b"6")


def test_job_with_a_reused_id_is_skipped_if_the_wait_list_is_too_long_to_search(conn):
    add(conn, 1, "wait", finishedOn=5)
    conn.call("ZADD", "bull:q:failed", 5, 1)
    conn.call("LPUSH", "bull:q:wait", *range(2, 10_003))
    changes.clean_oldest(conn, QUEUE, "failed", now_ms(), 0)
    assert conn.call("EXISTS", "bull:q:1")


@pytest.mark.parametrize(("release", "retried"), [(None, 0), (5, 0), (6, 1)])
def test_finished_child_is_not_retried_if_the_release_is_unknown(conn, release, retried):
    add(conn, "parent")
    add(conn, "child", "failed", parentKey="bull:q:parent", atm=1)
    conn.call("HSET", "bull:q:parent:failed", "bull:q:child", "down")
    conn.call("HDEL", "bull:q:meta", "version")
    plan = change_rules.plan_change(conn, QUEUE, "retry", JobSearch(["failed"]), release=release)

    assert retried or "job.retry()" in plan.stayed[b"child"]
    assert change_rules.execute(conn, plan, None, server="") == retried


def test_queue_that_gets_a_job_after_the_check_is_not_deleted(conn, tmp_path):
    add(conn, 1, timestamp=1)
    choices = RepairChoices(abandoned=True)
    fixed = fix(conn, tmp_path / "undo", choices, lambda: add(conn, 2), names=[QUEUE])
    assert fixed == {ProblemKind.QUEUE_ABANDONED: 0}
    assert conn.call("LLEN", "bull:q:wait") == 2


@pytest.mark.parametrize("position", range(3))
def test_bull_queue_with_a_new_job_anywhere_in_its_list_is_not_abandoned(conn, position):
    for number in range(3):
        add(conn, number + 1, timestamp=now_ms() if number == position else 1)
    conn.call("DEL", "bull:q:meta")
    assert count_problems(conn) == {}


def add_idle_bull_queue(conn):
    add(conn, 1, state="", timestamp=1, finishedOn=2, failedReason="bounce")
    conn.call("ZADD", "bull:q:failed", 2, 1)
    conn.call("DEL", "bull:q:meta")


def is_abandoned(conn):
    return (ProblemKind.QUEUE_ABANDONED, "q") in count_problems(conn)


UNFINISHED = ("wait", "paused", "active", "delayed", "prioritized", "waiting-children")


@pytest.mark.parametrize("state", UNFINISHED)
def test_queue_with_a_recent_or_unreadable_job_in_any_state_is_not_abandoned(conn, state):
    add(conn, 2, state, timestamp=1)
    add_idle_bull_queue(conn)
    assert is_abandoned(conn)
    for field in ("timestamp", "processedOn", "retriedOn"):
        conn.call("HSET", "bull:q:2", field, now_ms())
        assert not is_abandoned(conn), field
        conn.call("HSET", "bull:q:2", field, 1)
    conn.call("DEL", "bull:q:2")
    assert not is_abandoned(conn)


@pytest.mark.parametrize("state", [*UNFINISHED, "completed", "failed"])
def test_abandoned_queue_is_kept_if_any_state_changes_after_the_check(conn, state):
    add_idle_bull_queue(conn)
    is_list = state in UNFINISHED[:3]
    writes = [
        ("HSET", "bull:q:2", "timestamp", 1, "opts", "{}", "data", "{}"),
        ("LPUSH", f"bull:q:{state}", 2) if is_list else ("ZADD", f"bull:q:{state}", 5, 2),
    ]
    choices, names = RepairChoices(abandoned=True), [Queue("bull", "q")]
    fix(conn, None, choices, lambda: conn.call_all(writes), names)
    assert conn.call("EXISTS", "bull:q:1", f"bull:q:{state}") == 2
    fix(conn, None, choices, names=names)
    assert conn.call("KEYS", "*") == (), "the script computes the same fingerprint"


@pytest.mark.parametrize("attempts", [("atm", 1), ()], ids=["counted", "reset"])
def test_undoing_a_requeue_keeps_a_job_that_has_failed_and_been_retried(conn, tmp_path, attempts):
    add(conn, 1, state="")
    assert fix(conn, tmp_path / "undo") == {ProblemKind.JOB_LOST: 1}
    conn.call("HSET", "bull:q:1", "stacktrace", "[]", *attempts)
    undo(conn, tmp_path / "undo")
    assert conn.call("LRANGE", "bull:q:wait", 0, -1) == (b"1",)


@pytest.mark.parametrize("is_removed", [False, True])
def test_undoing_a_release_keeps_the_result_of_a_retried_child(conn, tmp_path, is_removed):
    add(conn, "parent", "waiting-children")
    add(conn, "child", "failed", parentKey="bull:q:parent", finishedOn=5, failedReason="down")
    conn.call("SADD", "bull:q:parent:dependencies", "bull:q:child")
    assert fix(conn, tmp_path / "undo") == {ProblemKind.CHILD_FAILED: 1}
    conn.call("DEL", "bull:q:failed", "bull:q:parent:failed", "bull:q:child")
    conn.call("HSET", "bull:q:parent:processed", "bull:q:child", 7)
    if not is_removed:
        add(
            conn,
            "child",
            "completed",
            parentKey="bull:q:parent",
            finishedOn=now_ms() + 1,
            returnvalue=7,
        )
    before = dump_exported_keys(conn)

    undo(conn, tmp_path / "undo")

    assert dump_exported_keys(conn) == before


@pytest.mark.parametrize("has_event", [True, False])
def test_requeued_job_does_not_run_before_its_changed_delay(conn, tmp_path, has_event):
    due_ms = now_ms() + DAY_MS
    add(conn, 1, state="", timestamp=now_ms() - 3 * DAY_MS, delay=DAY_MS, opts='{"delay":5}')
    if has_event:
        conn.call("XADD", "bull:q:events", "*", "event", "delayed", "jobId", 1, "delay", due_ms)
    else:  # an undo has brought the job back since
        conn.call("XADD", "bull:q:events", "*", "event", "removed", "jobId", 1)
    fix(conn, tmp_path / "undo")
    latest_ms = due_ms if has_event else now_ms() + DAY_MS
    assert due_ms <= int(float(conn.call("ZSCORE", "bull:q:delayed", 1))) >> 12 <= latest_ms


def test_undoing_a_requeue_keeps_a_job_that_was_promoted(conn, tmp_path):
    add(conn, 1, state="", delay=DAY_MS)
    fix(conn, tmp_path / "undo")
    plan = change_rules.plan_change(conn, QUEUE, "promote", JobSearch(["delayed"]))
    change_rules.execute(conn, plan, None, server="")
    undo(conn, tmp_path / "undo")
    assert conn.call("LRANGE", "bull:q:wait", 0, -1) == (b"1",)


def test_requeued_bull_jobs_keep_their_priorities_and_their_backoff(conn, tmp_path):
    priorities = (9, 1, 7, 2, 5, 8, 3)
    for job, priority in enumerate(priorities, start=1):
        add(conn, job, state="", priority=priority)
        conn.call("ZADD", "bull:q:priority", priority, job)
    options = '{"backoff":{"type":"fixed","delay":3600000}}'
    add(conn, 20, state="", opts=options, processedOn=now_ms() - 60_000, attemptsMade=1)
    conn.call("DEL", "bull:q:meta")

    fix(conn, tmp_path / "undo")

    order = [priorities[int(job) - 1] for job in conn.call("LRANGE", "bull:q:wait", 0, -1)]
    assert order == sorted(priorities, reverse=True)
    assert conn.call("ZRANGE", "bull:q:delayed", 0, -1) == (b"20",)


def test_undo_after_a_flush_restores_the_counter_next_to_numeric_custom_ids(conn, tmp_path):
    for job in (5, 700_000):
        add(conn, job, opts=f'{{"jobId":{job}}}')
    counter = conn.call("GET", "bull:q:id")
    plan = change_rules.plan_change(conn, QUEUE, "remove", JobSearch(["waiting"]))
    change_rules.execute(conn, plan, tmp_path / "undo", server="")
    conn.call("FLUSHALL")
    undo(conn, tmp_path / "undo")
    assert conn.call("GET", "bull:q:id") == counter
