"""Sample queues: recorded from BullMQ and Bull, or written key by key."""

from tests.support import SUPPORT
from tests.support.servers import Server

RECORDED = (SUPPORT / "queues.txt").read_text().splitlines()[1:]
COUNTS = {
    "bull3-delayed": {"delayed": 1},
    "bull3-done": {"completed": 1},
    "bull3-failed": {"failed": 1},
    "bull3-idle": {},
    "bull3-paused": {"paused": 2},
    "bull3-priority": {"waiting": 1},
    "bull3-repeat": {"delayed": 1},
    "bull3-waiting": {"waiting": 1},
    "bullmq3-delayed": {"delayed": 1},
    "bullmq3-flow": {"waiting": 1, "waiting-children": 1},
    "bullmq3-idle": {},
    "bullmq3-made": {},
    "bullmq3-waiting": {"waiting": 1},
    "bullmq4-paused": {"paused": 2},
    "bullmq4-priority": {"prioritized": 1},
    "bullmq5-delayed": {"delayed": 1},
    "bullmq5-paused": {"paused": 2},
    "bullmq5-repeat": {"delayed": 1},
    "bullmq5-worker": {},
    "bullmq6-flow": {"waiting": 1, "waiting-children": 1},
    "bullmq6-paused": {"waiting": 2},
    "bullmq6-priority": {"prioritized": 1},
    "bullmq6-waiting": {"waiting": 1},
}
"""Job counts by queue name, as reported by the library version that wrote the queue."""

CACHE_KEY_COUNT = 100_000


def add_queue(server: Server, name: str, db: int = 0) -> None:
    server.call_all(
        [
            *([("SELECT", db)] if db else []),
            ("HSET", f"bull:{name}:meta", "version", "bullmq:6.9.0"),
            ("HSET", f"bull:{name}:1", "opts", "{}", "timestamp", 5),
            ("LPUSH", f"bull:{name}:wait", 1),
        ]
    )


def add_cache(server: Server, keys: int = CACHE_KEY_COUNT) -> None:
    server.call("EVAL", f"for i = 1, {keys} do redis.call('SET', 'cache:' .. i, 1) end", 0)
