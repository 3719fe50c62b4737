"""What `queues restore` does with any file: remnants, reused ids, failed tasks, and refusals."""

import json
import random
from pathlib import Path

import pytest

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.reader import RawJob
from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import TargetError
from sturdis.queues import restore
from sturdis.queues.export_run import export
from sturdis.queues.undo_file import UndoFile
from tests.support import empty_server
from tests.support.queue_exports import (
    FIELDS,
    QUEUE,
    WAIT,
    add,
    dump_exported_keys,
    get_waiting_ids,
    queues,
    restore_file,
    restore_watched,
    save,
)

started = empty_server.started
conn = empty_server.conn

pytestmark = pytest.mark.tier("embedded")


def export_to_file(conn, tmp_path, name="all", only=()):
    export(conn, tmp_path / name, only)
    return tmp_path / name


def run_restore(conn, file, *options, status=0):
    result = queues(conn, "restore", file, "--yes", "--json", *options)
    assert result.returncode == status, result.stderr
    return json.loads(result.stdout)


@pytest.mark.slow
def test_restore_plan_counts_jobs_to_be_restored(conn, tmp_path):
    add(conn, 1, 2, 3)
    conn.call("SET", "bull:mails:id", 3)
    conn.call("ZADD", "bull:mails:repeat", 5, "tick")
    file = export_to_file(conn, tmp_path)
    conn.call_all([("LREM", WAIT, 1, 2), ("DEL", "bull:mails:2")])
    plan = run_restore(conn, file, "--dry-run")
    assert plan["counts"] == {"waiting": 1}
    assert plan["present"] == 2
    assert plan["schedulers"] == 0
    assert run_restore(conn, file)["jobs"] == 1
    unasked = queues(conn, "restore", file)
    assert unasked.returncode == 0
    assert "No jobs to restore" in unasked.stdout


def test_orphaned_job_is_requeued_after_each_loss(conn, tmp_path):
    add(conn, 1, 2, 3, 4, 5)
    file = export_to_file(conn, tmp_path)
    conn.call("HSET", "bull:mails:1", "processedOn", 7, "finishedOn", 8, "returnvalue", "null")
    conn.call("HSET", "bull:mails:2", "processedOn", 9)
    conn.call("SET", "bull:mails:2:lock", "a worker has it")
    for back in (4, 3):
        conn.call("DEL", WAIT)
        assert [restore_file(conn, file).back for _ in range(2)] == [back, 0]
        assert get_waiting_ids(conn) == [3, 4, 5]
    assert conn.call("ZRANGE", "bull:mails:completed", 0, -1, "WITHSCORES") == (b"1", b"8")


def test_two_restores_enqueue_orphaned_job_once(conn, tmp_path):
    add(conn, 1, 2)
    file = export_to_file(conn, tmp_path)
    others = []
    conn.call("DEL", WAIT)

    def overtake(command):  # after the survey, before the first job is written
        if "check" in command and len(others) < 3:
            others.append(restore_file(conn, file).back if len(others) == 2 else 0)

    assert restore_watched(conn, file, overtake).back == 0
    assert others[-1] == 2
    assert get_waiting_ids(conn) == [1, 2]


def test_staged_job_already_listed_is_not_duplicated(conn, tmp_path):
    add(conn, 1)
    conn.call("HSET", "bull:mails:sturdis:removed", "1@1", "staged")
    assert restore_file(conn, save(tmp_path / "jobs", [1])).back == 0
    assert get_waiting_ids(conn) == [1]


def add_deduplicated(conn, job, name, timestamp, *expiry):
    add(conn, job, timestamp=timestamp, deid=name)
    conn.call("SET", f"bull:mails:de:{name}", job, *expiry)


