"""Adds the deletions that counters, run IDs and reused IDs prove, where events do not show them.

Evidence only adds a hole or proves a wipe. The census must be complete before any of it is used.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain, islice

from msgspec.structs import replace

from sturdis.access.bullmq import events
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS, could_start_by
from sturdis.access.local import clock
from sturdis.data.archive.exports import live, retention, storage
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import ExportQueueState, QueueCounters
from sturdis.data.archive.exports.review.period import LATE, Period, ServerRestart
from sturdis.data.archive.stores.store import Store
from sturdis.data.ledger import lines, rollbacks
from sturdis.data.ledger.causes import UNKNOWN
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.rollbacks import PreRestartJob, Presence, SnapshotCutoff, identify_job
from sturdis.data.ledger.snapshot_ends import date_snapshot
from sturdis.data.ledger.table import HAS_SUCCESSOR, IS_EXPECTED, IS_SURVIVOR
from sturdis.data.ledger.verdict import Hole, Wipe
from sturdis.errors import suppress_codes
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue

MAX_EXPORTS_SEARCHED = 60
"""By default, a snapshot can be an hour old, and exports run at most once a minute."""

MAX_EVENTS_CHECKED = 10

_States = Mapping[Queue, ExportQueueState]


def describe_restart(server: PairedServer, run_ids: Collection[str]) -> ServerRestart:
    """Read startup details from INFO, if the given server processes are still running."""
    infos = live.read_master_info(server.masters)
    if not all(info.get("run_id") in run_ids for info in infos):
        return ServerRestart()
    started_ms = min(rollbacks.find_start_ms(info, clock.now_ms()) or 0 for info in infos)
    return ServerRestart(
        earliest_ms=max(0, started_ms - rollbacks.UPTIME_ERROR_MS),
        is_empty=all(map(rollbacks.has_started_empty, infos)),
    )


def _list_restart_holes(period: Period, queue: QueueHistory) -> list[Hole]:
    """Return the holes in which the server can have restarted."""
    if period.restart is None:
        return []
    earliest_ms = period.restart.earliest_ms
    return [hole for hole in queue.holes if hole.until_ms >= earliest_ms and hole.reason != LATE]


def find_restart_hole(period: Period, queue: QueueHistory) -> Hole | None:
    """Return the hole in which the server has restarted, if the queue has one."""
    return next(iter(_list_restart_holes(period, queue)), None)


def has_survivor(period: Period, queue: QueueHistory) -> bool:
    """Return whether the server still has a job from the export, or from before its restart."""
    # Only a restart's hole is exact. Bull's deletions are noticed after later jobs have been read.
    restart = find_restart_hole(period, queue)
    is_older = "(is_initial OR (seen BETWEEN 1 AND ? AND timestamp IS NOT NULL))"
    return period.ledger.has(queue, f"{IS_SURVIVOR} AND {is_older}", restart.step if restart else 0)


def _prove_wipe(
    period: Period, queue: QueueHistory, after: int = 0, *, has_fallen: bool = True
) -> None:
    """Record a deletion after a step. `has_fallen` means that it has reset the ID counter."""
    # A deletion leaves no older job behind. A rollback can, but they may all have run since.
    is_reset = not has_survivor(period, queue)
    is_empty = period.restart.is_empty if period.restart else has_fallen
    wipe: Wipe = "reset" if is_reset else "rollback"
    known_holes = len(queue.holes)
    holes = period.ledger.prove_wipe(queue, wipe, after, clock.now_ms())
    if queue.is_bull and len(queue.holes) > known_holes:  # its keys were taken for single removals
        period.ledger.update(queue, "cause = ?", "cause NOT NULL AND deleted > ?", UNKNOWN, after)
    for hole in holes:
        hole.may_reuse_ids |= _may_hide_adds(period, queue, hole) and (
            has_fallen or hole.reason == "trimmed"
        )
        hole.has_reused_ids |= is_reset and is_empty and not queue.has_evictions


def _may_hide_adds(period: Period, queue: QueueHistory, hole: Hole) -> bool:
    """Return whether jobs can have been added unseen. Bull's subscription ends with its server."""
    if queue.is_bull:
        return hole.is_blind or (period.restart is not None and hole.reason != LATE)
    return hole.is_blind and hole.reason != "rollback"  # the stream has every event since then


