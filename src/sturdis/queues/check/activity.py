"""Reads the signs that an application still uses a queue."""

from sturdis.access.bullmq import events, lists
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.errors import TargetError
from sturdis.model.bullmq.keys import STATES
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import parse_number
from sturdis.model.replies import Command, as_byte_strings, as_int, as_text

PAGE_SIZE = 500

_TIME_FIELDS = ("timestamp", "processedOn", "retriedOn", "repairedOn")


def read_fingerprint(conn: RedisConnection, queue: Queue) -> str:
    """Return a value that changes when a job is added or changes state. fix.lua computes it too.

    It has the ID counter, the last event, and each state's size and highest score.
    """
    commands: list[Command] = [("GET", queue.key("id"))]
    for state in sorted(STATES, key=lambda state: state.precedence):  # the lists come first
        commands.append((state.count, queue.key(state.part)))
        if state.count == "ZCARD":
            commands.append(("ZRANGE", queue.key(state.part), -1, -1, "WITHSCORES"))
    counter, *replies = execute_pipeline(conn, commands)
    numbers = (
        float(as_text(reply[1])) if isinstance(reply, tuple) else as_int(reply)
        for reply in replies
        if reply != ()
    )
    last_id = as_text(counter) if isinstance(counter, bytes) else ""
    return "|".join((last_id, events.read_last_id(conn, queue), *(f"{n:.0f}" for n in numbers)))


def find_newest_job_ms(conn: RedisConnection, queue: Queue, enough_ms: int) -> int | None:
    """Return the newest time in any unfinished job, or any such time after `enough_ms`.

    With priorities or `lifo`, that job can be anywhere in its state. Return None if a job's times
    cannot be read.
    """
    states = [state for state in STATES if state.name not in FINISHED_STATES]
    sizes = execute_pipeline(conn, [(state.count, queue.key(state.part)) for state in states])
    pages = (
        ids
        for state, size in zip(states, sizes, strict=True)
        if as_int(size)
        for ids in lists.iter_job_positions(conn, queue, state.name, PAGE_SIZE)
    )
    newest_ms = 0
    try:
        for ids in pages:
            for reply in conn.call_all([("HMGET", queue.key(job), *_TIME_FIELDS) for job in ids]):
                job_ms = int(max(map(parse_number, as_byte_strings(reply)), default=0))
                if not job_ms:
                    return None
                newest_ms = max(newest_ms, job_ms)
            if newest_ms > enough_ms:
                break
    except TargetError as error:
        if error.code != "target.refused":  # a list kept changing
            raise
        return None
    return newest_ms
