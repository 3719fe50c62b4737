"""Ends a period: applies the evidence, lets the ledger judge, and stores what it finds."""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import count

from msgspec import Struct
from msgspec.structs import replace

from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import (
    ExportQueueState,
    ExportRecord,
    MissedEvents,
    RecordedLoss,
    ServerCounters,
)
from sturdis.data.archive.exports.review import acknowledged, evictions, held_jobs, proofs
from sturdis.data.archive.exports.review.census import LiveCensus
from sturdis.data.archive.exports.review.lag import BackupCoverage
from sturdis.data.archive.exports.review.open_losses import OpenLosses
from sturdis.data.archive.exports.review.period import Period
from sturdis.data.archive.exports.review.recording import DeletionWriter, order_deletions
from sturdis.data.archive.records.losses import RestartDataState
from sturdis.data.archive.stores.store import Store
from sturdis.data.ledger import causes, reused_ids, schedulers
from sturdis.data.ledger.causes import DeletionKind
from sturdis.data.ledger.losses import Circumstances, JobGroup, group_missing_jobs
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.successors import may_have_unread_successor
from sturdis.data.ledger.table import IS_EXPECTED, IS_SURVIVOR
from sturdis.model.bullmq.queues import Queue
from sturdis.text.logs import Logger

logger = Logger(__name__)

_GroupsByKind = dict[DeletionKind, dict[Queue, JobGroup]]


class Census(Struct, frozen=True):
    """The state of the server at the end of a period."""

    time_ms: int
    end_ms: int
    """When reading the state ended. It began at `time_ms`."""
    queues: Mapping[Queue, ExportQueueState]
    counters: ServerCounters
    previous_ms: int
    """The previous export's time. Deletion records are named from it, 1 ms apart."""
    only_db: int | None = None
    """The backed-up database to compare with this state, or None for all databases."""
    size: int = 0
    """The size of the export file, if this state was exported."""
    is_journaled: bool = False
    """Whether the journal reaches up to this state."""
    follows_outage: bool = False
    """Whether this is the first export of a backup process."""


class LossFindings(Struct, frozen=True):
    """The bulk deletions, losses and journal gaps found since an export."""

    earlier: Sequence[RecordedLoss] = ()
    """The losses that were already recorded, without the jobs that have been seen since."""
    accidents: Sequence[ExportRecord] = ()
    losses: Sequence[RecordedLoss] = ()
    """The new deletions whose jobs the user may want to restore."""
    missed: Sequence[MissedEvents] = ()
    coverage: BackupCoverage = BackupCoverage()
    """Only set when comparing against the live server."""
    overwritten: Mapping[Queue, Sequence[str]] = {}
    """The `ExportQueueState.overwritten` of the later export."""


def conclude(
    store: Store,
    period: Period,
    open_losses: OpenLosses,
    census: Census,
    server: PairedServer,
    *,
    into: Store,
) -> LossFindings:
    """Judge the jobs that a census has not found, and store each deletion in `into`."""
    overwritten = _apply_evidence(period, census, server)
    by_queue = _describe_circumstances(period, census)
    by_kind = _group_across_queues(period, by_queue)
    taken_times = acknowledged.exclude_jobs(store, period, census.queues) if by_kind else set()
    if taken_times:
        by_kind = _group_across_queues(period, by_queue)

    records, losses = [], []
    untracked_ms = period.find_untracked_ms(is_journaled=census.is_journaled)
    free_times = (time_ms for time_ms in count(census.previous_ms) if time_ms not in taken_times)
    for deletion, time_ms in zip(
        order_deletions(period, by_kind, census.end_ms), free_times, strict=False
    ):
        writer = DeletionWriter(period, deletion, census.queues)
        records.append(writer.store(into, time_ms, census.counters, untracked_ms))
        if loss := writer.build_loss(time_ms):
            came_back = _classify_restart_data(store, period, census, server, deletion.kind)
            in_doubt = loss.queues if _may_be_wiped_again(period, census, loss) else ()
            since_ms = 0 if _was_observed(period, census, loss) else period.base.time_ms
            losses.append(replace(loss, came_back=came_back, in_doubt=in_doubt, since_ms=since_ms))
    logger.debug("compared with the last export: queues=%d losses=%d", len(by_queue), len(losses))
    earlier = open_losses.settle(partial(_may_have_run_untraced, period, census))
    flag_successors = partial(_flag_unknown_successors, period, is_tracked=not untracked_ms)
    return LossFindings(
        earlier=[*map(flag_successors, earlier)],
        accidents=records,
        losses=[*map(flag_successors, losses)],
        missed=[*_iter_missed_events(period, census)],
        overwritten=overwritten,
    )