def prove_empty_restart(period: Period) -> None:
    """If the server has started without keys, record that every queue was deleted at that point."""
    queues = period.ledger.changed_queues
    # A full restore can have filled the server since.
    if not (period.restart and period.restart.is_empty) or any(
        has_survivor(period, queue) for queue in queues
    ):
        return
    latest_ms = period.restart.earliest_ms + 2 * rollbacks.UPTIME_ERROR_MS
    for queue in queues:
        holes = _list_restart_holes(period, queue)
        # A server that had older events was not the one that started empty.
        for hole in [hole for hole in holes if hole.reason != "rollback"] or holes:
            # The uptime is too coarse to tell the restart from a trim just before it.
            is_restart = hole.reason != "trimmed" or hole.until_ms > latest_ms
            hole.wipe = "reset"
            hole.may_reuse_ids, hole.has_reused_ids = _may_hide_adds(period, queue, hole), True
            if is_restart or _has_counter_fallen_in(period, queue, hole):
                break


def _has_counter_fallen_in(period: Period, queue: QueueHistory, hole: Hole) -> bool:
    """Return whether a job was given an old ID between a hole and the next."""
    exported = period.feeds[queue.name].exported
    end = min((later.step for later in queue.holes if later.step > hole.step), default=hole.step)
    condition = "NOT (is_initial OR restored) AND seen BETWEEN ? AND ? AND CAST(id AS INTEGER) <= ?"
    counter = exported.progress.last_id if exported else 0
    return any(period.ledger.iter_generated_jobs(queue, condition, hole.step, end, counter))


def compare_counters(period: Period, queue: QueueHistory, now: QueueCounters | None) -> None:
    """Prove the wipes after which a queue is gone, counts less, or has lost a restore's markers."""
    ledger, exported = period.ledger, period.feeds[queue.name].exported
    if queue.is_bull and has_survivor(period, queue):  # the journal only saw the counter fall
        for hole in queue.wipes:
            hole.wipe = "rollback"
    for restore in queue.restores:
        if restore.is_erased and not queue.has_evictions:
            _prove_erased_restore(period, queue, restore.step)

    # If the events continue without a gap, only the counter itself can have been evicted.
    if queue.reuse.overwritten or (queue.has_evictions and has_continuous_events(period, queue)):
        return
    if exported and (now is None or retention.was_deleted(exported.progress, now)):
        has_fallen = now is None or now.last_id < exported.progress.last_id
        _prove_wipe(period, queue, has_fallen=has_fallen)
    # The counter may also have fallen after it had reached the IDs of newer jobs.
    is_ahead = "is_early AND NOT is_initial AND NOT restored AND CAST(id AS INTEGER) > ?"
    ahead = ledger.iter_generated_jobs(
        queue, f"{is_ahead} ORDER BY seen DESC", now.last_id if now else 0
    )
    newest = "is_early ORDER BY seen DESC" if now is None else f"serial = {next(ahead, (0,))[0]}"
    for (seen,) in ledger.select(queue, "seen", f"{newest} LIMIT 1").fetchall():
        if queue.is_blind_after(seen) or (now is None and not queue.wipes):
            _prove_wipe(period, queue, seen)
    for restore in queue.restores:
        if restore.counter > (now.last_id if now else 0):
            _prove_wipe(period, queue, restore.step)

    # A generated ID is only used again if the counter has fallen.
    is_reused = f"is_displaced AND presence = '' AND ({IS_EXPECTED} OR changed AND {HAS_SUCCESSOR})"
    steps = ledger.select(queue, "DISTINCT restored", is_reused).fetchall()
    for (step,) in steps:
        if any(ledger.iter_generated_jobs(queue, f"{is_reused} AND restored = ?", step)):
            _prove_wipe(period, queue, step)


def _prove_erased_restore(period: Period, queue: QueueHistory, step: int) -> None:
    """Record the deletion of a restore's markers, and of its jobs' events if none were read."""
    is_unseen = not queue.is_bull and not any(hole.step > step for hole in queue.holes)
    _prove_wipe(period, queue, step)
    for hole in queue.holes:
        hole.is_blind |= is_unseen and hole.step > step


def has_continuous_events(period: Period, queue: QueueHistory) -> bool:
    """Return whether a queue has an event stream, of which nothing was missed."""
    exported = period.feeds[queue.name].exported
    had_events = queue.has_evictions or queue.restores or (exported and exported.before.last_event)
    return bool(queue.cursor and had_events) and not queue.holes


