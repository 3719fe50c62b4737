"""Changes jobs as `sturdis queues` does, and reads a queue's keys for comparison."""

import ast
import re
from pathlib import Path
from typing import Any

from sturdis.access.redis.client import Link
from sturdis.model.bullmq.keys import is_marker
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import texts
from sturdis.queues import find, restore
from sturdis.queues.find import Search
from sturdis.queues.undo_file import Export

OF_THE_MOMENT = (
    "timestamp", "processedOn", "finishedOn", "retriedOn", "stacktrace", "sturdis:paused",
)  # fmt: skip
"""Fields that differ between two queues, or are ours."""

QUEUE = Queue("bull", "mails")


def state(conn: Link, queue: Queue) -> dict[str, Any]:
    """Return all keys of a queue, without time-dependent values."""
    values = {}
    for key in texts(conn.call("KEYS", queue.key("*"))):
        kind = conn.call("TYPE", key)
        part = key.removeprefix(queue.key(""))
        value: Any
        if kind == b"list":
            ids = texts(conn.call("LRANGE", key, 0, -1))
            value = ["marker" if is_marker(job) else job for job in ids]
        elif kind == b"hash":
            flat = texts(conn.call("HGETALL", key))
            pairs = zip(flat[::2], flat[1::2], strict=True)
            value = {name: value for name, value in pairs if name not in OF_THE_MOMENT}
        elif kind == b"zset":
            flat = texts(conn.call("ZRANGE", key, 0, -1, "WITHSCORES"))
            value = flat if part == "prioritized" else flat[::2]
        elif kind == b"stream":
            entries = conn.call("XRANGE", key, "-", "+")
            assert isinstance(entries, tuple)
            events = [texts(fields) for _id, fields in entries]
            value = [event for event in events if "delay" not in event]  # these contain a timestamp
        else:
            value = texts((conn.call("GET", key),)) or sorted(texts(conn.call("SMEMBERS", key)))
        values[part] = value
    return {part: _alike(value, queue) for part, value in values.items()}


def _alike(value: Any, queue: Queue) -> Any:
    """Replace the queue name and the timestamp in Bull's options with placeholders."""
    text = repr(value).replace(queue.name, "QUEUE")
    return ast.literal_eval(re.sub(r'"timestamp":\d+', '"timestamp":0', text))


def put_back(conn: Link, file: Path) -> int:
    return restore.restore(conn, file, restore.read(file), lambda _back: None).back


def change(conn: Link, action: Any, searched: str, release: int, export: Export) -> None:
    selection = find.select(find.find(conn, QUEUE, Search([searched]), lambda _total: None))
    list(
        find.change(
            link=conn,
            queue=QUEUE,
            action=action,
            selected=selection,
            export=export,
            release=release,
        )
    )
