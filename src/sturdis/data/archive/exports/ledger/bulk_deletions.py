"""Compares an export and its journal with the server's later state, and stores lost jobs.

Every function raises `ArchiveError` if the store fails or the export is damaged, and
`RefusedError` if the server refuses a read.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice

from msgspec.structs import replace

from sturdis.access.bullmq import events
from sturdis.access.bullmq.export_format import QueueRecord
from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.local import clock
from sturdis.data.archive.exports import live, storage
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.journal.segments import JournalSegment
from sturdis.data.archive.exports.ledger import (
    evidence,
    job_table,
    lag,
    marked_jobs,
    repeat_losses,
    restarts,
)
from sturdis.data.archive.exports.ledger.job_table import JobTable, QueueChangedError
from sturdis.data.archive.exports.ledger.lag import BackupCoverage, QueueLag
from sturdis.data.archive.exports.ledger.lookahead import compact_segments
from sturdis.data.archive.exports.ledger.marked_jobs import PeriodEnd
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.ledger.recording import (
    LossFindings,
    ObservedServerState,
    record_deletions,
)
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import (
    ExportQueueState,
    ExportRecord,
    QueueCounters,
    ServerCounters,
)
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue

GRACE_SECONDS = 7.0
"""Extra time, beyond its normal delay, that the backup process gets to catch up."""

POLL_SECONDS = 0.25

BULL_LAG_SECONDS = 1.5
"""Maximum expected delay before a finished Bull job is recorded in a segment."""

MAX_FALLBACK_EXPORTS = 3
"""Maximum number of older exports to try if the newest is corrupt."""

Checkpoint = Callable[[], None]
LineReader = Callable[[Store, ExportRecord, Checkpoint], Iterable[tuple[QueueRecord, bytes]]]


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


def record_between_exports(
    store: Store,
    base: ExportRecord,
    later: ObservedServerState,
    lines: Iterable[QueueRecord],
    server: PairedServer,
    *,
    into: Store,
    followed: Collection[Queue] = (),
    checkpoint: Checkpoint = lambda: None,
    read_lines: LineReader = storage.read_lines,
) -> LossFindings:
    """Detect and record the bulk deletions between two exports.

    Args:
        store: The store that contains the earlier export and its change log.
        base: The earlier export.
        later: The server state at the start of the later export.
        lines: The lines of the later export.
        server: The live server, used for events missing from the change log.
        into: The store to write the deletion records to.
        followed: The queues whose events are logged up to the end of the later export.
        checkpoint: Called between steps. It raises to cancel.
        read_lines: Reads the earlier export.
    """
    names = segments.list_since(store, base.time_ms) if base.is_journaled or followed else []

    def compare(unchanged: Collection[Queue]) -> LossFindings:
        with _open_job_table(base, later.only_db, server, later.counters) as table:
            for name in unchanged:
                table.get_entry(name).is_unchanged = True
            # The file can also have a queue that its record lacks, if it was deleted mid-export.
            is_same_file = later.size == base.size and len(later.queues) == len(base.queues)
            if table.changed_entries or not is_same_file:
                table.load(read_lines(store, base, checkpoint))
            for segment in _read_segments(store, table, names):
                checkpoint()
                table.replay(
                    segment, is_early=segment.time_ms < later.time_ms, export_ms=later.time_ms
                )
            changed = table.changed_entries
            for name in changed.keys() - {*followed}:
                _catch_up(table, changed[name], server, later.queues.get(name))
            repeat_losses.add_restored_jobs(store, table, later.queues)
            period_end = PeriodEnd(later.losses, followed)
            marked_jobs.add_marked_jobs(store, table, later.queues, server, period_end)
            repeat_losses.add_requeued_jobs(table, server, later.time_ms)
            changed = table.changed_entries  # a restored queue may be in neither export nor log
            evidence.mark_exported_jobs(table, lines if changed else (), changed)
            return record_deletions(store, table, later, server, into=into, followed=followed)

    # An evicted key can stop a parent or a scheduler without changing any event or count.
    if later.counters.evictions_since(base.counters):
        return compare(())
    try:
        return compare([state.name for state in base.queues if is_unchanged(state, later)])
    except QueueChangedError:
        return compare(())


def record_since_export(
    store: Store, newest: ExportRecord, server: PairedServer, *, into: Store
) -> LossFindings:
    """Detect and record the bulk deletions since the newest export.

    On the source server, all databases are compared so that a deletion's name does not depend on
    the URL, and the backup process is given time to catch up. Any other server may have only one
    database.
    """
    only_db = None if server.pairing.is_source else server.pairing.from_db

    def compare(base: ExportRecord) -> LossFindings:
        with _open_job_table(base, only_db, server, live.read_counters(server.masters)) as table:
            table.load(storage.read_lines(store, table.base))
            is_running, coverage = _wait_for_archiver(store, table, server)
            states, coverage = _refresh_from_server(store, table, server, coverage)
            followed = _wait_for_bull_events(store, table, is_running=is_running)
            now_ms = clock.now_ms()
            later = ObservedServerState(
                time_ms=now_ms,
                end_ms=now_ms,
                queues=states,
                counters=live.read_counters(server.masters),
                previous_ms=newest.time_ms,
            )
            findings = record_deletions(store, table, later, server, into=into, followed=followed)
            return replace(findings, coverage=coverage)

    return compare_with_fallback(store, newest, compare)


def _wait_for_archiver(
    store: Store, table: JobTable, server: PairedServer
) -> tuple[bool, BackupCoverage]:
    """Replay the change log, and return whether it caught up with the server."""
    names = _replay_new_segments(store, table)
    compared_ms = clock.now_ms()
    states = _read_queue_states(table.entries, server)
    last_ms = segments.parse_timestamp(max(names, default=""))
    last_ms = last_ms or (table.base.time_ms if table.base.is_journaled else 0)
    is_running = (
        server.pairing.is_source
        and not segments.is_overdue(last_ms)
        and not segments.has_stopped(store, names)
        and _wait_for_journal(store, table, lambda: _has_caught_up(table, server, states))
    )

    def iter_lags() -> Iterator[QueueLag]:
        for name, state in states.items():
            if queue_lag := lag.measure_journal_lag(
                table.entries[name], table.base, state, compared_ms
            ):
                yield queue_lag

    if is_running:  # only briefly, since Bull's counter may have risen without a message
        _wait_for_journal(
            store,
            table,
            lambda: all(queue_lag.cause != "unread" for queue_lag in iter_lags()),
            BULL_LAG_SECONDS,
        )
    return is_running, BackupCoverage(compared_ms, {*table.entries}, [*iter_lags()])


def _refresh_from_server(
    store: Store, table: JobTable, server: PairedServer, coverage: BackupCoverage
) -> tuple[Mapping[Queue, ExportQueueState], BackupCoverage]:
    """Update a job table from the server. Return the queue states and updated coverage."""
    states = _read_queue_states(table.entries, server)
    journal_step = table.step
    for name, entry in table.entries.items():
        if not entry.is_bull:
            _catch_up(table, entry, server, states.get(name))
    repeat_losses.add_restored_jobs(store, table, states)
    # A queue that was lost and then restored may be in neither the export nor the change log.
    lost = {name for loss in table.base.losses for name in {*loss.queues} - loss.restored_queues}
    states |= _read_queue_states(
        lost - table.entries.keys() if server.pairing.is_source else (), server
    )
    marked_jobs.add_marked_jobs(store, table, states, server, end=None)
    states = {name: state for name, state in states.items() if name in table.entries}
    repeat_losses.add_requeued_jobs(table, server, coverage.compared_ms)
    lags = {queue_lag.queue: queue_lag for queue_lag in coverage.lags}
    evictions = live.read_counters(server.masters).evictions_since(table.base.counters)
    for name, entry in table.entries.items():
        entry.has_evictions = bool(evictions)
        with server.select(name) as (conn, queue):
            after = evidence.mark_live_jobs(table, entry, conn, queue)
        before = states.get(name)
        # Counts race with the events of a busy queue.
        is_idle = before and after and before.progress == after.progress
        unsaved = lag.measure_job_data_lag(table, entry, journal_step, before if is_idle else None)
        if unsaved and name not in lags:
            lags[name] = unsaved
        elif unsaved and unsaved.cause == "no_data":
            lags[name] = replace(lags[name], since_ms=unsaved.since_ms)
    return states, replace(coverage, lags=[*lags.values()])


def _wait_for_bull_events(store: Store, table: JobTable, *, is_running: bool) -> Collection[Queue]:
    """Wait for late events of missing Bull jobs. Return the queues the change log covers."""
    seen_at = time.monotonic()
    segment_count = len(table.segments)

    def has_bull_caught_up() -> bool:
        is_later = (
            len(table.segments) > segment_count and time.monotonic() > seen_at + BULL_LAG_SECONDS
        )
        is_current = is_later and table.lag_ms < 1000 * BULL_LAG_SECONDS
        return is_current or not _has_missing_bull_jobs(table)

    if is_running and _wait_for_journal(store, table, has_bull_caught_up, only_bull=True):
        return table.entries.keys()
    for entry in table.entries.values():
        if entry.is_bull:
            table.record_gap(entry, "unsubscribed", clock.now_ms())
    return ()


def _replay_new_segments(store: Store, table: JobTable, *, only_bull: bool = False) -> list[str]:
    """Replay new segments, optionally for Bull queues only, and return all segment names."""
    names = segments.list_since(store, table.base.time_ms)
    new = [name for name in names if name not in table.segments]
    for segment in _read_segments(store, table, new):
        if only_bull:
            bull_queues = {name for name, entry in table.entries.items() if entry.is_bull}
            blocks = [block for block in segment.blocks if block.name in bull_queues]
            table.replay(replace(segment, blocks=blocks), is_early=False)
        else:
            table.replay(segment)
    return names


def _read_segments(store: Store, table: JobTable, names: Sequence[str]) -> Iterable[JournalSegment]:
    stored = segments.read(store, names)
    # Compaction drops the data of the jobs that complete.
    return stored if table.may_have_evicted_jobs else compact_segments(stored)


def _wait_for_journal(
    store: Store,
    table: JobTable,
    is_done: Callable[[], bool],
    grace: float = GRACE_SECONDS,
    *,
    only_bull: bool = False,
) -> bool:
    deadline = time.monotonic() + table.base.journal_ms / 1000 + grace
    while not is_done():
        if time.monotonic() > deadline:
            return False
        clock.sleep(POLL_SECONDS)
        _replay_new_segments(store, table, only_bull=only_bull)
    return True


@contextmanager
def _open_job_table(
    base: ExportRecord, only_db: int | None, server: PairedServer, counters: ServerCounters
) -> Iterator[JobTable]:
    with temporary_database(job_table.SCHEMA) as database:
        table = JobTable(database, base, only_db)
        if counters.evictions_since(base.counters):
            table.may_have_evicted_jobs = live.may_any_master_evict_jobs(server.masters)
        run_ids = counters.run_ids
        if base.run_ids and run_ids and base.run_ids != run_ids:
            table.restart = restarts.describe_restart(server, run_ids)
        yield table


def is_unchanged(state: ExportQueueState, later: ObservedServerState) -> bool:
    """Return whether a queue has had no events and lost no jobs since it was exported."""
    now = later.queues.get(state.name)
    is_same = now is not None and (now.progress, now.counts) == (state.before, state.counts)
    return is_same and bool(state.before.last_event)


def _catch_up(
    table: JobTable, entry: QueueEntry, server: PairedServer, now: ExportQueueState | None
) -> None:
    if entry.is_bull:
        table.record_gap(entry, "unsubscribed", clock.now_ms())
        return
    with server.select(entry.name) as (conn, queue):
        evidence.catch_up(
            table, entry, conn, queue=queue, now=now.progress if now else QueueCounters()
        )


def _read_queue_states(
    names: Iterable[Queue], server: PairedServer
) -> dict[Queue, ExportQueueState]:
    states = {}
    for name in names:
        with server.select(name) as (conn, queue):
            for state in live.read_states(
                conn, [queue], server.masters.get_master_name(queue)
            ).values():
                states[name] = replace(state, db=name.db or 0)
    return states


def _has_caught_up(
    table: JobTable, server: PairedServer, states: Mapping[Queue, ExportQueueState]
) -> bool:
    """Return whether the journal has reached these queue states, and has recorded every gap."""
    for name, entry in table.entries.items():
        if name not in states and entry.exported is None:  # the journal has just found it
            continue
        last = states[name].progress.last_event if name in states else ""
        is_unannounced = last and not states[name].progress.first_event  # no read is due for it
        if entry.cursor == last or is_unannounced:
            continue
        if event_sort_key(entry.cursor) < event_sort_key(last):
            return False
        with server.select(name) as (conn, queue):
            if not events.has_events(conn, queue, entry.cursor):
                return False
    return True


def _has_missing_bull_jobs(table: JobTable) -> bool:
    return any(table.has_missing_jobs(entry) for entry in table.entries.values() if entry.is_bull)
