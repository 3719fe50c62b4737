"""Export and then delete a queue that the user has confirmed is abandoned."""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from sturdis.access.bullmq import scripts
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import (
    RedisConnection,
    execute_batches,
    execute_pipeline,
    scan_batches,
)
from sturdis.model.bullmq import invariants, layout
from sturdis.model.bullmq.keys import PART_TYPES, QUEUE_KEYS, RESERVED_SUFFIXES, KeyKind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import as_text
from sturdis.queues import export_run
from sturdis.queues.check import activity
from sturdis.queues.check.run import CheckSession

SCAN_PAGE_SIZE = 200
"""Keys per SCAN page. A page is deleted in one call, with its jobs' logs and flow keys."""


def export_path(repair_export: Path | None, number: int) -> Path | None:
    """Return the export path for a deleted queue, next to the repair's own export."""
    if repair_export is None:
        return None
    return repair_export.with_name(f"{repair_export.stem}-queue-{number}.jsonl")


def delete_queue(checked: CheckSession, queue: Queue, export: Path | None) -> bool:
    """Delete the keys known to belong to a queue.

    Stop and return False if the queue has been used since the check.

    Raises:
        OutputError: The export cannot be written. Nothing is deleted in this case.
        TargetError: `target.not_allowed` if the server rejects the deletion.
    """
    others = [other for other in checked.known if other.db == queue.db]
    hosts = {other for other in others if queue in invariants.iter_unprefixed_queues(other)}
    conn = checked.masters.get_connection(queue)
    with keyspace.using_database(conn, queue.db):
        if any(
            execute_pipeline(
                conn, [("EXISTS", host.key("wait"), host.key("delayed")) for host in hosts]
            )
        ):
            return False  # with a `keyPrefix`, their jobs would be among these keys
        stamp = activity.read_fingerprint(conn, queue)
    planned = (problem.activity for problem in checked.report.problems if problem.queue == queue)
    if any(fingerprint not in ("", stamp) for fingerprint in planned):
        return False
    if export is not None:
        export_run.export(checked.masters.entry, export, [queue])
    with keyspace.using_database(conn, queue.db):
        for suffixes in _iter_deletable_keys(conn, queue, layout.KeyOwnerIndex(others)):
            case: list[str | bytes | int] = ["", stamp, len(suffixes), *suffixes]
            if not all(scripts.run_repair_script(conn, "repair", queue, 0, "delete", 0, *case)):
                return False
    return True


def _iter_deletable_keys(
    conn: RedisConnection, queue: Queue, owners: layout.KeyOwnerIndex
) -> Iterator[Sequence[bytes]]:
    """Yield batches of key suffixes to delete.

    The queue's fixed keys come last, since they are needed to detect new activity.
    """
    pattern = re.sub(r"([*?\[\]\\])", r"\\\1", queue.key("")) + "*"
    for keys in scan_batches(conn, "MATCH", pattern, at_once=SCAN_PAGE_SIZE):
        locations = filter(None, map(owners.locate, keys))
        suffixes = [
            suffix
            for owner, suffix in locations
            if owner == queue and suffix not in RESERVED_SUFFIXES
        ]
        if owned := [
            *_iter_job_keys(conn, queue, suffixes),
            *_iter_scheduler_keys(conn, queue, suffixes),
        ]:
            yield owned
    yield [*_filter_by_expected_type(conn, queue, QUEUE_KEYS)]


def _iter_job_keys(
    conn: RedisConnection, queue: Queue, suffixes: Sequence[bytes]
) -> Iterator[bytes]:
    """Yield the suffixes of job hashes, and of their logs, flow keys and deduplication keys.

    A hash counts as a job only if it has `timestamp` and `opts`, whatever its name.
    """
    batches = ([("HMGET", queue.key(suffix), "timestamp", "opts", "deid")] for suffix in suffixes)
    related_keys: dict[bytes, KeyKind] = {}
    for job, (fields,) in zip(suffixes, execute_batches(conn, batches), strict=True):
        match fields:
            case (bytes(), bytes(), name):
                yield job
                others = [b"%s:%s" % (job, part.encode()) for part in PART_TYPES]
                others += [b"de:" + name, b"dn:" + name] if isinstance(name, bytes) else []
                related_keys |= {
                    suffix: layout.classify_job_key(suffix) or layout.classify(suffix)
                    for suffix in others
                }
    yield from _filter_by_expected_type(conn, queue, related_keys)


def _iter_scheduler_keys(
    conn: RedisConnection, queue: Queue, suffixes: Sequence[bytes]
) -> Iterator[bytes]:
    hashes = [suffix for suffix in suffixes if suffix.startswith(layout.SCHEDULED_JOB_PREFIX)]
    commands = [
        ("ZSCORE", queue.key("repeat"), suffix.removeprefix(layout.SCHEDULED_JOB_PREFIX))
        for suffix in hashes
    ]
    return (
        suffix
        for suffix, due in zip(hashes, execute_pipeline(conn, commands), strict=True)
        if isinstance(due, bytes)
    )


def _filter_by_expected_type(
    conn: RedisConnection, queue: Queue, kinds: Mapping[bytes, KeyKind]
) -> Iterator[bytes]:
    types = execute_pipeline(conn, [("TYPE", queue.key(suffix)) for suffix in kinds])
    return (
        suffix
        for suffix, actual in zip(kinds, types, strict=True)
        if as_text(actual) == kinds[suffix].type
    )
