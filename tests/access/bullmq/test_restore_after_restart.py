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
link = empty_server.link

pytestmark = pytest.mark.tier("embedded")

ACTIVE = "bull:mails:active"


def lose_all(link, folder):
    export(link, folder / "jobs")
    link.call("FLUSHALL")
    return folder / "jobs"


def add_active(link, job, **fields):
    add(link, job, listed=False, **fields)
    link.call("LPUSH", ACTIVE, job)


def test_locks_an_active_job_whose_token_is_unknown(link, tmp_path):
    add_active(link, 1, stc=1)
    add(link, 2, 3)
    file = lose_all(link, tmp_path)
    link.call("HSET", "bull:mails:1", "progress", 50)  # as Bull 3 does for a missing job
    assert restore_file(link, file, after_restart=True).by_state == {"active": 1, "waiting": 2}
    assert restore_file(link, file, after_restart=True).back == 0
    assert link.call("LRANGE", ACTIVE, 0, -1) == (b"1",)
    assert link.call("TTL", "bull:mails:1:lock") > 30
    assert link.call("HGET", "bull:mails:1", "stc") == b"0"
    assert get_waiting_ids(link) == [2, 3]


def test_keeps_the_lock_of_a_new_job_with_the_same_id(link, tmp_path):
    add_active(link, 1)
    link.call("SET", "bull:mails:1:lock", "old")
    file = lose_all(link, tmp_path)
    add_active(link, 1, timestamp=2)
    link.call("SET", "bull:mails:1:lock", "new")
    restore_file(link, file, after_restart=True)
    assert link.call("MGET", "bull:mails:1:lock", "bull:mails:1-1:lock") == (b"new", b"old")


def test_starts_a_job_again_whose_scheduler_has_not_advanced(link, tmp_path):
    add_active(link, "repeat:daily:5", rjk="daily")
    link.call("ZADD", "bull:mails:repeat", 5, "daily")
    restore_file(link, lose_all(link, tmp_path), after_restart=True)
    assert link.call("LRANGE", "bull:mails:wait", 0, -1) == (b"repeat:daily:5",)


def test_manual_restore_does_not_lock_jobs(link, tmp_path):
    add_active(link, 1)
    link.call("SET", "bull:mails:1:lock", "token")
    restore_file(link, lose_all(link, tmp_path))
    assert get_waiting_ids(link) == [1]
    assert not link.call("EXISTS", "bull:mails:1:lock")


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


def add_random_jobs(link, random, states):
    for job in range(1, 300):
        state = random.choice(states)
        data = b"\xff" if random.random() < 0.005 else "é\0" * random.choice([0, 20, 30_000 // job])
        fields = {"finishedOn": job} if state in ("completed", "failed") else {}
        add(link, job, listed=state == "wait", data=data, **fields)
        if state != "wait":
            link.call("ZADD", f"bull:mails:{state}", random.randrange(1 << 52), job)
        if random.random() < 0.005:
            link.call("RPUSH", f"bull:mails:{job}:logs", "line")


@pytest.mark.parametrize("seed", range(4))
def test_optimized_restore_matches_normal_restore(link, tmp_path, seed):
    random = Random(seed)  # noqa: S311  no secret
    add_random_jobs(link, random, ["completed", "failed", *["wait", "delayed"] * (seed % 2)])
    file = lose_all(link, tmp_path)
    new_jobs = random.sample(range(1, 300), 3)

    def restore_into_used_queue(conn, **options):
        link.call("FLUSHALL")
        add(link, *new_jobs, timestamp=2)
        results = [restore_file(conn, file, **options) for _run in range(2)]
        assert [result.back for result in results] == [299, 0]
        return results, dump_exported_keys(link)

    with LinkWithoutMessagePack(link.address) as plain_link:
        expected = restore_into_used_queue(plain_link)
    assert restore_into_used_queue(link, after_restart=True) == expected


def test_restores_unfinished_jobs_first(link, tmp_path):
    add(link, 1, listed=False, finishedOn=5)
    link.call("ZADD", "bull:mails:completed", 5, 1)
    add(link, 2)
    seen = set()
    file = lose_all(link, tmp_path)
    restore_watched(link, file, lambda _command: seen.add(link.call("KEYS", "bull:mails:?")))
    assert (b"bull:mails:2",) in seen
