"""Track jobs lost in a restart or deletion, and whether they were later restored.

The result depends only on the snapshots and the stream, regardless of which Sturdis version wrote
them. `layout.LOST_JOBS_FILENAME` is only a cache. See docs/decisions/archive.md#lost-jobs.

A chain is a snapshot and the unbroken replication stream after it; a gap lies between two chains. A
loss is open until its jobs are restored, or the user accepts it as intended.
"""

import re
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress

from msgspec import Struct
from msgspec.structs import replace

from sturdis.data.archive import layout, lease, losses, segments
from sturdis.data.archive.layout import Chain, StreamSegment
from sturdis.data.archive.losses import (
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
from sturdis.data.archive.stream.loss.state_keys import StateKeys
from sturdis.data.archive.stream.parsing import (
    WriteUnit,
    parse_units,
)
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model import formats
from sturdis.model.aof.resp import RESTORE_FLUSH_MARKER
from sturdis.model.bullmq.expectations import Expectations
from sturdis.model.bullmq.queues import Queue, queue_from_base
from sturdis.model.closed_losses import MAX_CLOSED_LOSSES, ClosedLoss, LossOutcome
from sturdis.text.logs import Logger

logger = Logger(__name__)

_EventsByQueue = dict[tuple[int | None, bytes], list[DeletionEvent]]

_FLUSH_CAUSES: Mapping[bytes, LossCause] = {b"FLUSHALL": "flushall", b"FLUSHDB": "flushdb"}
_SWAPDB_PATTERN = re.compile(rb"\r\nSWAPDB\r\n", re.IGNORECASE)

DELETIONS_FORMAT_VERSION = 2
"""Format version used when any loss has a cause in `SINGLE_QUEUE_CAUSES`.

Otherwise, a Sturdis version that only supports format 1 would treat the review as damaged, forget
the loss, and prune its jobs."""

MAX_QUIET_LOSSES = 20

OVERWRITE_BATCH_MS = 30_000
"""Jobs that are overwritten within this time are recorded as one loss."""

NO_EVIDENCE_MESSAGE = "nothing shows whether they have run meanwhile, or were cancelled"


class LossReview(Struct):
    """Unresolved losses and scan progress, as stored in `layout.LOST_JOBS_FILENAME`."""

    format: int = formats.FIRST_VERSION
    chain: str = ""
    offset: int = 0
    """Replication offset that the scan has reached."""
    losses: list[StreamLoss] = []
    """Losses that have not been restored or acknowledged, oldest first."""
    explained: list[str] = []
    """Chains whose drop in key count is explained: most keys were jobs, or have expired."""
    bases: set[bytes] = set()
    """Queues with a prefix other than `bull` found in `chain` so far."""
    of_failed_jobs: list[QuietLoss] = []
    """Recent flushes and restarts that removed failed jobs but no unfinished ones."""
    above_counter: list[JobsAboveCounter] = []
    """While any jobs can be overwritten, no part of the stream is skipped."""
    overwrites: dict[str, list[DeletionEvent]] = {}
    """For each chain, where overwrites began. A search for deletions cannot find them."""
    closed: list[ClosedLoss] = []
    """The latest losses that have ended. Their `kind` is a `LossCause`."""
    stranded: list[StrandedJob] = []
    """A restore needs this list, since their deletion looks like normal processing."""


class DeletionFreeRange(Struct, frozen=True):
    """A range of a chain that contains no writes that could lose jobs."""

    chain: str = ""
    start: int = 0
    end: int = 0
    bases: frozenset[bytes] = frozenset()
    """Custom-prefix queues found in this range. See `LossReview.bases`."""


class _UnreadableError(Exception):
    """Raised when the jobs at a backup position cannot be read."""


def load(store: Store, sizes: Mapping[str, int]) -> LossReview:
    """Load the saved review, or return an empty one if it is missing or damaged.

    Raises:
        ArchiveError: `archive.store`.
        FormatError: `format.newer`.
    """
    if layout.LOST_JOBS_FILENAME not in sizes:
        return LossReview()
    with suppress(ValueError), suppress_codes(*UNREADABLE_ERROR_CODES):
        content = b"".join(
            segments.decompress(layout.LOST_JOBS_FILENAME, store.read(layout.LOST_JOBS_FILENAME))
        )
        formats.require_readable(layout.LOST_JOBS_FILENAME, content, DELETIONS_FORMAT_VERSION)
        return formats.decode(content, LossReview)
    return LossReview()


def save(store: Store, review: LossReview) -> None:
    """Save a review.

    If an older review overwrites it, the missing range is simply scanned again.

    Raises:
        ArchiveError: `archive.store`.
    """
    has_deletions = any(loss.cause in SINGLE_QUEUE_CAUSES for loss in review.losses)
    review.format = DELETIONS_FORMAT_VERSION if has_deletions else formats.FIRST_VERSION
    store.upload(layout.LOST_JOBS_FILENAME, segments.SnapshotUpload((formats.encode(review),)))


def build_acceptance_name(chain: str, position: str, queue: Queue | None = None) -> str:
    """Return the name of the marker that acknowledges a loss, optionally for one queue."""
    queue_key = (queue.base, queue.db) if queue else ()
    return f"{chain}/{layout.ACCEPTED_MARKER}-{losses.digest(position, *queue_key)}"


class AcknowledgedDeletions:
    """The deletions in a chain that were acknowledged, or that a per-queue rule allows."""

    def __init__(self, store: Store, chain: str) -> None:
        self._chain = chain
        self._markers = {name for name, _size in store.objects(f"{chain}/{layout.ACCEPTED_MARKER}")}
        self._expected = lease.read_queue_rules(store)

    def contains(self, event: DeletionEvent) -> bool:
        """Return whether a single-queue deletion was acknowledged or is allowed by a rule."""
        queue = queue_from_base(event.base, event.db or None)
        markers = {
            build_acceptance_name(self._chain, event.position, part) for part in (queue, None)
        }
        is_expected = queue is not None and self._expected.allows_deletion(event.kind, queue)
        return is_expected or not markers.isdisjoint(self._markers)


def update(
    store: Store,
    review: LossReview,
    sizes: Mapping[str, int],
    quiet: DeletionFreeRange | None = None,
    checkpoint: Callable[[], None] = lambda: None,
) -> None:
    """Advance a review to the end of the backup.

    Args:
        store: The backup location.
        review: The review to update in place. Safe to reuse after an error.
        sizes: Mapping of object names to sizes.
        quiet: A range without deletions, which is skipped if no jobs are missing.
        checkpoint: Called between steps. Can raise an exception to cancel.

    Raises:
        ArchiveError: `archive.store`.
    """
    chains = [chain for chain in layout.group_chains(sizes.items()) if chain.snapshots]
    expected = lease.read_queue_rules(store) if layout.LEASE_FILENAME in sizes else Expectations()
    for before, chain in zip([None, *chains], chains, strict=False):
        if chain.name < review.chain:
            continue
        with closing(
            _ChainReviewer(
                store=store, chain=chain, review=review, expected=expected, checkpoint=checkpoint
            )
        ) as reader:
            if chain.name > review.chain:
                if before is not None:
                    reader.read_gap(before)
                elif quiet:  # only the backup process does this, since it reads the whole snapshot
                    with suppress(_UnreadableError), _translate_read_errors():
                        reader.find_low_counters()
                review.chain = chain.name
                review.offset = chain.snapshots[0].offset
                review.bases = set()
            if quiet and quiet.chain == chain.name and not (review.losses or review.above_counter):
                review.bases |= quiet.bases
                listed_offset = chain.segments[-1].place.offset if chain.segments else 0
                if quiet.start <= review.offset:
                    review.offset = max(review.offset, min(quiet.end, listed_offset))
            with suppress_codes("archive.key"):  # `status` reports missing encryption keys
                reader.read_stream()
    starts = {chain.name: chain.snapshots[0].offset for chain in chains}
    review.explained = [name for name in review.explained if name in starts]
    review.above_counter = [jobs for jobs in review.above_counter if jobs.is_at_risk]
    review.overwrites = {
        name: [event for event in events if event.offset >= starts[name]]
        for name, events in review.overwrites.items()
        if name in starts
    }
    review.stranded = [
        job for job in review.stranded if job.chain in starts and job.offset >= starts[job.chain]
    ]
    open_losses = []
    for loss in review.losses:
        if loss.chain not in starts or starts[loss.chain] > loss.offset:
            _log_loss(loss, "closed, because its restore point was pruned")
        elif _is_open(loss, sizes, expected):
            _log_loss(loss, "open")
            open_losses.append(loss)
        elif any(closed.point == loss.position for closed in review.closed):
            continue  # it was found again, since the chain after it is gone
        elif not loss.unknown and (loss.total_jobs or _count_missing_jobs(loss)):
            review.closed = [*review.closed, _close_loss(loss)][-MAX_CLOSED_LOSSES:]
    review.losses = open_losses
    logger.debug("searched up to offset %d: open_losses=%d", review.offset, len(open_losses))


def _count_missing_jobs(loss: StreamLoss) -> int:
    return sum(lost.jobs for lost in loss.queues)


def _close_loss(loss: StreamLoss) -> ClosedLoss:
    missing = _count_missing_jobs(loss)
    outcome: LossOutcome = "mixed"
    if not missing and not loss.is_partly_accepted:
        outcome = "restored"
    elif missing == loss.total_jobs:
        outcome = "acknowledged"
    is_restart = loss.cause == "restart"
    return ClosedLoss(
        point=loss.position,
        time_ms=Chain(loss.next_chain, (), ()).started_ms if is_restart else loss.time_ms,
        kind=loss.cause,
        jobs=loss.total_jobs,
        outcome=outcome,
    )


def _log_loss(loss: StreamLoss, decision: str) -> None:
    if not logger.is_enabled:
        return
    missing = {str(lost.queue): lost.jobs for lost in loss.queues}
    logger.debug("%s at offset %d, missing jobs %s: %s", loss.cause, loss.offset, missing, decision)


def _is_open(loss: StreamLoss, sizes: Mapping[str, int], expected: Expectations) -> bool:
    """Drop acknowledged and exempt queues from a loss, and return whether it is still open."""
    if build_acceptance_name(loss.chain, loss.position) in sizes:
        _log_loss(loss, "closed, because it was acknowledged")
        return False
    # Earlier versions wrote this marker when the user acknowledged the loss, but also automatically
    # once the key count recovered. So it only counts as an acknowledgement if the count has not
    # recovered.
    has_marker = (
        loss.cause == "restart" and sizes.get(f"{loss.next_chain}/{layout.ACCEPTED_MARKER}") == 0
    )
    if has_marker and is_large_drop(loss.most_keys, loss.keys_before):
        _log_loss(loss, "closed, because it was acknowledged with an earlier release")
        return False
    missing = [lost for lost in loss.queues if lost.jobs]
    if loss.queues and not missing:
        _log_loss(loss, "closed, because no unfinished job is missing")
    unaccepted = []
    for lost in missing:
        if build_acceptance_name(loss.chain, loss.position, lost.queue) in sizes:
            _log_loss(loss, f"acknowledged for {lost.queue}")
        elif expected.allows_deletion(loss.cause, lost.queue):
            _log_loss(loss, f"allowed by a per-queue rule for {lost.queue}")
        else:
            unaccepted.append(lost)
    if loss.queues and not unaccepted:
        return False
    for queue in unaccepted:
        queue.counted = {job for job in queue.counted if job[1] in queue.by_timestamp}
    loss.queues = unaccepted
    loss.is_partly_accepted |= len(unaccepted) < len(missing)
    return True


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


class _ChainReviewer:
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
                if lost.stuck_ids:
                    states = self._get_states_at(offset)
                    stuck_jobs.subtract_requeued_jobs(lost, loss.time_ms, after, states)
                after.subtract_present_jobs(lost)

    def _list_lost_queues(self) -> list[LostQueue]:
        return [queue for loss in self._review.losses for queue in loss.queues]

    def _exclude_listed_jobs(self, lost: LostQueue, before: JobInventory) -> LostQueue:
        return stuck_jobs.exclude_listed_jobs(lost, before, self._list_lost_queues())

    def _add_loss(self, loss: StreamLoss) -> None:
        if not loss.queues and not loss.unknown:
            _log_loss(loss, "no loss, because no queue had jobs")
            return
        # After an error, the same part of the stream is read again.
        recorded = [(other.chain, other.position, other.unknown) for other in self._review.losses]
        if (loss.chain, loss.position, loss.unknown) not in recorded:
            self._review.losses.append(replace(loss, total_jobs=_count_missing_jobs(loss)))

    def _record_failed_job_loss(self, loss: StreamLoss, failed: Mapping[Queue, int]) -> None:
        """Record a flush or restart as a quiet loss if it removed only failed jobs."""
        is_loss = any(
            other.position == loss.position and any(lost.jobs for lost in other.queues)
            for other in self._review.losses
        )
        if (queues := [queue for queue, jobs in failed.items() if jobs]) and not is_loss:
            file = losses.compute_file_id(loss.position.rpartition(":")[0], loss.offset)
            jobs = sum(failed.values())
            quiet = QuietLoss(
                cause=loss.cause,
                position=loss.position,
                time_ms=loss.time_ms,
                file=file,
                queues=queues,
                jobs=jobs,
            )
            earlier = [other for other in self._review.of_failed_jobs if other != quiet]
            self._review.of_failed_jobs = [*earlier, quiet][-MAX_QUIET_LOSSES:]

    def find_low_counters(self) -> None:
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
        try:
            with _translate_read_errors(), ExitStack() as stack:
                after = self._get_inventory_at(first.offset)
                self._subtract_present_jobs(first.offset)
                self.find_low_counters()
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
            if missing := [part for part in unlisted if part.jobs]:
                self._add_loss(replace(loss, queues=missing, unknown=unknown))
        lost_queues = (queue for queue in queues if verdicts[queue] == "lost")
        self._record_failed_job_loss(
            loss, {queue: job_inventory.count_failed(queue, before, after) for queue in lost_queues}
        )
        return "unknown" not in verdicts.values() and 2 * before.count_keys() >= loss.keys_before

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
        start = max(0, sum(entry.place.offset <= review.offset for entry in objects) - 1)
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
        self._record_failed_job_loss(loss, failed)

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