def _apply_evidence(period: Period, census: Census, server: PairedServer) -> dict[Queue, list[str]]:
    """Enter what events do not show. Return the overwritten jobs that the census still has."""
    ledger = period.ledger
    evicted_keys = period.compare_evictions(census.counters)
    if not evicted_keys and evictions.has_uncounted_evictions(period, server):
        evicted_keys = period.compare_evictions(census.counters, is_uncounted=True)
    overwritten = {}
    for queue in ledger.changed_queues:
        now = census.queues.get(queue.name)
        if now and not period.restart:
            overwritten[queue.name] = evictions.mark_overwritten_jobs(period, queue, now)
        elif evicted_keys and not now:  # an export misses a queue without its `id` and `meta`
            with server.select(queue.name) as (conn, live_queue):
                LiveCensus(period, queue, conn, live_queue).take()
            # No later export would protect its jobs, and new jobs will overwrite them.
            ledger.update(queue, "presence = 'unplaced'", f"{IS_EXPECTED} AND presence != ''")

    proofs.prove_empty_restart(period)
    for queue in ledger.changed_queues:
        now = census.queues.get(queue.name)
        proofs.compare_counters(period, queue, now.progress if now else None)
    if period.restart or census.counters.flushes_since(period.base.counters):
        for queues in proofs.group_by_database(period, census.queues).values():
            proofs.prove_emptied_database(period, queues)
    proofs.locate_restart(period, census.queues, server)

    for queue in ledger.changed_queues:
        proofs.blind_resubscriptions(period, queue)
        proofs.widen_holes(period, queue)
        proofs.date_snapshots(period, queue, server)
        reused_ids.undo_changes_of_other_jobs(ledger, queue)
        held_jobs.fill_released_jobs(ledger, queue)
        schedulers.match_schedulers_with_jobs(ledger, queue)
        with server.select(queue.name) as (conn, live_queue):
            held_jobs.find_unseen_releases(ledger, queue, conn, live_queue)
            evictions.find_missing_schedulers(period, queue, conn, live_queue)
            if queue.name in overwritten:
                evictions.mark_stranded_jobs(ledger, queue, conn, live_queue)
        if period.restart:
            proofs.exclude_held_jobs(period, queue, server)
    evictions.mark_damaged_jobs(period, server, evicted_keys)
    return overwritten


def _flag_unknown_successors(
    period: Period, loss: RecordedLoss, *, is_tracked: bool
) -> RecordedLoss:
    """Record in which queues a job that was never read may have replaced a lost one."""
    ledger = period.ledger
    names = (
        name
        for name in loss.deduplicated
        if name in loss.may_be_replaced
        or (
            name in ledger.queues
            and may_have_unread_successor(ledger, ledger.queues[name], is_tracked=is_tracked)
        )
    )
    return replace(loss, may_be_replaced=tuple(names))


def _was_observed(period: Period, census: Census, loss: RecordedLoss) -> bool:
    """Return whether the backup process was following the queues when they lost their jobs."""
    queues = (period.ledger.queues[name] for name in loss.queues)
    if not period.base.is_journaled or any(queue.is_blind_after(0) for queue in queues):
        return False
    is_followed = census.is_journaled and not census.follows_outage
    return is_followed or loss.noticed_ms < min(period.ledger.time_ms, period.unobserved_since_ms)


def _may_be_wiped_again(period: Period, census: Census, loss: RecordedLoss) -> bool:
    """Return whether a restore of a new loss, and then a flush or a restart, can be unrecorded."""
    was_followed = census.is_journaled and period.unobserved_since_ms == math.inf
    was_seen_early = loss.noticed_ms <= min(period.ledger.time_ms, period.unobserved_since_ms)
    if was_followed or not was_seen_early:
        return False
    before, after = period.base.counters, census.counters
    flushes = after.flushes_since(before)
    has_restarted = period.restart is not None and period.restart.earliest_ms > loss.noticed_ms
    has_other_flush = flushes is None or flushes > (loss.kind == "flush")
    return has_restarted or has_other_flush or after.was_reset_since(before)


def _may_have_run_untraced(period: Period, census: Census, name: Queue) -> bool:
    """Return whether a snapshot, or a restore without a receipt, may have let lost jobs run."""
    before, after = period.base.counters, census.counters
    may_be_flushed = after.flushes_since(before) != 0 or after.was_reset_since(before)
    if not (period.restart or may_be_flushed):
        return False
    if (
        not (census.is_journaled and period.base.is_journaled)
        or period.unobserved_since_ms < math.inf
    ):
        return True
    queues = period.ledger.queues
    if any(queue.is_blind_after(0) for queue in queues.values()):
        return True
    # Bull's workers can run a snapshot's jobs before the backup process has subscribed again.
    has_loaded = period.restart and not period.restart.is_empty
    queue = queues.get(name)
    return bool(queue.strays or (has_loaded and queue.is_bull) if queue else has_loaded)


