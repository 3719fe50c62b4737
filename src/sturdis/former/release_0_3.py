"""Functions from version 0.3.0, kept for backward compatibility."""

from collections.abc import Container, Sequence

from sturdis.access.bullmq import reader
from sturdis.access.redis.client import RedisConnection
from sturdis.health.watch.notices import fingerprint
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import Command


def incident_key(target: str, deployment: str, incident: str) -> str:
    """Return an incident's pager key, which is the same for every watcher of a server."""
    return fingerprint(f"{target} {deployment} {incident}")


def ask_newest(queue: Queue, number: int) -> Command:
    """Return the command that reads a queue's latest events, newest first.

    Unlike `events.read_latest_events`, it does not limit the reply to the server's free memory.
    """
    return ("XREVRANGE", queue.key("events"), "+", "-", "COUNT", number)


def read_new(
    link: RedisConnection, queue: Queue, ids: Sequence[bytes], parents: Container[bytes]
) -> dict[bytes, reader.DecodedJob]:
    """Return new jobs by ID, without states. Only jobs in `parents` can have children.

    Raises:
        RefusedError: The user lacks permission to read the jobs.
        ReplyTooLargeError: The server does not have enough free memory to send a job.
    """
    bases = {queue.key(job): queue.key(b"") for job in ids}
    childless = {queue.key(job) for job in ids if job not in parents}
    batches = reader.read_by_key(link, [*bases], bases, childless)
    return {job.id: job for batch in batches for job in batch}
