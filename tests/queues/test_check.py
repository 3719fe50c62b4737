"""`queues check` finds each broken invariant, `repair` fixes it, and `restore` undoes that."""

import json
from types import SimpleNamespace

import pytest

from sturdis.access.bullmq import flows, schedulers
from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.local.clock import now_ms
from sturdis.access.redis.client import RedisConnection
from sturdis.health.doctor.run import doctor
from sturdis.model.address import Address
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import ErrorReply
from sturdis.queues import export_run
from sturdis.queues.check import run as check
from sturdis.queues.check.database import CheckBudget
from sturdis.queues.repair.plan import RepairChoices
from tests.support import empty_server
from tests.support.healthy import collect_false_alarms
from tests.support.queue_exports import dump_exported_keys
from tests.support.queue_repairs import QUICK, add, count_problems, fix, node, queues, undo
from tests.support.running import error_code
from tests.support.servers import LOOPBACK

pytestmark = pytest.mark.tier("embedded")

started = empty_server.started
conn = empty_server.conn


def damage(conn):
    """Break the queues that `checking.mjs fill` has made, as eviction, rollbacks and defects do."""
    conn.call("DEL", "bull:mails:gone", "bull:mails:logged", "bull:mails:deduplicated")
    conn.call("LREM", "bull:mails:wait", 0, "deduplicated")
    conn.call("ZREM", "bull:mails:completed", "done", "logged")
    conn.call("DEL", "bull:mails:dangling", "bull:mails:done:lock", "bull:mails:logged:lock")
    conn.call("DEL", "bull:mails:dangling:lock")
    conn.call("LREM", "bull:mails:wait", 0, "lost")
    conn.call("LPUSH", "bull:mails:wait", "twice")
    conn.call("HSET", "bull:mails:removed", "progress", 50)
    conn.call("RPUSH", "bull:mails:wait:added", "x")
    conn.call("HSET", "bull:mails:config", "color", "red")
    for key in conn.call("KEYS", "bull:mails:repeat:*:*"):  # it waits if it was due when added
        job = key.removeprefix(b"bull:mails:")
        conn.call("ZREM", "bull:mails:delayed", job)
        conn.call("LREM", "bull:mails:wait", 0, job)
        conn.call("DEL", key)


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bullmq", "bullmq-5", "bullmq-4", "bull"])
def test_check_repair_and_undo_run_each_job_once(conn, package, tmp_path):
    node(conn, package, "fill")
    assert count_problems(conn) == {}
    damage(conn)
    is_new = package in ("bullmq", "bullmq-5")
    kinds = [
        ProblemKind.JOB_MISSING,
        ProblemKind.JOB_LOST,
        ProblemKind.JOB_TWICE,
        ProblemKind.SCHEDULER_DEAD,
        ProblemKind.DANGLING,
    ]
    kinds += [ProblemKind.FINISHED_ORPHAN]
    kinds += [] if package == "bull" else [ProblemKind.REMNANT, ProblemKind.JOB_PARTS]
    kinds += [ProblemKind.DEDUPLICATION_STALE] if is_new else []
    unknown = {(ProblemKind.UNKNOWN_KEYS, "mails"): 2}
    if package == "bull":  # it has no events, which would show that these were jobs
        unknown[ProblemKind.UNPROVEN, "mails"] = 2
    assert count_problems(conn) == {(kind, "mails"): 1 for kind in kinds} | unknown
    before = dump_exported_keys(conn)

    fixed = fix(conn, tmp_path / "first")
    assert fixed == dict.fromkeys(kinds, 1) | {ProblemKind.SCHEDULER_DEAD: int(is_new)}
    assert count_problems(conn) == unknown | (
        {} if is_new else {(ProblemKind.SCHEDULER_DEAD, "mails"): 1}
    )

    undo(conn, tmp_path / "first")
    after = dump_exported_keys(conn)
    for keys in (before, after):
        keys[b"bull:mails:wait"] = sorted(keys[b"bull:mails:wait"])
    assert after == before
    assert undo(conn, tmp_path / "first").undone == 0

    fix(conn, tmp_path / "second")
    processed_jobs = node(conn, package, "work").split()
    assert sorted(name for name in processed_jobs if name != "tick") == ["again", "lost", "twice"]
    assert processed_jobs.count("tick") >= (2 if is_new else 0)


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bullmq-5", "bullmq-5.40", "bullmq-4", "bull"])
def test_repeatables_with_different_job_ids_are_not_duplicates(conn, package):
    node(conn, package, "tenants")
    assert conn.call("ZCARD", "bull:mails:repeat") == 2
    assert count_problems(conn) == {}


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bullmq-5", "bullmq-4", "bull"])
def test_repeatable_is_restarted_from_its_last_job(conn, package, tmp_path):
    node(conn, package, "repeatable")
    # It waits if it was due when it was added, as on a busy machine.
    waiting = [
        entry for entry in conn.call("LRANGE", "bull:mails:wait", 0, -1) if entry[:2] != b"0:"
    ]
    (job,) = (*conn.call("ZRANGE", "bull:mails:delayed", 0, -1), *waiting)
    conn.call("DEL", "bull:mails:delayed", "bull:mails:wait")
    conn.call("ZADD", "bull:mails:failed", now_ms(), job)
    conn.call("HSET", b"bull:mails:" + job, "finishedOn", now_ms(), "failedReason", "stalled")
    assert fix(conn, tmp_path / "file") == {ProblemKind.SCHEDULER_DEAD: 1}
    assert node(conn, package, "ticks").split()[:3] == ["7"] * 3


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bullmq", "bullmq-4"])
def test_stuck_parents_are_released_or_failed(conn, package, tmp_path):
    node(conn, package, "flows")
    conn.call("DEL", "other:parts:gone-child")
    conn.call("LREM", "other:parts:wait", 0, "gone-child")
    conn.call("HDEL", "bull:reports:completed-parent:processed", "other:parts:completed-child")
    conn.call("SADD", "bull:reports:completed-parent:dependencies", "other:parts:completed-child")
    conn.call("LREM", "bull:reports:wait", 0, "completed-parent")
    conn.call("ZADD", "bull:reports:waiting-children", 1, "completed-parent")
    conn.call("DEL", "bull:reports:empty-parent:dependencies")
    kinds = (
        ProblemKind.CHILD_FAILED,
        ProblemKind.CHILD_GONE,
        ProblemKind.CHILD_COMPLETED,
        ProblemKind.NO_CHILDREN,
    )
    assert count_problems(conn) == {(kind, "reports"): 1 for kind in kinds}
    retry = check.check(conn, QUICK).problems[0].fixes[0]
    assert retry.words == ("queues", "retry", "other:parts", "failed-child")
    assert flows.count_stuck_parents(conn, Queue("bull", "reports")) == 4
    before = dump_exported_keys(conn)
    for choice in ("fail", "release"):
        assert fix(conn, tmp_path / choice, RepairChoices(stuck_parents=choice)) == dict.fromkeys(
            kinds, 1
        )
        assert conn.call("ZCARD", "bull:reports:failed") == (3 if choice == "fail" else 0)
        assert conn.call("ZRANGE", "bull:reports:waiting-children", 0, -1) == (b"sound-parent",)
        undo(conn, tmp_path / choice)
        assert dump_exported_keys(conn) == before
    fix(conn, tmp_path / "last")
    processed_jobs = dict(line.split() for line in node(conn, package, "parents").splitlines())
    assert processed_jobs == {"failed": "0", "gone": "0", "completed": "1", "empty": "0"}


