"""Memory-bounded reads return the same data as unbounded reads, or report omissions."""

import json
import math
import os
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.access.bullmq import events, reader
from sturdis.access.bullmq.follow import EventFollower
from sturdis.access.redis import reply_limits
from sturdis.access.redis.client import RedisConnection, ReplyTooLargeError, execute_pipeline
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports.journal import capture
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.model.address import Address
from sturdis.model.bullmq.events import parse
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import export_run
from tests import matrix
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, leave_free, start_server, wait_until
from tests.support.watching import build_waiting_queue
from tests.targets import TargetEnv

QUEUE = Queue("bull", "reports")
OTHER = Queue("bull", "mails")
LARGE = "x" * 3_000_000


@pytest.mark.pure
@given(st.lists(st.integers(0, 30)), st.integers(1, 40))
def test_batches_preserve_order_and_respect_size_limit(sizes, limit):
    batches = [sizes[batch] for batch in reply_limits.split_by_size(sizes, limit)]
    assert [size for batch in batches for size in batch] == sizes
    assert all(sum(batch) <= limit or len(batch) == 1 for batch in batches)


@pytest.mark.pure
@given(
    st.integers(1, 1 << 36),
    st.integers(reply_limits.MIN_FREE_BYTES, 1 << 36),
    st.sampled_from(["noeviction", "allkeys-lru", "volatile-lru"]),
)
def test_reply_budget_leaves_room_for_second_process(used, free, policy):
    info = {"used_memory": str(used), "maxmemory": str(used + free), "maxmemory_policy": policy}
    for purpose in ("look", "save"):
        limits = reply_limits.compute_reply_limits(info | {"errorstat_OOM": "count=7"}, purpose)
        assert 2 * limits.batch <= limits.item
        assert 2 * 1.25 * limits.item < free  # the allocator rounds up by at most a quarter
        assert limits.batch < 10_000_000


@pytest.mark.pure
@given(st.integers(-1 << 20, 1 << 20), st.sampled_from(["look", "save", "change"]))
def test_reply_size_is_limited_if_locks_can_be_evicted(free, purpose):
    info = {"used_memory": "9000000", "maxmemory": str(9_000_000 + free)}
    info |= {"maxmemory_policy": "volatile-lru", "db0": "keys=9,expires=1"}
    assert reply_limits.compute_reply_limits(info, purpose).item < 1 << 20


@pytest.mark.pure
@pytest.mark.parametrize(
    ("settings", "limit"),
    [
        ({}, math.inf),
        ({"maxmemory-clients": "0", "client-output-buffer-limit": "normal 0 0 0"}, math.inf),
        ({"maxmemory-clients": "5%"}, 50),
        ({"maxmemory-clients": "70", "client-output-buffer-limit": "normal 60 0 0 slave 1"}, 60),
    ],
)
def test_uses_lowest_client_buffer_limit(settings, limit):
    assert reply_limits.parse_client_limit(settings, maxmemory=1000) == limit


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path) as started:
        started.call_all([*build_waiting_queue("reports", 3), *build_waiting_queue("mails", 3)])
        yield started


def connect_as_reader(server, *rules):
    server.call("ACL", "SETUSER", "reader", "on", "nopass", "~*", "allchannels", "+@all", *rules)
    return RedisConnection(Address(LOOPBACK, server.port, username="reader"))


def completed(queue, job, result, event_id="*"):
    return (
        "XADD",
        queue.key("events"),
        event_id,
        "event",
        "completed",
        "jobId",
        job,
        "returnvalue",
        result,
    )


def drain_events(conn, follower):
    """Return the events of each queue until the follower has no more; none may be missed."""
    by_queue = {}
    while batches := follower.read(Masters(conn)):
        for batch in batches:
            assert not batch.gap
            by_queue.setdefault(batch.queue, []).extend(batch.events)
    return by_queue


@pytest.mark.in_turns
@pytest.mark.slow
@pytest.mark.parametrize("row", matrix.params())
def test_paged_read_returns_complete_key(row, tmp_path):
    rng = random.Random(str(row))  # noqa: S311
    values = [str(number) * rng.choice((1, 1, 20_000, 150_000)) for number in range(150)]
    with start_server(tmp_path, server=row.server) as server:
        for number, value in enumerate(values):
            event = completed(QUEUE, number, value, f"{1 + number // 3}-{number % 3}")
            server.call_all(
                [event, ("RPUSH", "1:logs", value), ("HSET", "1:processed", number, value)]
            )
        all_events = parse(server.call("XRANGE", QUEUE.key("events"), "-", "+"))
        for rules, free in (((), 6 << 20), (["-memory"], 6 << 20), (["-@scripting"], 200 << 20)):
            leave_free(server, free)
            with connect_as_reader(server, *rules) as conn, EventFollower() as follower:
                assert [*events.read(conn, QUEUE)] == all_events
                assert [
                    *events.read_range(
                        conn=conn, queue=QUEUE, verb="XREVRANGE", first="+", last="-"
                    )
                ] == all_events[::-1]
                follower.follow(QUEUE, all_events[0].id)
                assert drain_events(conn, follower) == {QUEUE: all_events[1:]}
                assert [*reader.read_keys(conn, "list", [b"1:logs"])] == [values]
                (outcomes,) = reader.read_keys(conn, "hash", [b"1:processed"])
                assert sorted(outcomes[1::2]) == sorted(values)


def test_truncates_oversized_event(server):
    server.call_all([completed(QUEUE, 1, LARGE), completed(QUEUE, 2, "2")])
    leave_free(server, 2 << 20)
    with connect_as_reader(server) as conn:
        seen = [(event.job, event.is_truncated, event.detail) for event in events.read(conn, QUEUE)]
    assert seen[-2:] == [(b"1", True, b"null"), (b"2", False, b"2")]


