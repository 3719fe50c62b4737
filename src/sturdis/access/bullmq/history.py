"""Reads `sturdis:removed`, a queue's record of removed and restored jobs."""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Literal, NamedTuple

from sturdis.access.bullmq import reader
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.redis.masters import Masters
from sturdis.model import formats
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.requeue_marks import RequeueMark, parse_requeue_marks
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Reply, as_int

HISTORY_KEY = "sturdis:removed"
"""Key suffix of the hash written by `queue.lua`. Its `format` field holds the version."""

OUTDATED_FILE = "outdated"
"""The file ID with which `correct.lua` marks the jobs that it removes."""

HISTORY_TTL_SECONDS = 30 * 86_400
"""Must match the expiry in `queue.lua`."""

RECORDS_PER_READ = 50

LAST_BATCH_FIELD = "last batch"

RESTORE_EVENT = "sturdis-restore"
"""The event that a restore publishes. BullMQ's `QueueEvents` has no listener for it."""

RestoreStage = Literal["begun", "ended"]

_BATCH_FIELD = re.compile(rb"batch (\d+)@(.+)")
_DELETION_PATTERN = re.compile(rb"deletion (\d+) (\w+)@")


class RestoredBatch(NamedTuple):
    """The record that jobs.lua writes along with a batch of jobs."""

    time_ms: int
    """Later than the time of the queue's previous batch."""
    file: str
    event: str
    """The queue's last event, or an empty string if it had none."""
    counter: int
    jobs: list[tuple[bytes, bytes, str]]
    """The ID, the timestamp and the state of each job, as it was written."""


def parse_batches(fields: Mapping[bytes, bytes]) -> list[RestoredBatch]:
    """Return the batches among the fields of a queue's record."""
    batches = []
    for name, value in fields.items():
        if value.startswith(b"[") and (match := _BATCH_FIELD.fullmatch(name)):
            event, counter, *values = json.loads(to_text(value))
            ids, timestamps = (map(to_bytes, values[start::3]) for start in (0, 1))
            jobs = [*zip(ids, timestamps, values[2::3], strict=True)]
            batches.append(
                RestoredBatch(
                    int(match[1]), to_text(match[2]), event, as_int(to_bytes(counter)), jobs
                )
            )
    return batches


def read_all(conn: RedisConnection, queue: Queue) -> dict[bytes, bytes]:
    """Return all fields of a queue's record. Select the queue's database first.

    Raises:
        RefusedError: The user lacks permission to read the history key.
    """
    return _encode_fields(_read_fields(conn, queue))


def iter_records(
    masters: Masters, queues: Iterable[Queue]
) -> Iterator[tuple[Queue, dict[bytes, bytes]]]:
    """Like `read_all`, for many queues at a time."""
    for conn, db, group in masters.group_by_location(dict.fromkeys(queues)):
        remaining = iter(group)
        while batch := [*islice(remaining, RECORDS_PER_READ)]:
            keys = [queue.key(to_bytes(HISTORY_KEY)) for queue in batch]
            with keyspace.using_database(conn, db):
                contents = [*reader.read_keys(conn, "hash", keys)]
            for queue, content in zip(batch, contents, strict=True):
                yield queue, _encode_fields(zip(content[::2], content[1::2], strict=True))


def _encode_fields(fields: Iterable[tuple[str, str]]) -> dict[bytes, bytes]:
    return {to_bytes(name): to_bytes(value) for name, value in fields}


def filter_markers(fields: Mapping[bytes, bytes], file: str) -> Iterator[tuple[bytes, bytes]]:
    """Return the markers of one file, and the tokens of merges, which belong to none.

    The record survives an obliterate, so markers from other files may predate a data loss.
    """
    suffix = b"@" + to_bytes(file)
    return (pair for pair in fields.items() if pair[0].endswith(suffix) or b"@" not in pair[0])


def record_deletions(
    masters: Masters, files: Mapping[Queue, Iterable[tuple[str, str]]], time_ms: int
) -> None:
    """Record the (file, kind) of each deletion that a restore has found. Errors are ignored."""
    names = {
        queue: [f"deletion {time_ms} {kind}@{file}" for file, kind in deletions]
        for queue, deletions in files.items()
    }
    _write_fields(masters, names, "found")


def parse_deletions(fields: Mapping[bytes, bytes], file: str) -> list[tuple[int, str]]:
    """Return the time and the kind of each deletion that was recorded for a file."""
    names = (name for name, value in filter_markers(fields, file) if value == b"found")
    matches = filter(None, map(_DELETION_PATTERN.match, names))
    return [(int(match[1]), to_text(match[2])) for match in matches]


def has_obliterate(fields: Mapping[bytes, bytes], file: str) -> bool:
    """Return whether 0.7.0 has recorded that an obliterate followed a restore."""
    return to_bytes(f"obliterate@{file}") in fields


def publish_restore(masters: Masters, queues: Iterable[Queue]) -> dict[Queue, str]:
    """Add a restore's event to each BullMQ queue, and return the IDs that the server has given.

    While a stream has this event, it has all later ones too.
    """
    adds = {queue: [("XADD", queue.key("events"), "*", "event", RESTORE_EVENT)] for queue in queues}
    replies = masters.call_per_queue(adds).items()
    return {queue: to_text(event) for queue, (event,) in replies if isinstance(event, bytes)}