@pytest.mark.parametrize("expiry", [(), ("PX", 3_600_000)], ids=["until it ends", "for a time"])
@pytest.mark.parametrize("new_id", [1, 7], ids=["under its id", "under another id"])
def test_readded_job_is_not_duplicated(conn, tmp_path, new_id, expiry):
    add_deduplicated(conn, 1, "again", 1, *expiry)
    add_deduplicated(conn, 2, "once", 1, *expiry)
    add(conn, "order-7")
    file = export_to_file(conn, tmp_path)
    conn.call("FLUSHALL")
    add_deduplicated(conn, new_id, "again", 5, *expiry)
    add(conn, "order-7", timestamp=5)
    result = restore_file(conn, file)
    assert [job.id for job in (*result.duplicates, *result.conflicts)] == ["1", "order-7"]
    assert result.back == 1
    assert conn.call("GET", "bull:mails:de:once") == b"2"
    conn.call("LREM", WAIT, 1, new_id)
    conn.call("DEL", f"bull:mails:{new_id}", "bull:mails:de:again")  # it has run
    assert restore_file(conn, file).back == 0
    assert restore_file(conn, file, new_ids=True).back == 2


def test_reused_ids_are_replaced_once_and_recorded(conn, tmp_path):
    add(conn, 1)
    add(conn, 2, listed=False, finishedOn=3)
    conn.call("ZADD", "bull:mails:failed", 3, 2)
    add(conn, 3, opts='{"jobId":3}')  # Bull takes numbers as custom ids
    first = export_to_file(conn, tmp_path)
    second = export_to_file(conn, tmp_path, "second")
    conn.call("FLUSHALL")
    add(conn, 1, 2, 3, timestamp=9)
    result = run_restore(conn, first)
    mapping = map(json.loads, Path(result["new_ids_file"]).read_text().splitlines())
    assert {job["id"]: job["new_id"] for job in mapping} == {"1": "1-1", "2": "2-1"}
    assert [job["id"] for job in result["conflicts"]] == ["3"]
    conn.call_all([("LTRIM", WAIT, -1, -1), ("DEL", "bull:mails:1", "bull:mails:2")])
    assert [restore_file(conn, file).back for file in (first, second)] == [0, 0]


def test_restores_both_jobs_that_share_an_id_in_joined_files(conn, tmp_path):
    content = b""
    for timestamp in (1, 2):
        add(conn, 1, timestamp=timestamp)
        content += export_to_file(conn, tmp_path, str(timestamp)).read_bytes()
        conn.call("FLUSHALL")
    (tmp_path / "all").write_bytes(content)
    assert [restore_file(conn, tmp_path / "all").back for _ in range(2)] == [2, 0]
    assert sorted(conn.call("LRANGE", WAIT, 0, -1)) == [b"1", b"1-2"]


def add_child(conn, job, parent):
    options = json.dumps({"id": parent, "queueKey": "bull:reports"})
    add(conn, job, parentKey=f"bull:reports:{parent}", parent=options)
    add(conn, parent, queue="reports", listed=False)
    conn.call("SADD", f"bull:reports:{parent}:dependencies", f"bull:mails:{job}")
    conn.call("ZADD", "bull:reports:waiting-children", 1, parent)


def test_plan_lists_parents_that_already_ran_and_others_wait_again(conn, tmp_path):
    for job, parent in enumerate(("kept", "released", "ran"), start=1):
        add_child(conn, job, parent)
    file = export_to_file(conn, tmp_path, only=[QUEUE])
    conn.call("DEL", WAIT, *(f"bull:mails:{job}" for job in (1, 2, 3)))
    conn.call("DEL", "bull:reports:released:dependencies", "bull:reports:ran:dependencies")
    conn.call("ZREM", "bull:reports:waiting-children", "released", "ran")
    conn.call("LPUSH", "bull:reports:wait", "released")
    conn.call("HSET", "bull:reports:ran", "finishedOn", 5)
    add(conn, 1, timestamp=9)
    before = dump_exported_keys(conn)
    assert "1 parent (bull:reports:ran)" in queues(conn, "restore", file, "--dry-run").stdout
    assert dump_exported_keys(conn) == before
    assert restore_file(conn, file).parents_gone_on == ["bull:reports:ran"]
    keys = dump_exported_keys(conn)
    assert keys[b"bull:reports:kept:dependencies"] == {b"bull:mails:1-1"}
    assert keys[b"bull:reports:released:dependencies"] == {b"bull:mails:2"}
    assert conn.call("ZCARD", "bull:reports:waiting-children") == 2
    assert b"bull:reports:wait" not in keys


