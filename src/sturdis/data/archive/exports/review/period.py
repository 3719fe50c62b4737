"""Enters an export and its journal into a ledger, in the order in which things happened."""

import math
import sqlite3
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from msgspec.structs import asdict

from sturdis.access.bullmq.export_format import JobLine, KeyLine, QueueRecord, SchedulerLine
from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.data.archive.exports.journal.segments import (
    JournalBlock,
    JournalSegment,
    SegmentHeader,
)
from sturdis.data.archive.exports.records import ExportQueueState, ExportRecord, ServerCounters
from sturdis.data.ledger import edits, events, lines, successors
from sturdis.data.ledger.queues import HeldJob, QueueHistory
from sturdis.data.ledger.restores import Restore, enter_restore
from sturdis.data.ledger.rollbacks import MAX_KEY_COUNT_AGE_MS
from sturdis.data.ledger.table import TERMINAL_STATES, Ledger
from sturdis.data.ledger.verdict import Wipe
from sturdis.model import formats
from sturdis.model.bullmq.changes import JobChange
from sturdis.model.bullmq.events import TERMINAL_EVENTS, event_sort_key, next_stream_id
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes

SAMPLE_INTERVAL_MS = 30_000

MAX_MESSAGE_LAG_MS = 500
"""How long after it was published a Bull message is read, and so dated."""

REMOVALS_PER_CANCELLATION = 3
"""Bull's `remove` calls LREM for each of its lists."""

LATE = "late"
"""The reason for a hole that lacks none of Bull's messages, but may hide a deletion among them."""

_WIPES_BY_GAP: dict[str, Wipe] = {"reset": "reset", "rollback": "rollback"}


class QueueChangedError(Exception):
    """Raised if a queue whose jobs were not all loaded turns out to need them."""


class ServerRestart(NamedTuple):
    """A restart or failover since the export."""

    earliest_ms: int = 0
    """The earliest time at which the new server process could have started."""
    is_empty: bool = False
    """Whether the server is known to have started with no keys."""


@dataclass
class QueueFeed:
    """How far a queue's journal has been read."""

    exported: ExportQueueState | None = None
    """The queue's state in the export, or None if it was created later."""
    earlier_export_ms: int = 0
    """If the export lacks a queue that has lost jobs, the time of the export before that loss."""
    is_journaled: bool = False
    """Whether the backup process knows the queue."""
    restores: list[Restore] | None = None
    """The restores that are yet to be entered, in order, or None if they were not looked for."""
    written_ms: dict[bytes, int] = field(default_factory=dict)
    """For Bull, when a restore has first written each ID."""
    lost_metadata: dict[int, list[QueueRecord]] = field(default_factory=dict)
    """By open loss, the schedulers and settings that a restore of it brings back."""
    read_ms: int = 0
    """When job changes were last read."""
    late_ms: int = 0
    """When a new job was last read too late to save its data."""
    newest_id: int = 0
    """For Bull, the most recently generated job ID."""
    evicted_after: str | None = None
    """The last event before evictions were first detected."""
    has_open_eviction: bool = False
    """Whether the ledger has jobs that an earlier eviction took from the queue."""
    obliterated_ms: int = 0
    """When the queue was deleted, if its last change has `JournalBlock.is_obliterate`."""
    sampled_events: list[str] = field(default_factory=list)
    """An event for every `SAMPLE_INTERVAL_MS` before the first gap, to recognize a snapshot by."""
    unchecked: set[int] = field(default_factory=set)
    """The serial numbers of jobs that are assumed to exist only because they have new events."""

    def list_lost_schedulers(self) -> list[SchedulerLine]:
        """Return the schedulers of the open losses that no restore has brought back."""
        lost = (line for saved in self.lost_metadata.values() for line in saved)
        return [line for line in lost if isinstance(line, SchedulerLine)]


