"""What a round costs, in counts that do not depend on the machine. bench/watch.py has the times."""

import gc
import threading
import weakref
from urllib.request import OpenerDirector

import pytest

from sturdis.access.bullmq import lists, queues
from sturdis.access.bullmq.snapshot_reader import MISSING_KEY_GRACE_READS, QuickSnapshotReader
from sturdis.access.redis.client import RedisConnection
from sturdis.health.watch.rounds import LIST_SAMPLING_THRESHOLD
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from sturdis.model.target import TargetRequest
from sturdis.queues.check.database import CheckBudget
from sturdis.queues.check.run import check
from tests.support.examining import HOST_FINDING_IDS, SETTINGS
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue, fill, hook, make_idle_queue, run_jobs

pytestmark = pytest.mark.tier("embedded")

OF_A_ROUND = CheckBudget(keys=500, settle_seconds=0, first_pages=True)


@pytest.fixture
def conn(tmp_path):
    with (
        start_server(tmp_path, *SETTINGS) as server,
        RedisConnection(Address(LOOPBACK, server.port), reply_seconds=None) as opened,
    ):
        yield opened


def count_keys_read(conn: RedisConnection) -> int:
    conn.call("CONFIG", "RESETSTAT")
    check(conn, OF_A_ROUND)
    return int(conn.call("INFO", "stats").partition(b"keyspace_hits:")[2].split()[0])


@pytest.mark.slow
def test_short_lists_are_read_fully_and_long_ones_cheaply(conn):
    fill(conn, "mails", 2 * (LIST_SAMPLING_THRESHOLD - 2))
    conn.call("DEL", "bull:mails:completed", "bull:mails:2")  # the job at the far end
    full_read_count = count_keys_read(conn)
    report = check(conn, OF_A_ROUND)
    assert LIST_SAMPLING_THRESHOLD == lists.PAGE_SIZE
    assert not report.partial
    assert [problem.examples for problem in report.problems if "job.missing" in problem.ids] == [
        ("2",)
    ]

    conn.call("FLUSHALL")
    fill(conn, "mails", 20 * LIST_SAMPLING_THRESHOLD)
    assert count_keys_read(conn) < full_read_count
    assert [str(queue) for queue in check(conn, OF_A_ROUND).partial] == ["bull:mails"]
    stats = conn.call("INFO", "commandstats")
    assert b"cmdstat_zscan:calls=2," in stats  # one page for each of the two checks


@pytest.mark.parametrize("life_seconds", [None, 600])
def test_closed_connection_is_freed_without_garbage_collection(conn, life_seconds):
    """The command seldom collects, and a round opens eight links with a buffer each."""
    gc.disable()
    try:
        with RedisConnection(conn.address, life_seconds=life_seconds) as other:
            left = weakref.ref(other)
        del other
        wait_until(lambda: left() is None, "the link was freed")  # when its timer has ended
    finally:
        gc.enable()


def test_check_does_not_leak_connection_factories(conn, tmp_path):
    """With HTTPS each holds 0.8 MB of certificates, in a cycle with its handlers."""

    def openers() -> int:
        return sum(type(obj) is OpenerDirector for obj in gc.get_objects())

    stop = threading.Event()
    gc.collect()
    gc.disable()
    try:
        before = openers()
        with hook() as receiver:
            settings = WatchSettings(heartbeat=receiver.url, state=tmp_path / "state")
            with Watcher(TargetRequest(str(conn.address)), None, settings) as watcher:
                watcher.run(stop, lambda _view: stop.set())
        assert receiver.beats == 1
        assert openers() == before
    finally:
        gc.enable()


@pytest.mark.slow
def test_healthy_check_takes_30_commands_and_10_for_each_queue(conn, tmp_path):
    names = [f"queue-{number}" for number in range(4)]
    for name in names:
        make_idle_queue(conn, name, 500)
    settings = WatchSettings(state=tmp_path / "state", ignore=tuple(HOST_FINDING_IDS))
    with Watcher(TargetRequest(str(conn.address)), None, settings) as watcher:
        commands = []
        for _round in range(5):
            for name in names:
                run_jobs(conn, name, 100)
            commands.append(watcher.run_check().commands)
        assert min(commands) <= 30 + 10 * len(names), commands
        assert {figures.completed for figures in watcher.view.queues.values()} == {100}


def test_incremental_read_matches_full_read_as_keys_change(conn):
    glances = QuickSnapshotReader()
    mails = [Queue("bull", "mails")]
    changes = (
        build_waiting_queue("mails", 3),
        [("ZADD", "bull:mails:prioritized", 1, 7), ("SET", "bull:mails:limiter", 1)],
        [
            ("RENAME", "bull:mails:wait", "bull:mails:paused"),
            ("HSET", "bull:mails:meta", "paused", 1),
        ],
        [("SET", "bull:mails:failed", "of another type"), ("ZADD", "bull:mails:delayed", 1, 8)],
        [("FLUSHALL",)],
    )
    for commands in changes:
        conn.call_all(commands)
        for _glance in range(MISSING_KEY_GRACE_READS + 2):
            assert glances.read_snapshots(conn, mails, 0) == queues.snapshot_queues(conn, mails)
