"""Compares an export and its journal with a later export or the live server.

Every function raises `ArchiveError` if the store fails or the export is damaged, and
`RefusedError` if the server refuses a read.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.access.bullmq.export_format import ORPHANED, QueueRecord
from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.local import clock
from sturdis.data.archive.exports import live, retention, storage
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import (
    MAX_DELETIONS_PER_EXPORT,
    ExportListing,
    ExportQueueState,
    ExportRecord,
    QueueCounters,
    RecordedLoss,
)
from sturdis.data.archive.exports.review import census, findings, lag, proofs, restores, screening
from sturdis.data.archive.exports.review.findings import Census, LossFindings
from sturdis.data.archive.exports.review.live_journal import LiveJournal
from sturdis.data.archive.exports.review.lookahead import read_segments
from sturdis.data.archive.exports.review.open_losses import OpenLosses
from sturdis.data.archive.exports.review.period import Period, QueueChangedError
from sturdis.data.archive.exports.review.restores import RestoreFinder
from sturdis.data.archive.records.receipts import RestoreReceipt
from sturdis.data.archive.stores.store import Store
from sturdis.data.ledger import table
from sturdis.data.ledger.queues import QueueHistory
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model.bullmq.queues import Queue, count_unfinished

MAX_FALLBACK_EXPORTS = 3
"""Maximum number of older exports to try if the newest is corrupt."""

Checkpoint = Callable[[], None]
LineReader = Callable[[Store, ExportRecord, Checkpoint], Iterable[tuple[QueueRecord, bytes]]]


class Review(Struct, frozen=True):
    """What a comparison reads and writes."""

    store: Store
    server: PairedServer
    into: Store
    """Where the deletions are stored."""
    losses: Sequence[RecordedLoss] = ()
    """The unacknowledged losses that the newest export has recorded."""
    listing: ExportListing = field(default_factory=lambda: ExportListing({}, ()))
    checkpoint: Checkpoint = lambda: None
    """Called between steps. It raises to cancel."""
    read_lines: LineReader = storage.read_lines
    is_historical: bool = False
    """Whether the later export is old, so that the server's markers say nothing about it."""
    is_check: bool = False
    """Whether only losses matter, and not the jobs that the application has removed."""


def compare_with_fallback(
    store: Store, newest: ExportRecord, compare: Callable[[ExportRecord], LossFindings]
) -> LossFindings:
    """Run `compare` on the newest export, falling back to older ones if it is damaged."""
    try:
        return compare(newest)
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        storage.mark_damaged(store, newest.time_ms)
        # Skip the deltas that need the same damaged object.
        chain = dict(zip(newest.data_names, newest.chain, strict=True))
        damaged_ms = chain.get(error.object_name, newest.time_ms)
        older_times = [
            time_ms for time_ms in storage.list_objects(store).times if time_ms < damaged_ms
        ]
        for record in islice(storage.iter_newest_records(store, older_times), MAX_FALLBACK_EXPORTS):
            with suppress_codes("archive.damaged"):
                return compare(record)
        raise


def compare_with_export(
    review: Review,
    base: ExportRecord,
    later: Census,
    read_export: Callable[[], Iterable[QueueRecord]],
    followed: Collection[Queue] = (),
) -> LossFindings:
    """Find and store the losses between two exports.

    Args:
        review: The store, the server and the open losses.
        base: The earlier export.
        later: The server's state at the start of the later export.
        read_export: Returns the lines of the later export.
        followed: The queues whose events are in the journal up to the end of the later export.
    """
    names = segments.list_since(review.store, base.time_ms) if base.is_journaled or followed else []
    # The file can also have a queue that its record lacks, if it was deleted mid-export.
    is_same_file = later.size == base.size and len(later.queues) == len(base.queues)

    def compare(review: Review, unchanged: Collection[Queue]) -> LossFindings:
        with _open_period(review, base, later, unchanged, skips_export=is_same_file) as opened:
            period, open_losses, finder = opened
            for segment in read_segments(review.store, period, names):
                review.checkpoint()
                is_early = segment.time_ms < later.time_ms
                period.replay(segment, is_early=is_early, export_ms=later.time_ms)
            for queue in period.ledger.changed_queues:
                now = later.queues.get(queue.name)
                is_unread = now and now.progress.last_event and not queue.cursor
                # After a later deletion, the events that the export has seen are gone.
                is_stale = any(hole.until_ms >= later.time_ms for hole in queue.holes)
                if queue.name not in followed or (is_unread and not is_stale):
                    _catch_up(review, period, queue, now)
                if not review.is_historical:
                    _enter_last_restores(period, finder, queue)
            period.compare_evictions(later.counters)
            census.mark_exported_jobs(period, read_export())
            return findings.conclude(
                review.store, period, open_losses, later, review.server, into=review.into
            )

    return _try_shortcuts(review, base, later, compare)