def test_existing_child_is_linked_to_renamed_parent(conn, tmp_path):
    add_child(conn, 1, "5")
    file = export_to_file(conn, tmp_path)
    conn.call("DEL", *conn.call("KEYS", "bull:reports:*"))
    add(conn, 5, queue="reports", timestamp=9)
    assert restore_file(conn, file).back == 1
    key, parent = conn.call("HMGET", "bull:mails:1", "parentKey", "parent")
    assert key == b"bull:reports:5-1"
    assert json.loads(parent)["id"] == "5-1"


def test_undo_restores_jobs_wrongly_marked_as_unchanged(conn, tmp_path):
    """Earlier releases wrote such a file when the script of `remove` failed halfway."""
    names = (b"dangling", b"marked", b"waited", b"unplaced", b"ran", b"unknown", b"there")
    with UndoFile(tmp_path / "jobs", db=0, reason="remove") as saved:
        saved.save(QUEUE, "waiting", [RawJob(name, FIELDS) for name in names], 6)
        saved.sync()
        saved.mark_unchanged(QUEUE, "waiting", names)
    add(conn, "there")
    add(conn, "unplaced", listed=False)
    conn.call("LPUSH", WAIT, "dangling")
    conn.call("HSET", "bull:mails:sturdis:removed", "marked@1", "removed")
    for event, job in (("waiting", "waited"), ("waiting", "ran"), ("active", "ran")):
        conn.call("XADD", "bull:mails:events", "*", "event", event, "jobId", job)
    result = run_restore(conn, tmp_path / "jobs", status=1)
    assert [job["id"] for job in result["uncertain"]] == ["unknown"]
    assert sorted(conn.call("LRANGE", WAIT, 0, -1)) == sorted({*names} - {b"ran", b"unknown"})
    assert restore_file(conn, tmp_path / "jobs").back == 0


@pytest.mark.parametrize(("reason", "state"), [("retry", "failed"), ("promote", "delayed")])
def test_restores_job_orphaned_by_a_failed_task(conn, tmp_path, reason, state):
    with UndoFile(tmp_path / "jobs", db=0, reason=reason) as saved:
        saved.save(QUEUE, state, [RawJob(job, FIELDS, place=b"5") for job in (b"1", b"2")], 6)
        saved.sync()
    add(conn, 1)
    add(conn, 2, listed=False)
    assert restore_file(conn, tmp_path / "jobs").back == 1
    assert get_waiting_ids(conn) == [1]
    assert conn.call("ZRANGE", f"bull:mails:{state}", 0, -1) == (b"2",)


def test_restores_expiries_that_have_not_passed(conn, tmp_path):
    extras = {"logs": [b"x"], "expiries": [b"", b"99999999999999", b":logs", b"5"]}
    with UndoFile(tmp_path / "jobs") as saved:
        saved.save(QUEUE, "waiting", [RawJob(b"1", FIELDS, extras)], 6)
        saved.sync()
    restore_file(conn, tmp_path / "jobs")
    assert conn.call("PTTL", "bull:mails:1") > 0
    assert conn.call("PTTL", "bull:mails:1:logs") == -1


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 3, 7, 11])
def test_worker_takes_the_restored_jobs_in_their_order(conn, tmp_path, seed):
    rng = random.Random(seed)  # noqa: S311
    survivors = rng.choice([0, 3, 400])
    newer = rng.choice([2, 300, 2_500])
    lost = range(survivors + 1, survivors + 400)
    add(conn, *range(1, survivors + 1), *range(1_000, 1_000 + newer))
    taken = []
    added = []

    def work(command):
        if "check" not in command and "settings" not in command:
            taken.extend(map(int, conn.call("RPOP", WAIT, rng.choice([1, 30, 250])) or ()))
            new = range(10_000 + len(added), 10_000 + len(added) + rng.choice([1, 1, 20, 1_100]))
            conn.call("LPUSH", WAIT, *new)
            added.extend(new)

    assert restore_watched(conn, save(tmp_path / "jobs", lost), work).back == len(lost)
    order = taken + get_waiting_ids(conn)
    assert [job for job in order if job in lost] == [*lost]
    others = [*range(1, survivors + 1), *range(1_000, 1_000 + newer), *added]
    assert [job for job in order if job not in lost] == others