@pytest.mark.parametrize("file", ["", "@abc"])
def test_requeuing_a_job_of_an_interrupted_restore_marks_it_as_restored(conn, tmp_path, file):
    add(conn, 1, None, base="bull:mails")
    mark = f"1@{int(conn.call('HGET', 'bull:mails:1', 'timestamp'))}{file}"
    conn.call("HSET", "bull:mails:sturdis:removed", mark, "staged")
    fix(conn, tmp_path / "file")
    assert conn.call("HGET", "bull:mails:sturdis:removed", mark) == b"restored"


def test_orphan_that_overwrote_a_finished_job_is_requeued(conn, tmp_path):
    add(conn, 1, None, base="bull:mails", processedOn=4, finishedOn=5, returnvalue=1)
    assert count_problems(conn) == {(ProblemKind.JOB_LOST, "mails"): 1}
    fix(conn, tmp_path / "file")
    assert conn.call("LRANGE", "bull:mails:wait", 0, -1) == (b"1",)


@pytest.mark.slow
def test_export_is_incomplete_without_the_jobs_under_a_key_prefix(conn, tmp_path):
    node(conn, "bullmq-5", "prefixed")
    assert not export_run.export(conn, tmp_path / "jobs.jsonl").coverage.is_complete


@pytest.mark.slow
def test_jobs_under_a_key_prefix_are_intact_and_only_moved_on_request(conn, tmp_path):
    node(conn, "bullmq-5", "prefixed")
    add(conn, "own", base="bull:mails")  # a queue of the unprefixed name must not claim them
    assert count_problems(conn) == {(ProblemKind.JOB_DISPLACED, "mails"): 3}
    before = dump_exported_keys(conn)
    assert fix(conn, tmp_path / "none", RepairChoices("drop")) == {}
    assert dump_exported_keys(conn) == before
    assert fix(conn, tmp_path / "moved") == {ProblemKind.JOB_DISPLACED: 3}
    assert count_problems(conn) == {}
    assert conn.call("HGET", "shop:bull:mails:2", "data") == b'{"n":1}'
    undo(conn, tmp_path / "moved")
    assert dump_exported_keys(conn) == before