def compare_with_server(review: Review, newest: ExportRecord) -> LossFindings:
    """Find and store the losses since the newest export.

    On the source server, all databases are compared so that a deletion's name does not depend on
    the URL, and the backup process is given time to catch up. Any other server may have only one
    database.
    """
    pairing = review.server.pairing
    only_db = None if pairing.is_source else pairing.from_db

    def compare(base: ExportRecord) -> LossFindings:
        lost = (name for loss in review.losses for name in {*loss.queues} - loss.restored_queues)
        names = {*(state.name for state in base.queues), *lost}
        names = {name for name in names if only_db in (None, name.db or 0)}
        now_ms = clock.now_ms()
        counters = live.read_counters(review.server.masters)
        states = review.server.read_states(names)
        start = Census(now_ms, now_ms, states, counters, newest.time_ms, only_db)
        return _try_shortcuts(review, base, start, partial(_compare_live, base, start))

    return compare_with_fallback(review.store, newest, compare)


def _compare_live(
    base: ExportRecord, start: Census, review: Review, unchanged: Collection[Queue]
) -> LossFindings:
    with _open_period(review, base, start, unchanged, is_live=True) as (
        period,
        open_losses,
        finder,
    ):
        reader = LiveJournal(review.store, period, review.server)
        is_running, coverage = reader.wait_for_archiver()
        queues = period.ledger.changed_queues
        journal_step = period.ledger.step
        lags = {queue_lag.queue: queue_lag for queue_lag in coverage.lags}
        states = {name: start.queues[name] for name in unchanged if name in start.queues}
        states |= review.server.read_states(queue.name for queue in queues)
        period.compare_evictions(live.read_counters(review.server.masters))
        for queue in queues:
            before = states.get(queue.name)
            if not (queue.is_bull and is_running and period.feeds[queue.name].is_journaled):
                _catch_up(review, period, queue, before)
            _enter_last_restores(period, finder, queue)
            with review.server.select(queue.name) as (conn, live_queue):
                live_census = census.LiveCensus(period, queue, conn, live_queue)
                after = live_census.take()
                # Counts race with the events of a busy queue.
                is_idle = before and after and before.progress == after.progress
                listed = count_unfinished(before.counts) if before and is_idle else 0
                has_more = listed > queue.unmoved + period.ledger.count(queue, table.IS_UNFINISHED)
                has_more = has_more and live_census.has_unknown_jobs()
            lag.add_job_data_lag(lags, period, queue, journal_step, has_unknown_jobs=has_more)
        if is_running:
            reader.wait_for_bull_events()

        now_ms = clock.now_ms()
        counters = live.read_counters(review.server.masters)
        end = replace(
            start,
            time_ms=now_ms,
            end_ms=now_ms,
            queues=states,
            counters=counters,
            is_journaled=is_running,
        )
        found = findings.conclude(
            review.store, period, open_losses, end, review.server, into=review.into
        )
        is_confirmed = period.is_tracking_confirmed
        coverage = replace(coverage, lags=[*lags.values()], is_tracking_confirmed=is_confirmed)
        return replace(found, coverage=coverage)


def _try_shortcuts(
    review: Review,
    base: ExportRecord,
    later: Census,
    compare: Callable[[Review, Collection[Queue]], LossFindings],
) -> LossFindings:
    """Run `compare` without the jobs that seem unaffected, and with all jobs if that fails."""
    # An evicted key can stop a parent or a scheduler without changing any event or count.
    if not later.counters.evictions_since(base.counters):
        with suppress(QueueChangedError):
            return compare(
                review, [state.name for state in base.queues if is_unchanged(state, later)]
            )
    return compare(replace(review, is_check=False), ())


def is_unchanged(state: ExportQueueState, later: Census) -> bool:
    """Return whether a queue has had no events and lost no jobs since it was exported."""
    now = later.queues.get(state.name)
    if now is None or not state.before.last_event:
        return False
    return now.progress == state.before and Counter(now.counts) == Counter(state.counts)


