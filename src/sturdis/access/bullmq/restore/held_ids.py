"""Finds the IDs that BullMQ has reserved for the jobs that `keepLastIfActive` holds back.

BullMQ overwrites any job with such an ID when it adds the held job. jobs.lua only sees the IDs that
are held behind an active job, but a job keeps holding another while it waits for a retry.
"""

from collections.abc import Iterator

from sturdis.access.bullmq import reader
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.bullmq.search import MAX_SCAN_COUNT
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline, scan_batches
from sturdis.errors import suppress_codes
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue


class HeldIdFinder:
    """Finds reserved IDs with one scan of each database, however many queues it has."""

    def __init__(self) -> None:
        self._keys: dict[tuple[RedisConnection, int | None], set[bytes] | None] = {}

    def read_ids(self, destination: DestinationQueue) -> dict[bytes, bytes]:
        """Map each reserved ID of a queue to its deduplication ID."""
        conn, queue = destination.conn, destination.queue
        prefix = queue.key(b"dn:")
        with keyspace.using_database(conn, queue.db):
            if (conn, queue.db) not in self._keys:
                self._keys[conn, queue.db] = _scan_held_keys(conn)
            candidates = self._keys[conn, queue.db]
            if candidates is None:
                candidates = {*_iter_possible_keys(conn, queue)}
            keys = [key for key in candidates if key.startswith(prefix)]
            ids = execute_pipeline(conn, (("HGET", key, "jid") for key in keys))
        pairs = zip(ids, keys, strict=True)
        return {job: key.removeprefix(prefix) for job, key in pairs if isinstance(job, bytes)}


def _scan_held_keys(conn: RedisConnection) -> set[bytes] | None:
    """Return the keys of all held jobs in a database, or None if the user may not scan it."""
    with suppress_codes("target.refused"):
        batches = scan_batches(conn, "MATCH", "*:dn:*", at_once=MAX_SCAN_COUNT)
        return {key for batch in batches for key in batch}
    return None


def _iter_possible_keys(conn: RedisConnection, queue: Queue) -> Iterator[bytes]:
    """Yield the key in which each deduplicated job would hold another. This reads every job."""
    for ids in reader.scan_state_ids(conn, queue, FINISHED_STATES):
        for name in execute_pipeline(conn, (("HGET", queue.key(job), "deid") for job in ids)):
            if isinstance(name, bytes):
                yield queue.key(b"dn:" + name)