def test_jobs_of_queue_with_shorter_name_are_not_reported_as_misplaced(conn):
    add(conn, 1, base="shop:bull:q")
    add(conn, 1)
    conn.call("DEL", "shop:bull:q:1")
    assert count_problems(conn) == {
        (ProblemKind.JOB_CONFLICT, "q"): 1,
        (ProblemKind.JOB_SHARED, "q"): 1,
    }


def test_possibly_foreign_keys_are_not_leaks(conn, tmp_path):
    add(conn, "b:7")
    add(conn, 1, base="bull:q:b")
    add(conn, "order:7:logs")
    add(conn, "locked", state="")
    conn.call("SET", "bull:q:locked:lock", "token", "PX", 600_000)
    conn.call("SET", "bull:q:de:hourly", "gone", "PX", 600_000)
    add(conn, 5, state="", base="bull:pro", gid="logs")
    conn.call("LPUSH", "bull:pro:groups:logs", 5)
    conn.call("HSET", "bull:cache:7", "timestamp", 1)
    assert count_problems(conn) == {
        (ProblemKind.JOB_GROUPED, "pro"): 1,
        (ProblemKind.UNKNOWN_KEYS, "pro"): 1,
    }
    assert fix(conn, tmp_path / "none", RepairChoices("drop")) == {}


def test_unreadable_child_is_unknown(conn):
    add(conn, "parent", "waiting-children")
    conn.call("SADD", "bull:q:parent:dependencies", "secret:parts:1")
    assert count_problems(conn) == {(ProblemKind.CHILD_GONE, "q"): 1}
    conn.call(
        "ACL", "SETUSER", "reader", "on", ">word", "~bull:*", "+@read", "+@connection", "+info"
    )
    with RedisConnection(
        Address(LOOPBACK, conn.address.port, username="reader", password="word")
    ) as reader:
        assert count_problems(reader) == {}
        add(conn, 1, base="secret:parts")
        report = check.check(reader, QUICK)
        assert report.problems == ()
        assert report.gaps == ("1 possible queue was not read",)


@pytest.mark.parametrize(("rule", "expected"), [("+memory", True), ("-memory", False)])
def test_memory_can_be_measured_by_a_user_who_is_limited_to_another_prefix(conn, rule, expected):
    conn.call("ACL", "SETUSER", "app", "reset", "on", ">word", "~app:*", "+@all", rule)
    address = Address(LOOPBACK, conn.address.port, username="app", password="word")
    with RedisConnection(address) as limited:
        assert check.can_measure_memory(limited) is expected


def test_memory_can_be_measured_on_a_master_that_redirects_the_probe():
    master = SimpleNamespace(call=lambda *_command: ErrorReply("MOVED 3999 127.0.0.1:7001"))
    assert check.can_measure_memory(master)


@pytest.mark.parametrize(
    "damage",
    [
        {"action": "explode"},
        {"entries": [["meta", ""]]},
        {"keys": [{"suffix": "wait", "type": "list", "values": ["x"]}]},
        {"keys": [{"suffix": "7", "type": "hash", "values": ["odd"]}]},
    ],
)
def test_undo_skips_corrupt_repair_record(conn, tmp_path, damage):
    add(conn, 1)
    conn.call("RPUSH", "bull:q:7:logs", "line")
    fix(conn, path := tmp_path / "file")
    line = path.read_text()
    path.write_text(line + json.dumps(json.loads(line) | damage) + "\n")
    assert read_summary(path).damaged == [2]
    assert read_summary(path).fixes == 1


