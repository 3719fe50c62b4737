"""Replays the backed-up replication stream into each queue's `History`.

The initial state is read from a temporary server that has loaded the backup. A chain is a snapshot
plus the continuous replication stream after it.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO

from msgspec.structs import replace

from sturdis.access.bullmq import discovery, events, export_format, queues, releases, restore_file
from sturdis.access.bullmq.export_format import QueuePart
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link, ask
from sturdis.access.redis.masters import Masters
from sturdis.data.archive import rollbacks
from sturdis.data.archive.exports import live, retention
from sturdis.data.archive.exports.records import Progress, event_order
from sturdis.data.archive.layout import Segment
from sturdis.data.archive.losses import MARKS
from sturdis.data.archive.stream.loss.deletions import Deletion, Detector, Event
from sturdis.data.archive.stream.parsing import Unit, Write, units
from sturdis.data.restore.live import staging_databases
from sturdis.data.restore.plan import AtOffset
from sturdis.data.restore.queues.history import History
from sturdis.data.restore.queues.outcomes import Scope
from sturdis.data.restore.queues.untraced import Untraced, judge_missing_jobs
from sturdis.errors import UsageError
from sturdis.model.bullmq.changes import ended
from sturdis.model.bullmq.queues import Queue, at_base
from sturdis.queues import export_run

Scratch = Callable[[AtOffset], AbstractContextManager[Link]]
"""Starts a temporary server for reading the data as of a given position."""

_REPLACING = (b"RESTORE", b"SWAPDB")
"""Commands whose effect on a queue cannot be read from the stream."""

_OF_BULLMQ = ("clean", "drain", "obliterate")
"""Deletion kinds that also detach the deleted jobs from their parents."""

_FILE_UNIT = 1 << 48
"""A line reference is encoded as file number * this value + byte offset."""


@dataclass
class _Crossing:
    """A queue's state before and after a gap in the backup."""

    progress: Progress
    """Its counters before the gap."""
    went_back: bool | None
    has_marks: bool
    """Whether a restore has written to it on either side."""
    is_untraced: bool = False
    done: Collection[bytes] = ()
    export_before: int | None = None
    export_after: int | None = None


