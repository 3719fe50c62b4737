"""Pauses and resumes queues, and records who paused them and why."""

from collections.abc import Iterable, Iterator

from msgspec import json, structs

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.model import formats
from sturdis.model.bullmq import dialects, n8n
from sturdis.model.bullmq.queues import PAUSE_FIELD, PauseRecord, Queue, QueueSnapshot, parse_pause
from sturdis.model.replies import ErrorReply, as_byte_strings

RESTORE_REASON_PREFIX = "restored from "
"""Identifies a restore to releases without `PauseRecord.by_restore`, so it must not change."""

IN_PLACE_PAUSE_VERSION = dialects.FIRST_RELEASES["pause_in_place"][0]
"""The first BullMQ major version that keeps a paused queue's jobs in `wait`."""


def pause(conn: RedisConnection, queue: Queue, release: int, note: PauseRecord) -> bool:
    """Stop workers from fetching new jobs. Return False if the queue was already paused.

    Raises:
        TargetError: `target.not_allowed` if the server rejects the command.
        FormatError: `format.newer` if a newer Sturdis wrote the queue's pause note.
    """
    return _run_pause_script(conn, queue, release, encode_note(note))


def resume(conn: RedisConnection, queue: Queue, release: int) -> bool:
    """Let workers fetch jobs again; return False if the queue was not paused.

    Raises:
        SturdisError: Same as `pause`.
    """
    return _run_pause_script(conn, queue, release)


def is_paused_by_restore(queue: QueueSnapshot) -> bool:
    """Return whether a queue's current pause was set by a restore."""
    note = parse_pause(queue.pause_note)
    if note is None:
        return False
    if note.by_restore is None:
        return note.why.startswith(RESTORE_REASON_PREFIX)
    return note.by_restore


def list_restore_pauses(snapshots: Iterable[QueueSnapshot]) -> list[Queue]:
    """Return the queues that a restore has paused, and that nobody has resumed."""
    return [live.queue for live in snapshots if live.is_paused and is_paused_by_restore(live)]


def may_be_n8n(conn: RedisConnection, queue: QueueSnapshot) -> bool:
    """Return whether a queue of the selected database has n8n's name, and only its jobs."""
    name = queue.queue
    if not (queue.is_bull and n8n.is_queue_name(name.name)):
        return False
    reads = [("LRANGE", name.key(state), 0, 0) for state in ("wait", "paused", "active")]
    replies = execute_pipeline(conn, [*reads, ("ZRANGE", name.key("delayed"), 0, 0)])
    jobs = (job for reply in replies for job in as_byte_strings(reply))
    payloads = execute_pipeline(conn, [("HGET", name.key(job), "data") for job in jobs])
    return all(isinstance(data, bytes) and n8n.is_job(data) for data in payloads)


def build_pause_commands(queue: QueueSnapshot, note: PauseRecord) -> Iterator[tuple[bytes, ...]]:
    """Yield the commands that pause a queue, for piping into a restored server.

    If the version is unknown, the BullMQ 5 behavior is used. BullMQ 6 also resumes jobs from the
    `paused` list, whereas earlier versions would overwrite jobs in `wait`.
    """
    major_version = (
        LEGACY_BULL_VERSION
        if queue.is_bull
        else dialects.parse_major_version(queue.release) or IN_PLACE_PAUSE_VERSION - 1
    )
    # A queue with a key of the wrong type is unusable anyway, so do not let it abort the restore.
    script = b"pcall(function()\n" + scripts.SCRIPTS["pause"] + b"\nend)"
    base = queue.queue.base_bytes + b":"
    resume_command = (b"EVAL", script, b"0", base, b"%d" % major_version, PAUSE_FIELD.encode())
    if queue.counts.get("paused"):  # resume first, to merge stranded jobs into the wait list
        yield resume_command
    yield (*resume_command, encode_note(note), b"restore")


def encode_note(note: PauseRecord) -> bytes:
    """Return the value of `PAUSE_FIELD`."""
    return json.encode(
        structs.asdict(note)
        | {"by_restore": bool(note.by_restore), "format": formats.FIRST_VERSION}
    )


def _run_pause_script(conn: RedisConnection, queue: Queue, release: int, *note: bytes) -> bool:
    match conn.call("HMGET", queue.key("meta"), PAUSE_FIELD):  # the script reports a refusal
        case (bytes(stored),):
            formats.require_readable(f"the pause note of {queue}", stored)
    reply = scripts.run(conn, "pause", queue, release, PAUSE_FIELD, *note)
    if isinstance(reply, ErrorReply):
        raise scripts.script_rejected_error(
            conn, f"{'pause' if note else 'resume'} {queue}", queue, reply
        )
    return reply == 1
