"""`queues repair` deletes only what the queue shows to be a leak, and its undo omits nothing."""

import json
import shlex

import pytest

from sturdis.access.bullmq import schedulers
from sturdis.access.bullmq.export_format import FixLine, decode
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.local.clock import now_ms
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.queues.repair import undo as repair_undo
from sturdis.queues.repair.plan import RepairChoices
from tests.support import empty_server
from tests.support.queue_exports import dump_exported_keys
from tests.support.queue_repairs import add, count_problems, fix, queues, undo
from tests.support.running import error_code, sturdis

pytestmark = pytest.mark.tier("embedded")

started = empty_server.started
conn = empty_server.conn

QUEUE = Queue("bull", "q")
HOUR_MS = 3_600_000


def add_event(conn, name, job):
    conn.call("XADD", "bull:q:events", "*", "event", name, "jobId", job)


def collect_undo_failures(conn, path):
    """Undo the fixes in a file, and return the lines about those that could not be."""
    lines = (decode(line, "file") for line in reversed(path.read_bytes().splitlines()))
    failed = []
    fixes = [line for line in lines if isinstance(line, FixLine)]
    repair_undo.undo(fixes, {QUEUE: DestinationQueue(conn, QUEUE, 6, again=False)}, failed)
    return failed


def test_application_keys_are_noted_and_kept(conn, tmp_path):
    add(conn, 1)
    finished = ("timestamp", 1, "finishedOn", 2, "opts")
    conn.call_all(
        [
            ("HSET", "bull:q:batch-7", "progress", 40),
            ("RPUSH", "bull:q:audit:logs", "started"),
            ("RPUSH", "bull:q:200000:logs", "above the counter"),
            ("RPUSH", "bull:q:007:logs", "no counter writes that"),
            ("HSET", "bull:q:archive:1", *finished, "{}"),
            ("HSET", "bull:q:copy", *finished, '{"jobId":"original"}'),
            ("RPUSH", "bull:orders:17:logs", "never a queue"),
            ("SET", "bull:q:de:title", "Einfuhr"),
            ("SET", "bull:q:de:count", 99),
            ("HSET", "bull:q:99", *finished, "{}"),
            ("ZADD", "bull:q:completed", 2, 99),
            ("HSET", "bull:q:2026:failed", "January", 3),
            ("HSET", "bull:q:8", "data", "{}"),
            ("PEXPIRE", "bull:q:8", HOUR_MS),
            ("RPUSH", "bull:q:9:logs", "line"),
            ("PEXPIRE", "bull:q:9:logs", HOUR_MS),
            ("HSET", "bull:q:10", *finished, "{}"),
            ("PEXPIRE", "bull:q:10", HOUR_MS),
        ]
    )
    before = dump_exported_keys(conn)
    assert count_problems(conn) == {
        (ProblemKind.UNPROVEN, "q"): 6,
        (ProblemKind.UNPROVEN, "orders"): 1,
        (ProblemKind.DEDUPLICATION_UNPROVEN, "q"): 2,
        (ProblemKind.UNKNOWN_KEYS, "q"): 4,
    }
    assert fix(conn, tmp_path / "none") == {}
    shares = json.loads(queues(conn, "memory", "--json").stdout)["shares"]
    assert not [share for share in shares if share["kind"].startswith("leak.")]
    assert error_code(queues(conn, "repair", "--unverified-keys", "drop", "--yes")) == "usage"
    assert dump_exported_keys(conn) == before

    fixed = fix(conn, tmp_path / "file", RepairChoices(unproven_keys="drop"), names=[QUEUE])
    assert fixed == {ProblemKind.UNPROVEN: 6, ProblemKind.DEDUPLICATION_UNPROVEN: 2}
    assert conn.call("EXISTS", "bull:q:2026:failed", "bull:q:8", "bull:q:9:logs", "bull:q:10") == 4
    undo(conn, tmp_path / "file")
    assert dump_exported_keys(conn) == before


def test_leak_is_confirmed_by_events_counter_or_schedulers(conn, tmp_path):
    add(conn, 1)
    conn.call("SET", "bull:q:id", 3)
    add_event(conn, "added", "order-1")  # it raised the counter to 3, which so was never an id
    conn.call("ZADD", "bull:q:repeat", due := now_ms() + HOUR_MS, "tick")
    add(conn, f"repeat:tick:{due}", "delayed")
    conn.call("SET", "bull:q:id", 3)
    for job in ("2", "3", "order-1", "order-2", "repeat:tick:1700000000000"):
        conn.call("RPUSH", f"bull:q:{job}:logs", "line")
    assert fix(conn, tmp_path / "file") == {ProblemKind.JOB_PARTS: 3}
    assert sorted(conn.call("KEYS", "*:logs")) == [b"bull:q:3:logs", b"bull:q:order-2:logs"]


def test_removing_a_dangling_id_keeps_foreign_keys(conn, tmp_path):
    add(conn, 1)
    conn.call("ZADD", "bull:q:completed", 5, "metrics", 5, "stats")
    conn.call("HSET", "bull:q:metrics:failed", "count", 3)
    conn.call("HSET", "bull:q:stats:failed", "January", 3)
    assert fix(conn, tmp_path / "file") == {ProblemKind.DANGLING: 2}
    assert conn.call("EXISTS", "bull:q:metrics:failed", "bull:q:stats:failed") == 2