class Period:
    """The time from an export to a later census.

    Args:
        database: An SQLite database with `table.SCHEMA`.
        base: The export's record.
        only_db: Limits the ledger to the queues of one database.
    """

    def __init__(
        self, database: sqlite3.Connection, base: ExportRecord, only_db: int | None = None
    ) -> None:
        self.ledger = Ledger(database, f"{base.time_ms:x}", base.time_ms)
        self.ledger.census_end_ms = base.time_ms + base.took_ms + MAX_MESSAGE_LAG_MS
        self.base = base
        self._only_db = only_db
        self.feeds: dict[Queue, QueueFeed] = defaultdict(QueueFeed)
        self.find_restores: Callable[[QueueHistory], list[Restore]] = lambda _queue: []
        self.restart: ServerRestart | None = None
        self.may_have_evicted_jobs = False
        """Whether a job that has completed may have run without its data."""
        self.was_eviction_restored = False
        """Whether a restore has found an eviction, and so has removed the signs of it."""
        self.segments: set[str] = set()
        self.unobserved_since_ms = math.inf
        """When the journal first paused, or was continued by another backup process."""
        self.lag_ms = 0
        """How long the oldest Bull change in the last segment waited to be stored."""
        self._tracking = {base.tracking}
        self._journaled_removals: int | None = 0
        evicted = {name for loss in base.losses if loss.kind == "eviction" for name in loss.queues}
        for state in (state for state in base.queues if self.is_in_scope(state.name)):
            queue = self.ledger.get_queue(state.name)
            queue.cursor = state.before.last_event
            queue.census_event = state.progress.last_event
            queue.census_ids = range(state.before.last_id + 1, state.progress.last_id + 1)
            queue.created_ms = state.progress.created_ms
            queue.reuse.may_predate_census = state.name in evicted
            self.feeds[state.name] = QueueFeed(
                state, is_journaled=True, newest_id=state.before.last_id
            )

    def is_in_scope(self, name: Queue) -> bool:
        """Return whether the ledger covers a queue's database."""
        return self._only_db in (None, name.db or 0)

    def load(self, export: Iterable[tuple[QueueRecord, bytes]]) -> None:
        """Enter the export's lines, each decoded and as stored."""
        ledger = self.ledger
        runs = groupby(
            export, lambda pair: (pair[0].prefix, pair[0].queue, pair[0].db, pair[0].file)
        )
        for (prefix, queue_name, db, file), pairs in runs:
            name, ledger.file = Queue(prefix, queue_name, db or None), file
            if self.is_in_scope(name) and not (queue := ledger.get_queue(name)).is_unchanged:
                ledger.add_initial_jobs(queue, self._filter_jobs(queue, pairs))
        for queue in ledger.changed_queues:
            queue.reuse.inheritors.update(ledger.find_inheritors(queue))

    def _filter_jobs(
        self, queue: QueueHistory, pairs: Iterable[tuple[QueueRecord, bytes]]
    ) -> Iterable[tuple[JobLine, bytes]]:
        exported = self.feeds[queue.name].exported
        overwritten = {*exported.overwritten} if exported else set()
        for line, content in pairs:
            if not isinstance(line, JobLine):
                self.ledger.add_metadata(queue, line)
            elif line.id not in overwritten:
                yield line, content

    def replay(self, segment: JournalSegment, *, is_early: bool = True, export_ms: int = 0) -> None:
        """Apply a segment of the journal. `export_ms` is the start of the next export, if any."""
        header, ledger = segment.header, self.ledger
        is_linked = header is not None and (
            not self.segments or not header.previous or header.previous in self.segments
        )
        self.segments.add(segment.name)
        has_paused = segment.time_ms - ledger.time_ms > MAX_KEY_COUNT_AGE_MS
        if has_paused or not (is_linked and header and header.previous):
            self.unobserved_since_ms = min(self.unobserved_since_ms, ledger.time_ms)
            for queue in ledger.changed_queues:
                ledger.doubt_deletions(queue)
        ledger.time_ms = segment.time_ms
        # A new backup process only records the gap of a queue that it finds on the server.
        with_gap = {block.name for block in segment.blocks if block.gap} if is_linked else ()
        for queue in () if is_linked and header and header.previous else ledger.changed_queues:
            if queue.is_bull and queue.name not in with_gap:  # BullMQ's cursors show a gap
                self.add_gap(queue, "unsubscribed", segment.time_ms)

        self.lag_ms = 0
        for block in (block for block in segment.blocks if self.is_in_scope(block.name)):
            # The export supersedes this block. Applying it could count a restart twice.
            if block.time_ms < self.base.time_ms and not block.is_bull:
                continue
            # The next period skips a block from before its export, even in a later segment.
            is_last_chance = block.time_ms < export_ms and not block.is_bull
            self.feeds[block.name].is_journaled = True
            self.apply(block, is_early=is_early or is_last_chance)
            if block.changes and block.is_bull:
                waited_ms = segment.time_ms - lines.get_event_ms(block.changes[0].event)
                self.lag_ms = max(self.lag_ms, waited_ms)
        self._record_tracking(header if is_linked else None)

    def _record_tracking(self, header: SegmentHeader | None) -> None:
        self._tracking.add(header.tracking if header else "")
        if header and header.counters and header.counters.run_ids == self.base.run_ids:
            self._journaled_removals = self.count_unexplained_removals(header.counters)

    @property
    def is_tracking_confirmed(self) -> bool:
        """Whether keys were tracked throughout the journal, and the server has named any."""
        return "confirmed" in self._tracking and "" not in self._tracking

    def find_untracked_ms(self, *, is_journaled: bool) -> int:
        """Return since when changes without an event are unknown, or 0 if all were recorded.

        `is_journaled` tells whether the journal reaches up to the end of the period.
        """
        if is_journaled and self.is_tracking_confirmed:
            return 0
        base = self.base
        return base.time_ms if base.tracking else base.full_ms or base.time_ms

    def may_hide_cancellations(self, now: ServerCounters) -> bool:
        """Return whether Bull can have removed a job that key tracking has not reported."""
        if self.is_tracking_confirmed:
            return False
        removals = (
            self._journaled_removals if self.restart else self.count_unexplained_removals(now)
        )
        return removals is None or removals >= REMOVALS_PER_CANCELLATION

    def compare_evictions(self, now: ServerCounters, *, is_uncounted: bool = False) -> int:
        """Record whether the server has evicted keys since the export, and return how many.

        `is_uncounted` tells that the queues show an eviction from before a restart.
        """
        evictions = now.evictions_since(self.base.counters) or 0
        is_journaled = any(feed.evicted_after is not None for feed in self.feeds.values())
        if self.restart and (is_journaled or is_uncounted):  # the restart has reset the count
            evictions, self.may_have_evicted_jobs = sys.maxsize, True
        for queue in self.ledger.queues.values():
            queue.has_evictions = evictions > 0
        return evictions

    def count_unexplained_removals(self, now: ServerCounters) -> int | None:
        """Return the list removals since the export that no finished job explains, if known."""
        removals = now.removals_since(self.base.counters)
        ends = sum(queue.throughput.ends for queue in self.ledger.queues.values())
        return None if removals is None else max(0, removals - ends)  # each end takes one LREM

    def apply(self, block: JournalBlock, *, is_early: bool = True) -> None:
        """Apply a block of changes to a queue, ignoring changes that were already applied."""
        ledger = self.ledger
        queue = ledger.get_queue(block.name)
        is_new = bool(block.gap) or event_sort_key(block.cursor) > event_sort_key(queue.cursor)
        if queue.is_unchanged:
            if is_new:
                raise QueueChangedError
            return
        if queue.omitted is not None and any(_reuses_id(queue, change) for change in block.changes):
            raise QueueChangedError
        self._apply_settings(queue, block)
        repeated = self._find_repeated_events(queue, block)
        self._apply_gaps(queue, block)
        if is_new or block.is_bull:
            self._record_activity(queue, block)

        for change in events.drop_passing_jobs(ledger, queue, block.changes):
            self._enter_restores_before(queue, change)
            if change.event not in repeated or events.find_holder(ledger, queue, change.id):
                events.apply_change(ledger, queue, change, is_early=is_early)
        for restore in self._take_restores(queue, event_sort_key(queue.cursor)):
            self._enter(queue, restore)
        self._apply_edits(queue, block)
        self._apply_relations(queue, block)

    def _apply_edits(self, queue: QueueHistory, block: JournalBlock) -> None:
        for edit in block.edits:
            edits.apply_edit(self.ledger, queue, edit)
        if block.removed or block.deleted or block.released:
            edits.apply_deletions(self.ledger, queue, block)
        successors.record_claims(self.ledger, queue, block)
        if block.has_fallen:
            edits.withdraw_causes(self.ledger, queue, block.time_ms)
        if block.is_interrupted:
            self.ledger.doubt_deletions(queue)

    def _apply_gaps(self, queue: QueueHistory, block: JournalBlock) -> None:
        if event_sort_key(block.after) > event_sort_key(queue.cursor):
            self.add_gap(queue, "trimmed", block.time_ms, next_event=next_stream_id(block.after))
        if block.gap:
            pace = queue.throughput.pace if block.was_busy else 0
            # Without a first event, everything up to the cursor is missing.
            next_event = block.first or (block.cursor and next_stream_id(block.cursor))
            step = self.add_gap(
                queue, block.gap, block.time_ms, is_blind=block.is_blind, next_event=next_event
            )
            queue.paces[step] = pace
        elif block.is_blind and self._may_follow_deletion(queue, block):
            self.add_gap(queue, LATE, block.time_ms, is_blind=False)
        elif block.first and not queue.cursor:  # a new stream, which lacks the events of a restore
            for restore in self._take_restores(queue, _precede(block.first)):
                self._enter_before_reset(queue, restore, block.time_ms)

    def _may_follow_deletion(self, queue: QueueHistory, block: JournalBlock) -> bool:
        """Return whether Bull's messages show a pause, as in an obliterate, or a reused ID."""
        added = (change.id for change in block.changes if change.added)
        holders = (events.find_holder(self.ledger, queue, job) for job in added)
        return block.is_paused is not None or any(
            holder and holder.state == "waiting" for holder in holders
        )

    def add_gap(
        self,
        queue: QueueHistory,
        reason: str,
        time_ms: int,
        *,
        is_blind: bool = True,
        next_event: str = "",
    ) -> int:
        """Record a hole that ends before `next_event`, and return its step.

        A restore within the hole splits it, because only the later part concerns its jobs.
        """
        end = (time_ms, math.inf) if queue.is_bull else _precede(next_event)
        for restore in self._take_restores(queue, event_sort_key(queue.cursor)):
            self._enter(queue, restore)
        for restore in self._take_restores(queue, end) if queue.is_bull and not is_blind else ():
            self._enter(queue, restore)

        wipe = _WIPES_BY_GAP.get(reason, "")
        hole = self.ledger.add_hole(queue, time_ms, is_blind=is_blind, wipe=wipe, reason=reason)
        for restore in self._take_restores(queue, end):
            if self._enter(queue, restore):
                self.ledger.add_hole(queue, time_ms, is_blind=is_blind, wipe=wipe, reason=reason)
        return hole.step

    def enter_remaining_restores(self, queue: QueueHistory, time_ms: int) -> None:
        """Enter the restores after a queue's last event. Call this once it has no more events."""
        for restore in self._take_restores(queue, (math.inf,)):
            self._enter_before_reset(queue, restore, time_ms)

    def _enter_before_reset(self, queue: QueueHistory, restore: Restore, time_ms: int) -> None:
        """Enter a restore whose event, if it has one, is no longer in the queue's stream."""
        if self._enter(queue, restore) and restore.event:
            self.ledger.add_hole(queue, time_ms, is_blind=True, wipe="reset", reason="reset")

    def _enter_restores_before(self, queue: QueueHistory, change: JobChange) -> None:
        if not self._list_restores(queue):
            return
        end = _precede(change.event)
        # Bull's events are dated by another clock. An unknown job whose ID a restore has written is
        # from that restore, unless the export has missed it.
        is_after_export = end[0] > self.ledger.census_end_ms
        written_ms = self.feeds[queue.name].written_ms.get(to_bytes(change.id), 0)
        if is_after_export and not change.added and 0 < written_ms - end[0] <= MAX_CLOCK_SKEW_MS:
            holder = events.find_holder(self.ledger, queue, change.id)
            if holder is None or holder.state in TERMINAL_STATES:
                end = (written_ms, math.inf)
        for restore in self._take_restores(queue, end):
            self._enter(queue, restore)

    def _list_restores(self, queue: QueueHistory) -> list[Restore]:
        feed = self.feeds[queue.name]
        if feed.restores is None:
            feed.restores = sorted(self.find_restores(queue), key=lambda restore: restore.position)
            for restore in reversed(feed.restores) if queue.is_bull else ():
                feed.written_ms |= dict.fromkeys((job.id for job in restore.jobs), restore.time_ms)
        return feed.restores

    def _take_restores(self, queue: QueueHistory, end: tuple[float, ...]) -> list[Restore]:
        pending = self._list_restores(queue)
        taken = [restore for restore in pending if restore.position <= end]
        del pending[: len(taken)]
        return taken

    def _enter(self, queue: QueueHistory, restore: Restore) -> bool:
        """Enter a restore, and return whether it has written any of the ledger's jobs."""
        feed, ledger = self.feeds[queue.name], self.ledger
        count = len(queue.restores)
        for loss in enter_restore(ledger, queue, restore):
            for line in feed.lost_metadata.pop(loss, ()):
                is_new = isinstance(line, SchedulerLine) and not ledger.has_template(queue, line.id)
                if is_new or not (feed.exported or queue.settings):
                    ledger.add_metadata(queue, line)
        return len(queue.restores) > count

    def _apply_settings(self, queue: QueueHistory, block: JournalBlock) -> None:
        if block.major is not None:
            queue.major = block.major
        # After a bulk deletion, keep the previous settings.
        if block.settings is not None and not (queue.wipes and queue.settings):
            if not queue.settings:  # after the first read, events report the pause state sooner
                queue.is_paused = "paused" in block.settings
            # After an eviction, BullMQ recreates the hash with a single field.
            was_evicted = "version" in queue.settings and "version" not in block.settings
            queue.settings = {**queue.settings, **block.settings} if was_evicted else block.settings
        is_newer = queue.is_bull or event_sort_key(block.cursor) > event_sort_key(queue.cursor)
        if block.is_paused is not None and is_newer and not queue.wipes:
            if block.is_paused and not queue.is_paused:
                queue.paused_ms = block.time_ms
            queue.is_paused = block.is_paused
        if block.is_paused is not None:
            queue.has_new_pause = block.is_paused
        feed = self.feeds[queue.name]
        if feed.evicted_after is None:
            feed.evicted_after = block.evicted_after

    def _find_repeated_events(self, queue: QueueHistory, block: JournalBlock) -> set[str]:
        """Return the events in a block that another backup process already recorded.

        If that process saw a job added and completed in one read, the job must not get a row.
        """
        cursor = event_sort_key(queue.cursor)
        if block.gap or queue.holes or event_sort_key(block.after) >= cursor:
            return set()
        exported = self.feeds[queue.name].exported
        start = event_sort_key(exported.before.last_event if exported else "")
        ids = (change.event for change in block.changes)
        return {event for event in ids if start < event_sort_key(event) <= cursor}

    def _record_activity(self, queue: QueueHistory, block: JournalBlock) -> None:
        feed = self.feeds[queue.name]
        queue.cursor = block.cursor
        queue.cleaned += block.cleaned
        queue.throughput.add_read(block.changes, is_new_queue=block.gap == "reset")
        feed.obliterated_ms = block.time_ms if block.is_obliterate else 0
        if block.last_id is not None:
            feed.newest_id = block.last_id
        if not block.changes:
            return
        feed.read_ms = max(feed.read_ms, block.time_ms)
        if unread := {change.id for change in block.changes if change.added and not change.fields}:
            queue.unread_jobs.append(unread)
            queue.unread_step, queue.unread_ms = self.ledger.advance(), block.time_ms
            if block.gap and self.restart:  # they can precede the new subscription
                queue.untracked_step = queue.unread_step
        if any(self._was_read_late(block, change) for change in block.changes):
            feed.late_ms = block.time_ms
        if block.is_bull:
            ids = (int(change.id) for change in block.changes if change.may_have_generated_id)
            feed.newest_id = max((0 if block.gap == "reset" else feed.newest_id, *ids))
            return
        event = block.changes[0].added or block.changes[0].event
        last_ms = lines.get_event_ms(feed.sampled_events[-1]) if feed.sampled_events else 0
        if not queue.holes and lines.get_event_ms(event) >= last_ms + SAMPLE_INTERVAL_MS:
            feed.sampled_events.append(event)

    def _was_read_late(self, block: JournalBlock, change: JobChange) -> bool:
        if not change.added or change.fields or change.state in TERMINAL_EVENTS:
            return False
        return block.time_ms - lines.get_event_ms(change.added) > self.base.journal_ms

    def _apply_relations(self, queue: QueueHistory, block: JournalBlock) -> None:
        """Apply a block's job order, child statuses, deduplication keys and schedulers."""
        ledger = self.ledger
        execute = ledger.database.execute
        line_fields = ledger.build_line_fields(queue)
        ledger.step += len(block.front)
        ranked = enumerate(map(to_bytes, block.front), start=-ledger.step)
        query = "UPDATE jobs SET rank = ? WHERE queue = ? AND id = ? AND holds_id"
        ledger.database.executemany(query, [(rank, queue.number, job) for rank, job in ranked])

        for child in block.children:
            if child.is_awaited:
                ledger.index_child(child.key)
            row = (block.db, to_bytes(child.parent), to_bytes(child.key), formats.encode(child))
            execute("INSERT OR REPLACE INTO children VALUES (?, ?, ?, ?)", row)
        for name, (owner, expires) in block.keys.items():
            query = "DELETE FROM others WHERE queue = ? AND kind = 'key' AND name = ?"
            execute(query, (queue.number, to_bytes(f"de:{name}")))
            has_key = "deduplication = ? AND id = ? AND is_released"
            ledger.update(queue, "is_released = 0", has_key, to_bytes(name), to_bytes(owner))
            key = KeyLine(
                kind="key", key=f"de:{name}", values=[owner], expires=expires, **line_fields
            )
            ledger.add_metadata(queue, key)
        for name, (owner, fields) in block.held.items():
            holder = events.find_holder(ledger, queue, owner)
            queue.held[name] = HeldJob(owner, holder.serial if holder else None, fields)

        for scheduler in block.schedulers:
            queue.unscheduled.discard(scheduler.id)
            queue.scheduler_sightings[scheduler.id] = ledger.step
            if "name" in scheduler.fields or not ledger.has_template(queue, scheduler.id):
                line = SchedulerLine(kind="scheduler", **line_fields, **asdict(scheduler))
                ledger.add_metadata(queue, line)
        # A restore can add a job whose scheduler an obliterate has just taken.
        reset_step = max((hole.step for hole in queue.holes if hole.wipe == "reset"), default=0)
        queue.unscheduled.update(
            name
            for name in block.unscheduled
            if queue.scheduler_sightings.get(name, 0) >= reset_step
        )
        for job in block.superseded:
            events.supersede(ledger, queue, "id = ? AND NOT is_removed", to_bytes(job))


def _precede(event: str) -> tuple[float, ...]:
    """Return the last position before an event, or the very first if there is no event."""
    *head, number = event_sort_key(event) or (0, 0)
    return *head, number - 0.5


def _reuses_id(queue: QueueHistory, change: JobChange) -> bool:
    """Return whether a job was added after the census, with an ID that was generated before."""
    is_new = event_sort_key(change.added) > event_sort_key(queue.census_event)
    return is_new and change.may_have_generated_id and int(change.id) < queue.census_ids.stop