def test_jobs_with_priorities_arrive_in_their_order(conn, tmp_path):
    scores = [(1 << 32) + number * 37 % 200 for number in range(200)]
    with UndoFile(tmp_path / "jobs") as saved:
        jobs = [RawJob(b"j%d" % score, FIELDS, place=b"%d" % score) for score in scores]
        saved.save(QUEUE, "prioritized", jobs, 6)
        saved.sync()
    taken = []

    def work(_command):
        taken.extend(map(float, conn.call("ZPOPMIN", "bull:mails:prioritized", 200)[1::2]))

    restore_watched(conn, tmp_path / "jobs", work)
    assert taken == sorted(scores)


REFUSING = b"""
local real, writes_left = redis, tonumber(table.remove(ARGV))
local WRITES = " DEL HDEL HSET LINSERT LPUSH LREM LSET PERSIST EXPIRE RENAME RPUSH SADD SET ZADD "
local redis = setmetatable({call = function(command, ...)
  if WRITES:find(" " .. command .. " ", 1, true) then
    writes_left = writes_left - 1
    if writes_left == -1 then error("OOM refused by the test", 0) end
  end
  return real.call(command, ...)
end}, {__index = real})
"""


class Refusing(RedisConnection):
    """A stand-in for a server that refuses one write within a script, as Dragonfly may."""

    def call_all(self, commands):
        name, *rest = commands[0]
        if name == "EVALSHA" and self.action in rest:
            script = scripts.SCRIPTS["restore_merge" if self.action == "replace" else "restore"]
            commands = [("EVAL", REFUSING + script, *rest[1:], self.writes)]
        return super().call_all(commands)


@pytest.mark.slow
@pytest.mark.parametrize("action", ["search", "head", "stage", "replace"])
def test_rejected_write_never_loses_or_duplicates_a_job(conn, tmp_path, action):
    for writes in range(100):
        conn.call("FLUSHALL")
        add(conn, 1, 2, 3, 4)
        conn.call("RPUSH", "bull:mails:2:logs", "begun")
        add_deduplicated(conn, 5, "once", 1)
        conn.call("SET", "bull:mails:id", 5)
        before = dump_exported_keys(conn)
        file = export_to_file(conn, tmp_path, str(writes))
        lost = (1, 2, 3, 4, 5) if action == "head" else (2, 3, 5)
        for job in lost:
            conn.call_all([("LREM", WAIT, 1, job), ("DEL", f"bull:mails:{job}")])
        conn.call("DEL", "bull:mails:2:logs", "bull:mails:de:once")
        batch = 2 if action in ("stage", "replace") else 9
        with Refusing(conn.address) as refusing:
            refusing.action = action
            refusing.writes = writes
            try:
                restore.restore(refusing, file, read_summary(file), lambda _back: None, batch=batch)
            except TargetError:
                pass
            else:
                break
        if batch > len(lost):  # else jobs are staged: whole, and in no state until the next run
            existing = [job for job in range(1, 6) if conn.call("EXISTS", f"bull:mails:{job}")]
            assert sorted(get_waiting_ids(conn)) == existing, writes
        restore_file(conn, file)
        after = {
            key: value for key, value in dump_exported_keys(conn).items() if b":merge:" not in key
        }
        assert after == before, writes
    assert 3 < writes < 99
