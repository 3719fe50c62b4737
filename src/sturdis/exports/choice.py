"""Chooses the export that `restore --queue` takes queues from."""

from collections.abc import Sequence

from sturdis import units
from sturdis.archive.layout import shown_time
from sturdis.archive.store import Store
from sturdis.bullmq.queues import Queue
from sturdis.errors import ArchiveError
from sturdis.exports import live, retention, storage
from sturdis.exports.records import Listing, QueueState, Record
from sturdis.redis import queues
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters
from sturdis.restore import plan

DELETING = ("obliterate", "del", "flushdb")
"""Accidents that exports show, though not which of them it was: the queue's counters start anew."""


def choose(store: Store, link: Link, names: Sequence[Queue], wanted: plan.Wanted) -> Record:
    """Return the last export that ended before a time, or before the queues were deleted.

    `Latest` means the one before their last deletion, and the newest if none is known.

    Raises:
        ArchiveError: `archive.moment`, `archive.damaged`; `archive.store`.
    """
    listing = storage.listing(store)
    if not listing.times:
        raise _not_held(store, "no export is stored yet", "none has been completed")
    if isinstance(wanted, plan.AtTime):
        return _before_time(store, listing, wanted.time_ms)
    is_deletion = isinstance(wanted, plan.BeforeFlush) or (
        isinstance(wanted, plan.BeforeAccident) and wanted.kind in DELETING
    )
    if not (is_deletion or isinstance(wanted, plan.Latest)):
        why = "they have no positions, and a drain or clean looks like jobs that were worked off"
        raise _not_held(store, "that point cannot be found in exports", why)
    newest = storage.read_record(store, listing.times[-1])
    times = _before_deletions(link, newest, listing, names)
    if is_deletion and len(times) != 1:
        shown = units.listed([shown_time(one) for one in reversed(times)], 5)
        why = f"after each of the exports of {shown}" if times else "its counters never went back"
        what = "the queue was deleted several times" if times else "the queue was not deleted"
        raise _not_held(store, what, why)
    return storage.read_record(store, times[-1]) if times else newest


def _before_time(store: Store, listing: Listing, time_ms: int) -> Record:
    for begun in reversed([one for one in listing.times if one <= time_ms]):
        record = storage.read_record(store, begun)
        # One that was still running may lack what was deleted then, unless it is named exactly.
        if begun == time_ms or begun + record.took_ms <= time_ms:
            return record
    why = f"the oldest began at {shown_time(listing.times[0])}"
    raise _not_held(store, f"no export was complete at {shown_time(time_ms)}", why)


def _before_deletions(
    link: Link, newest: Record, listing: Listing, names: Sequence[Queue]
) -> list[int]:
    """Return the times of the last exports before each deletion of the queues."""
    bases = {one.base for one in names}
    times = {
        loss.export_ms
        for loss in retention.losses(newest, newest.queues, listing)
        if any(queue.base in bases for queue in loss.queues)
    }
    with Masters(link) as masters:
        for one in (one for one in matching(newest, link, names) if one.jobs):
            queue = destination(link, one.name)
            with queues.selected(master := masters.link_of(queue), queue.db):
                if retention.was_deleted(one.progress, live.progress(master, queue)):
                    times.add(newest.time_ms)
    return sorted(times)


def matching(record: Record, link: Link, names: Sequence[Queue]) -> list[QueueState]:
    """Return the exported queues of these names; of several, that of the target's database."""
    found = []
    for name in names:
        same = [one for one in record.queues if one.name.base == name.base]
        own = [one for one in same if one.db == link.db]
        found += own if own and (link.is_of_db or link.db) else same
    return found


def destination(link: Link, queue: Queue) -> Queue:
    """Return where an exported queue goes: into its database, or the one that the target names."""
    return Queue(queue.prefix, queue.name) if link.is_of_db or link.db else queue


def require_queues(store: Store, record: Record, names: Sequence[Queue]) -> None:
    """Refuse names that an export lacks.

    Raises:
        ArchiveError: `archive.moment`.
    """
    bases = {one.name.base for one in record.queues}
    for name in (one for one in names if one.base not in bases):
        has = units.listed([one.name.short for one in record.queues], 8) or "no queues"
        what = f"the export of {shown_time(record.time_ms)} has no queue {name}"
        raise _not_held(store, what, f"it has {has}")


def _not_held(store: Store, what: str, why: str) -> ArchiveError:
    do = f"name a time with --to; `sturdis archive list {store}` shows the exports"
    return ArchiveError("archive.moment", what, why=why, do=do)
