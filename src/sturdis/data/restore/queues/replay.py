"""Replays the backed-up replication stream into each queue's `QueueReplayState`.

The initial state is read from a temporary server that has loaded the backup. A chain is a snapshot
plus the continuous replication stream after it.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.bullmq import (
    discovery,
    events,
    queues,
)
from sturdis.access.bullmq.export_format import QueueRecord
from sturdis.access.bullmq.history import read_all as read_markers
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import live, retention
from sturdis.data.archive.exports.records import QueueCounters, event_order
from sturdis.data.archive.layout import StreamSegment
from sturdis.data.archive.stream.loss.deletions import Deletion, DeletionDetector, DeletionEvent
from sturdis.data.archive.stream.loss.overwrites import StrandedJob
from sturdis.data.archive.stream.loss.repeat_deletions import iter_written_jobs
from sturdis.data.archive.stream.loss.restored_jobs import find_dangling_ids
from sturdis.data.archive.stream.parsing import WriteCommand, WriteUnit, parse_units
from sturdis.data.ledger import rollbacks
from sturdis.data.ledger.lines import get_event_ms
from sturdis.data.ledger.snapshot_ends import LaterEnds
from sturdis.data.restore.live import find_staging_databases
from sturdis.data.restore.plan import AtOffset
from sturdis.data.restore.queues.gap_verdicts import GapFacts, judge_gap
from sturdis.data.restore.queues.history import QueueReplayState
from sturdis.data.restore.queues.job_records import DeletedJob
from sturdis.data.restore.queues.outcomes import RestoreScope
from sturdis.data.restore.queues.queue_exports import QueueExport, QueueExports
from sturdis.model.bullmq.changes import find_finished_jobs
from sturdis.model.bullmq.identity import is_stub
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue, queue_from_base
from sturdis.model.replies import as_array

TempServerFactory = Callable[[AtOffset], AbstractContextManager[RedisConnection]]
"""Starts a temporary server for reading the data as of a given position."""

NewKeyFinder = Callable[[], Collection[tuple[int, bytes]] | None]

_OPAQUE_COMMANDS = (b"RESTORE", b"SWAPDB")
"""Commands whose effect on a queue cannot be read from the stream."""

_BULLMQ_DELETION_KINDS = ("clean", "drain", "obliterate")
"""Deletion kinds that also detach the deleted jobs from their parents."""


@dataclass
class _GapComparison:
    """A queue's state before and after a gap in the backup."""

    progress: QueueCounters
    """The queue's counters before the gap."""
    facts: GapFacts
    may_lack_only_events: bool = False
    """Whether the events stream is gone or new, although the ID counter has not decreased."""
    has_orphans: bool = False
    restored: frozenset[tuple[bytes, int]] = frozenset()
    """The jobs that were marked as restored before the gap."""
    export_before: QueueExport | None = None
    export_after: QueueExport = field(default_factory=QueueExport)

    @property
    def is_intact(self) -> bool:
        """Whether the queue is known to have lost nothing."""
        return self.facts.went_back is False and not (self.has_orphans or self.facts.has_evictions)


