"""Advances ID counters and pauses restored queues before workers connect."""

from collections.abc import Iterable, Iterator

from sturdis.access.bullmq import pausing
from sturdis.data.shared.job_states import Resolution
from sturdis.model.bullmq.queues import SPARE_IDS, Pause, QueueSnapshot
from sturdis.queues import log

WHY = "jobs that were finished after the restore point would run again"

FORGET_MOVE = Resolution(
    0, (b"DEL", b"sturdis:migrate"), "a migration in progress belonged to the archived server"
)
"""Deletes the key of an unfinished migration.

Otherwise `migrate` would mistake the restored server for its source or target, and make the other
server read-only."""


def drop_staging(databases: Iterable[int]) -> list[Resolution]:
    """Return the commands that empty the databases in which `restore --replace` staged keys."""
    return [Resolution(db, (b"FLUSHDB",), "its keys were never in use") for db in databases]


def readied(queue: QueueSnapshot, db: int, *, pause: bool) -> Iterator[Resolution]:
    """Yield the commands that keep a queue from reusing ids and, with `pause`, pause it."""
    base = queue.queue.base_bytes
    why = "ids that were given out after the restore point are not given out again"
    yield Resolution(db, (b"INCRBY", base + b":id", b"%d" % SPARE_IDS), why)
    if pause and not queue.is_paused:
        note = Pause(log.who(), f"{pausing.BY_RESTORE}an earlier point; {WHY}", log.now())
        yield from (Resolution(db, args, WHY) for args in pausing.commands(queue, note))