@contextmanager
def _open_period(
    review: Review,
    base: ExportRecord,
    later: Census,
    unchanged: Collection[Queue],
    *,
    skips_export: bool = True,
    is_live: bool = False,
) -> Iterator[tuple[Period, OpenLosses, RestoreFinder]]:
    """Yield a period that has the jobs of `base`, and those lost jobs that may be back."""
    with temporary_database(table.SCHEMA) as database:
        period = Period(database, base, later.only_db)
        run_ids = later.counters.run_ids
        if base.run_ids and run_ids and base.run_ids != run_ids:
            period.restart = proofs.describe_restart(review.server, run_ids)
        if later.counters.evictions_since(base.counters):
            period.may_have_evicted_jobs = live.may_any_master_evict_jobs(review.server.masters)
        for name in filter(period.is_in_scope, unchanged):
            period.ledger.get_queue(name).is_unchanged = True
        if period.ledger.changed_queues or not skips_export:
            period.load(_read_export(review, period, later))

        receipts = [] if review.is_historical else _list_receipts(review, base, later)
        open_losses = OpenLosses(period, review.losses, review.listing)
        restored = {part.queue for receipt in receipts for part in receipt.queues}
        lost = {name for loss in review.losses for name in {*loss.queues} - loss.restored_queues}
        gone = filter(period.is_in_scope, lost - later.queues.keys())
        marked = review.server.find_marked_queues(gone)  # an obliterate leaves the markers
        may_be_back = partial(_may_be_back, review, period, later, restored=restored, marked=marked)
        open_losses.load(review.store, may_be_back, review.checkpoint)
        finder = RestoreFinder(
            period, open_losses, review.server, receipts, None if is_live else later.queues
        )
        if not review.is_historical:
            period.find_restores = finder.find
        yield period, open_losses, finder


def _read_export(
    review: Review, period: Period, later: Census
) -> Iterable[tuple[QueueRecord, bytes]]:
    base = period.base
    if not review.is_check or period.restart or later.counters.flushes_since(base.counters):
        return review.read_lines(review.store, base, review.checkpoint)
    export = storage.read(review.store, base)
    needed = screening.omit_present_jobs(export, period, review.server, later.queues)
    return storage.parse_lines(needed, review.checkpoint)


def _list_receipts(review: Review, base: ExportRecord, later: Census) -> list[RestoreReceipt]:
    """Return the receipts of this server, if it can have lost the records of a restore."""
    before, after = base.counters, later.counters
    may_be_erased = before.run_ids != after.run_ids or after.was_reset_since(before)
    if not (may_be_erased or after.flushes_since(before) != 0 or after.evictions_since(before)):
        return []
    names = {*after.run_ids, *live.list_addresses(review.server.masters)}
    if review.server.pairing.is_source:
        names |= base.server.names
    # A loss is named after the export before it.
    times = (
        loss.export_ms - MAX_DELETIONS_PER_EXPORT for loss in review.losses if not loss.is_made_up
    )
    return restores.list_receipts(review.store, min(times, default=base.time_ms), names)


def _may_be_back(
    review: Review,
    period: Period,
    later: Census,
    loss: RecordedLoss,
    name: Queue,
    *,
    restored: Collection[Queue],
    marked: Collection[Queue],
) -> bool:
    """Return whether any of a queue's lost jobs can have been on the server during a period."""
    exported, now = period.feeds[name].exported, later.queues.get(name)
    before = exported.before if exported else QueueCounters(marks=0)
    if review.server.get_live_name(name) in restored or loss.reopened != ():
        return True
    if now is None:  # one restart can have loaded a snapshot, and the next one nothing
        return name in marked or period.restart is not None
    if not now.before.has_marks_of(before):
        return True
    if name in loss.quiet or (exported and is_unchanged(exported, later)):
        return False
    if name in loss.deduplicated:  # a newer job may have taken the place of one
        return True
    # An export can miss a queue whose settings were evicted.
    has_orphans = exported.counts.get(ORPHANED) if exported else loss.kind == "eviction"
    # A snapshot can have the jobs, and the application can register its schedulers again.
    missing = dict(zip(loss.queues, loss.counts, strict=False)).get(name, 0)
    has_enough = now.jobs - now.counts.get("completed", 0) >= missing
    return bool(
        period.restart or has_orphans or has_enough or retention.was_deleted(before, now.before)
    )


def _catch_up(
    review: Review, period: Period, queue: QueueHistory, now: ExportQueueState | None
) -> None:
    if queue.is_bull:
        period.add_gap(queue, "unsubscribed", clock.now_ms())
        return
    with review.server.select(queue.name) as (conn, live_queue):
        census.catch_up(period, queue, conn, live_queue, now.progress if now else QueueCounters())


def _enter_last_restores(period: Period, finder: RestoreFinder, queue: QueueHistory) -> None:
    period.enter_remaining_restores(queue, clock.now_ms())
    finder.enter_untimed(queue, clock.now_ms())
