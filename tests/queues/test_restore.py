"""`queues restore` keeps a wait list whole and in order at every step, and refuses bad lines."""

import json

import pytest

from sturdis.access.bullmq.reader import RawJob
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.queues import restore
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
def link(started):
    started.call("FLUSHALL")
    with RedisConnection(Address(LOOPBACK, started.port)) as link:
        yield link


def simulate_removal(link, file, ids):
    """Leave a wait list and a file as if these jobs had been removed."""
    add(link, *sorted({*range(1, SIZE + 1)} - {*ids}))
    return save(file, ids)


@pytest.mark.slow
@pytest.mark.parametrize("removed", REMOVED)
def test_list_stays_complete_and_ordered_after_every_step(link, tmp_path, removed):
    file = simulate_removal(link, tmp_path / "jobs", REMOVED[removed])
    lengths = [SIZE - len(REMOVED[removed])]

    def check(_command):
        now = get_waiting_ids(link)
        assert now == sorted({*now})
        assert len(now) >= lengths[-1]
        lengths.append(len(now))

    assert restore_watched(link, file, check).back == len(REMOVED[removed])
    assert get_waiting_ids(link) == [*range(1, SIZE + 1)]
    assert len(lengths) < 30 + len(REMOVED[removed]) / 20, "round trips"
    assert link.call("TTL", WAIT) == -1
    assert link.call("KEYS", "*:merge:*") == ()


@pytest.mark.slow
@pytest.mark.parametrize("removes", [False, True], ids=["at the ends", "in the middle too"])
def test_no_job_is_lost_or_doubled_while_others_change_the_list(link, tmp_path, removes):
    file = simulate_removal(link, tmp_path / "jobs", range(50, SIZE + 1, 50))
    taken = []
    added = []

    def change(command):
        if "append" in command or ("replace" in command and len(added) < 12):
            taken.extend(map(int, link.call("RPOP", WAIT, 40)))
            if removes:
                link.call("LREM", WAIT, 1, job := get_waiting_ids(link)[-500])
                taken.append(job)
            added.append(SIZE + 1 + len(added))
            link.call("LPUSH", WAIT, added[-1])

    assert restore_watched(link, file, change).back == SIZE // 50
    assert added
    assert sorted(taken + get_waiting_ids(link)) == [*range(1, SIZE + 1), *added]
    assert removes or get_waiting_ids(link) == sorted(get_waiting_ids(link))


@pytest.mark.slow
@pytest.mark.parametrize("step", ["stage", "append"])
def test_interrupted_merge_is_completed_by_the_next_restore(link, tmp_path, step):
    file = simulate_removal(link, tmp_path / "jobs", REMOVED["every tenth"])
    steps = []

    def interrupt(command):
        steps.append(step in command)
        if sum(steps) == 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        restore_watched(link, file, interrupt)
    assert restore_file(link, file).back == SIZE // 10
    assert get_waiting_ids(link) == [*range(1, SIZE + 1)]
    link.call("DEL", WAIT, *(f"bull:mails:{job}" for job in range(1, SIZE + 1)))
    assert restore_file(link, file).before == SIZE // 10, "they have run by now"


@pytest.mark.parametrize("reason", ["promote", "retry"])
def test_jobs_that_stayed_in_their_queue_do_not_run_twice(link, tmp_path, reason):
    file = save(tmp_path / "jobs", [1], db=0, reason=reason)
    assert "release" not in json.loads(file.read_text()), "so that 109b777 refuses the line"
    assert restore_file(link, file).before == 1
    assert get_waiting_ids(link) == []
    assert restore_file(link, file, again=True).back == 1


def test_removed_jobs_return_to_their_database(link, tmp_path):
    restore_file(link, save(tmp_path / "jobs", [1], db=2, reason="remove"))
    assert link.call("DBSIZE") == 0
    link.call("SELECT", 2)
    assert get_waiting_ids(link) == [1]


def test_reports_bad_lines_before_writing(link, tmp_path):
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
    causes = restore.read_summary(tmp_path / "jobs").causes
    assert [*causes] == [*range(3, 3 + len(bad))]
    for expected, cause in zip(bad, causes.values(), strict=True):
        assert expected in cause
    result = queues(link, "restore", tmp_path / "jobs", "--yes")
    assert result.returncode == 2
    assert link.call("DBSIZE") == 0
    assert "line 7: `place` is not a number" in result.stderr


@pytest.mark.slow
def test_line_of_many_megabytes_is_restored(link, tmp_path):
    with UndoFile(tmp_path / "jobs") as export:
        export.save(QUEUE, "waiting", [RawJob(b"1", FIELDS | {b"data": b"\0" * 3_000_000})], 6)
        export.sync()
    assert restore_file(link, tmp_path / "jobs").back == 1
    assert link.call("HSTRLEN", "bull:mails:1", "data") == 3_000_000


def schedule(link, due):
    add(link, f"repeat:tick:{due}", listed=False, timestamp=due)
    link.call("ZADD", "bull:mails:repeat", due, "tick")
    link.call("ZADD", "bull:mails:delayed", due * 4096, f"repeat:tick:{due}")


def test_scheduler_that_was_registered_again_keeps_one_next_job(link, tmp_path):
    schedule(link, 1000)
    assert queues(link, "export", "--output", tmp_path / "all").returncode == 0
    link.call("FLUSHALL")
    schedule(link, 2000)
    assert restore_file(link, tmp_path / "all").back == 0
    assert link.call("ZRANGE", "bull:mails:delayed", 0, -1) == (b"repeat:tick:2000",)


def test_second_restore_adds_no_parent_without_its_child(link, tmp_path):
    add(link, "child", parentKey="bull:mails:parent")
    add(link, "parent", listed=False)
    link.call("SADD", "bull:mails:parent:dependencies", "bull:mails:child")
    link.call("ZADD", "bull:mails:waiting-children", 1, "parent")
    assert queues(link, "export", "--output", tmp_path / "all").returncode == 0
    link.call("DEL", WAIT, "bull:mails:child")
    assert restore_file(link, tmp_path / "all").back == 1
    flow = ("wait", "child", "parent", "parent:dependencies", "waiting-children")
    link.call("DEL", *(f"bull:mails:{key}" for key in flow))
    assert restore_file(link, tmp_path / "all").back == 0


@pytest.mark.parametrize("option", ["--where", "--name", "--reason"])
def test_repeated_filter_is_rejected_instead_of_widening_a_removal(link, option):
    add(link, 1)
    result = queues(link, "remove", "mails", option, "true", option, "x", "--yes")
    assert result.returncode == 2
    assert get_waiting_ids(link) == [1]
    assert "given 2 times" in result.stderr


@pytest.mark.parametrize("ages", [("1h", "7d"), ("7d", "1h")])
def test_removes_only_jobs_within_every_given_period(link, ages):
    now_ms = clock.now_ms()
    add(link, 1, timestamp=now_ms - 86_400_000)
    add(link, 2, timestamp=now_ms)
    filters = ("--state", "waiting", "--since", ages[0], "--since", ages[1])
    assert queues(link, "remove", "mails", *filters, "--no-export", "--yes").returncode == 0
    assert get_waiting_ids(link) == [1]


def test_warns_that_no_export_overrides_export(link, tmp_path):
    add(link, 1)
    result = queues(link, "remove", "mails", 1, "--export", tmp_path / "jobs", "--no-export")
    assert "--export is ignored" in result.stderr
    assert get_waiting_ids(link) == [1]
