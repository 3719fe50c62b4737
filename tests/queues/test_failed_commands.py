"""Tests that jobs stay intact or recoverable if any command in change.lua fails."""

from collections import Counter
from itertools import count

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.errors import TargetError
from sturdis.model.address import Address, parse
from sturdis.model.bullmq.keys import is_marker
from sturdis.model.replies import decode_strings
from sturdis.queues import changes
from sturdis.queues.undo_file import UndoFile
from tests.support import dragonfly
from tests.support.failing_link import FailingConnection
from tests.support.queue_changes import QUEUE, change, put_back
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture(scope="module")
def conn(tmp_path_factory):
    with (
        start_server(tmp_path_factory.mktemp("server") / "data") as server,
        RedisConnection(Address(LOOPBACK, server.port)) as conn,
    ):
        yield conn


def fill(conn, part):
    """Give a state three jobs: with a log and deduplication, with a priority, and a child."""
    own = {"1": ("deid", "d"), "2": ("priority", 3), "3": ("parentKey", "bull:orders:1")}
    ended = ("finishedOn", 5, "failedReason", "no route") if part == "failed" else ()
    commands = [
        ("FLUSHALL",),
        ("HSET", QUEUE.key("meta"), "version", "bullmq:6.7.0", "opts.maxLenEvents", 100),
        ("RPUSH", QUEUE.key("1:logs"), "began"),
        ("SET", QUEUE.key("de:d"), 1),
        ("HSET", "bull:orders:1", "timestamp", 1, "opts", "{}"),
        ("HSET", "bull:orders:1:failed", QUEUE.key("3"), "no route"),
    ]
    for job, fields in own.items():
        commands.append(("HSET", QUEUE.key(job), "timestamp", 1, "opts", "{}", *fields, *ended))
        key = QUEUE.key(part)
        commands.append(("LPUSH", key, job) if part == "wait" else ("ZADD", key, 5, job))
    conn.call_all(commands)


def read_states(conn):
    by_state = {"wait": decode_strings(conn.call("LRANGE", QUEUE.key("wait"), 0, -1))}
    for part in ("failed", "delayed", "prioritized"):
        by_state[part] = decode_strings(conn.call("ZRANGE", QUEUE.key(part), 0, -1, "WITHSCORES"))
    return by_state


def check_intact_jobs(conn):
    """Assert that each job is intact and in one state, and return the job IDs."""
    by_state = read_states(conn)
    entries = Counter(job for job in by_state.pop("wait") if not is_marker(job))
    entries.update(job for scored in by_state.values() for job in scored[::2])
    assert entries == Counter(job for job in "123" if conn.call("EXISTS", QUEUE.key(job)))
    for job in entries:
        has_ended = conn.call("HEXISTS", QUEUE.key(job), "finishedOn")
        assert has_ended == (job in by_state["failed"][::2])
    if "1" in entries:
        assert conn.call("EXISTS", QUEUE.key("1:logs"), QUEUE.key("de:d")) == 2
    return sorted(entries)


def iter_failing_connections(conn, fault, part):
    """Fill the queue anew and give a failing link, for each command that a script runs."""
    for command_number in count(1):
        fill(conn, part)
        with FailingConnection(conn.address.port, fault, command_number) as failing:
            yield failing
        if not conn.call("EXISTS", "reached"):
            assert command_number > 10
            return


def try_change(conn, action, state, release, export):
    try:
        change(conn=conn, action=action, searched=state, release=release, export=export)
    except TargetError as error:
        return error
    return None


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["refused", "full"])
@pytest.mark.parametrize("release", [3, 4, 6])
@pytest.mark.parametrize(("action", "part"), [("retry", "failed"), ("promote", "delayed")])
def test_job_state_change_is_atomic(conn, action, part, release, fault):
    for failing in iter_failing_connections(conn, fault, part):
        error = try_change(
            conn=failing, action=action, state=part, release=release, export=UndoFile(None)
        )
        assert check_intact_jobs(conn) == ["1", "2", "3"]
        assert error or not read_states(conn)[part]
        if "3" in read_states(conn)[part]:
            assert not conn.call("EXISTS", "bull:orders:1:dependencies")
        if error and fault == "full":
            assert "queues clean" in error.do


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["refused", "full", "broken"])
@pytest.mark.parametrize("state", ["waiting", "delayed", "failed"])
def test_undo_restores_jobs_of_a_failed_removal(conn, state, fault, tmp_path):
    part = state.removesuffix("ing")
    for number, failing in enumerate(iter_failing_connections(conn, fault, part)):
        file = tmp_path / str(number)
        before = read_states(conn)
        with UndoFile(file) as export:
            error = try_change(conn=failing, action="remove", state=state, release=6, export=export)
        if fault == "full":
            assert error is None
            assert check_intact_jobs(conn) == []
        if fault == "refused":
            assert check_intact_jobs(conn) == [] or (error and read_states(conn) == before)
        if not conn.call("EXISTS", QUEUE.key("1")):
            assert put_back(conn, file) == 3
            assert read_states(conn) == before
            assert check_intact_jobs(conn) == ["1", "2", "3"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["refused", "full"])
def test_failed_clean_reports_deleted_jobs(conn, fault):
    for failing in iter_failing_connections(conn, fault, "failed"):
        before = read_states(conn)
        try:
            deleted = changes.clean_oldest(
                conn=failing, queue=QUEUE, state="failed", before_ms=9, skipped=0
            ).changed
        except TargetError:
            assert fault == "refused"
            assert read_states(conn) == before
            deleted = ()
        assert len(check_intact_jobs(conn)) == 3 - len(deleted)


@pytest.mark.slow
def test_full_dragonfly_stand_in_refuses_retry_but_allows_removal(tmp_path):
    with (
        dragonfly.with_backend(tmp_path / "data", dragonfly.UNDECLARED) as (url, backend),
        RedisConnection(Address(LOOPBACK, backend.port)) as conn,
        RedisConnection(parse(url)) as front,
    ):

        def run(*args):
            return sturdis("queues", *args, "--yes", "--target", url, cwd=tmp_path)

        fill(conn, "failed")
        before = read_states(conn)
        front.call("CONFIG", "SET", "maxmemory", 1)
        assert "queues clean" in run("retry", "mails").stderr
        assert read_states(conn) == before
        assert check_intact_jobs(conn) == ["1", "2", "3"]
        assert run("clean", "mails", "--keep-failed", "0s").returncode == 0
        assert check_intact_jobs(conn) == []
        fill(conn, "wait")
        assert run("remove", "mails", "--state", "waiting", "--export", "saved").returncode == 0
        assert check_intact_jobs(conn) == []
        front.call("CONFIG", "SET", "maxmemory", "256mb")
        assert run("restore", "saved").returncode == 0
        assert read_states(conn)["wait"] == ("3", "2", "1")
        assert check_intact_jobs(conn) == ["1", "2", "3"]
