"""`queues restore` keeps a wait list whole and in order at every step, and refuses bad lines."""

import json

import pytest

from sturdis.access.bullmq.reader import RawJob
from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import UsageError
from sturdis.model.address import Address
from sturdis.queues.undo_file import UndoFile
from tests.support.queue_exports import (
    FIELDS,
    QUEUE,
    SIZE,
    WAIT,
    add,
    get_waiting_ids,
    queues,
    restore_file,
    restore_watched,
    save,
)
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

REMOVED = {
    "every tenth": range(10, SIZE + 1, 10),
    "a long run": range(4_000, 7_000),
    "both ends": [*range(1, 300), *range(SIZE - 300, SIZE + 1)],
    "one": [5_000],
}


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    with start_server(tmp_path_factory.mktemp("server") / "data") as server:
        yield server


@pytest.fixture
def conn(started):
    started.call("FLUSHALL")
    with RedisConnection(Address(LOOPBACK, started.port)) as conn:
        yield conn


def simulate_removal(conn, file, ids):
    """Leave a wait list and a file as if these jobs had been removed."""
    add(conn, *sorted({*range(1, SIZE + 1)} - {*ids}))
    return save(file, ids)


@pytest.mark.slow
@pytest.mark.parametrize("removed", REMOVED)
def test_list_stays_complete_and_ordered_after_every_step(conn, tmp_path, removed):
    file = simulate_removal(conn, tmp_path / "jobs", REMOVED[removed])
    lengths = [SIZE - len(REMOVED[removed])]

    def check(_command):
        now = get_waiting_ids(conn)
        assert now == sorted({*now})
        assert len(now) >= lengths[-1]
        lengths.append(len(now))

    assert restore_watched(conn, file, check).back == len(REMOVED[removed])
    assert get_waiting_ids(conn) == [*range(1, SIZE + 1)]
    assert len(lengths) < 30 + len(REMOVED[removed]) / 20, "round trips"
    assert conn.call("TTL", WAIT) == -1
    assert conn.call("KEYS", "*:merge:*") == ()


@pytest.mark.slow
@pytest.mark.parametrize("removes", [False, True], ids=["at the ends", "in the middle too"])
def test_no_job_is_lost_or_doubled_while_others_change_the_list(conn, tmp_path, removes):
    file = simulate_removal(conn, tmp_path / "jobs", range(50, SIZE + 1, 50))
    taken = []
    added = []

    def change(command):
        if "append" in command or ("replace" in command and len(added) < 12):
            taken.extend(map(int, conn.call("RPOP", WAIT, 40)))
            if removes:
                conn.call("LREM", WAIT, 1, job := get_waiting_ids(conn)[-500])
                taken.append(job)
            added.append(SIZE + 1 + len(added))
            conn.call("LPUSH", WAIT, added[-1])

    assert restore_watched(conn, file, change).back == SIZE // 50
    assert added
    assert sorted(taken + get_waiting_ids(conn)) == [*range(1, SIZE + 1), *added]
    assert removes or get_waiting_ids(conn) == sorted(get_waiting_ids(conn))


@pytest.mark.slow
@pytest.mark.parametrize("step", ["stage", "append"])
def test_interrupted_merge_is_completed_by_the_next_restore(conn, tmp_path, step):
    file = simulate_removal(conn, tmp_path / "jobs", REMOVED["every tenth"])
    steps = []

    def interrupt(command):
        steps.append(step in command)
        if sum(steps) == 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        restore_watched(conn, file, interrupt)
    assert restore_file(conn, file).back == SIZE // 10
    assert get_waiting_ids(conn) == [*range(1, SIZE + 1)]
    conn.call("DEL", WAIT, *(f"bull:mails:{job}" for job in range(1, SIZE + 1)))
    assert restore_file(conn, file).before == SIZE // 10, "they have run by now"


@pytest.mark.parametrize("reason", ["promote", "retry"])
def test_jobs_that_stayed_in_their_queue_do_not_run_twice(conn, tmp_path, reason):
    file = save(tmp_path / "jobs", [1], db=0, reason=reason)
    assert "release" not in json.loads(file.read_text()), "so that 109b777 refuses the line"
    assert restore_file(conn, file).before == 1
    assert get_waiting_ids(conn) == []
    assert restore_file(conn, file, again=True).back == 1


def test_removed_jobs_return_to_their_database(conn, tmp_path):
    restore_file(conn, save(tmp_path / "jobs", [1], db=2, reason="remove"))
    assert conn.call("DBSIZE") == 0
    conn.call("SELECT", 2)
    assert get_waiting_ids(conn) == [1]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_rejects_every_line_of_a_file_in_utf_16(tmp_path, encoding):
    file = save(tmp_path / "jobs", [1, 2, 3])
    file.write_text(file.read_text(), encoding)
    with pytest.raises(UsageError, match="jobs contains no saved jobs") as exc_info:
        read_summary(file)
    assert "not saved as UTF-8" in exc_info.value.why


