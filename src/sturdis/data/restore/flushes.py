"""Resolves `before:flushall` to the most recent flush that deleted jobs."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache

from msgspec import Struct

from sturdis.data.archive.stream.loss.deletions import DeletionEvent
from sturdis.data.archive.stream.parsing import WriteCommand, WriteUnit

FlushId = tuple[str, int, int | None]
"""Identifies a flush by position and database, since a transaction can flush several."""

_CROSS_DB_COMMANDS = (b"COPY", b"MOVE", b"SWAPDB")


class SkippedFlush(Struct, frozen=True):
    """A flush that was skipped when choosing the restore point."""

    event: DeletionEvent
    deleted_jobs: bool | None
    """Whether the flush deleted jobs, or None if not checked."""


def choose_flush(
    flushes: Sequence[DeletionEvent],
    deleted_jobs: Callable[[DeletionEvent], bool],
    known_empty: Callable[[], Iterable[FlushId]],
) -> tuple[int, list[SkippedFlush]]:
    """Return the index of the last flush that deleted jobs, and the skipped flushes.

    If none deleted jobs, the last flush is chosen.

    Args:
        flushes: The candidate flushes, oldest first.
        deleted_jobs: Checks the data before a flush, which requires a restore.
        known_empty: Scans the stream for flushes known to have deleted no jobs.
    """
    last = len(flushes) - 1
    get_empty_flushes = cache(lambda: frozenset(known_empty()))

    def has_deleted_jobs(index: int) -> bool:
        flush = flushes[index]
        is_empty = index < last and (flush.history, flush.offset, flush.db) in get_empty_flushes()
        return not is_empty and deleted_jobs(flush)

    match = next(filter(has_deleted_jobs, reversed(range(len(flushes)))), None) if last else last
    chosen_index = last if match is None else match
    return chosen_index, [
        SkippedFlush(flush, False if match is None or index > match else None)
        for index, flush in enumerate(flushes)
        if index != chosen_index
    ]


def find_empty_flushes(units: Iterable[WriteUnit]) -> Iterator[FlushId]:
    """Yield flushes of databases that have received no jobs since an earlier flush."""
    flushed: set[int | None] = set()  # None means all databases
    refilled: set[int] = set()
    for unit in units:
        for write in unit.writes:
            db, name, _args = write
            if name == b"FLUSHALL":
                if None in flushed and not refilled:
                    yield unit.history, unit.offset, None
                flushed = {None}
                refilled = set()
            elif name == b"FLUSHDB":
                if flushed & {None, db} and db not in refilled:
                    yield unit.history, unit.offset, db
                flushed.add(db)
                refilled.discard(db)
            elif name in _CROSS_DB_COMMANDS:
                flushed = set()
            elif _may_add_job(write):
                refilled.add(db)


def _may_add_job(write: WriteCommand) -> bool:
    """Return whether a write may create a job.

    All versions of Bull and BullMQ set `timestamp` in the hash of a new job.
    """
    _db, name, args = write
    return name == b"RESTORE" or (name in (b"HSET", b"HMSET") and b"timestamp" in args[2::2])