class StreamReplay:
    """Replays the history of a set of queues. Queues in database 0 have a `db` of None.

    Args:
        scope: The queues to track. If empty, tracks all existing and deleted queues.
        scratch: Starts the temporary server.
        folder: The directory for temporary files.
        undo_removals: As for `QueueReplayState`.
    """

    def __init__(
        self, scope: RestoreScope, scratch: TempServerFactory, folder: Path, *, undo_removals: bool
    ) -> None:
        self._scope = scope
        self._start_temp_server = scratch
        self.exports = QueueExports(folder)
        self._undo_removals = undo_removals
        self._bases = {queue.base_bytes for queue in scope.queues}
        self._detector = DeletionDetector(self._bases)
        self._swapped_at: AtOffset | None = None
        """A position after a full restore, if the histories have not been reloaded since."""
        self.histories: dict[Queue, QueueReplayState] = {}

    def replay_segments(
        self,
        found: Iterable[StreamSegment],
        start: int,
        undone: Sequence[DeletionEvent],
        stranded: Iterable[StrandedJob] = (),
    ) -> None:
        """Replay a chain's segments from an offset. Only deletions in `undone` count as losses."""
        self._add_bases(event.base for event in undone if event.base)
        for history in self.histories.values():
            history.stranded = set()
        for job in (job for job in stranded if job.offset >= start):
            if job_history := self._get_history(job.queue.db or 0, job.queue.base_bytes):
                job_history.stranded.add((job.id, b"%d" % job.timestamp))
        last = max((event.end for event in undone), default=0)
        bulk_deletions = [event for event in undone if event.kind != "remove"]
        flushes = {event.offset for event in bulk_deletions if not event.base}
        needs_export = True
        is_current = False  # jobs may have run since the previous chain
        stream = (
            (segment.head, unit)
            for segment in found
            for unit in parse_units(segment)
            if unit.offset >= start
        )
        for head, unit in stream:
            writes = self._detector.group_by_queue(unit)
            deletions = {
                (deletion.db, deletion.base): deletion
                for deletion in self._detector.find_deletions(unit)
            }
            if any(name in _OPAQUE_COMMANDS for _db, name, _args in unit.writes):
                known_dbs = {queue.db or 0 for queue in self.histories}  # not a staging database
                needs_export |= any(db in known_dbs for db, _base in writes)
                if any(name == b"SWAPDB" for _db, name, _args in unit.writes):
                    needs_export = True
                    self._swapped_at = AtOffset(head.end, unit.history) if is_current else None
                continue
            # A flush may affect queues that have not been seen yet.
            discover_queues = not self._scope.queues and unit.offset in flushes
            if discover_queues or (needs_export and (writes or deletions)):
                self._reset_histories(
                    AtOffset(unit.offset, unit.history), discover_queues=discover_queues
                )
                needs_export = False
                is_current = True
            self._apply(unit, writes, deletions, bulk_deletions, keeps_content=unit.offset <= last)
            for flush in (deletion for deletion in deletions.values() if not deletion.base):
                for queue, history in self.histories.items():
                    if flush.db in (None, queue.db or 0):
                        is_undone = unit.offset in flushes
                        history.apply_deletion(flush.kind, (), unit.time_ms, is_undone=is_undone)
        if self._swapped_at and any(loss.is_swapped_in for loss in self._iter_losses()):
            self._reset_histories(self._swapped_at, discover_queues=False)
        self._swapped_at = None

    def _apply(
        self,
        unit: WriteUnit,
        writes: Mapping[tuple[int, bytes], Sequence[WriteCommand]],
        deletions: Mapping[tuple[int | None, bytes], Deletion],
        bulk_deletions: Sequence[DeletionEvent],
        *,
        keeps_content: bool,
    ) -> None:
        """Apply a command or transaction to each queue that it writes to."""
        undone = [
            queue_key
            for queue_key in deletions
            if _is_selected_deletion(deletions[queue_key], unit, bulk_deletions)
        ]
        # Parents in other queues keep waiting, since their children will be restored.
        spares_parents = any(
            deletions[queue_key].kind in _BULLMQ_DELETION_KINDS for queue_key in undone
        )
        for queue_key, queue_writes in writes.items():
            if history := self._get_history(*queue_key):
                history.keeps_content = keeps_content or self._undo_removals
                if deletion := deletions.get(queue_key):
                    is_undone = queue_key in undone
                    history.apply_deletion(
                        deletion.kind, queue_writes, unit.time_ms, is_undone=is_undone
                    )
                elif not spares_parents:
                    history.write(queue_writes)

    def compare_across_gap(
        self,
        end: AtOffset,
        start: AtOffset | RedisConnection,
        period_ms: range,
        hit: Collection[Queue],
        *,
        went_back_whole: bool,
        find_new_keys: NewKeyFinder = lambda: None,
        with_orphans: Collection[Queue] = (),
        is_unobserved: bool = False,
        has_evictions: bool = False,
    ) -> bool:
        """Compare the data before and after a gap. Return True if anything was lost.

        `start` is the start of the next chain, or the live server if there is none. `hit` lists
        queues known to have lost jobs in the gap, for example to a drain, which emits no event.
        `went_back_whole` is true if the server is known to have restarted with no data or stale
        data. `find_new_keys` returns the keys that the server's snapshot lacked, if they are known.
        In the queues `with_orphans`, jobs have lost their place. `is_unobserved` means that the
        server may have been up during the gap, so that workers could run jobs.

        Only one temporary server runs at a time, since each holds all the queues in memory.
        """
        comparisons = {}
        with self._start_temp_server(end) as conn:
            for queue in self._find_queues(conn, discover_queues=not self._scope.queues):
                with keyspace.using_database(conn, queue.db):
                    progress = live.read_progress(conn, queue)
                    marks = read_markers(conn, queue)
                went_back = queue in hit or (went_back_whole and not progress.last_event)
                facts = GapFacts(
                    went_back=went_back or None,
                    has_marks=bool(marks),
                    had_events=bool(progress.last_event),
                    has_evictions=has_evictions,
                )
                comparisons[queue] = _GapComparison(
                    progress,
                    facts,
                    has_orphans=queue in with_orphans,
                    restored=frozenset(iter_written_jobs(marks.items())),
                )
            # Export now, since an unused export is cheaper than reloading the chain.
            likely = (queue for queue in comparisons if went_back_whole or queue in hit)
            for queue, export in self._load(conn, likely).items():
                comparisons[queue].export_before = export
        if not comparisons:
            return False
        with (
            self._start_temp_server(start)
            if isinstance(start, AtOffset)
            else nullcontext(start) as conn
        ):
            self._read_after_gap(conn, comparisons)
            for queue, comparison in comparisons.items() if is_unobserved else ():
                with keyspace.using_database(conn, queue.db or 0):
                    has_events = events.has_events(conn, queue, comparison.progress.last_event)
                # A rollback to before a restore keeps the last event, since a restore adds none.
                comparison.facts.is_blind = not has_events or comparison.has_orphans

        possibly_affected = {
            queue: comparison
            for queue, comparison in comparisons.items()
            if not comparison.is_intact
        }
        if unloaded := [
            queue for queue in possibly_affected if possibly_affected[queue].export_before is None
        ]:
            with self._start_temp_server(end) as conn:
                for queue, export in self._load(conn, unloaded).items():
                    possibly_affected[queue].export_before = export
        has_lost = False
        for queue, comparison in possibly_affected.items():
            self._exclude_loaded(queue, comparison, find_new_keys)
            has_lost |= self._resume(self.histories[queue], comparison, period_ms)
        return has_lost

    def _exclude_loaded(
        self, queue: Queue, comparison: _GapComparison, find_new_keys: NewKeyFinder
    ) -> None:
        """Leave out what the application has removed from a Bull queue since the restart."""
        history = self.histories[queue]
        is_damaged = comparison.has_orphans or comparison.facts.has_dangling_ids
        if comparison.progress.last_event or is_damaged or self._undo_removals:
            return
        lines = self._iter_lines(comparison.export_after)
        # Without a surviving job, the whole queue may have been deleted after the restart.
        if not any(map(history.has_job, lines)) or (new_keys := find_new_keys()) is None:
            return

        def is_loaded(suffix: bytes) -> bool:
            return (queue.db or 0, queue.key(suffix)) not in new_keys

        history.forget_loaded(is_loaded)
        comparison.facts.ends = LaterEnds(ids={*filter(is_loaded, history.jobs)})

    def _read_after_gap(
        self, conn: RedisConnection, comparisons: Mapping[Queue, _GapComparison]
    ) -> None:
        for queue, comparison in comparisons.items():
            facts = comparison.facts
            facts.went_back = facts.went_back or _was_rolled_back(conn, queue, comparison.progress)
        affected = {queue: gap for queue, gap in comparisons.items() if not gap.is_intact}
        # Order matters: a job that runs concurrently on a live server must appear in its events.
        exports = self.exports.add(conn, affected)
        for queue, comparison in affected.items():
            facts, before = comparison.facts, comparison.progress
            with keyspace.using_database(conn, queue.db or 0):
                marks = read_markers(conn, queue)
            restored = {*iter_written_jobs(marks.items())}
            ends = _read_later_ends(conn, queue, before, had_marks=facts.has_marks)
            facts.ends = replace(ends, restored=restored, unrestored=comparison.restored - restored)
            if queue in exports:
                comparison.export_after = exports[queue]
                comparison.may_lack_only_events = _may_lack_only_events(conn, queue, before)
                facts.lacks_events = _has_incomplete_events(conn, queue, before)
                facts.has_marks |= bool(marks)
            if facts.lacks_events and comparison.export_before:
                jobs = self.histories[queue].jobs.values()
                unfinished = {job.id for job in jobs if job.state not in FINISHED_STATES}
                with keyspace.using_database(conn, queue.db or 0):
                    facts.has_dangling_ids = bool(find_dangling_ids(conn, queue, unfinished))

    def _resume(
        self, history: QueueReplayState, comparison: _GapComparison, period_ms: range
    ) -> bool:
        """Resume replaying a queue after a gap. Return True if it lost any data."""
        facts = comparison.facts
        before = partial(self._iter_lines, comparison.export_before)
        after = partial(self._iter_lines, comparison.export_after)
        # Users delete the events to free memory. Old jobs then survive, and others may have run.
        if comparison.may_lack_only_events and not facts.has_marks:
            facts.lacks_events |= any(map(history.has_job, after()))
        # A generated ID can only be reused if the counter went backward.
        went_back = facts.went_back or any(
            history.is_id_reused(line, facts.ends.ids) for line in after()
        )
        facts.went_back = went_back or facts.went_back
        verdicts = judge_gap(
            before, after, facts, period_ms.stop, undo_removals=self._undo_removals
        )
        lines = partial(self.exports.iter_lines, comparison.export_after)
        has_lost = history.resume(lines, period_ms.start, dict(verdicts), went_back=went_back)
        unwritable = comparison.export_after.unwritable
        return history.track_unexportable(unwritable, is_loss=went_back) or has_lost

    def _add_bases(self, bases: Iterable[bytes]) -> None:
        self._bases.update(bases)
        self._detector = DeletionDetector(self._bases)

    def _get_history(self, db: int, base: bytes) -> QueueReplayState | None:
        queue = queue_from_base(base, db or None, any_bytes=True)
        if queue is None or base not in self._bases or not self._scope.covers(db, queue.base_bytes):
            return None
        if queue not in self.histories:
            self.histories[queue] = QueueReplayState(undo_removals=self._undo_removals)
        return self.histories[queue]

    def _find_queues(self, conn: RedisConnection, *, discover_queues: bool) -> list[Queue]:
        """Return the tracked queues that exist on a server."""
        if discover_queues:
            self._add_bases(queue.base_bytes for queue in list_all_queues(conn))
        existing: list[Queue] = []
        for db in _list_databases(conn):
            names = filter(
                None,
                (queue_from_base(base, db or None, any_bytes=True) for base in sorted(self._bases)),
            )
            with keyspace.using_database(conn, db):
                in_scope = [queue for queue in names if self._scope.covers(db, queue.base_bytes)]
                existing += (snapshot.queue for snapshot in queues.snapshot_queues(conn, in_scope))
        return existing

    def _reset_histories(self, position: AtOffset, *, discover_queues: bool) -> None:
        """Reset every queue's history to its state at the given position."""
        previous_jobs = {queue: history.jobs for queue, history in self.histories.items()}
        open_losses = [loss for loss in self._iter_losses() if loss.fate == "lost"]
        with self._start_temp_server(position) as conn:
            existing = self._find_queues(conn, discover_queues=discover_queues)
            for queue in self.histories.keys() - existing:
                self.histories[queue].load_export(())
                self.histories[queue].track_unexportable((), is_loss=False)
            self._load(conn, existing)
        if self._swapped_at:
            for queue, jobs in previous_jobs.items():
                self.histories[queue].reopen_losses(jobs)
            for loss in open_losses:
                loss.is_swapped_in = loss.fate == "back"
        self._swapped_at = None

    def _iter_losses(self) -> Iterator[DeletedJob]:
        return (loss for history in self.histories.values() for loss in history.losses)

    def _load(self, conn: RedisConnection, names: Iterable[Queue]) -> dict[Queue, QueueExport]:
        """Load the initial state of queues from a server, and return their exports."""
        exports = self.exports.add(conn, names)
        for queue, export in exports.items():
            history = self.histories.setdefault(
                queue, QueueReplayState(undo_removals=self._undo_removals)
            )
            history.load_export(self.exports.iter_lines(export))
            history.track_unexportable(export.unwritable, is_loss=False)
            history.major = export.major or history.major
        return exports

    def _iter_lines(self, export: QueueExport | None) -> Iterator[QueueRecord]:
        return map(self.exports.load, export.offsets if export else ())


