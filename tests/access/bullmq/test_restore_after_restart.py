"""How a restore writes the jobs that a restart has lost."""

import pytest

from sturdis.queues.export_run import export
from tests.support import empty_server
from tests.support.queue_exports import add, get_waiting_ids, restore_file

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


def test_a_manual_restore_does_not_lock_jobs(link, tmp_path):
    add_active(link, 1)
    link.call("SET", "bull:mails:1:lock", "token")
    restore_file(link, lose_all(link, tmp_path))
    assert get_waiting_ids(link) == [1]
    assert not link.call("EXISTS", "bull:mails:1:lock")
