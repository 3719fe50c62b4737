"""Pauses and resumes queues, and records who paused them and why."""

from collections.abc import Iterator

from msgspec import json, structs

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.version_detection import BULL
from sturdis.access.redis.client import Link
from sturdis.model import formats
from sturdis.model.bullmq import dialects
from sturdis.model.bullmq.queues import PAUSE_FIELD, Pause, Queue, QueueSnapshot, pause_of
from sturdis.model.replies import ErrorReply

BY_RESTORE = "restored from "
"""The prefix of the pause reason that a restore records."""

KEEPS_WAITING = 6
"""First major release of BullMQ that leaves the jobs of a paused queue in `wait`."""


def pause(link: Link, queue: Queue, release: int, note: Pause) -> bool:
    """Keep workers from fetching further jobs; return False if the queue was paused already.

    Raises:
        TargetError: `target.not_allowed`: the server refused it.
        FormatError: `format.newer`: the queue has the pause note of a newer Sturdis.
    """
    return _run(link, queue, release, _encoded(note))


def resume(link: Link, queue: Queue, release: int) -> bool:
    """Let workers fetch jobs again; return False if the queue was not paused.

    Raises:
        SturdisError: As for `pause`.
    """
    return _run(link, queue, release)


def is_paused_by_restore(queue: QueueSnapshot) -> bool:
    """Return whether a queue's current pause was set by a restore."""
    note = pause_of(queue.pause_note)
    return note is not None and note.why.startswith(BY_RESTORE)


def commands(queue: QueueSnapshot, note: Pause) -> Iterator[tuple[bytes, ...]]:
    """Yield the commands that pause a queue, for piping into a restored server.

    An unknown release is paused as by BullMQ 5: BullMQ 6 resumes jobs from the list `paused` too,
    while earlier ones would overwrite jobs in `wait`.
    """
    major_version = BULL if queue.is_bull else dialects.major_of(queue.release) or KEEPS_WAITING - 1
    # No worker can use a queue with a key of the wrong type, so that must not end a restore.
    script = b"pcall(function()\n" + scripts.SCRIPTS["pause"] + b"\nend)"
    base = queue.queue.base_bytes + b":"
    resume_command = (b"EVAL", script, b"0", base, b"%d" % major_version, PAUSE_FIELD.encode())
    if queue.counts.get("paused"):  # resume first, to merge stranded jobs into the wait list
        yield resume_command
    yield (*resume_command, _encoded(note), b"restore")


def _encoded(note: Pause) -> bytes:
    return json.encode(structs.asdict(note) | {"format": formats.FIRST})


def _run(link: Link, queue: Queue, release: int, *note: bytes) -> bool:
    match link.call("HMGET", queue.key("meta"), PAUSE_FIELD):  # the script reports a refusal
        case (bytes(stored),):
            formats.require_readable(f"the pause note of {queue}", stored)
    reply = scripts.run(link, "pause", queue, release, PAUSE_FIELD, *note)
    if isinstance(reply, ErrorReply):
        raise scripts.refused(link, f"{'pause' if note else 'resume'} {queue}", queue, reply)
    return reply == 1