def test_large_stream_without_scripts_does_not_block_other_streams(server):
    server.call_all([completed(QUEUE, 1, LARGE), completed(OTHER, 1, "1")])
    leave_free(server, 2 << 20)
    with EventFollower() as follower:
        follower.follow(QUEUE)
        follower.follow(OTHER)
        with connect_as_reader(server, "-@scripting") as conn:
            assert [*drain_events(conn, follower)] == [OTHER]
            assert [*follower.unread] == [QUEUE]
        leave_free(server, 20 << 20)
        with connect_as_reader(server, "-@scripting") as conn:
            assert drain_events(conn, follower)[QUEUE][-1].detail == LARGE.encode()
        assert not follower.unread


def test_journal_leaves_out_only_the_job_that_does_not_fit(server):
    server.call("DEL", QUEUE.key("events"))
    server.call_all(
        [("XADD", QUEUE.key("events"), "*", "event", "added", "jobId", job) for job in "123"]
    )
    server.call("HSET", QUEUE.key("2"), "data", LARGE)
    leave_free(server, 2 << 20)
    unread = []
    with connect_as_reader(server) as conn:
        reading = capture.QueueEventBatch(
            JournalBlock("bull", QUEUE.name, 0, 0), [*events.read(conn, QUEUE)]
        )
        assert [*capture.read_jobs(conn, {QUEUE: reading}, lambda: unread.append(1))]
    saved = [(change.id, bool(change.fields)) for change in reading.block.changes]
    assert saved == [("1", True), ("2", False), ("3", True)]
    assert unread == [1]


def run_json(server, *args):
    result = sturdis(*args, "--target", f"redis://{LOOPBACK}:{server.port}", "--json")
    return result.returncode, json.loads(result.stdout)


@pytest.mark.slow
def test_job_that_does_not_fit_is_unknown_and_can_still_be_removed(server, tmp_path):
    server.call("HSET", QUEUE.key("2"), "data", LARGE, "failedReason", LARGE)
    leave_free(server, 2 << 20)
    status, exported = run_json(server, "queues", "export", "--output", "jobs.jsonl")
    assert status == 3
    assert exported["jobs"] == 5
    assert exported["coverage"]["complete"] is False
    status, matches = run_json(server, "queues", "find", "reports")
    assert status == 3
    assert len(matches["jobs"]) == 2
    assert matches["unevaluated"] == 1
    assert (
        run_json(server, "queues", "show", "reports", "2")[1]["error"]["code"] == "target.no_room"
    )
    assert "jobs of bull:reports were not read" in str(run_json(server, "doctor")[1]["unseen"])
    with (
        connect_as_reader(server) as conn,
        pytest.raises(ReplyTooLargeError),
    ):  # a repair deletes what this has saved
        export_run.export(conn, tmp_path / "whole.jsonl")
    server.call("HDEL", QUEUE.key("2"), "failedReason")
    leave_free(server, 2 << 20)
    assert run_json(server, "queues", "remove", "reports", "2", "--yes")[0] == 0
    assert server.call("EXISTS", QUEUE.key("2")) == 0


def test_exports_without_size_limit_only_if_server_is_already_full(server):
    server.call("HSET", QUEUE.key("2"), "data", LARGE)
    leave_free(server, 2 << 20)
    assert server.call("HSET", QUEUE.key("4"), "data", LARGE).text.startswith("OOM")
    status, exported = run_json(server, "queues", "export", "--output", "some.jsonl")
    assert status == 3
    assert exported["jobs"] == 5
    leave_free(server, 0)
    status, exported = run_json(server, "queues", "export", "--output", "all.jsonl")
    assert status == 0
    assert exported["jobs"] == 6


@pytest.mark.parametrize("rules", [(), ("-memory",)], ids=["all commands", "no MEMORY"])
@pytest.mark.parametrize("field", ["name", "deid", "parentKey"])
def test_job_names_count_toward_reply_size(server, field, rules):
    server.call("HSET", QUEUE.key("2"), field, LARGE)
    leave_free(server, 2 << 20)
    with connect_as_reader(server, *rules) as conn:
        for command in (("HMGET", QUEUE.key("2"), "timestamp", field), ("HGETALL", QUEUE.key("2"))):
            with pytest.raises(ReplyTooLargeError):
                execute_pipeline(conn, [command])


def test_large_scheduler_does_not_hide_other_jobs(server):
    server.call("ZADD", QUEUE.key("repeat"), 1 << 42, "nightly")
    server.call("HSET", QUEUE.key("repeat:nightly"), "name", "a", "every", 1000, "data", LARGE)
    leave_free(server, 2 << 20)
    status, exported = run_json(server, "queues", "export", "--output", "jobs.jsonl")
    assert status == 3
    assert exported["jobs"] == 6
    assert run_json(server, "queues", "check")[0] == 3


@pytest.mark.slow
def test_backup_continues_but_status_fails_if_job_is_skipped(server, home):
    target_env = TargetEnv([f"redis://{LOOPBACK}:{server.port}"], {}, os.environ, home)
    args = ("archive run", "store", "--exports", "--no-snapshots", "--every", "1s")

    def problems():
        return str(run_json(server, "archive", "status", "store")[1]["problems"])

    with target_env.started(*args) as notices:
        assert any(notice["event"] == "archive-exported" for notice in notices)
    server.call("HSET", QUEUE.key("2"), "data", LARGE)
    leave_free(server, 2 << 20)
    with target_env.started(*args):
        wait_until(lambda: "cannot read bull:reports:2" in problems(), "a failing status")
        leave_free(server, 20 << 20)
        wait_until(lambda: problems() == "[]", "a passing status")