def test_reports_bad_lines_before_writing(conn, tmp_path):
    good = json.loads(save(tmp_path / "good", [1]).read_text())
    bad = {
        "nested too deeply": '{"a":' + "[" * 200_000,
        "invalid JSON": '{"prefix": "bull"',
        "not a JSON object": "x" * 2_000_000,
        "$.release": json.dumps(good).replace('"release": 6', '"release": 1e999'),
        "`place` is not a number": json.dumps(good | {"state": "failed", "place": "5x"}),
        "`id` is not a valid": json.dumps(good | {"id": "wait"}),
        "without a value": json.dumps(good | {"processed": ["child"]}),
        "UTF-8": json.dumps(good | {"logs": ["\ud800"]}),
        "missing `major`": json.dumps(good | {"format": 2}),
    }
    (tmp_path / "jobs").write_text("\r\n".join([json.dumps(good), "", *bad.values(), ""]))
    causes = read_summary(tmp_path / "jobs").causes
    assert [*causes] == [*range(3, 3 + len(bad))]
    for expected, cause in zip(bad, causes.values(), strict=True):
        assert expected in cause
    result = queues(conn, "restore", tmp_path / "jobs", "--yes")
    assert result.returncode == 2
    assert conn.call("DBSIZE") == 0
    assert "line 7: `place` is not a number" in result.stderr


@pytest.mark.slow
def test_line_of_many_megabytes_is_restored(conn, tmp_path):
    with UndoFile(tmp_path / "jobs") as export:
        export.save(QUEUE, "waiting", [RawJob(b"1", FIELDS | {b"data": b"\0" * 3_000_000})], 6)
        export.sync()
    assert restore_file(conn, tmp_path / "jobs").back == 1
    assert conn.call("HSTRLEN", "bull:mails:1", "data") == 3_000_000


def schedule(conn, due):
    add(conn, f"repeat:tick:{due}", listed=False, timestamp=due)
    conn.call("ZADD", "bull:mails:repeat", due, "tick")
    conn.call("ZADD", "bull:mails:delayed", due * 4096, f"repeat:tick:{due}")


def test_scheduler_that_was_registered_again_keeps_one_next_job(conn, tmp_path):
    schedule(conn, 1000)
    assert queues(conn, "export", "--output", tmp_path / "all").returncode == 0
    conn.call("FLUSHALL")
    schedule(conn, 2000)
    assert restore_file(conn, tmp_path / "all").back == 0
    assert conn.call("ZRANGE", "bull:mails:delayed", 0, -1) == (b"repeat:tick:2000",)


def test_second_restore_adds_no_parent_without_its_child(conn, tmp_path):
    add(conn, "child", parentKey="bull:mails:parent")
    add(conn, "parent", listed=False)
    conn.call("SADD", "bull:mails:parent:dependencies", "bull:mails:child")
    conn.call("ZADD", "bull:mails:waiting-children", 1, "parent")
    assert queues(conn, "export", "--output", tmp_path / "all").returncode == 0
    conn.call("DEL", WAIT, "bull:mails:child")
    assert restore_file(conn, tmp_path / "all").back == 1
    flow = ("wait", "child", "parent", "parent:dependencies", "waiting-children")
    conn.call("DEL", *(f"bull:mails:{key}" for key in flow))
    assert restore_file(conn, tmp_path / "all").back == 0


@pytest.mark.parametrize("option", ["--where", "--name", "--reason"])
def test_repeated_filter_is_rejected_instead_of_widening_a_removal(conn, option):
    add(conn, 1)
    result = queues(conn, "remove", "mails", option, "true", option, "x", "--yes")
    assert result.returncode == 2
    assert get_waiting_ids(conn) == [1]
    assert "given 2 times" in result.stderr


@pytest.mark.parametrize("ages", [("1h", "7d"), ("7d", "1h")])
def test_removes_only_jobs_within_every_given_period(conn, ages):
    now_ms = clock.now_ms()
    add(conn, 1, timestamp=now_ms - 86_400_000)
    add(conn, 2, timestamp=now_ms)
    filters = ("--state", "waiting", "--since", ages[0], "--since", ages[1])
    assert queues(conn, "remove", "mails", *filters, "--no-export", "--yes").returncode == 0
    assert get_waiting_ids(conn) == [1]


def test_warns_that_no_export_overrides_export(conn, tmp_path):
    add(conn, 1)
    result = queues(conn, "remove", "mails", 1, "--export", tmp_path / "jobs", "--no-export")
    assert "--export is ignored" in result.stderr
    assert get_waiting_ids(conn) == [1]
