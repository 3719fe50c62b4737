"""Reads the signs that an application still uses a queue."""

from itertools import chain

from sturdis.access.bullmq import events, lists
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import as_int, as_text

PAGE_SIZE = 500


def read_fingerprint(link: RedisConnection, queue: Queue) -> str:
    """Return a value that changes when a job is added or retried. fix.lua computes it too."""
    counter, *lengths = execute_pipeline(
        link, [("GET", queue.key("id")), ("LLEN", queue.key("wait")), ("LLEN", queue.key("paused"))]
    )
    last_id = as_text(counter) if isinstance(counter, bytes) else ""
    return "|".join((last_id, events.read_last_id(link, queue), *map(str, lengths)))


def find_newest_waiting_ms(link: RedisConnection, queue: Queue, enough_ms: int) -> int:
    """Return when the newest waiting job was added or retried, or any such time after `enough_ms`.

    With priorities or `lifo`, that job can be anywhere in its list.
    """
    newest_ms = 0
    for state in ("waiting", "paused"):
        for ids in lists.iter_job_positions(link, queue, state, PAGE_SIZE):
            replies = link.call_all(
                [("HMGET", queue.key(job), "timestamp", "retriedOn") for job in ids]
            )
            times = chain.from_iterable(reply for reply in replies if isinstance(reply, tuple))
            newest_ms = max((newest_ms, *map(as_int, times)))
            if newest_ms > enough_ms:
                return newest_ms
    return newest_ms
