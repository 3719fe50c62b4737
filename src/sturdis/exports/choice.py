"""Chooses the export that `restore --queue` takes queues from."""

import sqlite3
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis import units
from sturdis.archive.layout import shown_time
from sturdis.archive.store import Store
from sturdis.bullmq.queues import FINISHED, Queue
from sturdis.errors import ArchiveError
from sturdis.exports import live, recover, retention, storage
from sturdis.exports.records import Listing, Loss, QueueState, Record
from sturdis.exports.recover import Options, destination
from sturdis.jobs import restore_file
from sturdis.jobs.export_format import ORPHANED, JobLine, to_bytes
from sturdis.jobs.spill import spill
from sturdis.redis import queues
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters
from sturdis.restore import plan
from sturdis.restore.lost_jobs import INTERRUPTED
from sturdis.restore.run import temporary_folder

DRAINING = ("drain", "clean")
"""Accidents that leave the queue and its events; the others reset its counters."""

SEARCHED_EXPORTS, SEARCHED_BYTES = 120, 64 << 20
"""Limits of the search for a drain, which compares each export's jobs with the server."""


class Candidate(Struct, frozen=True):
    """The last export before an accident."""

    time_ms: int
    unfinished: int = 0
    """Jobs that it brings back, and no later export does."""
    finished: int = 0
    is_deletion: bool = False

    def __str__(self) -> str:
        jobs = f"{self.unfinished + self.finished:,} jobs"
        detail = "then the queue was deleted" if self.is_deletion else f"brings back {jobs}"
        return f"{shown_time(self.time_ms)} ({detail})"


def choose(
    store: Store, link: Link, names: Sequence[Queue], wanted: plan.Wanted, options: Options
) -> Record:
    """Return the last export that ended before a time, or before the one accident that fits.

    `Latest` means an accident of any kind, or the only export.

    Raises:
        ArchiveError: `archive.moment`: none fits, or several; `archive.damaged`; `archive.store`.
    """
    listing = storage.listing(store)
    if not listing.times:
        raise _not_held(store, "no export is stored yet", "none has been completed")
    if isinstance(wanted, plan.AtTime):
        return _before_time(store, listing, wanted.time_ms)
    if isinstance(wanted, plan.AtOffset | plan.UpTo):
        raise _not_held(store, "exports have no positions", "they are not taken by replication")
    newest = storage.read_record(store, listing.times[-1])
    is_any = isinstance(wanted, plan.Latest)
    if is_any and not listing.times[1:]:
        return newest
    kind = wanted.kind if isinstance(wanted, plan.BeforeAccident) else ""
    found, why = list[Candidate](), "its counters never went back"
    if kind not in DRAINING:
        losses = _losses(link, newest, listing, names)
        found += (Candidate(one.export_ms, is_deletion=True) for one in losses)
    if is_any or kind in DRAINING:
        compared = [*_compare(store, listing, link, names, options)]
        found += (one for one in compared if one.unfinished)
        if kind == "clean" or (is_any and not found):
            found += (one for one in compared if one.finished and not one.unfinished)
        why = _searched(compared, listing)
    if not found:
        require_queues(store, newest, names)
        raise _not_held(store, "it is not known which export comes before the accident", why)
    if len({one.time_ms for one in found}) > 1:
        shown = [str(one) for one in sorted(found, key=lambda one: -one.time_ms)]
        raise _not_held(store, "several accidents fit", f"the exports: {units.listed(shown, 5)}")
    return storage.read_record(store, found[0].time_ms)


def _compare(
    store: Store, listing: Listing, link: Link, names: Sequence[Queue], options: Options
) -> Iterator[Candidate]:
    """Yield what each export would bring back, the newest first, as far as the events reach.

    Counts would not do: producers refill a drained queue.
    """
    options, size = replace(options, pause=False), 0
    schema = "CREATE TABLE seen (job BLOB PRIMARY KEY) WITHOUT ROWID;"
    with temporary_folder("search") as folder, spill(schema) as seen:
        for time_ms in islice(reversed(listing.times), SEARCHED_EXPORTS):
            record, path = storage.read_record(store, time_ms), folder / "lost.jsonl"
            if size > SEARCHED_BYTES or not (chosen := matching(record, link, names)):
                return
            outcomes = recover.recover(store, record, chosen, link, path, options=options)
            if not all(one.has_all_events for one in outcomes):
                return
            yield Candidate(time_ms, *_count_new(path, seen))
            path.unlink()
            size += record.size


def _count_new(path: Path, seen: sqlite3.Connection) -> tuple[int, int]:
    """Return how many unfinished and finished jobs of a file were in no file before."""
    unfinished = finished = 0
    for _offset, job in restore_file.lines(path):
        if isinstance(job, JobLine):
            key = to_bytes(f"{job.db}:{job.prefix}:{job.queue}:{job.id}@{job.fields['timestamp']}")
            is_new = seen.execute("INSERT OR IGNORE INTO seen VALUES (?)", (key,)).rowcount
            if job.state in (*FINISHED, ORPHANED) and job.fields.get("failedReason") != INTERRUPTED:
                finished += is_new
            else:
                unfinished += is_new
    return unfinished, finished


def _searched(compared: Sequence[Candidate], listing: Listing) -> str:
    if not compared:
        return "the queue's events do not reach back to an export, so deleted jobs look like done"
    since = shown_time(compared[-1].time_ms)
    rest = "; earlier ones were not compared" if len(compared) < len(listing.times) else ""
    return f"no job of the {len(compared)} exports since {since} is gone without having run{rest}"


def _before_time(store: Store, listing: Listing, time_ms: int) -> Record:
    for begun in reversed([one for one in listing.times if one <= time_ms]):
        record = storage.read_record(store, begun)
        # One that was still running may lack what was deleted then, unless it is named exactly.
        if begun == time_ms or begun + record.took_ms <= time_ms:
            return record
    why = f"the oldest began at {shown_time(listing.times[0])}"
    raise _not_held(store, f"no export was complete at {shown_time(time_ms)}", why)


def _losses(link: Link, newest: Record, listing: Listing, names: Sequence[Queue]) -> list[Loss]:
    """Return the deletions of the queues between two exports, and since the newest."""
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