def _describe_circumstances(period: Period, census: Census) -> dict[Queue, Circumstances]:
    before, after = period.base.counters, census.counters
    has_restarted, flushes = period.restart is not None, after.flushes_since(before)
    logger.debug("since the last export: restarted=%s flushes=%s", has_restarted, flushes)
    databases = proofs.group_by_database(period, census.queues)
    rolled_back = {
        master
        for (_db, master), queues in databases.items()
        if has_restarted and any(_was_rolled_back(period, queue) for queue in queues)
    }
    resets: dict[Queue, DeletionKind] = {}
    for (_db, master), queues in databases.items():
        exported = ((queue, period.feeds[queue.name].exported) for queue in queues)
        took_database = all(queue.was_reset for queue, state in exported if state and state.jobs)
        reset = causes.name_reset(
            has_restarted=has_restarted, flushes=flushes, took_database=took_database
        )
        # Queues created after the data that the server reloaded are gone entirely.
        resets |= {queue.name: "rollback" if master in rolled_back else reset for queue in queues}

    by_queue = {}
    hides_cancellations = period.may_hide_cancellations(after)
    for name, queue in period.ledger.queues.items():
        reset = resets.get(name, "obliterate")
        # An obliterate leaves no job behind, so only the stream of events was deleted.
        if reset == "obliterate" and queue.has_evictions and queue.wipes:
            is_older = f"{IS_SURVIVOR} AND seen < ?"
            reset = "eviction" if period.ledger.has(queue, is_older, queue.wipes[0].step) else reset
        by_queue[name] = Circumstances(
            reset=reset,
            has_restarted=has_restarted,
            events=_count_events(period, queue, census.queues.get(name)),
            removals=period.count_unexplained_removals(after),
            has_reset_statistics=after.was_reset_since(before),
            hides_cancellations=queue.is_bull and hides_cancellations,
        )
    return by_queue


def _was_rolled_back(period: Period, queue: QueueHistory) -> bool:
    """Return whether a queue was rolled back, even if just restored and without events."""
    has_older_data = any(hole.wipe == "rollback" for hole in queue.holes)
    return has_older_data or (queue.was_reset and proofs.has_survivor(period, queue))


def _count_events(period: Period, queue: QueueHistory, now: ExportQueueState | None) -> int | None:
    exported = period.feeds[queue.name].exported
    if not (exported and now) or queue.wipes:
        return None
    before, after = exported.before.events_added, now.progress.events_added
    return None if before is None or after is None else after - before


def _group_across_queues(period: Period, by_queue: dict[Queue, Circumstances]) -> _GroupsByKind:
    """Like `_group_by_kind`, but name each cause after what happened to the other queues too."""
    by_kind = _group_by_kind(period, by_queue)
    groups = by_kind.get("obliterate", {}).values()
    loss_times = {group.noticed_ms for group in groups if group.lost}
    if loss_times and any(group.offered for group in groups):
        by_queue = {name: facts._replace(loss_times=loss_times) for name, facts in by_queue.items()}
        by_kind = _group_by_kind(period, by_queue)

    obliterated = {
        name: facts._replace(reset="eviction")
        for name, facts in by_queue.items()
        if facts.reset == "obliterate" and not period.feeds[name].obliterated_ms
    }
    if "eviction" in by_kind and obliterated:  # an evicted event stream looks the same
        return _group_by_kind(period, by_queue | obliterated)
    return by_kind


def _group_by_kind(period: Period, by_queue: Mapping[Queue, Circumstances]) -> _GroupsByKind:
    by_kind: _GroupsByKind = defaultdict(dict)
    for queue in period.ledger.changed_queues:
        for kind, group in group_missing_jobs(period.ledger, queue, by_queue[queue.name]).items():
            by_kind[kind][queue.name] = group
    for queue in period.ledger.changed_queues:  # a queue without jobs still loses its settings
        kind = by_queue[queue.name].reset if queue.was_reset else "rollback"
        if queue.wipes and period.feeds[queue.name].is_journaled and kind in (*by_kind, "restart"):
            by_kind[kind].setdefault(queue.name, JobGroup())
    return by_kind


def _classify_restart_data(
    store: Store, period: Period, census: Census, server: PairedServer, kind: DeletionKind
) -> RestartDataState:
    """Return whether a restart or failover left the server empty or with older data."""
    if kind == "restart":
        return "empty"
    is_older = kind == "rollback" and proofs.has_backed_up_data(
        store, period, census.queues, server
    )
    return "older" if is_older else ""


def _iter_missed_events(period: Period, census: Census) -> Iterator[MissedEvents]:
    """Yield the journal's gaps, the rollbacks and the evictions since the export."""
    since_ms, ledger = period.base.time_ms, period.ledger
    queues = [queue for queue in ledger.changed_queues if period.feeds[queue.name].is_journaled]
    for queue in queues if period.base.is_journaled else ():
        late_ms = period.feeds[queue.name].late_ms
        if blind := [hole for hole in queue.holes if hole.is_blind]:
            cause = blind[0].wipe if blind[0] in queue.wipes else blind[0].reason
            yield MissedEvents(since_ms, blind[-1].until_ms, cause, queue.name)
        elif late_ms and ledger.has_missing_jobs(queue, "line IS NULL"):
            yield MissedEvents(since_ms, late_ms, "unsaved", queue.name)
    for queue in queues:
        if rollbacks := [hole for hole in queue.holes if hole.wipe == "rollback"]:
            yield MissedEvents(since_ms, rollbacks[-1].until_ms, "set back", queue.name)
    if evicted_keys := census.counters.evictions_since(period.base.counters):
        yield MissedEvents(since_ms, census.end_ms, "evicted", keys=evicted_keys)
