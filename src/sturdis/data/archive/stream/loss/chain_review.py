"""Finds the losses in one chain and in the gap before it, and adds them to a review.

A chain is a snapshot and the unbroken replication stream after it; a gap lies between two chains.
"""

import re
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from copy import deepcopy
from functools import partial

from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, StreamSegment
from sturdis.data.archive.records import losses, segments
from sturdis.data.archive.records.losses import (
    SINGLE_QUEUE_CAUSES,
    LossCause,
    LostQueue,
    QuietLoss,
    StreamLoss,
)
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.chain_start import read_start_record
from sturdis.data.archive.stream.key_count import is_large_drop, read_last_key_count
from sturdis.data.archive.stream.loss import (
    deletions,
    job_inventory,
    job_writes,
    overwrites,
    stuck_jobs,
)
from sturdis.data.archive.stream.loss.deletion_index import DeletionIndex
from sturdis.data.archive.stream.loss.deletions import Deletion, DeletionDetector, DeletionEvent
from sturdis.data.archive.stream.loss.expiries import ExpiringKeys
from sturdis.data.archive.stream.loss.job_inventory import InventoryJob, JobInventory
from sturdis.data.archive.stream.loss.job_writes import RestoredJobTracker
from sturdis.data.archive.stream.loss.overwrites import JobsAboveCounter, StrandedJob
from sturdis.data.archive.stream.loss.replay import ChainCursor, ChainReplay
from sturdis.data.archive.stream.loss.restarts import RestartGap
from sturdis.data.archive.stream.loss.review_state import LossReview, count_missing_jobs, log_loss
from sturdis.data.archive.stream.loss.state_keys import StateKeys
from sturdis.data.archive.stream.parsing import (
    WriteUnit,
    parse_units,
)
from sturdis.errors import ArchiveError
from sturdis.model.aof.resp import RESTORE_FLUSH_MARKER
from sturdis.model.bullmq.expectations import Expectations
from sturdis.model.bullmq.queues import Queue, queue_from_base
from sturdis.text.logs import Logger

logger = Logger(__name__)

_EventsByQueue = dict[tuple[int | None, bytes], list[DeletionEvent]]

_FLUSH_CAUSES: Mapping[bytes, LossCause] = {b"FLUSHALL": "flushall", b"FLUSHDB": "flushdb"}
_SWAPDB_PATTERN = re.compile(rb"\r\nSWAPDB\r\n", re.IGNORECASE)

MAX_QUIET_LOSSES = 20
MAX_CHAIN_ENDS = 3
MAX_STOPPED_SCHEDULERS = 100

OVERWRITE_BATCH_MS = 30_000
"""Jobs that are overwritten within this time are recorded as one loss."""

NO_EVIDENCE_MESSAGE = "nothing shows whether they have run meanwhile, or were cancelled"


class _UnreadableError(Exception):
    """Raised when the jobs at a backup position cannot be read."""


@contextmanager
def _translate_read_errors() -> Iterator[None]:
    try:
        yield
    except ArchiveError as error:
        if error.code not in UNREADABLE_ERROR_CODES:
            raise
        raise _UnreadableError(error.what) from error
    except (ValueError, IndexError) as error:
        raise _UnreadableError(f"cannot read the keys in the backup: {error}") from error
    except sqlite3.Error as error:
        raise _UnreadableError(f"cannot write a temporary file: {error}") from error