def test_job_that_moves_after_the_check_is_not_modified(conn, tmp_path):
    add(conn, "retried", state="", finishedOn=5)
    add(conn, "found", state="")
    conn.call("LPUSH", "bull:q:wait", "added")
    conn.call("RPUSH", "bull:q:7:logs", "line")
    conn.call("SET", "bull:q:de:x", 7)
    states = []

    def move():
        conn.call("ZADD", "bull:q:completed", 5, "retried")
        conn.call("LPUSH", "bull:q:wait", "found")
        add(conn, "added", state="")
        add(conn, 7, deid="x")
        states.append(dump_exported_keys(conn))

    assert set(fix(conn, tmp_path / "file", meanwhile=move).values()) == {0}
    assert [dump_exported_keys(conn)] == states
    conn.call("FLUSHALL")
    result = undo(conn, tmp_path / "file")
    assert result.back == 0
    assert result.undone == 0


@pytest.mark.slow
def test_repairs_long_lists_on_full_server(conn, tmp_path):
    add(conn, "first")
    ids = range(1, 6_001)
    timestamp = now_ms()
    conn.call_all(
        [("HSET", f"bull:q:{n}", "timestamp", timestamp, "opts", "{}") for n in ids if n % 100]
    )
    conn.call("LPUSH", "bull:q:wait", *(n for n in ids if n != 3_333))
    conn.call("SET", "bull:q:id", 5_990)
    expected = {ProblemKind.JOB_MISSING: 60, ProblemKind.JOB_LOST: 1, ProblemKind.COUNTER_BEHIND: 9}
    conn.call("CONFIG", "SET", "maxmemory", 1)
    try:
        assert fix(conn, tmp_path / "file") == expected
    finally:
        conn.call("CONFIG", "SET", "maxmemory", 0)
    order = [b"first", *(b"%d" % n for n in ids if n % 100 and n != 3_333), b"3333"]
    assert [*reversed(conn.call("LRANGE", "bull:q:wait", 0, -1))] == order
    assert count_problems(conn) == {}
    sample = check.check(conn, CheckBudget(seconds=0, settle_seconds=0))
    assert sample.problems == ()
    assert sample.is_complete is False
    assert len(sample.gaps) >= 2


def test_scheduler_that_is_due_after_the_year_9999_is_not_dead(conn):
    add(conn, 1)
    due = 1_798_948_931_747_123
    job = conn.call("EVAL", f"return 'repeat:far:' .. {due}", 0).decode()  # as BullMQ builds it
    conn.call("ZADD", "bull:q:repeat", due, "far")
    conn.call("HSET", "bull:q:repeat:far", "name", "sync", "every", 60_000, "ic", 1)
    add(conn, job, "delayed", rjk="far")
    assert count_problems(conn) == {}


def test_finished_schedulers_are_not_dead_and_duplicates_are_reported(conn):
    add(conn, 1)
    soon = now_ms() + 3_600_000
    for name, due, fields in (
        ("limited", 1_000, ("every", 1_000, "limit", 3, "ic", 3)),
        ("ended", 1_000, ("every", 1_000, "endDate", 2_500, "ic", 1)),
        ("dead", 1_000, ("every", 1_000, "limit", 3, "ic", 2)),
        ("late", 1_000, ("every", 5_000, "ic", 1)),
        ("v-1790000000001", soon, ("pattern", "0 3 * * *", "ic", 1)),
        ("v-1790000000002", soon, ("pattern", "0 3 * * *", "ic", 1)),
        ("acme", soon, ("pattern", "0 3 * * *", "ic", 1)),
    ):
        conn.call("ZADD", "bull:q:repeat", due, name)
        conn.call("HSET", f"bull:q:repeat:{name}", "name", "sync", *fields)
        if name == "late" or due == soon:
            add(conn, f"repeat:{name}:{due}", "delayed", rjk=name, timestamp=1)
    add(conn, f"repeat:removed:{soon}", "delayed", rjk="removed")
    assert {problem.kind: problem.examples for problem in check.check(conn, QUICK).problems} == {
        ProblemKind.SCHEDULER_DEAD: ("dead: sync (every 1s)",),
        ProblemKind.SCHEDULER_OVERDUE: ("late: sync (every 5s)",),
        ProblemKind.SCHEDULER_DUPLICATE: (
            "v-1790000000001: sync (0 3 * * *)",
            "v-1790000000002: sync (0 3 * * *)",
        ),
        ProblemKind.SCHEDULER_STRAY: (f"repeat:removed:{soon}",),
    }
    assert schedulers.count_dead(conn, Queue("bull", "q"), soon) == 1
    assert "the next job is missing" in queues(conn, "show", "q").stdout


