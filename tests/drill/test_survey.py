"""The survey finds every job of a drill, in whatever state, and nothing else."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.drill.events import JobState, ScannedJob
from sturdis.drill.load import final_scan
from sturdis.errors import TargetError
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

PREFIX = "drill[*]?"
QUEUE = "one"
KEY = f"{PREFIX}:{QUEUE}"


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data") as server:
        yield server


@pytest.fixture
def address(server):
    return Address(LOOPBACK, server.port)


def put(server, job_id: str, uuid: str, state: JobState, *fields: str) -> None:
    server.call("HSET", f"{KEY}:{job_id}", "data", f'{{"uuid":"{uuid}","failures":0}}', *fields)
    match state:
        case JobState.ORPHAN:
            pass
        case JobState.WAIT | JobState.PAUSED | JobState.ACTIVE:
            server.call("LPUSH", f"{KEY}:{state.value}", job_id)
        case _:
            server.call("ZADD", f"{KEY}:{state.value}", 1, job_id)


def test_finds_all_states_and_orphans(server, address):
    for number, state in enumerate(JobState):
        put(server, str(number), f"uuid-{state.value}", state)
    jobs = final_scan.scan_jobs(address, PREFIX, [QUEUE]).jobs
    assert {(job.uuid, job.state) for job in jobs} == {
        (f"uuid-{state.value}", state) for state in JobState
    }


def test_job_is_read_with_its_reason_and_its_counters(server, address):
    put(server, "7", "a", JobState.FAILED, "failedReason", "no such file", "ats", "3", "stc", "2")
    assert final_scan.scan_jobs(address, PREFIX, [QUEUE]).jobs == (
        ScannedJob("a", "7", JobState.FAILED, "no such file", starts=3, stalls=2),
    )


def test_uuid_added_twice_is_found_under_both_job_ids(server, address):
    put(server, "1", "a", JobState.COMPLETED)
    put(server, "2", "a", JobState.WAIT)
    jobs = final_scan.scan_jobs(address, PREFIX, [QUEUE]).jobs
    assert [(job.job_id, job.state) for job in jobs] == [
        ("1", JobState.COMPLETED),
        ("2", JobState.WAIT),
    ]


def test_ignores_unrelated_hashes_and_jobs(server, address):
    server.call("HSET", f"{KEY}:meta", "version", "bullmq:6")
    server.call("HSET", f"{KEY}:1:processed", "data", '{"uuid":"no"}')
    server.call("HSET", f"{KEY}:2", "data", '{"number":1}')
    server.call("HSET", f"{KEY}:3", "data", "[1]")
    server.call("HSET", f"{KEY}:4", "data", "no JSON")
    server.call("HSET", f"drill-a:{QUEUE}:5", "data", '{"uuid":"of another prefix"}')
    assert final_scan.scan_jobs(address, PREFIX, [QUEUE]).jobs == ()


def test_counts_unfinished_jobs(server, address):
    for number, state in enumerate(JobState):
        put(server, str(number), state.value, state)
    with RedisConnection(address) as conn:
        assert final_scan.count_pending_jobs(conn, PREFIX, [QUEUE, "empty"]) == 6


MOVE_ON = """
if redis.call('ZREM', KEYS[1], 'a') == 1 then redis.call('LPUSH', KEYS[2], 'a')
else redis.call('LREM', KEYS[2], 0, 'a'); redis.call('ZADD', KEYS[1], 1, 'a') end
"""


@pytest.mark.slow
def test_counts_job_that_moves_during_the_survey(server, address):
    server.call("ZADD", f"{KEY}:delayed", 1, "a")
    done = threading.Event()

    def move_it() -> None:
        with RedisConnection(address) as conn:
            while not done.is_set():
                conn.call("EVAL", MOVE_ON, 2, f"{KEY}:delayed", f"{KEY}:wait")

    with ThreadPoolExecutor(1) as executor, RedisConnection(address) as conn:
        moving = executor.submit(move_it)
        counts = {final_scan.count_pending_jobs(conn, PREFIX, [QUEUE]) for _look in range(2000)}
        done.set()
        moving.result()
    assert counts == {1}


def test_refused_read_is_not_an_empty_server(server):
    server.call("ACL", "SETUSER", "blind", "on", ">word", "~*", "+@all", "-scan")
    with pytest.raises(TargetError) as exc_info:
        final_scan.scan_jobs(
            Address(host=LOOPBACK, port=server.port, db=0, username="blind", password="word"),
            PREFIX,
            [QUEUE],
        )
    assert exc_info.value.code == "target.refused"