def list_all_queues(conn: RedisConnection) -> list[Queue]:
    """Return all queues on a temporary server."""
    with Masters(conn, one_node=True) as masters:
        snapshots, _coverage = discovery.find_queues(masters)
    return [snapshot.queue for snapshot in snapshots]


def _list_databases(conn: RedisConnection) -> list[int]:
    """Return non-empty databases, excluding `restore --replace` staging databases."""
    staging = find_staging_databases(conn)
    nonempty_dbs = (conn.db if db is None else db for db in keyspace.list_databases(conn))
    return [db for db in nonempty_dbs if db not in staging]


def _is_selected_deletion(
    deletion: Deletion, unit: WriteUnit, bulk_deletions: Sequence[DeletionEvent]
) -> bool:
    """Return whether a deletion is a single-job removal or belongs to a selected event."""
    return deletion.kind == "remove" or any(
        (event.db, event.base) == (deletion.db, deletion.base)
        and event.offset <= unit.offset <= event.end
        for event in bulk_deletions
    )


def _was_rolled_back(conn: RedisConnection, queue: Queue, before: QueueCounters) -> bool | None:
    """Return whether a queue was rolled back or deleted since `before`, or None if unknown.

    If the stream still has the last event of `before`, the queue continued from there, and its
    missing jobs were finished or removed in the meantime.
    """
    last = before.last_event
    with keyspace.using_database(conn, queue.db or 0):
        if events.has_events(conn, queue, last):
            return False
        current = live.read_progress(conn, queue)
    is_emptied = current.last_event and not current.first_event  # e.g. by trimEvents(0)
    is_event_missing = (
        last and not is_emptied and event_order(current.first_event) <= event_order(last)
    )
    return True if is_event_missing or retention.was_deleted(before, current) else None