class Replay:
    """Replays the history of a set of queues. Queues in database 0 have a `db` of None.

    Args:
        scope: The queues to track. If empty, tracks all existing and deleted queues.
        scratch: Starts the temporary server.
        folder: The directory for temporary files.
        undo_removals: As for `History`.
    """

    def __init__(
        self, scope: Scope, scratch: Scratch, folder: Path, *, undo_removals: bool
    ) -> None:
        self._scope, self._scratch = scope, scratch
        self._folder, self._undo_removals = folder, undo_removals
        self._bases = {queue.base_bytes for queue in scope.queues}
        self._detector = Detector(self._bases)
        self._exports = 0
        self._unwritable: dict[int | None, set[bytes]] = {}
        """The job ids that each export could not hold, by the export's file number."""
        self._reading: BinaryIO | None = None
        self._reading_number = 0
        self.histories: dict[Queue, History] = {}

    def follow(self, found: Iterable[Segment], start: int, undone: Sequence[Event]) -> None:
        """Replay a chain's segments from an offset. Only deletions in `undone` count as losses."""
        self._add_bases(event.base for event in undone if event.base)
        last = max((event.end for event in undone), default=0)
        accidents = [event for event in undone if event.kind != "remove"]
        flushes = {event.offset for event in accidents if not event.base}
        needs_export = True
        stream = (unit for segment in found for unit in units(segment) if unit.offset >= start)
        for unit in stream:
            writes = self._detector.by_queue(unit)
            deletions = {
                (deletion.db, deletion.base): deletion
                for deletion in self._detector.deletions(unit)
            }
            if any(name in _REPLACING for _db, name, _words in unit.writes):
                known = {queue.db or 0 for queue in self.histories}  # not a staging database
                needs_export |= any(db in known for db, _base in writes)
                needs_export |= any(name == b"SWAPDB" for _db, name, _words in unit.writes)
                continue
            # A flush may affect queues that have not been seen yet.
            finds_more = not self._scope.queues and unit.offset in flushes
            if finds_more or (needs_export and (writes or deletions)):
                self._begin(AtOffset(unit.offset, unit.history), finds_more=finds_more)
                needs_export = False
            self._apply(unit, writes, deletions, accidents, keeps_content=unit.offset <= last)
            for flush in (deletion for deletion in deletions.values() if not deletion.base):
                for queue, history in self.histories.items():
                    if flush.db in (None, queue.db or 0):
                        is_undone = unit.offset in flushes
                        history.delete(flush.kind, (), unit.time_ms, is_undone=is_undone)

    def _apply(
        self,
        unit: Unit,
        writes: Mapping[tuple[int, bytes], Sequence[Write]],
        deletions: Mapping[tuple[int | None, bytes], Deletion],
        accidents: Sequence[Event],
        *,
        keeps_content: bool,
    ) -> None:
        """Apply a command or transaction to each queue that it writes to."""
        undone = [place for place in deletions if _is_part(deletions[place], unit, accidents)]
        # Parents in other queues keep waiting, since their children will be restored.
        spares_parents = any(deletions[place].kind in _OF_BULLMQ for place in undone)
        for place, queue_writes in writes.items():
            if history := self._history(*place):
                history.keeps_content = keeps_content
                if deletion := deletions.get(place):
                    is_undone = place in undone
                    history.delete(deletion.kind, queue_writes, unit.time_ms, is_undone=is_undone)
                elif not spares_parents:
                    history.write(queue_writes)

    def cross(
        self,
        end: AtOffset,
        start: AtOffset | Link,
        period_ms: range,
        hit: Collection[Queue],
        *,
        went_back_whole: bool,
    ) -> bool:
        """Compare the end of a chain with what follows, and return whether anything was lost.

        `start` is the start of the next chain, or the live server if there is no later chain. `hit`
        are queues known to have lost jobs in the gap, as in a drain, which has no event.
        `went_back_whole` says that the server is known to have come back empty or older.

        Only one scratch server runs at a time, since each takes as much memory as the live one.
        """
        crossings = {}
        with self._scratch(end) as link:
            for queue in self._queues(link, finds_more=not self._scope.queues):
                with keyspace.selected(link, queue.db):
                    progress = live.progress(link, queue)
                went_back = queue in hit or (went_back_whole and not progress.last_event)
                crossings[queue] = _Crossing(progress, went_back or None, _has_marks(link, queue))
                # Loading the chain again would take longer than a needless export.
                if went_back or went_back_whole:
                    crossings[queue].export_before = self._load(link, queue)
        if not crossings:
            return False
        with self._scratch(start) if isinstance(start, AtOffset) else nullcontext(start) as link:
            self._read_after_gap(link, crossings)

        doubtful = {
            queue: crossing
            for queue, crossing in crossings.items()
            if crossing.went_back is not False
        }
        if unloaded := [queue for queue in doubtful if doubtful[queue].export_before is None]:
            with self._scratch(end) as link:
                for queue in unloaded:
                    doubtful[queue].export_before = self._load(link, queue)
        has_lost = False
        for queue, crossing in doubtful.items():
            has_lost |= self._resume(self.histories[queue], crossing, period_ms)
        return has_lost

    def _read_after_gap(self, link: Link, crossings: Mapping[Queue, _Crossing]) -> None:
        existing = set(self._queues(link, finds_more=False))
        for queue, crossing in crossings.items():
            crossing.went_back = crossing.went_back or _went_back(link, queue, crossing.progress)
            if crossing.went_back is False:
                continue
            # In this order: a job that runs meanwhile on a live server must show in its events.
            if queue in existing:
                crossing.export_after = self._export(link, queue)
                crossing.is_untraced = _is_untraced(link, queue, crossing.progress)
                crossing.has_marks |= _has_marks(link, queue)
            crossing.done = _done_since(link, queue, crossing.progress)

    def _resume(self, history: History, crossing: _Crossing, period_ms: range) -> bool:
        """Continue a history after a gap, and return whether the queue has lost anything."""
        lines = partial(self._lines, crossing.export_after)
        went_back = bool(crossing.went_back)
        untraced = Untraced()
        if went_back and crossing.is_untraced:
            untraced = judge_missing_jobs(
                (line for _reference, line in self._lines(crossing.export_before)),
                (line for _reference, line in lines()),
                period_ms.stop,
                trust_survivors=not (crossing.has_marks or crossing.progress.last_event),
            )
        done = {*crossing.done, *(() if self._undo_removals else untraced.kept)}
        has_lost = history.resume(
            lines, period_ms.start, done, went_back=went_back, may_have_run=untraced.may_have_run
        )
        unwritable = self._unwritable.get(crossing.export_after, set())
        return history.keep_unwritable(unwritable, is_loss=went_back) or has_lost

    def load(self, reference: int) -> QueuePart:
        """Return an exported line."""
        number, offset = divmod(reference, _FILE_UNIT)
        if self._reading is None or self._reading_number != number:
            self.close()  # one at a time: there may be thousands of queues
            self._reading = self._path(number).open("rb")
            self._reading_number = number
        self._reading.seek(offset)
        line = export_format.decode(self._reading.readline(), self._reading.name)
        assert isinstance(line, QueuePart)  # noqa: S101  `restore_file.lines` has yielded it
        return line

    def close(self) -> None:
        """Close the file that `load` has opened."""
        if self._reading:
            self._reading.close()

    def _add_bases(self, bases: Iterable[bytes]) -> None:
        self._bases.update(bases)
        self._detector = Detector(self._bases)

    def _history(self, db: int, base: bytes) -> History | None:
        queue = at_base(base, db or None, any_bytes=True)
        if queue is None or base not in self._bases or not self._scope.covers(db, queue.base_bytes):
            return None
        if queue not in self.histories:
            self.histories[queue] = History(undo_removals=self._undo_removals)
        return self.histories[queue]

    def _queues(self, link: Link, *, finds_more: bool) -> list[Queue]:
        """Return the tracked queues that exist on a server."""
        if finds_more:
            self._add_bases(queue.base_bytes for queue in every_queue(link))
        existing: list[Queue] = []
        for db in _databases(link):
            names = filter(
                None, (at_base(base, db or None, any_bytes=True) for base in sorted(self._bases))
            )
            with keyspace.selected(link, db):
                in_scope = [queue for queue in names if self._scope.covers(db, queue.base_bytes)]
                existing += (snapshot.queue for snapshot in queues.look(link, in_scope))
        return existing

    def _begin(self, position: AtOffset, *, finds_more: bool) -> None:
        """Reset every queue's history to its state at the given position."""
        with self._scratch(position) as link:
            existing = self._queues(link, finds_more=finds_more)
            for queue in self.histories.keys() - existing:
                self.histories[queue].begin(())
                self.histories[queue].keep_unwritable((), is_loss=False)
            for queue in existing:
                self._load(link, queue)

    def _load(self, link: Link, queue: Queue) -> int:
        """Start a queue's history from a server, and return the number of its export."""
        history = self.histories.setdefault(queue, History(undo_removals=self._undo_removals))
        number = self._export(link, queue)
        history.begin(self._lines(number))
        history.keep_unwritable(self._unwritable[number], is_loss=False)
        # If the restore needs the BullMQ version and it is unknown, the restore reports that.
        with keyspace.selected(link, queue.db), suppress(UsageError):
            history.major = releases.release_of(link, queue) or history.major
        return number

    def _export(self, link: Link, queue: Queue) -> int:
        """Export a queue, and return the number of the file."""
        self._exports += 1
        path = self._path(self._exports)
        exported = export_run.export(link, path, [replace(queue, db=queue.db or 0)])
        self._unwritable[self._exports] = set().union(*exported.tally.unwritable.values())
        return self._exports

    def _lines(self, number: int | None) -> Iterator[tuple[int, QueuePart]]:
        if number is not None:
            for offset, line in restore_file.lines(self._path(number)):
                yield number * _FILE_UNIT + offset, line

    def _path(self, number: int) -> Path:
        return self._folder / f"{number}.jsonl"


