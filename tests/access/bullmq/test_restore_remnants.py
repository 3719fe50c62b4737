"""A restore into a damaged queue leaves each job in exactly one state."""

from random import Random

import pytest

from sturdis.access.bullmq.lists import ListScanner
from sturdis.queues.export_run import export
from tests.support import empty_server
from tests.support.queue_exports import (
    WAIT,
    add,
    get_waiting_ids,
    restore_file,
    restore_watched,
    save,
)

started = empty_server.started
conn = empty_server.conn

pytestmark = pytest.mark.tier("embedded")


@pytest.mark.parametrize(("distinct", "pushes"), [(1, 0), (20, 0), (500, 0), (500, 7)])
def test_scans_every_entry_of_a_list_with_duplicates(conn, distinct, pushes):
    ids = Random(0).choices(range(distinct), k=1000)  # noqa: S311  no secret
    conn.call("RPUSH", WAIT, *ids)
    scanned = []
    for page in ListScanner(conn, WAIT, page=200):
        scanned += map(int, page)
        for number in range(pushes):
            conn.call("LPUSH", WAIT, f"new-{len(scanned)}-{number}")
    assert scanned == ids


@pytest.mark.parametrize("state", ["delayed", "prioritized", "completed", "failed"])
def test_removes_the_id_that_a_deleted_job_left_in_another_state(conn, tmp_path, state):
    add(conn, 1)
    export(conn, tmp_path / "jobs")
    conn.call("ZADD", f"bull:mails:{state}", 1 << 32, 1)
    conn.call("DEL", WAIT, "bull:mails:1")
    restore_file(conn, tmp_path / "jobs")
    assert get_waiting_ids(conn) == [1]
    assert not conn.call("EXISTS", f"bull:mails:{state}")


def test_restoring_a_pause_moves_new_jobs_behind_the_paused_ones(conn, tmp_path):
    add(conn, 1, 2)
    conn.call("RENAME", WAIT, "bull:mails:paused")
    conn.call("HSET", "bull:mails:meta", "paused", 1, "version", "bullmq:5.58.2")
    export(conn, tmp_path / "jobs")
    add(conn, 3, 4)
    conn.call("DEL", "bull:mails:meta")
    restore_file(conn, tmp_path / "jobs")
    assert conn.call("LRANGE", "bull:mails:paused", 0, -1) == (b"4", b"3", b"2", b"1")
    assert not conn.call("EXISTS", WAIT)


@pytest.mark.parametrize("state", ["completed", "delayed"])
def test_skips_a_staged_job_that_has_run_after_a_repair(conn, tmp_path, state):
    add(conn, 1, listed=False, repairedOn=2, processedOn=3)
    conn.call("ZADD", f"bull:mails:{state}", 4, 1)
    conn.call("HSET", "bull:mails:sturdis:removed", "1@1", "staged")
    assert restore_file(conn, save(tmp_path / "jobs", [1])).back == 0
    assert not conn.call("EXISTS", WAIT)


def test_does_not_count_a_job_that_is_deleted_before_the_merge(conn, tmp_path):
    add(conn, 101)
    file = save(tmp_path / "jobs", range(1, 101))
    result = restore_watched(conn, file, lambda _command: conn.call("DEL", "bull:mails:1"))
    assert get_waiting_ids(conn) == [*range(2, 102)]
    assert result.back == 99
    assert result.before == 1
