"""Chooses the export that `restore --queue` takes queues from."""

from collections.abc import Sequence

from msgspec.structs import replace

from sturdis import units
from sturdis.archive.layout import shown_time
from sturdis.archive.store import Store
from sturdis.bullmq.queues import Queue
from sturdis.errors import ArchiveError
from sturdis.exports import live, retention, storage
from sturdis.exports.records import Listing, Loss, QueueState, Record
from sturdis.redis import queues
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters
from sturdis.restore import plan

DRAINING = ("drain", "clean")
"""Accidents that leave the queue itself. Exports tell them from the others, but not apart."""


def choose(store: Store, link: Link, names: Sequence[Queue], wanted: plan.Wanted) -> Record:
    """Return the last export that ended before a time, or before an accident in the queues.

    `Latest` means the one before their last accident, and the newest if none is known.

    Raises:
        ArchiveError: `archive.moment`, `archive.damaged`; `archive.store`.
    """
    listing = storage.listing(store)
    if not listing.times:
        raise _not_held(store, "no export is stored yet", "none has been completed")
    if isinstance(wanted, plan.AtTime):
        return _before_time(store, listing, wanted.time_ms)
    if isinstance(wanted, plan.AtOffset | plan.UpTo):
        raise _not_held(store, "exports have no positions", "they are not taken by replication")
    newest = storage.read_record(store, listing.times[-1])
    found = _losses(link, newest, listing, names)
    if isinstance(wanted, plan.Latest):
        return storage.read_record(store, max(one.export_ms for one in found)) if found else newest
    is_drain = isinstance(wanted, plan.BeforeAccident) and wanted.kind in DRAINING
    times = sorted({one.export_ms for one in found if one.is_drain == is_drain}, reverse=True)
    if not times:
        why = "the events explain the counts" if is_drain else "the counters never went back"
        raise _not_held(store, "the exports show no such accident in the queue", why)
    if times[1:]:
        shown = units.listed([*map(shown_time, times)], 5)
        raise _not_held(store, "several accidents fit", f"one follows each export of {shown}")
    return storage.read_record(store, times[0])


def _before_time(store: Store, listing: Listing, time_ms: int) -> Record:
    for begun in reversed([one for one in listing.times if one <= time_ms]):
        record = storage.read_record(store, begun)
        # One that was still running may lack what was deleted then, unless it is named exactly.
        if begun == time_ms or begun + record.took_ms <= time_ms:
            return record
    why = f"the oldest began at {shown_time(listing.times[0])}"
    raise _not_held(store, f"no export was complete at {shown_time(time_ms)}", why)


def _losses(link: Link, newest: Record, listing: Listing, names: Sequence[Queue]) -> list[Loss]:
    """Return the losses of the queues between two exports, and since the newest."""
    exported, now = matching(newest, link, names), list[QueueState]()
    with Masters(link) as masters:
        for one in exported:
            queue = destination(link, one.name)
            with queues.selected(master := masters.link_of(queue), queue.db):
                now += (
                    replace(state, db=one.db) for state in live.states(master, [queue]).values()
                )
    found = retention.losses(replace(newest, queues=tuple(exported)), now, listing)
    bases = {one.base for one in names}
    return [one for one in found if any(queue.base in bases for queue in one.queues)]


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
