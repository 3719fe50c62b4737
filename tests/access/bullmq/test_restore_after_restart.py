"""How a restore writes the jobs that a restart has lost."""

from random import Random

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.queues.export_run import export
from tests.support import empty_server
from tests.support.queue_exports import (
    add,
    dump_exported_keys,
    get_waiting_ids,
    restore_file,
    restore_watched,
)

started = empty_server.started
conn = empty_server.conn

pytestmark = pytest.mark.tier("embedded")

ACTIVE = "bull:mails:active"


def lose_all(conn, folder):
    export(conn, folder / "jobs")
    conn.call("FLUSHALL")
    return folder / "jobs"


def add_active(conn, job, **fields):
    add(conn, job, listed=False, **fields)
    conn.call("LPUSH", ACTIVE, job)


def test_locks_an_active_job_whose_token_is_unknown(conn, tmp_path):
    add_active(conn, 1, stc=1)
    add(conn, 2, 3)
    file = lose_all(conn, tmp_path)
    conn.call("HSET", "bull:mails:1", "progress", 50)  # as Bull 3 does for a missing job
    assert restore_file(conn, file, after_restart=True).by_state == {"active": 1, "waiting": 2}
    assert restore_file(conn, file, after_restart=True).back == 0
    assert conn.call("LRANGE", ACTIVE, 0, -1) == (b"1",)
    assert conn.call("TTL", "bull:mails:1:lock") > 30
    assert conn.call("HGET", "bull:mails:1", "stc") == b"0"
    assert get_waiting_ids(conn) == [2, 3]


def test_keeps_the_lock_of_a_new_job_with_the_same_id(conn, tmp_path):
    add_active(conn, 1)
    conn.call("SET", "bull:mails:1:lock", "old")
    file = lose_all(conn, tmp_path)
    add_active(conn, 1, timestamp=2)
    conn.call("SET", "bull:mails:1:lock", "new")
    restore_file(conn, file, after_restart=True)
    assert conn.call("MGET", "bull:mails:1:lock", "bull:mails:1-1:lock") == (b"new", b"old")


def test_starts_a_job_again_whose_scheduler_has_not_advanced(conn, tmp_path):
    add_active(conn, "repeat:daily:5", rjk="daily")
    conn.call("ZADD", "bull:mails:repeat", 5, "daily")
    restore_file(conn, lose_all(conn, tmp_path), after_restart=True)
    assert conn.call("LRANGE", "bull:mails:wait", 0, -1) == (b"repeat:daily:5",)


def test_manual_restore_does_not_lock_jobs(conn, tmp_path):
    add_active(conn, 1)
    conn.call("SET", "bull:mails:1:lock", "token")
    restore_file(conn, lose_all(conn, tmp_path))
    assert get_waiting_ids(conn) == [1]
    assert not conn.call("EXISTS", "bull:mails:1:lock")


class LinkWithoutMessagePack(RedisConnection):
    """Runs every script as on a server that lacks the library."""

    def call_all(self, commands):
        return super().call_all([*map(self._hide_library, commands)])

    def _hide_library(self, command):
        if command[0] == "EVALSHA":
            return ("EVALSHA", "0" * 40, 0)
        if command[0] == "EVAL":
            return ("EVAL", b"local cmsgpack\n" + command[1], *command[2:])
        return command


def add_random_jobs(conn, random, states):
    for job in range(1, 300):
        state = random.choice(states)
        data = b"\xff" if random.random() < 0.005 else "é\0" * random.choice([0, 20, 30_000 // job])
        fields = {"finishedOn": job} if state in ("completed", "failed") else {}
        add(conn, job, listed=state == "wait", data=data, **fields)
        if state != "wait":
            conn.call("ZADD", f"bull:mails:{state}", random.randrange(1 << 52), job)
        if random.random() < 0.005:
            conn.call("RPUSH", f"bull:mails:{job}:logs", "line")


@pytest.mark.parametrize("seed", range(4))
def test_optimized_restore_matches_normal_restore(conn, tmp_path, seed):
    random = Random(seed)  # noqa: S311  no secret
    add_random_jobs(conn, random, ["completed", "failed", *["wait", "delayed"] * (seed % 2)])
    file = lose_all(conn, tmp_path)
    new_jobs = random.sample(range(1, 300), 3)

    def restore_into_used_queue(target, **options):
        conn.call("FLUSHALL")
        add(conn, *new_jobs, timestamp=2)
        results = [restore_file(target, file, **options) for _run in range(2)]
        assert [result.back for result in results] == [299, 0]
        return results, dump_exported_keys(conn)

    with LinkWithoutMessagePack(conn.address) as plain_conn:
        expected = restore_into_used_queue(plain_conn)
    assert restore_into_used_queue(conn, after_restart=True) == expected


def test_restores_unfinished_jobs_first(conn, tmp_path):
    add(conn, 1, listed=False, finishedOn=5)
    conn.call("ZADD", "bull:mails:completed", 5, 1)
    add(conn, 2)
    seen = set()
    file = lose_all(conn, tmp_path)
    restore_watched(conn, file, lambda _command: seen.add(conn.call("KEYS", "bull:mails:?")))
    assert (b"bull:mails:2",) in seen
