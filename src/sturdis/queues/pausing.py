"""`queues pause` and `queues resume`, with who did it and why."""

from msgspec import json, structs

from sturdis import formats
from sturdis.bullmq.queues import PAUSE_FIELD, Pause, Queue
from sturdis.queues import scripts
from sturdis.redis.client import Link
from sturdis.replies import ErrorReply


def pause(link: Link, queue: Queue, release: int, note: Pause) -> bool:
    """Keep workers from fetching further jobs; return False if the queue was paused already.

    Raises:
        TargetError: `target.not_allowed`: the server refused it.
        FormatError: `format.newer`: the queue has the pause note of a newer Sturdis.
    """
    match link.call("XREVRANGE", queue.key("events"), "+", "-", "COUNT", 1):
        case ((bytes(event), _fields),):
            note = structs.replace(note, after=event.decode())
        case ():
            note = structs.replace(note, after="0-0")
    return _run(link, queue, release, json.encode(structs.asdict(note) | {"format": formats.FIRST}))


def resume(link: Link, queue: Queue, release: int) -> bool:
    """Let workers fetch jobs again; return False if the queue was not paused.

    Raises:
        SturdisError: As for `pause`.
    """
    return _run(link, queue, release)


def _run(link: Link, queue: Queue, release: int, *note: bytes) -> bool:
    match link.call("HMGET", queue.key("meta"), PAUSE_FIELD):  # the script reports a refusal
        case (bytes(stored),):
            formats.require_readable(f"the pause note of {queue}", stored)
    reply = scripts.run(link, "pause", queue, release, PAUSE_FIELD, *note)
    if isinstance(reply, ErrorReply):
        raise scripts.refused(link, f"{'pause' if note else 'resume'} {queue}", queue, reply)
    return reply == 1
