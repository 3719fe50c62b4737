"""Changes jobs as `sturdis queues` does, and reads a queue's keys for comparison."""

import ast
import re
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path
from typing import Any

from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.redis.client import RedisConnection
from sturdis.model.bullmq.keys import is_marker
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import decode_strings
from sturdis.queues import changes, find, restore
from sturdis.queues.changes import Action
from sturdis.queues.find import JobSearch, JobSelection
from sturdis.queues.undo_file import UndoFile

VOLATILE_FIELDS = (
    "timestamp",
    "processedOn",
    "finishedOn",
    "retriedOn",
    "stacktrace",
    "sturdis:paused",
)
"""Fields that differ between two queues, or are ours."""

QUEUE = Queue("bull", "mails")


def dump_queue(conn: RedisConnection, queue: Queue) -> dict[str, Any]:
    """Return all keys of a queue, without time-dependent values."""
    values = {}
    for key in decode_strings(conn.call("KEYS", queue.key("*"))):
        kind = conn.call("TYPE", key)
        part = key.removeprefix(queue.key(""))
        value: Any
        if kind == b"list":
            ids = decode_strings(conn.call("LRANGE", key, 0, -1))
            value = ["marker" if is_marker(job) else job for job in ids]
        elif kind == b"hash":
            flat = decode_strings(conn.call("HGETALL", key))
            pairs = zip(flat[::2], flat[1::2], strict=True)
            value = {name: value for name, value in pairs if name not in VOLATILE_FIELDS}
        elif kind == b"zset":
            flat = decode_strings(conn.call("ZRANGE", key, 0, -1, "WITHSCORES"))
            value = flat if part == "prioritized" else flat[::2]
        elif kind == b"stream":
            entries = conn.call("XRANGE", key, "-", "+")
            assert isinstance(entries, tuple)
            events = [decode_strings(fields) for _id, fields in entries]
            value = [event for event in events if "delay" not in event]  # these contain a timestamp
        else:
            value = decode_strings((conn.call("GET", key),)) or sorted(
                decode_strings(conn.call("SMEMBERS", key))
            )
        values[part] = value
    return {part: _normalize(value, queue) for part, value in values.items()}


def _normalize(value: Any, queue: Queue) -> Any:
    """Replace the queue name and the timestamp in Bull's options with placeholders."""
    text = repr(value).replace(queue.name, "QUEUE")
    return ast.literal_eval(re.sub(r'"timestamp":\d+', '"timestamp":0', text))


def put_back(conn: RedisConnection, file: Path) -> int:
    return restore.restore(conn, file, read_summary(file), lambda _back: None).back


def change(
    conn: RedisConnection, action: Any, searched: str, release: int, export: UndoFile
) -> None:
    selection = find.build_selection(
        find.find_jobs(conn, QUEUE, JobSearch([searched]), lambda _total: None)
    )
    list(
        change_selected_jobs(
            conn=conn,
            queue=QUEUE,
            action=action,
            selected=selection,
            export=export,
            release=release,
        )
    )


def change_selected_jobs(
    conn: RedisConnection,
    queue: Queue,
    action: Action,
    selected: JobSelection,
    export: UndoFile,
    *,
    release: int,
) -> Iterator[int]:
    """Change jobs in small batches, yielding the running total after each batch.

    Jobs that have changed state since the search are skipped.

    Args:
        conn: The Redis connection.
        queue: The queue containing the jobs.
        action: The action to perform.
        selected: The jobs to change.
        export: The undo file to save the jobs to first.
        release: The queue's BullMQ major version, or 0 if unknown.

    Raises:
        OutputError: Some jobs could not be saved and were left unchanged.
        TargetError: The server rejected a batch or the connection was lost.
    """
    steps = changes.JobChanger(
        conn=conn,
        action=action,
        queue=queue,
        export=export,
        release=release,
        fingerprints=selected.fingerprints,
    ).steps(selected.places)
    yield from accumulate(len(step.changed) for step in steps)
