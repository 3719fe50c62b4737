"""Finds queues that were deleted between two exports, and the exports that may be pruned."""

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.archive import layout
from sturdis.archive.shrinkage import is_far_less
from sturdis.exports.records import (
    ACCEPTED,
    RECORD,
    Listing,
    Loss,
    Progress,
    QueueState,
    Record,
    event_order,
    time_of,
)

MINOR_LOSSES = 50
"""How many are remembered: some applications delete queues all day."""


def was_deleted(before: Progress, after: Progress) -> bool:
    """Return whether a queue was deleted or rolled back between two readings."""
    last, added = event_order(before.last_event), after.events_added
    return (
        after.last_id < before.last_id
        or event_order(after.last_event) < last
        or (added is not None and added < (before.events_added or 0))
        or (after.is_untrimmed and bool(last) and event_order(after.first_event) > last)
    )


def loss_since(record: Record, queues: Sequence[QueueState]) -> Loss | None:
    """Return the queues with jobs in an export that have been deleted since; None: there is none.

    A count would not tell: a queue that is worked off has as few jobs as one that is deleted.
    """
    now = {one.name: one.progress for one in queues}
    deleted = [
        one
        for one in record.queues
        if one.jobs and (one.name not in now or was_deleted(one.progress, now[one.name]))
    ]
    if not deleted:
        return None
    had, lost = _jobs_by_master(record.queues), _jobs_by_master(deleted)
    is_major = any(is_far_less(had[master] - jobs, had[master]) for master, jobs in lost.items())
    return Loss(record.time_ms, tuple(one.name for one in deleted), lost.total(), is_major)


def _jobs_by_master(queues: Sequence[QueueState]) -> Counter[str]:
    return sum((Counter({one.master: one.jobs}) for one in queues), Counter[str]())


def losses(record: Record, queues: Sequence[QueueState], listing: Listing) -> tuple[Loss, ...]:
    """Return the unaccepted losses up to a later state of the server, whose exports still exist."""
    jobs = {one.name: one.jobs for one in queues}
    found = [
        replace(one, is_made_up=True)
        if not is_far_less(sum(jobs.get(queue, 0) for queue in one.queues), one.jobs)
        else one
        for one in (*record.losses, loss_since(record, queues))
        if one and listing.has(one.export_ms, RECORD) and not listing.has(one.export_ms, ACCEPTED)
    ]
    minor = [one for one in found if not one.is_major]
    return tuple(one for one in found if one.is_major or one in minor[-MINOR_LOSSES:])


def held(record: Record, listing: Listing) -> tuple[Loss, ...]:
    """Return the major losses, whose last export is never pruned before they are accepted."""
    return tuple(one for one in losses(record, record.queues, listing) if one.is_major)


def expired(listing: Listing, since_ms: int, kept: Sequence[int]) -> tuple[str, ...]:
    """Return the objects that no restore from `since_ms` on needs, records first.

    Args:
        listing: The store.
        since_ms: The last export before this time stays too, and so the newest always does.
        kept: The times of further exports that stay.
    """
    first = max((one for one in listing.times if one <= since_ms), default=None)
    if first is None:
        return ()
    names = sorted(_before(listing, first, kept), key=lambda name: not name.endswith(RECORD))
    proofs = sorted(name for name in listing.sizes if name.startswith(layout.PROOFS))
    return (*names, *(one for one in proofs[:-1] if one < layout.PROOFS + layout.compact(first)))


def _before(listing: Listing, first: int, kept: Sequence[int]) -> Iterator[str]:
    for name in listing.sizes:
        if (time_ms := time_of(name)) is not None and time_ms < first and time_ms not in kept:
            yield name