def group_by_database(period: Period, now: _States) -> Mapping[tuple[int, str], list[QueueHistory]]:
    """Group the queues by database and master, which a flush or a restart hits as a whole."""
    databases = defaultdict(list)
    for name, queue in period.ledger.queues.items():
        feed = period.feeds[name]
        # It was already gone, unless an older snapshot has brought it back.
        if name in now or not feed.obliterated_ms:
            state = now.get(name) or feed.exported
            databases[name.db or 0, state.master if state else ""].append(queue)
    return databases


def prove_emptied_database(period: Period, queues: Sequence[QueueHistory]) -> None:
    """After a flush or a restart, prove the wipe of queues whose counters have risen again."""
    if any(queue.is_unchanged or has_survivor(period, queue) for queue in queues):
        return
    # If any queue's events are continuous, the flush has hit another database.
    if any(has_continuous_events(period, queue) and not queue.restores for queue in queues):
        return
    is_confirmed = any(queue.was_reset for queue in queues) or bool(
        period.restart and period.restart.is_empty
    )
    for queue in queues:
        exported = period.feeds[queue.name].exported
        # BullMQ cannot have run jobs without publishing an event.
        has_no_events = exported and exported.jobs and not (queue.is_bull or queue.cursor)
        is_unobserved = queue.is_bull or queue.is_blind_after(0)
        if has_no_events or (is_unobserved and (is_confirmed or queue.restores)):
            _prove_wipe(period, queue)
        elif not queue.wipes and not queue.is_bull:
            for hole in queue.holes:
                hole.may_reuse_ids = hole.is_blind


def locate_restart(period: Period, now: _States, server: PairedServer) -> None:
    """Record which Bull queues have lost jobs in a restart, and which jobs must have survived."""
    queues = [queue for queue in period.ledger.changed_queues if queue.is_bull]
    restarts = {queue.name: hole for queue in queues if (hole := find_restart_hole(period, queue))}
    queues = [queue for queue in queues if queue.name in restarts]
    if not all(hole.has_reused_ids for hole in restarts.values()):
        _SnapshotFinder(period, queues, restarts, now, server).apply()