def test_detects_queue_level_problems(conn):
    add(conn, "stranded", "paused")
    add(conn, "child", parentKey="bull:q:gone")
    conn.call("SET", "bull:q:delayed", "a string")
    kinds = (ProblemKind.JOB_STRANDED, ProblemKind.PARENT_GONE, ProblemKind.KEY_TYPE)
    assert count_problems(conn) == {(kind, "q"): 1 for kind in kinds}


def test_deletes_abandoned_queues_only_if_specified(conn, tmp_path):
    add(conn, 1, base="bull:old", timestamp=1)
    conn.call("RPUSH", "bull:old:of:another", "program")
    conn.call("HSET", "bull:removed:7", "timestamp", 1, "opts", "{}", "finishedOn", 2)
    conn.call("RPUSH", "bull:removed:7:logs", "line")
    conn.call("HSET", "bull:old:stats:failed", "2026-01-01", 3)
    assert count_problems(conn).keys() >= {
        (ProblemKind.QUEUE_ABANDONED, "old"),
        (ProblemKind.QUEUE_REMAINS, "removed"),
    }
    before = dump_exported_keys(conn)
    assert error_code(queues(conn, "repair", "--abandoned", "--yes")) == "usage"
    assert fix(conn, tmp_path / "none") == {}
    names = [Queue("bull", "old"), Queue("bull", "removed")]
    fix(conn, tmp_path / "file", RepairChoices(abandoned=True), names=names)
    assert sorted(conn.call("KEYS", "*")) == [b"bull:old:of:another", b"bull:old:stats:failed"]
    for path in tmp_path.iterdir():
        undo(conn, path)
    assert dump_exported_keys(conn) == before | {b"bull:removed:id": b"7"}


def test_repair_shows_plan_leak_sources_and_working_undo_command(conn, tmp_path):
    add(conn, "lost", state="")
    conn.call_all([("RPUSH", f"bull:q:{n}:logs", f"{n}{'x' * 20_000}") for n in range(1, 301)])
    conn.call_all([("RPUSH", "bull:q:wait:added", *range(10_000))] * 20)
    memory = json.loads(queues(conn, "memory", "--json").stdout)
    assert [share["kind"] for share in memory["shares"][:2]] == ["leak.parts", "key.unknown"]
    exact = sum(conn.call("MEMORY", "USAGE", key, "SAMPLES", 0) for key in conn.call("KEYS", "*"))
    assert memory["attributed"] == pytest.approx(exact, rel=0.02)
    checked = queues(conn, "check")
    assert checked.returncode == 1
    assert "--lost-jobs requeue" in checked.stdout
    assert error_code(queues(conn, "check", "qq")) == "usage"
    assert "300 removed jobs" in queues(conn, "repair", "--dry-run").stdout
    assert "usage.not_agreed" in queues(conn, "repair").stderr
    assert conn.call("DBSIZE") == 304
    result = queues(conn, "repair", "--yes", "--lost-jobs", "drop", "--export", tmp_path / "file")
    assert result.returncode == 0, result
    assert conn.call("DBSIZE") == 3, result
    assert queues(conn, "restore", tmp_path / "file", "--yes").returncode == 0
    assert conn.call("DBSIZE") == 304


def test_table_shows_age_of_the_oldest_active_job(conn):
    now = now_ms()
    add(conn, 1, "active", processedOn=now - 7_200_000)
    add(conn, 2, "active", processedOn=now)
    (row,) = json.loads(queues(conn, "--json").stdout)["queues"]
    assert 7_200 <= row["oldest_active_seconds"] < 7_800


@pytest.mark.slow
def test_busy_healthy_queues_have_no_findings(conn, tmp_path):
    assert collect_false_alarms(conn, runs=4, folder=tmp_path) == []


@pytest.mark.slow
def test_queue_whose_schedulers_were_skipped_is_not_fully_checked(conn):
    node(conn, "bullmq-5", "prefixed")
    conn.call("ZADD", "shop:bull:mails:repeat", 1, "nightly")
    assert Queue("shop:bull", "mails") not in check.check(conn, QUICK).complete
    result = doctor(str(conn.address))
    assert "incomplete" in [row.checked for row in result.states]
    assert "time ran out" not in str(result.unseen)
