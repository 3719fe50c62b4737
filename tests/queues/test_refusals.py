"""Changes to queues that a server refuses, in part or as a whole, leave every job in its place."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.access.bullmq import pausing, scripts
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import TargetError
from sturdis.model.address import Address
from sturdis.model.bullmq.keys import is_marker
from sturdis.model.bullmq.queues import PauseRecord
from sturdis.model.replies import decode_strings
from sturdis.queues.undo_file import UndoFile
from tests.support.queue_changes import QUEUE, change, dump_queue, put_back
from tests.support.running import SERVERS, sturdis
from tests.support.servers import LOOPBACK, Server, start_server

pytestmark = pytest.mark.tier("embedded")

WRITES = (
    "del", "hdel", "hset", "incr", "linsert", "lpush", "lrem", "rename", "rpush", "sadd", "set",
    "xadd", "zadd", "zrem",
)  # fmt: skip
"""Commands of the scripts."""

TASKS: dict[str, tuple[str, str]] = {
    "retry": ("retry", "failed"),
    "promote": ("promote", "delayed"),
    "remove": ("remove", "failed"),
    "drop": ("remove", "waiting"),
    "clean": ("clean", "failed"),
    "pause": ("", ""),
    "restore": ("", ""),
}
"""What changes a queue: for changes of jobs with the call and the state."""


@pytest.fixture(params=SERVERS, scope="module")
def server(request, tmp_path_factory) -> Iterator[tuple[Server, int]]:
    """Give each server of the matrix, with the jobs of another release of BullMQ."""
    release = 3 + request.param_index
    with start_server(tmp_path_factory.mktemp("server") / "data", server=request.param) as server:
        yield server, release


def fill(conn: RedisConnection) -> None:
    """Give a queue a job in each state: plain, with a priority, and the child of a flow."""
    conn.call("FLUSHALL")
    conn.call("HSET", QUEUE.key("meta"), "version", "bullmq:6.7.0", "opts.maxLenEvents", 100)
    conn.call("XADD", QUEUE.key("events"), "*", "event", "added")
    conn.call("HSET", "bull:orders:1", "timestamp", 1, "opts", "{}")
    for job, name in enumerate(("failed", "failed", "failed", "delayed", "delayed", "wait")):
        child = ("parentKey", "bull:orders:1") if job == 2 else ()
        fields = ("timestamp", 1, "opts", "{}", "priority", job % 2, *child)
        conn.call("HSET", QUEUE.key(str(job)), *fields)
        key = QUEUE.key(name)
        conn.call(*(("RPUSH", key, job) if name == "wait" else ("ZADD", key, job, job)))
    conn.call("HSET", "bull:orders:1:failed", QUEUE.key("2"), "no route")


def work(conn: RedisConnection, task: str, release: int, file: Path) -> None:
    action, searched = TASKS[task]
    if task == "pause":
        pausing.pause(conn, QUEUE, release, PauseRecord("me", "", "now"))
    elif task == "restore":
        put_back(conn, file)
    else:
        change(conn, action, searched, release=release, export=UndoFile(None))


def list_state_entries(conn: RedisConnection) -> list[str]:
    """Give the jobs that are in a state, as often as they are."""
    return sorted(
        job
        for part in ("failed", "delayed", "prioritized", "wait", "paused")
        for job in decode_strings(
            conn.call("LRANGE" if part in ("wait", "paused") else "ZRANGE", QUEUE.key(part), 0, -1)
        )
        if not is_marker(job)
    )


def list_job_ids(conn: RedisConnection) -> list[str]:
    keys = (
        key.removeprefix(QUEUE.key("")) for key in decode_strings(conn.call("KEYS", QUEUE.key("*")))
    )
    return sorted(key for key in keys if key.isdigit())


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("task", TASKS)
def test_missing_permission_is_named_and_loses_no_job(server, task, tmp_path):
    """The advice is then typed as it is printed."""
    running, release = server
    refusals = {
        lacking: try_without(
            lacking, task, server=running, release=release, file=tmp_path / lacking
        )
        for lacking in WRITES
    }
    assert any(refusals.values())
    for lacking, refusal in refusals.items():
        assert refusal is None or f" +{lacking} " in refusal


def try_without(lacking: str, task: str, server: Server, release: int, file: Path) -> str | None:
    """Give the advice of the refusal; None: the command was not needed."""
    refusal = None
    with RedisConnection(Address(LOOPBACK, server.port)) as admin:
        admin.call("ACL", "SETUSER", "app", "reset", "on", ">x", "~bull:*", "&*", "+@all")
        fill(admin)
        if task == "restore":
            with UndoFile(file) as export:
                change(
                    conn=admin, action="remove", searched="failed", release=release, export=export
                )
        before = dump_queue(admin, QUEUE)
        admin.call("ACL", "SETUSER", "app", f"-{lacking}")
        with RedisConnection(Address(LOOPBACK, server.port, username="app", password="x")) as conn:
            try:
                work(conn, task, release, file)
            except TargetError as error:
                refusal = error.do
                assert list_state_entries(admin) == list_job_ids(admin)
                assert task != "clean" or dump_queue(admin, QUEUE) == before
                assert admin.call(*refusal[refusal.index("ACL") :].split()) == b"OK"
                work(conn, task, release, file)
        assert list_state_entries(admin) == list_job_ids(admin)
        assert dump_queue(admin, QUEUE) != before
    return refusal


def test_restricted_user_is_informed_of_a_parent_in_another_queue(server, tmp_path):
    running, _release = server
    with RedisConnection(Address(LOOPBACK, running.port)) as admin:
        fill(admin)
        admin.call("ACL", "SETUSER", "app", "reset", "on", ">x", "~bull:mails:*", "+@all")
        with RedisConnection(Address(LOOPBACK, running.port, username="app", password="x")) as conn:
            with pytest.raises(TargetError) as exc_info:
                work(conn, "retry", 6, tmp_path)
            assert exc_info.value.do.endswith("ACL SETUSER app ~bull:orders:*")
            assert list_state_entries(admin) == list_job_ids(admin)
            admin.call(*exc_info.value.do.split()[-4:])
            work(conn, "retry", 6, tmp_path)
        assert not admin.call("EXISTS", QUEUE.key("failed"))


@pytest.mark.slow
@pytest.mark.parametrize("part", ["marker", "prioritized", "events", "failed", "wait"])
def test_foreign_key_aborts_a_change_before_it_starts(server, part, tmp_path):
    running, _release = server
    with RedisConnection(Address(LOOPBACK, running.port)) as conn:
        fill(conn)
        with UndoFile(tmp_path / "jobs") as export:
            change(conn, action="remove", searched="failed", release=6, export=export)
        conn.call("SET", QUEUE.key(part), "x")
        before = dump_queue(conn, QUEUE)
        for task in ("promote", "restore"):
            if (task, part) != ("promote", "failed"):  # which it does not need
                with pytest.raises(TargetError) as exc_info:
                    work(conn, task, 6, tmp_path / "jobs")
                assert "WRONGTYPE" in exc_info.value.why
                assert dump_queue(conn, QUEUE) == before


def test_full_server_allows_pause_and_retry_but_not_restore(server, tmp_path):
    running, release = server
    with RedisConnection(Address(LOOPBACK, running.port)) as conn:
        fill(conn)
        with UndoFile(tmp_path / "jobs") as export:
            change(conn, action="remove", searched="delayed", release=release, export=export)
        conn.call("CONFIG", "SET", "maxmemory", 1)
        before = dump_queue(conn, QUEUE)
        with pytest.raises(TargetError) as exc_info:
            work(conn, "restore", release, tmp_path / "jobs")
        assert exc_info.value.do.startswith("increase maxmemory")
        assert dump_queue(conn, QUEUE) == before
        for task in ("pause", "retry", "remove"):
            work(conn, task, release, tmp_path)
        assert list_state_entries(conn) == list_job_ids(conn)
        assert not conn.call("EXISTS", QUEUE.key("failed"))
        assert conn.call("HEXISTS", QUEUE.key("meta"), "paused")
        conn.call("CONFIG", "SET", "maxmemory", 0)


def test_replica_is_detected_and_not_changed(server, tmp_path):
    running, release = server
    with RedisConnection(Address(LOOPBACK, running.port)) as conn:
        fill(conn)
        before = dump_queue(conn, QUEUE)
        conn.call("REPLICAOF", LOOPBACK, 1)
        for task in ("retry", "promote", "remove", "drop", "clean", "pause"):
            with pytest.raises(TargetError) as exc_info:
                work(conn, task, release, tmp_path)
            assert exc_info.value.do.startswith("connect to the master")
        conn.call("REPLICAOF", "NO", "ONE")
        assert dump_queue(conn, QUEUE) == before


@pytest.mark.slow
def test_non_job_entries_are_reported_and_skipped(server, tmp_path):
    running, _release = server
    with RedisConnection(Address(LOOPBACK, running.port)) as conn:
        fill(conn)
        conn.call("RPUSH", QUEUE.key("list"), 1)
        conn.call("HSET", QUEUE.key("cart"), "item", 1)
        others = ("meta", "list", "cart")
        for entry in others:
            conn.call("ZADD", QUEUE.key("failed"), 0, entry)
        kept = [conn.call("DUMP", QUEUE.key(entry)) for entry in others]
        target = ("--target", f"redis://{LOOPBACK}:{running.port}")
        clean = ("clean", "mails", "--keep-failed", "0s", "--yes", *target)
        result = sturdis("queues", *clean, "--json", cwd=tmp_path)
        report = json.loads(result.stdout)
        assert report["jobs"] == 3
        assert sorted(report["others"]) == sorted(map(QUEUE.key, others))
        assert QUEUE.key("meta") in sturdis("queues", *clean, cwd=tmp_path).stderr
        sturdis("queues", "remove", "mails", "--state", "failed", "--yes", *target, cwd=tmp_path)
        assert [conn.call("DUMP", QUEUE.key(entry)) for entry in others] == kept


def test_advised_permission_works_for_an_allkeys_user(server):
    running, _release = server
    with RedisConnection(Address(LOOPBACK, running.port)) as admin:
        admin.call("ACL", "SETUSER", "backup", "reset", "on", ">x", "~*", "+@read", "+ping")
        with RedisConnection(
            Address(LOOPBACK, running.port, username="backup", password="x")
        ) as conn:
            advice = scripts.script_rejected_error(
                conn, "restore", QUEUE, conn.call("EVAL", "return 1", 0)
            ).do
            assert admin.call(*advice[advice.index("ACL") :].split()) == b"OK"
            assert conn.call("EVAL", "return 1", 0) == 1