def _may_lack_only_events(conn: RedisConnection, queue: Queue, before: QueueCounters) -> bool:
    """Return whether a queue has kept its ID counter, but its events stream is gone or new."""
    with keyspace.using_database(conn, queue.db or 0):
        current = live.read_progress(conn, queue)
    is_new = event_order(current.first_event) > event_order(before.last_event)
    is_deleted = bool(before.last_event) and (is_new or not current.last_event)
    return is_deleted and current.last_id >= before.last_id


def _has_incomplete_events(conn: RedisConnection, queue: Queue, before: QueueCounters) -> bool:
    """Return whether a queue had no events before a gap, or later events were trimmed."""
    if not before.last_event:
        return True
    with keyspace.using_database(conn, queue.db or 0):
        current = live.read_progress(conn, queue)
    is_trimmed = current.events_added is not None and not current.is_untrimmed
    return is_trimmed and event_order(current.first_event) > event_order(before.last_event)


def _read_later_ends(
    conn: RedisConnection, queue: Queue, before: QueueCounters, *, had_marks: bool
) -> LaterEnds:
    """Read which IDs have ended since `before`, and what tells whose ends those are."""
    last = before.last_event
    with keyspace.using_database(conn, queue.db or 0):
        current = live.read_progress(conn, queue)
        first = current.first_event
        # With incomplete events, a new job with a reused ID could be mistaken for the lost job.
        if not (last and first) or event_order(first) > event_order(last):
            return LaterEnds()
        ended = [*find_finished_jobs(events.read(conn, queue, last, current.last_event))]
        reads = (("HMGET", queue.key(job), "timestamp", "finishedOn") for job in ended)
        hashes = zip(ended, map(as_array, execute_pipeline(conn, reads)), strict=True)
        ids = {job for job, values in hashes if not (values and is_stub(*values))}
        if events.has_events(conn, queue, last):
            return LaterEnds(ids=ids)
        held = (
            rollbacks.get_held_job(event.fields) for event in events.read(conn, queue, "", last)
        )
        last_ms = get_event_ms(events.read_last_id(conn, queue, last))
        return LaterEnds(
            ids=ids,
            held={*filter(None, held)},
            last_event_ms=last_ms,
            is_earlier_stream=last_ms < get_event_ms(before.first_event),
            was_deleted=before.is_untrimmed,
            created_ms=get_event_ms(first) if had_marks and current.is_untrimmed else 0,
        )
