"""Finds out which release of BullMQ works on a queue, since each changes jobs in its own way."""

from itertools import chain

from sturdis.bullmq import dialects
from sturdis.bullmq.queues import FINISHED, Queue, QueueSnapshot
from sturdis.errors import UsageError
from sturdis.jobs.discovery import existing
from sturdis.redis.client import Link, ask
from sturdis.replies import strings

NEWEST = 6
"""The newest major release of BullMQ whose way of changing jobs is known."""

BULL = 2
"""Stands for Bull 3 among them, which BullMQ 3 resembles most."""


def release_of(link: Link, queue: Queue, asked: int | None = None) -> int:
    """Return the major release of BullMQ that works on a queue, or `BULL`; 0: not known.

    The queue tells which one last opened it, and its keys which ones have worked on it. Of 5 and 6
    the result is 6 where both can work with what that writes. `asked` is what the user says.

    Raises:
        UsageError: `usage`: there is no such queue, or its jobs are changed in another way.
        RefusedError: The user may not read it.
    """
    found, possible = _releases(link, queue)
    return asked or dialects.for_jobs(possible, is_paused=found.is_paused)


def release_for_pausing(link: Link, queue: Queue, asked: int | None = None) -> int:
    """Return the release as `release_of` does, but 0 unless it is certain how that pauses."""
    _found, possible = _releases(link, queue)
    return asked or dialects.for_pausing(possible)


def _releases(link: Link, queue: Queue) -> tuple[QueueSnapshot, tuple[int, ...]]:
    """Return a queue with the major releases whose scripts may be working on it."""
    found = existing(link, queue)
    if found.major > NEWEST:
        raise UsageError(
            "usage",
            f"{queue} is a queue of BullMQ {found.release}, whose jobs Sturdis does not change",
            why=f"this is known for Bull 3 and BullMQ 3 to {NEWEST}",
            do="call the method of the same name in your application",
        )
    if found.is_of_bull:
        return found, (BULL,)
    return found, dialects.possible_releases(found.release, _traces(link, found))


def _traces(link: Link, found: QueueSnapshot) -> dialects.Traces:
    key = found.queue.key
    marker, priority, counter, *newest = ask(
        link,
        [
            *(("TYPE", key(part)) for part in ("marker", "priority", "pc")),
            *(("ZRANGE", key(state), -1, -1) for state in FINISHED),
        ],
    )
    ids = chain(*map(strings, newest))
    attempts = ask(link, (("HMGET", key(job), "atm", "attemptsMade") for job in ids))
    counted = [one for one in attempts if isinstance(one, tuple)]
    return dialects.Traces(
        has_marker=marker == b"zset",
        has_priority=priority == b"zset",
        has_priority_counter=counter == b"string",
        has_short_fields=any(short for short, _long in counted),
        has_long_fields=any(long and not short for short, long in counted),
        has_paused_list=bool(found.counts.get("paused")),
        waits_while_paused=found.is_paused and bool(found.counts.get("waiting")),
    )


def unknown_release(queue: Queue, why: str) -> UsageError:
    """Return the error that it matters which release works on a queue, and is not known."""
    return UsageError(
        "usage",
        f"it is not known which release of BullMQ works on {queue}",
        why=f"neither its version nor its keys tell, and {why}",
        do="add --release with the major release of your BullMQ; for a port, that of its scripts: "
        "6 for the Python BullMQ 3 and for .NET",
    )