class _SnapshotFinder:
    """Works out the snapshot that a server has restarted from. A cancelled job looks the same."""

    def __init__(
        self,
        period: Period,
        queues: Sequence[QueueHistory],
        restarts: Mapping[Queue, Hole],
        now: _States,
        server: PairedServer,
    ) -> None:
        self._period = period
        self._ledger = period.ledger
        self._queues = queues
        self._restarts = restarts
        self._counters = {name: state.progress.last_id for name, state in now.items()}
        self._is_cluster = server.masters.is_cluster
        self._infos = live.read_master_info(server.masters)
        calls = live.read_master_info(server.masters, "commandstats")
        self._increments = [*map(rollbacks.count_increments, self._infos, calls)]

    def apply(self) -> None:
        cutoffs = {queue.name: self._find_cutoff(queue) for queue in self._queues}
        raised = {
            queue.name: self._raise_cutoff(queue, cutoffs[queue.name]) for queue in self._queues
        }
        from_aof = all(map(rollbacks.has_replayed_aof, self._infos))
        may_be_snapshot = not from_aof and rollbacks.is_consistent_snapshot(cutoffs.values())
        if may_be_snapshot and self._lacks_keys(raised):
            for queue in self._queues:
                jobs = self._iter_missing_jobs(queue)
                if any(raised[queue.name].locate(*identify_job(job)) != "kept" for job in jobs):
                    self._mark_wipe(
                        queue, "rollback" if has_survivor(self._period, queue) else "reset"
                    )

        # All queues of a server are saved together. In a cluster, they may be on different servers.
        wipes = (hole.wipe for queue in self._ledger.changed_queues for hole in queue.holes)
        was_rolled_back = not self._is_cluster and "rollback" in wipes
        for queue in self._queues:
            if was_rolled_back:
                self._mark_wipe(queue, "rollback")
            restart = self._restarts[queue.name]
            # After two deletions or an eviction, the IDs do not tell which jobs a snapshot has.
            is_exact = len(queue.wipes) == 1 and not queue.has_evictions
            cutoff = cutoffs[queue.name] if is_exact else SnapshotCutoff()
            for hole in (hole for hole in queue.wipes if hole.step >= restart.step):
                hole.cutoff, hole.hides_survivors = cutoff, not queue.is_paused
            if not (restart.wipe or from_aof) and self._ledger.has_missing_jobs(queue):
                restart.cutoff = SnapshotCutoff() if queue.wipes else raised[queue.name]

    def _mark_wipe(self, queue: QueueHistory, wipe: Wipe) -> None:
        restart = self._restarts[queue.name]
        if queue.last_wipe_step < restart.step:
            restart.wipe, restart.may_reuse_ids = wipe, True

    def _find_cutoff(self, queue: QueueHistory) -> SnapshotCutoff:
        return rollbacks.find_cutoff(self._list_jobs(queue), self._counters.get(queue.name, 0))

    def _list_jobs(self, queue: QueueHistory) -> Iterator[PreRestartJob]:
        condition = "(is_initial OR seen < ?) AND scheduler IS NULL AND NOT (restored OR is_lost)"
        step = self._restarts[queue.name].step
        rows = self._ledger.select(queue, "serial, presence, other_timestamp", condition, step)
        for serial, is_present, other_timestamp in rows:
            if job := lines.get_job(self._ledger, queue, serial):
                missing: Presence = "id_reused" if other_timestamp else "missing"
                yield PreRestartJob(*identify_job(job), "present" if is_present else missing)

    def _raise_cutoff(self, queue: QueueHistory, cutoff: SnapshotCutoff) -> SnapshotCutoff:
        """Use the lowest value that the ID counter can have had after the restart."""
        if None in self._increments or queue.restores:
            return cutoff
        counter = self._counters.get(queue.name, 0) - sum(filter(None, self._increments))
        has_every_job = counter >= self._estimate_counter(queue.name)
        return replace(
            cutoff,
            kept_number=max(cutoff.kept_number, counter + 1),
            kept_ms=clock.now_ms() + MAX_CLOCK_SKEW_MS if has_every_job else cutoff.kept_ms,
        )

    def _estimate_counter(self, name: Queue) -> int:
        """Estimate a queue's ID counter before the restart, from the jobs that were added."""
        if (queue := self._ledger.queues.get(name)) is None:
            return 0
        restart = find_restart_hole(self._period, queue)
        is_added = "NOT is_initial AND loss IS NULL AND seen < ?"
        added = self._ledger.count(queue, is_added, restart.step if restart else 0)
        return queue.census_ids.stop - 1 + queue.passed + added

    def _lacks_keys(self, cutoffs: Mapping[Queue, SnapshotCutoff]) -> bool:
        growth = (now - self._estimate_counter(name) for name, now in self._counters.items())
        return rollbacks.has_loaded_too_few_keys(
            None if self._is_cluster else rollbacks.count_loaded_keys(self._infos[0]),
            sum(self._count_min_keys(queue, cutoffs[queue.name]) for queue in self._queues),
            increments=self._increments[0],
            growth=sum(max(0, ids) for ids in growth),
        )

    def _iter_missing_jobs(self, queue: QueueHistory) -> Iterator[JobLine]:
        """Yield the jobs that were waiting or delayed at the restart, and are gone."""
        condition = f"{IS_EXPECTED} AND state != 'active' AND presence = ''"
        condition += " AND scheduler IS NULL AND seen < ?"
        rows = self._ledger.select(queue, "serial", condition, self._restarts[queue.name].step)
        return filter(None, (lines.get_job(self._ledger, queue, serial) for (serial,) in rows))

    def _count_min_keys(self, queue: QueueHistory, cutoff: SnapshotCutoff) -> int:
        """Return a lower bound on a queue's keys when the server stopped, or 0 if unobserved."""
        restart = self._restarts[queue.name]
        if restart.until_ms > min(self._ledger.time_ms, self._period.unobserved_since_ms):
            return 0
        jobs = self._ledger.count(queue, f"{IS_SURVIVOR} AND seen < ?", restart.step)
        due = 0
        for job in self._iter_missing_jobs(queue):
            if could_start_by(job, clock.now_ms()):
                due += 1
            elif cutoff.locate(*identify_job(job)) != "kept":  # otherwise it was cancelled
                jobs += 1
        # Workers may have finished some jobs after the last read.
        jobs += max(0, due - (queue.throughput.pace if queue.throughput.ends else 0))
        return jobs + 1 if jobs else 0  # the ID counter