class ChainReviewer:
    """Scans one chain and records its losses in a review."""

    def __init__(
        self,
        store: Store,
        chain: Chain,
        review: LossReview,
        expected: Expectations,
        checkpoint: Callable[[], None],
    ) -> None:
        self._store = store
        self._chain = chain
        self._expected = expected
        self._review = review
        self._checkpoint = checkpoint
        self._inventory = ChainCursor(store, chain, JobInventory, checkpoint)
        self._states = ChainCursor(store, chain, StateKeys, checkpoint)
        self._detector = DeletionDetector()
        self._events: dict[tuple[bytes, ...], _EventsByQueue] = {}

    def close(self) -> None:
        """Release the replays and their temporary files."""
        self._inventory.close()
        self._states.close()

    def _get_inventory_at(self, offset: int) -> JobInventory:
        """Return the server's queues and jobs at an offset. Offsets must not decrease."""
        with self._replaying():
            return self._inventory.seek(offset)

    def _get_states_at(self, offset: int) -> StateKeys:
        with self._replaying():
            return self._states.seek(offset)

    @contextmanager
    def _replaying(self) -> Iterator[None]:
        try:
            with _translate_read_errors():
                yield
        except _UnreadableError:
            self.close()  # a later snapshot may be intact
            raise

    def _subtract_present_jobs(self, offset: int) -> None:
        """Remove from the open losses the jobs that the server has at an offset."""
        for loss in self._review.losses:
            for lost in loss.queues:
                after = self._get_inventory_at(offset)
                stuck_jobs.subtract_present_jobs(
                    lost, loss.time_ms, after, partial(self._get_states_at, offset)
                )

    def _list_lost_queues(self) -> list[LostQueue]:
        return [queue for loss in self._review.losses for queue in loss.queues]

    def _exclude_listed_jobs(self, lost: LostQueue, before: JobInventory) -> LostQueue:
        return stuck_jobs.exclude_listed_jobs(lost, before, self._list_lost_queues())

    def _add_loss(self, loss: StreamLoss) -> None:
        if not loss.queues and not loss.unknown:
            log_loss(loss, "no loss, because no queue had jobs")
            return
        # After an error, the same part of the stream is read again.
        recorded = [(other.chain, other.position, other.unknown) for other in self._review.losses]
        if (loss.chain, loss.position, loss.unknown) not in recorded:
            self._review.losses.append(replace(loss, total_jobs=count_missing_jobs(loss)))

    def _record_failed_job_loss(
        self, loss: StreamLoss, deleted: Counter[Queue], orphaned: Counter[Queue]
    ) -> None:
        """Record a quiet loss of failed jobs, without those that a loss of other jobs includes."""
        is_loss = any(
            other.position == loss.position and any(lost.jobs for lost in other.queues)
            for other in self._review.losses
        )
        if failed := +orphaned if is_loss else orphaned + deleted:
            quiet = QuietLoss(
                cause=loss.kind,
                position=loss.position,
                time_ms=loss.time_ms,
                file=losses.compute_file_id(loss.position.rpartition(":")[0], loss.offset),
                queues=[*failed],
                jobs=failed.total(),
                with_orphans=[*+orphaned],
            )
            earlier = [other for other in self._review.of_failed_jobs if other != quiet]
            self._review.of_failed_jobs = [*earlier, quiet][-MAX_QUIET_LOSSES:]

    def read_start(self) -> None:
        """Read the first snapshot of a backup, which has no earlier chain to compare with."""
        with suppress(_UnreadableError), _translate_read_errors():
            self._find_low_counters()

    def _find_low_counters(self) -> None:
        """Find the chain's initial queues, and the jobs that are above their queue's counter."""
        inventory = self._get_inventory_at(self._chain.snapshots[0].offset)
        queues = inventory.queues()
        # The stream does not reveal an idle queue with a custom prefix.
        self._detector.register_queues(queue.base_bytes for queue in queues)
        candidates = (
            JobsAboveCounter.find(inventory, queue, inventory.get_id_counter(queue))
            for queue in queues
        )
        self._review.above_counter = [jobs for jobs in candidates if jobs.is_at_risk]

    def read_gap(self, before: Chain) -> None:
        """Compare the end of the previous chain with this chain's first snapshot."""
        first = self._chain.snapshots[0]
        last = before.last
        position = layout.format_position(before.history, last.offset)
        loss = StreamLoss(
            cause="restart",
            chain=before.name,
            position=position,
            time_ms=last.time_ms,
            next_chain=self._chain.name,
        )
        if missing := [lost for lost in self._list_lost_queues() if lost.jobs]:
            ends = {before.name: deepcopy(missing)} | self._review.lost_at_end
            self._review.lost_at_end = dict(sorted(ends.items())[-MAX_CHAIN_ENDS:])
        try:
            with _translate_read_errors(), ExitStack() as stack:
                after = self._get_inventory_at(first.offset)
                self._subtract_present_jobs(first.offset)
                self._find_low_counters()
                self._populate_gap_details(loss, before)
                replay = ChainReplay(
                    store=self._store,
                    chain=before,
                    offset=loss.offset,
                    model=JobInventory(),
                    checkpoint=self._checkpoint,
                )
                stack.callback(replay.model.close)
                are_keys_jobs = self._compare(loss, before, replay.advance(loss.offset), after)
                if are_keys_jobs or self._have_keys_expired(loss, before):
                    self._review.explained.append(self._chain.name)
        except _UnreadableError as error:
            if not loss.position.startswith(self._chain.history):  # otherwise there was no restart
                self._add_loss(replace(loss, unknown=str(error)))

    def _populate_gap_details(self, loss: StreamLoss, before: Chain) -> None:
        store = self._store
        chain = self._chain
        if chain_end := segments.read_chain_end(store, before):
            loss.position = layout.format_position(chain_end[0].history, chain_end[1].offset)
            loss.time_ms = chain_end[0].time_ms
        loss.keys_before = read_last_key_count(store, before)[0]
        loss.keys_after = segments.read_record(store, chain, chain.snapshots[0]).keys
        loss.most_keys = loss.keys_after
        record = read_start_record(store, chain)
        loss.has_kept_running = record.is_of_same_master(read_start_record(store, before))
        loss.has_kept_running |= loss.position.startswith(chain.history)

    def _compare(
        self, loss: StreamLoss, previous: Chain, before: JobInventory, after: JobInventory
    ) -> bool:
        """Record the jobs lost in a gap, and return whether jobs explain the key count.

        They do if at least half of the keys belonged to queues, and no queue's verdict is unknown.
        """
        time_ms = self._chain.snapshots[0].time_ms
        queues = [queue for queue in before.queues() if (queue.db or 0) not in before.staging]
        comparisons = {
            queue: job_inventory.compare(queue, before, after, time_ms) for queue in queues
        }
        is_same_history = loss.position.startswith(self._chain.history)
        if not is_same_history:
            record = read_start_record(self._store, self._chain)
            restart = RestartGap(self._store, previous, loss, record)
            restart.evaluate_eventless_queues(comparisons, before, after)
        orphans, orphaned_failed = self._find_new_orphans(loss, previous, queues, before, after)
        load_states = partial(self._get_states_at, self._chain.snapshots[0].offset)
        for queue, comparison in comparisons.items():
            is_damaged = queue in orphans or (
                not comparison.is_continuous
                and stuck_jobs.has_dangling_ids(queue, before, after, load_states)
            )
            # That proves a deletion, so survivors do not show where a snapshot ends.
            if is_damaged and not comparison.was_rolled_back:
                comparisons[queue] = replace(
                    comparison, was_drained=True, cutoff=None, loaded_ids=frozenset()
                )
        verdicts = losses.evaluate_queues(comparisons, is_same_history=is_same_history)
        has_older_events = "lost" in verdicts.values() and after.has_older_events(before)
        loss.came_back = losses.classify_restart_data(
            comparisons.values(), is_same_history=is_same_history, has_older_events=has_older_events
        )
        # All queues are saved together, so queues without evidence of their own were rolled back
        # too.
        if loss.came_back == "older":
            verdicts |= {queue: "lost" for queue in queues if comparisons[queue].lacks_newer_job}
        for verdict, unknown in (("lost", ""), ("unknown", NO_EVIDENCE_MESSAGE)):
            matching = (queue for queue in queues if verdicts[queue] == verdict)
            lost = (
                job_inventory.find_lost_jobs(queue, before, after, comparisons[queue])
                for queue in matching
            )
            unlisted = (self._exclude_listed_jobs(part, before) for part in lost)
            missing = [part for part in unlisted if part.jobs]
            if verdict == "lost":
                self._add_unqueued_jobs(missing, queues, orphans, before, after)
            if missing:
                self._add_loss(replace(loss, queues=missing, unknown=unknown))
        lost_queues = (queue for queue in queues if verdicts[queue] == "lost")
        failed = {queue: job_inventory.count_failed(queue, before, after) for queue in lost_queues}
        self._record_failed_job_loss(loss, Counter(failed), orphaned_failed)
        stopped = dict.fromkeys(self._review.stopped_schedulers)
        for queue in queues:
            schedulers = stuck_jobs.iter_stopped_schedulers(queue, before, after, load_states)
            stopped |= dict.fromkeys(schedulers)
        self._review.stopped_schedulers = [*stopped][-MAX_STOPPED_SCHEDULERS:]
        return "unknown" not in verdicts.values() and 2 * before.count_keys() >= loss.keys_before

    def _find_new_orphans(
        self,
        loss: StreamLoss,
        previous: Chain,
        queues: Sequence[Queue],
        before: JobInventory,
        after: JobInventory,
    ) -> tuple[dict[Queue, LostQueue], Counter[Queue]]:
        """Return what `stuck_jobs.find_new_orphans` finds in each queue."""
        load_states = partial(self._get_states_at, self._chain.snapshots[0].offset)
        with closing(ChainCursor(self._store, previous, StateKeys, self._checkpoint)) as earlier:
            parts = [
                stuck_jobs.find_new_orphans(
                    queue, before, after, load_states, partial(earlier.seek, loss.offset)
                )
                for queue in queues
            ]
        failed = Counter({part.queue: count for part, count in parts})
        return {part.queue: part for part, _count in parts if part.jobs}, failed

    def _add_unqueued_jobs(
        self,
        missing: list[LostQueue],
        queues: Sequence[Queue],
        orphans: Mapping[Queue, LostQueue],
        before: JobInventory,
        after: JobInventory,
    ) -> None:
        load_states = partial(self._get_states_at, self._chain.snapshots[0].offset)
        parts = {part.queue: part for part in missing}
        earlier = [lost for lost in self._list_lost_queues() if lost.jobs]
        for queue in queues:
            unqueued = stuck_jobs.find_unqueued_jobs(queue, before, after, load_states, earlier)
            if queue in orphans:
                unqueued.merge(orphans[queue])
            if queue in parts:
                parts[queue].merge(unqueued)
            elif unqueued.jobs:
                missing.append(unqueued)

    def _have_keys_expired(self, loss: StreamLoss, before: Chain) -> bool:
        """Return whether key expiry explains a large drop in key count after a restart."""
        if not is_large_drop(loss.keys_after, loss.keys_before):
            return False
        with closing(ExpiringKeys(loss.time_ms, self._chain.snapshots[0].time_ms)) as expiries:
            replay = ChainReplay(
                store=self._store,
                chain=before,
                offset=loss.offset,
                model=expiries,
                checkpoint=self._checkpoint,
            )
            expired = replay.advance(loss.offset).count()
        return not is_large_drop(loss.keys_after, loss.keys_before - expired)

    def read_stream(self) -> None:
        """Scan the segments that have not been reviewed yet."""
        review = self._review
        objects = self._chain.segments
        start = max(0, sum(entry.position.offset <= review.offset for entry in objects) - 1)
        unread = replace(self._chain, segments=objects[start:])
        self._detector.register_queues(review.bases)
        review.bases = self._detector.bases
        for segment in self._read(unread):
            if segment.head.end > review.offset:
                self._read_segment(segment)
                review.offset = segment.head.end

    def _read(self, chain: Chain) -> Iterator[StreamSegment]:
        for segment in segments.read_intact(self._store, chain):
            self._checkpoint()
            yield segment

    def _read_segment(self, segment: StreamSegment) -> None:
        body = segment.body
        missing = self._list_lost_queues()
        for loss in self._review.losses:
            loss.most_keys = max(loss.most_keys, segment.head.keys or 0)
        may_restore = bool(missing) and (
            any(lost.queue.key(b"") in body for lost in missing)
            or _SWAPDB_PATTERN.search(body) is not None
        )
        at_risk = (jobs.queue for jobs in self._review.above_counter if jobs.is_at_risk)
        may_overwrite = any(queue.key(b"") in body for queue in at_risk)
        may_overwrite = may_overwrite or overwrites.may_lower_counter(body, self._detector)
        if not (may_restore or may_overwrite or self._detector.may_have_trace(body)):
            return
        tracker = RestoredJobTracker(missing)
        for unit in parse_units(segment):
            names = {name for _db, name, args in unit.writes if args[1:] != [RESTORE_FLUSH_MARKER]}
            if unit.offset < self._review.offset:
                continue
            # After an error, earlier units must not be applied to the jobs that came after them.
            self._review.offset = unit.offset
            if self._read_overwrites(unit):
                tracker = RestoredJobTracker(self._list_lost_queues())
            if b"SWAPDB" in names:  # a full restore, which flushes the data it replaced
                self._read_swap(unit)
            elif not names.isdisjoint(_FLUSH_CAUSES):
                self._read_flush(unit)
                tracker = RestoredJobTracker(self._list_lost_queues())
            else:
                if self._read_deletions(unit):
                    tracker = RestoredJobTracker(self._list_lost_queues())
                tracker.process_unit(unit)

    def _read_overwrites(self, unit: WriteUnit) -> bool:
        """Record unfinished jobs that a write unit overwrites. Return True if there were any."""
        chain = self._chain.name
        loss = StreamLoss("del", chain, unit.position, unit.time_ms, next_chain=chain)
        has_lost = self._read_stranded_jobs(unit, loss)
        for jobs in self._review.above_counter:
            for job_id, timestamp in jobs.apply(unit.writes) if jobs.is_at_risk else ():
                try:
                    job = self._get_inventory_at(unit.offset).get_job(jobs.queue, job_id)
                except _UnreadableError as error:
                    self._add_loss(replace(loss, unknown=str(error)))
                    jobs.clear()
                    break
                if job and not job.is_finished and job.timestamp != timestamp:
                    lost = self._open_overwrite_loss(loss, jobs.queue, job)
                    lost.add_by_id(job.id, job.timestamp)
                    has_lost = True
        for queue, counter in overwrites.iter_set_counters(unit.writes, self._detector):
            # A restore sets the counter too, so a damaged backup is no sign of a loss here.
            with suppress(_UnreadableError), _translate_read_errors():
                before = self._get_inventory_at(unit.offset)
                if counter < before.get_id_counter(queue):
                    self._review.above_counter.append(JobsAboveCounter.find(before, queue, counter))
        return has_lost

    def _read_stranded_jobs(self, unit: WriteUnit, loss: StreamLoss) -> bool:
        """Record the jobs that a write unit strands. Return True if there were any."""
        # A queue is tracked twice if its counter was lost twice.
        stranded = dict.fromkeys(
            StrandedJob(loss.chain, unit.offset, jobs.queue, job_id, timestamp)
            for jobs in self._review.above_counter
            for job_id, timestamp in jobs.find_stranded(unit.writes).items()
        )
        try:
            for job in stranded:
                lost = self._open_overwrite_loss(loss, job.queue, job)
                lost.add_by_id(job.id, job.timestamp)
        except _UnreadableError as error:
            self._add_loss(replace(loss, unknown=str(error)))
        self._review.stranded += stranded
        return bool(stranded)

    def _open_overwrite_loss(
        self, loss: StreamLoss, queue: Queue, job: InventoryJob | StrandedJob
    ) -> LostQueue:
        """Return a queue's part of a recent loss of the same kind, or else add it to `loss`."""
        for earlier in self._review.losses:
            is_recent = loss.time_ms - earlier.time_ms <= OVERWRITE_BATCH_MS
            if is_recent and (earlier.chain, earlier.cause) == (loss.chain, loss.cause):
                for lost in earlier.queues:
                    has_same_id = lost.by_id.get(job.id, job.timestamp) != job.timestamp
                    if lost.queue == queue and lost.jobs and not has_same_id:
                        earlier.total_jobs += job.id not in lost.by_id
                        return lost
        has_marks = self._get_inventory_at(loss.offset).has_marks(queue)
        lost = LostQueue(queue, has_older_marks=has_marks)
        self._review.losses.append(replace(loss, queues=[lost], total_jobs=1))
        location = (loss.position.rpartition(":")[0], loss.offset, loss.time_ms)
        event = DeletionEvent("del", queue.db or 0, queue.base_bytes, *location, end=loss.offset)
        self._review.overwrites.setdefault(loss.chain, []).append(event)
        return lost

    def _read_swap(self, unit: WriteUnit) -> None:
        with (
            suppress(_UnreadableError),
            _translate_read_errors(),
        ):  # on error, the jobs still count as missing
            self._subtract_present_jobs(unit.offset + 1)

    def _read_flush(self, unit: WriteUnit) -> None:
        flushed = {(name, db) for db, name, _args in unit.writes if name in _FLUSH_CAUSES}
        is_all = any(name == b"FLUSHALL" for name, _db in flushed)
        chain = self._chain.name
        cause = _FLUSH_CAUSES[b"FLUSHALL" if is_all else b"FLUSHDB"]
        loss = StreamLoss(
            cause=cause, chain=chain, position=unit.position, time_ms=unit.time_ms, next_chain=chain
        )
        failed = {}
        try:
            with _translate_read_errors():
                before = self._get_inventory_at(unit.offset)
                for queue in before.queues():
                    db = queue.db or 0
                    if (is_all or (b"FLUSHDB", db) in flushed) and db not in before.staging:
                        lost = job_inventory.find_lost_jobs(queue, before)
                        loss.queues.append(self._exclude_listed_jobs(lost, before))
                        failed[queue] = job_inventory.count_failed(queue, before)
        except _UnreadableError as error:
            loss.queues = []
            loss.unknown = str(error)
        self._add_loss(loss)
        self._record_failed_job_loss(loss, Counter(failed), Counter())

    def _read_deletions(self, unit: WriteUnit) -> bool:
        """Record unfinished jobs deleted by a write unit. Return True if there were any."""
        has_lost = False
        for deletion in self._detector.find_deletions(unit):
            queue = queue_from_base(deletion.base, deletion.db or None)
            if queue is None:
                continue
            if deletion.kind == "remove":
                self._subtract_removed_jobs(unit, queue)
            if not deletion.may_lose_jobs:
                logger.debug(
                    "%s: %s is deliberate, or took no unfinished job", queue, deletion.kind
                )
                continue
            event = self._find_event(unit, deletion)
            cause = next((kind for kind in SINGLE_QUEUE_CAUSES if kind == event.kind), None)
            if cause is None and deletion.kind == "clean":
                logger.debug("%s: clean is deliberate, and not a step of an obliterate", queue)
                continue
            cause = cause or "drain"
            # Checking this now saves a replay.
            if self._expected.allows_deletion(cause, queue):
                logger.debug("%s: %s is allowed by a per-queue rule", queue, cause)
                continue
            chain = self._chain.name
            loss = StreamLoss(
                cause=cause,
                chain=chain,
                position=event.position,
                time_ms=event.time_ms,
                next_chain=chain,
            )
            # An earlier step of this event could not be read, which is already reported.
            if any(old.unknown and old.position == loss.position for old in self._review.losses):
                continue
            try:
                deleted = self._find_lost_jobs(unit, deletion, queue)
            except _UnreadableError as error:
                self._add_loss(replace(loss, unknown=str(error)))
                continue
            if deleted.jobs:
                self._merge_into_loss(loss, deleted, event.end)
                has_lost = True
        return has_lost

    def _subtract_removed_jobs(self, unit: WriteUnit, queue: Queue) -> None:
        for loss in self._review.losses:
            for lost in loss.queues:
                if lost.queue == queue and (lost.orphans or lost.childless):
                    missing = lost.jobs
                    writes = self._detector.group_by_queue(unit)[queue.db or 0, queue.base_bytes]
                    stuck_jobs.subtract_removed_jobs(lost, writes)
                    loss.total_jobs -= missing - lost.jobs

    def _find_lost_jobs(self, unit: WriteUnit, deletion: Deletion, queue: Queue) -> LostQueue:
        """Return the jobs that a deletion takes, and track those that it puts at risk."""
        writes = self._detector.group_by_queue(unit)[queue.db or 0, deletion.base]
        keys = job_writes.list_deleted_keys(writes)
        with _translate_read_errors():
            before = self._get_inventory_at(unit.offset)
            lost = job_writes.find_deleted_jobs(before, queue, keys)
            if deletion.has_counter:
                jobs = JobsAboveCounter.find(before, queue, 0)
                jobs.ids.difference_update(lost.by_id)
                self._review.above_counter.append(jobs)
            if deletion.may_leave_stuck_jobs:
                stuck_jobs.add_stuck_jobs(lost, before, self._get_states_at(unit.offset), writes)
            return self._exclude_listed_jobs(lost, before)

    def _find_event(self, unit: WriteUnit, deletion: Deletion) -> DeletionEvent:
        """Return the event (such as an obliterate) that a deletion belongs to."""
        # The index lacks a custom-prefix queue's deletions from before the queue was known.
        searches: list[tuple[bytes, ...]] = [()]
        if not deletions.has_default_prefix(deletion.base):
            searches.append((deletion.base,))
        for bases in searches:
            if bases not in self._events:
                self._events[bases] = self._search_events(bases, unit.offset)
            for event in self._events[bases].get((deletion.db, deletion.base), ()):
                if event.offset <= unit.offset <= event.end:
                    return event
        location = (unit.history, unit.offset, unit.time_ms)
        return DeletionEvent(deletion.kind, deletion.db, deletion.base, *location, end=unit.offset)

    def _search_events(self, bases: tuple[bytes, ...], offset: int) -> _EventsByQueue:
        """Return the events of the queues `bases` (or all) that end at or after an offset."""
        events: _EventsByQueue = {}
        start = self._chain.snapshots[0].offset  # the earliest restorable offset
        traces = DeletionIndex(self._store).iter_traces(self._chain, self._read, bases)
        for event in deletions.group_traces(trace for trace in traces if trace.offset >= start):
            if event.end >= offset:
                events.setdefault((event.db, event.base), []).append(event)
        return events

    def _merge_into_loss(self, loss: StreamLoss, deleted: LostQueue, end: int) -> None:
        """Merge jobs into the loss of the same event, which spans `loss.offset` to `end`."""
        for earlier in self._review.losses:
            is_same_event = earlier.chain == loss.chain and loss.offset <= earlier.offset <= end
            if not is_same_event or earlier.unknown or earlier.cause not in SINGLE_QUEUE_CAUSES:
                continue
            for lost in earlier.queues:
                if lost.queue == deleted.queue:
                    counted = lost.jobs
                    lost.merge(deleted)
                    earlier.total_jobs += lost.jobs - counted
                    # An obliterate starts with a pause, and can only be recognized by its last
                    # step.
                    earlier.cause = loss.cause
                    earlier.position = loss.position
                    earlier.time_ms = loss.time_ms
                    return
            if earlier.offset == loss.offset:  # one command affected several queues
                earlier.queues.append(deleted)
                earlier.total_jobs += deleted.jobs
                return
        self._review.losses.append(replace(loss, queues=[deleted], total_jobs=deleted.jobs))
