"""Finds the IDs that BullMQ has reserved for the jobs that `keepLastIfActive` holds back.

BullMQ overwrites any job with such an ID when it adds the held job. jobs.lua only sees the IDs that
are held behind an active job, but a job keeps holding another while it waits for a retry.
"""

from itertools import islice

from sturdis.access.bullmq import events
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import execute_pipeline

MAX_EVENTS = 10_000
"""How many events BullMQ keeps by default."""


def read_held_ids(destination: DestinationQueue) -> dict[bytes, bytes]:
    """Map each reserved ID to its deduplication ID. Reading events avoids a SCAN of all keys."""
    link, queue = destination.link, destination.queue
    with keyspace.using_database(link, queue.db):
        newest = islice(events.read_range(link, queue, "XREVRANGE", "+", "-"), MAX_EVENTS)
        names = {
            event.fields.get(b"deduplicationId", b"")
            for event in newest
            if event.kind == "deduplicated"
        }
        ids = execute_pipeline(link, (("HGET", queue.key(b"dn:" + name), "jid") for name in names))
    return {job: name for job, name in zip(ids, names, strict=True) if isinstance(job, bytes)}