def every_queue(link: Link) -> list[Queue]:
    """Return all queues on a temporary server."""
    with Masters(link, one_node=True) as masters:
        snapshots, _coverage = discovery.find(masters)
    return [snapshot.queue for snapshot in snapshots]


def _databases(link: Link) -> list[int]:
    """Return the databases with keys, without those that `restore --replace` has staged."""
    staging = staging_databases(link)
    with_keys = (link.db if db is None else db for db in keyspace.databases(link))
    return [db for db in with_keys if db not in staging]


def _is_part(deletion: Deletion, unit: Unit, accidents: Sequence[Event]) -> bool:
    """Return whether a deletion is a single-job removal or belongs to a selected event."""
    return deletion.kind == "remove" or any(
        (accident.db, accident.base) == (deletion.db, deletion.base)
        and accident.offset <= unit.offset <= accident.end
        for accident in accidents
    )


def _went_back(link: Link, queue: Queue, before: Progress) -> bool | None:
    """Return whether a queue was rolled back or deleted since `before`; None if unknown.

    If the stream still has the last event of `before`, the queue continued from there, and its
    missing jobs were finished or removed in the meantime.
    """
    last = before.last_event
    with keyspace.selected(link, queue.db or 0):
        if events.holds(link, queue, last):
            return False
        now = live.progress(link, queue)
    is_emptied = now.last_event and not now.first_event  # as by trimEvents(0)
    is_passed_over = last and not is_emptied and event_order(now.first_event) <= event_order(last)
    return True if is_passed_over or retention.was_deleted(before, now) else None


def _is_untraced(link: Link, queue: Queue, before: Progress) -> bool:
    """Return whether a queue had no events before a gap, or later events were trimmed."""
    if not before.last_event:
        return True
    with keyspace.selected(link, queue.db or 0):
        now = live.progress(link, queue)
    is_trimmed = now.events_added is not None and not now.is_untrimmed
    return is_trimmed and event_order(now.first_event) > event_order(before.last_event)


def _has_marks(link: Link, queue: Queue) -> bool:
    with keyspace.selected(link, queue.db or 0):
        return ask(link, [("EXISTS", queue.key(MARKS))]) == [1]


def _done_since(link: Link, queue: Queue, before: Progress) -> Collection[bytes]:
    """Return the ids of the jobs that ended since `before`, or that a rollback holds back."""
    last = before.last_event
    with keyspace.selected(link, queue.db or 0):
        now = live.progress(link, queue)
        # With incomplete events, a new job with a reused ID could be mistaken for the lost job.
        if not (last and now.first_event) or event_order(now.first_event) > event_order(last):
            return ()
        done = ended(events.read(link, queue, last, now.last_event))
        if events.holds(link, queue, last):
            return done
        earlier = events.read(link, queue, "", last)
        return done.union(filter(None, (rollbacks.get_held_job(event.fields) for event in earlier)))