def blind_resubscriptions(period: Period, queue: QueueHistory) -> None:
    """Record that Bull's workers may have reconnected before the backup process did."""
    if queue.is_bull and period.ledger.has_missing_jobs(queue):
        for hole in queue.holes:
            hole.is_blind |= hole.reason == "unsubscribed" and hole not in queue.wipes


def widen_holes(period: Period, queue: QueueHistory) -> None:
    """Record what else each hole can hide, given the other holes and the server's evictions."""
    for hole in queue.holes:
        if hole in queue.wipes:
            hole.may_be_eviction = queue.has_evictions
            hole.may_reuse_ids |= queue.is_blind_after(hole.step)  # in that later hole
            # Bull's reset may have been a rollback, whose signs a later wipe has removed.
            if queue.is_bull and hole.step < queue.last_wipe_step:
                hole.may_reuse_ids |= _may_hide_adds(period, queue, hole)
        else:  # a later wipe removes the evidence of a wipe in this hole
            hole.may_reuse_ids |= hole.is_blind and hole.step < queue.last_wipe_step


def date_snapshots(period: Period, queue: QueueHistory, server: PairedServer) -> None:
    """Record the time of the snapshot that each rollback has loaded, if its events remain."""
    exported = period.feeds[queue.name].exported
    first_ms = lines.get_event_ms(exported.before.first_event) if exported else math.inf
    for hole in (hole for hole in queue.wipes if hole.wipe == "rollback" and hole.last_event):
        with server.select(queue.name) as (conn, live_queue):
            event_ms = lines.get_event_ms(events.read_last_id(conn, live_queue, hole.last_event))
        is_earlier_stream = event_ms < first_ms or queue.wipes[0] is not hole
        hole.snapshot_ms = date_snapshot(event_ms, is_earlier_stream=is_earlier_stream)


def exclude_held_jobs(period: Period, queue: QueueHistory, server: PairedServer) -> None:
    """Exclude jobs from a rollback's losses if they are still held back in the older data."""
    rollback = next((hole for hole in queue.holes if hole.wipe == "rollback"), None)
    if rollback is None or queue.is_bull:
        return
    with server.select(queue.name) as (conn, live_queue):
        for event in events.read(conn, live_queue, "", events.read_last_id(conn, live_queue)):
            job = rollbacks.get_held_job(event.fields)
            condition = "id = ? AND seen < ? AND presence = '' AND NOT is_lost"
            rows = period.ledger.select(queue, "serial, event", condition, job, rollback.step)
            for serial, last_event in rows.fetchall() if job else ():
                # A later event comes from the new server, which reuses the same IDs.
                if event_sort_key(event.id) <= event_sort_key(last_event):
                    period.ledger.update(queue, "is_removed = 1", "serial = ?", serial)


def has_backed_up_data(store: Store, period: Period, now: _States, server: PairedServer) -> bool:
    """Return whether the server has any job or event that is also in the backup.

    Another server with the same queue names looks like a rollback too, but has neither.
    """
    if any(has_survivor(period, queue) for queue in period.ledger.changed_queues):
        return True
    checks: Counter[Queue] = Counter()
    for name, event in _list_known_events(store, period):
        stream = now[name].progress if name in now else QueueCounters()
        first, last = map(event_sort_key, (stream.first_event, stream.last_event))
        if event and first <= event_sort_key(event) <= last and checks[name] < MAX_EVENTS_CHECKED:
            checks[name] += 1
            with server.select(name) as (conn, queue):
                if events.has_events(conn, queue, event):
                    return True
    return False


def _list_known_events(store: Store, period: Period) -> Iterator[tuple[Queue, str]]:
    """Yield event IDs from before the restart: first from the journal, then from the exports."""
    for name, feed in period.feeds.items():
        for event in feed.sampled_events:
            yield name, event
    times = [
        time_ms for time_ms in storage.list_objects(store).times if time_ms < period.base.time_ms
    ]
    older_records = islice(storage.iter_newest_records(store, times), MAX_EXPORTS_SEARCHED)
    with suppress_codes("archive.key"):  # older exports may need a key that was replaced
        for record in chain([period.base], older_records):
            for state in record.queues:
                yield state.name, state.progress.first_event
                yield state.name, state.progress.last_event
