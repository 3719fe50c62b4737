"""The format version of `sturdis:removed`, a queue's record of removed and restored jobs."""

from sturdis import formats
from sturdis.bullmq.queues import Queue
from sturdis.redis.client import Link

KEY = "sturdis:removed"
"""Suffix of the hash that `queue.lua` writes; its field `format` has the version."""


def require_readable(link: Link, queue: Queue) -> None:
    """Refuse a record of a newer format, before a script reads or writes it.

    Args:
        link: The connection, with the queue's database selected.
        queue: The queue.

    Raises:
        FormatError: `format.newer`.
    """
    match link.call("HMGET", queue.key(KEY), "format"):  # the script reports a refusal
        case (bytes(version),) if version.isdigit():
            formats.require_known(f"the record of removed jobs {queue}:{KEY}", int(version))
