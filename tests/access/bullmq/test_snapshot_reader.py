"""Quick snapshots, which are reused while a queue is idle, always equal full snapshots."""

import random

import pytest

from sturdis.access.bullmq.queues import snapshot_queues
from sturdis.access.bullmq.snapshot_reader import QuickSnapshotReader
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, Queue
from tests.support.servers import LOOPBACK, start_server
from tests.support.watching import make_idle_queue

pytestmark = pytest.mark.tier("embedded")

HOUR_MS = 3_600_000


def test_quick_snapshot_matches_queue_after_random_changes(tmp_path):
    rng = random.Random(1)  # noqa: S311
    queue = Queue("bull", "mails")
    changes = [
        ("INCR", "id"),
        ("LPUSH", "wait", 3),
        ("ZADD", "delayed", (clock.now_ms() - HOUR_MS) * DELAY_SCORE_MULTIPLIER, 5),
        ("SET", "limiter", 1),
        ("HSET", "meta", "paused", 1),
        ("HDEL", "meta", "paused"),
        ("HINCRBY", "3", "timestamp", 1),
        *(("DEL", suffix) for suffix in ("wait", "delayed", "limiter", "completed")),
    ]
    reader = QuickSnapshotReader()
    with start_server(tmp_path) as server, RedisConnection(Address(LOOPBACK, server.port)) as conn:
        make_idle_queue(conn, queue.name, 3)
        for _read in range(300):
            if rng.random() < 0.3:
                command, suffix, *args = rng.choice(changes)
                conn.call(command, queue.key(suffix), *args)
            late_ms = rng.choice((0, 2 * HOUR_MS))
            expected = snapshot_queues(conn, [queue], late_ms=late_ms)
            assert reader.read_snapshots(conn, [queue], late_ms) == expected