def require_readable(conn: RedisConnection, *queues: Queue) -> None:
    """Check that the format of each queue's record is supported before a script accesses it.

    The queues' database must be selected.

    Raises:
        FormatError: `format.newer`.
    """
    reads = [("HMGET", queue.key(HISTORY_KEY), "format") for queue in queues]
    for queue, reply in zip(queues, conn.call_all(reads), strict=True):
        match reply:  # the script reports a refusal
            case (bytes(version),) if version.isdigit():
                name = f"the record of removed jobs {queue}:{HISTORY_KEY}"
                formats.require_known(name, int(version))


def read_staged_marks(conn: RedisConnection, queue: Queue) -> dict[bytes, list[bytes]]:
    """Return the marks of jobs that a restore may not have listed yet, by `ID@TIMESTAMP`."""
    marks: dict[bytes, list[bytes]] = {}
    for name, progress in _read_fields(conn, queue):
        if progress.startswith(("staged", "merging ")):
            mark = to_bytes(name)
            # The file ID at the end is optional, and the job may be renamed to `ID-TIMESTAMP`.
            for identity in (mark, mark.rpartition(b"@")[0]):
                job, _at, timestamp = identity.rpartition(b"@")
                for job_id in (job, job + b"-" + timestamp):
                    marks.setdefault(job_id + b"@" + timestamp, []).append(mark)
    return marks


def read_requeue_marks(conn: RedisConnection, queue: Queue) -> dict[tuple[str, str], RequeueMark]:
    """Return the marks of requeued orphans, by ID and timestamp."""
    with keyspace.using_database(conn, queue.db):
        return parse_requeue_marks(_read_fields(conn, queue))


def _read_fields(conn: RedisConnection, queue: Queue) -> list[tuple[str, str]]:
    (content,) = reader.read_keys(conn, "hash", [queue.key(to_bytes(HISTORY_KEY))])
    return [*zip(content[::2], content[1::2], strict=True)]


def record_restored_files(masters: Masters, files: Mapping[Queue, Iterable[str]]) -> None:
    """Record that backup files were restored, since finished jobs are not marked individually.

    Errors are ignored, since the only consequence is that `restore` offers a file again.
    """
    names = {queue: [f"from@{file}" for file in ids] for queue, ids in files.items()}
    _write_fields(masters, names, "backup")


def _write_fields(masters: Masters, names: Mapping[Queue, Sequence[str]], value: str) -> set[Queue]:
    """Set fields and renew each record's expiry. Return the queues that have accepted them."""
    writes = {
        queue: [
            ("HSET", queue.key(HISTORY_KEY), *chain(*((name, value) for name in fields))),
            ("EXPIRE", queue.key(HISTORY_KEY), HISTORY_TTL_SECONDS),
        ]
        for queue, fields in names.items()
        if fields
    }
    replies = masters.call_per_queue(writes).items()
    return {queue for queue, (added, _is_renewed) in replies if isinstance(added, int)}


def record_restore_stage(
    masters: Masters, queues: Iterable[Queue], token: str, stage: RestoreStage
) -> set[Queue]:
    """Record that a restore has begun or ended. Return the queues that have accepted that."""
    return _write_fields(masters, {queue: [f"restore@{token}"] for queue in queues}, stage)


def find_erased_restores(masters: Masters, queues: Iterable[Queue], token: str) -> list[Queue]:
    """Return the queues that have lost what `record_restore_stage` wrote."""
    reads = {queue: [("HEXISTS", queue.key(HISTORY_KEY), f"restore@{token}")] for queue in queues}
    return [queue for queue, replies in masters.execute_per_queue(reads).items() if replies == [0]]


def read_restore_stage(conn: RedisConnection, queue: Queue, token: str) -> RestoreStage | None:
    """Return the stage up to which the server has a restore's markers, or None if it has none.

    Raises like `read_all`.
    """
    with keyspace.using_database(conn, queue.db):
        (stage,) = execute_pipeline(conn, [("HGET", queue.key(HISTORY_KEY), f"restore@{token}")])
    return parse_restore_stage(stage)


def parse_restore_stage(value: Reply) -> RestoreStage | None:
    """Parse the field that `record_restore_stage` writes."""
    if value is None:
        return None
    return "ended" if value == b"ended" else "begun"


def record_replaced_jobs(
    conn: RedisConnection, queue: Queue, jobs: Iterable[tuple[str, str, str]]
) -> None:
    """Mark lost jobs, given as (ID, timestamp, file), as replaced by newer jobs.

    Raises:
        RefusedError: The user lacks permission to write the history key.
    """
    key = queue.key(HISTORY_KEY)
    # A job that was restored before keeps its marker.
    if marks := [("HSETNX", key, to_bytes("@".join(job)), "replaced") for job in jobs]:
        with keyspace.using_database(conn, queue.db):
            execute_pipeline(conn, [*marks, ("EXPIRE", key, HISTORY_TTL_SECONDS)])


def is_file_restored(conn: RedisConnection, queue: Queue, file: str) -> bool:
    """Return whether a file is recorded as restored. Raises like `read_all`."""
    return execute_pipeline(conn, [("HEXISTS", queue.key(HISTORY_KEY), f"from@{file}")]) == [1]