@pytest.mark.parametrize("state", ["delayed", "wait"])
def test_scheduler_whose_finished_job_was_added_again_is_alive(conn, tmp_path, state):
    add(conn, 1)
    conn.call("ZADD", "bull:q:repeat", due := now_ms() - 20_000, "tick")
    conn.call("HSET", "bull:q:repeat:tick", "name", "tick", "pattern", "0 3 * * *", "ic", 2)
    add(conn, job := f"repeat:tick:{due}", "completed", finishedOn=5, processedOn=4)
    assert count_problems(conn) == {(ProblemKind.SCHEDULER_DEAD, "q"): 1}
    assert fix(conn, tmp_path / "late", meanwhile=lambda: add(conn, job, state)) == {
        ProblemKind.SCHEDULER_DEAD: 0
    }
    assert fix(conn, tmp_path / "file") == {ProblemKind.JOB_TWICE: 1}
    assert count_problems(conn) == {}
    assert schedulers.count_dead(conn, QUEUE, now_ms()) == 0


def test_undo_restores_expiries(conn, tmp_path):
    add(conn, "lost", state="")
    conn.call("ZADD", "bull:q:completed", 5, "gone")
    conn.call("RPUSH", "bull:q:gone:logs", "line")
    conn.call("ZADD", "bull:q:repeat", 1_000, "tick")
    conn.call("HSET", "bull:q:repeat:tick", "name", "tick", "every", 1_000, "ic", 2)
    keys = ("bull:q:lost", "bull:q:gone:logs", "bull:q:repeat:tick")
    conn.call_all([("PEXPIRE", key, HOUR_MS) for key in keys])
    before = dump_exported_keys(conn)
    fix(conn, tmp_path / "file", RepairChoices("drop", dead_schedulers="remove"))
    assert conn.call("EXISTS", *keys) == 0
    undo(conn, tmp_path / "file")
    assert dump_exported_keys(conn) == before
    assert all(HOUR_MS / 2 < conn.call("PTTL", key) < HOUR_MS * 1.1 for key in keys)


def test_partial_undo_lists_what_it_could_not_restore(conn, tmp_path):
    add(conn, "lost", state="")
    conn.call_all([("RPUSH", f"bull:q:{job}:logs", "old", "older") for job in (7, 8)])
    conn.call("SET", "bull:q:de:user", 9)
    fix(conn, path := tmp_path / "file")
    conn.call("RPUSH", "bull:q:7:logs", "new")
    add(conn, 8)
    conn.call("SET", "bull:q:de:user", 8)
    conn.call("HSET", "bull:q:lost", "processedOn", now_ms())
    for _again in range(2):
        failed = [
            line.partition(" in ")[0].removeprefix("cannot undo ")
            for line in collect_undo_failures(conn, path)
        ]
        assert failed == ["drop of 8", "requeue of lost", "forget of user"]
        assert conn.call("LRANGE", "bull:q:7:logs", 0, -1) == (b"old", b"older", b"new")
    assert queues(conn, "restore", path, "--yes").returncode == 1


@pytest.mark.slow
def test_advised_repair_of_queue_named_yes_still_prompts_and_is_scoped(conn):
    for name in ("--yes", "other"):
        add(conn, 1, base=f"bull:{name}")
        conn.call("RPUSH", f"bull:{name}:7:logs", "line")
    (problem,) = json.loads(queues(conn, "check", "bull:--yes", "--json").stdout)["problems"]
    _program, *args = shlex.split(problem["cures"][0]["command"])
    assert "usage.not_agreed" in sturdis(*args).stderr
    assert sturdis(*args, "--yes", "--no-export").returncode == 0
    assert conn.call("KEYS", "*:logs") == (b"bull:other:7:logs",)


@pytest.mark.slow
def test_advice_on_a_job_shows_database(conn):
    job = f"repeat:removed:{now_ms() + HOUR_MS}"
    add(conn, job, "waiting-children")  # a namesake, which must stay
    conn.call("SELECT", 3)
    add(conn, job, "delayed", rjk="removed")
    conn.call("SELECT", 0)
    problems = json.loads(queues(conn, "check", "--json").stdout)["problems"]
    (stray,) = (problem for problem in problems if problem["kind"] == "scheduler.stray_job")
    _program, *args = shlex.split(stray["cures"][0]["command"])
    assert sturdis(*args, "--yes", "--no-export").returncode == 0
    assert conn.call("EXISTS", f"bull:q:{job}") == 1


def test_worker_error_confirms_leaked_key(conn, tmp_path):
    add(conn, 1)
    for job, named in (("order-1", "order-1 finished"), ("order", "order-1 finished")):
        conn.call("HSET", f"bull:q:{job}", "failedReason", f"Missing key for job {named}")
    assert count_problems(conn) == {(ProblemKind.REMNANT, "q"): 1, (ProblemKind.UNPROVEN, "q"): 1}
    assert fix(conn, tmp_path / "file") == {ProblemKind.REMNANT: 1}
    assert conn.call("KEYS", "bull:q:order*") == (b"bull:q:order",)


def test_counts_duplicate_entries_of_an_id(conn):
    add(conn, 1)
    conn.call("RPUSH", "bull:q:active", *["gone"] * 9)
    assert "it is in active 9 times," in " ".join(queues(conn, "check").stdout.split())
