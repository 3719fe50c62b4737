"""Finds the lock tokens of lost active jobs, with which their workers can still finish them."""

import re
from collections.abc import Iterable

from sturdis.data.archive.layout import StreamSegment
from sturdis.data.archive.stream.parsing import parse_units
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text

QueueJob = tuple[Queue, str]

MAX_RENEWAL_INTERVAL_MS = 120_000
"""How much of the stream is searched. By default, a worker renews a lock every 15 seconds."""

_LOCK_KEY_PATTERN = re.compile(rb":lock(?=\r\n)")


def find_in_stream(stream: Iterable[StreamSegment], jobs: set[QueueJob]) -> dict[QueueJob, str]:
    """Return the last token that the stream has set for each job."""
    by_key = {
        (queue.db or 0, queue.key(to_bytes(f"{job}:lock"))): (queue, job) for queue, job in jobs
    }
    keys = {key for _db, key in by_key}
    tokens = {}
    for segment in stream if jobs else ():
        body = segment.body
        ends = (match.end() for match in _LOCK_KEY_PATTERN.finditer(body))
        if keys.isdisjoint(body[body.rfind(b"\n", 0, end) + 1 : end] for end in ends):
            continue  # searching is much faster than parsing
        for unit in parse_units(segment):
            for db, name, args in unit.writes:
                if name == b"SET" and (job := by_key.get((db, args[1]))):
                    tokens[job] = to_text(args[2])
    return tokens
