"""Finds restored jobs that were lost again before the next export, and have kept their markers.

A drain, an obliterate and an eviction leave the markers, which would close the first loss.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.access.bullmq import events, history
from sturdis.access.bullmq.export_format import (
    JobLine,
    QueueLine,
)
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.local import clock
from sturdis.data.archive import restored_jobs
from sturdis.data.archive.exports import live, storage
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.ledger import verdicts
from sturdis.data.archive.exports.ledger.job_table import (
    JobTable,
    QueueChangedError,
)
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.ledger.repeat_losses import (
    add_to_table,
    had_bulk_deletion,
    iter_adopted_lines,
    iter_restorable_lines,
)
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.orphans import find_next_export
from sturdis.data.archive.exports.records import ExportQueueState, RecordedLoss, ServerCounters
from sturdis.data.archive.repeat_deletions import (
    DeletionEvidence,
    RestorePlacement,
    iter_written_jobs,
)
from sturdis.data.archive.restored_jobs import RestoredJob
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.errors import suppress_codes
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue


class PeriodEnd(NamedTuple):
    """What is known about the later export, which ends the period of a table."""

    losses: Sequence[RecordedLoss]
    """The earlier losses, as they were checked just before that export."""
    followed: Collection[Queue]
    """The queues whose events are logged up to the end of that export."""


def add_marked_jobs(
    store: Store,
    table: JobTable,
    now: Mapping[Queue, ExportQueueState],
    server: PairedServer,
    end: PeriodEnd | None,
) -> None:
    """Add the restored jobs that were lost again, although they still have their markers.

    Call this after `add_restored_jobs`. `end` is None if the table is compared with the live
    server.

    Raises:
        ArchiveError: `archive.store`.
        QueueChangedError: Such a queue was assumed to be unchanged.
    """
    for loss in (loss for loss in table.base.losses if loss.noticed_ms and loss.file):
        for name in {*loss.queues} - loss.restored_queues:
            entry, state = table.entries.get(name), now.get(name)
            if entry and loss.export_ms in entry.adopted:
                continue
            with suppress_codes(*UNREADABLE_ERROR_CODES):
                if _adopt_if_obliterated(store, table, server, loss, name, state=state):
                    continue
                if state and not (entry and had_bulk_deletion(entry, state)):
                    lost_ids = _find_jobs_lost_again(store, table, server, loss, name, end=end)
                    for job in iter_restorable_lines(store, loss, name) if lost_ids else ():
                        if isinstance(job, JobLine) and job.id in lost_ids:
                            add_to_table(table, _get_changed_entry(table, name, job.major), [job])


def _get_changed_entry(table: JobTable, name: Queue, major: int | None) -> QueueEntry:
    entry = table.get_entry(name)
    if entry.is_unchanged:
        raise QueueChangedError
    entry.major = entry.major or major or 0
    return entry


def _adopt_if_obliterated(
    store: Store,
    table: JobTable,
    server: PairedServer,
    loss: RecordedLoss,
    name: Queue,
    *,
    state: ExportQueueState | None,
) -> bool:
    """Move a queue's part of a loss into the table if its restored ID counter has fallen.

    The next restore or the application raises the counter again, so this is recorded as a new loss.
    """
    if not (table.is_in_scope(name) and (state or server.pairing.is_source)):
        return False
    with server.select(name) as (conn, queue):
        is_restored = history.is_file_restored(conn, queue, loss.file)
        if not (saved := _read_queue_line(store, loss, name) if is_restored else None):
            return False
        # `state` may be from before the restore, and the live counter from after a later deletion.
        was_low = state is None or state.progress.last_id < saved.last_id
        has_fallen = was_low and restored_jobs.has_counter_fallen(conn, queue, saved.last_id)
        if not (has_fallen or history.has_obliterate(conn, queue, table.file)):
            return False
        marks = history.read_restore_markers(conn, queue, loss.file)
    if live.read_counters(server.masters).evictions_since(table.base.counters):
        return False
    entry = _get_changed_entry(table, name, saved.major)
    add_to_table(table, entry, iter_adopted_lines(store, table, entry, loss))
    entry.adopted.add(loss.export_ms)
    entry.restored_unobserved.update(iter_written_jobs(marks.items()))
    entry.may_have_lost_events = True
    if not entry.was_reset:
        table.record_gap(entry, "reset", clock.now_ms())
    return True


def _find_jobs_lost_again(
    store: Store,
    table: JobTable,
    server: PairedServer,
    loss: RecordedLoss,
    name: Queue,
    *,
    end: PeriodEnd | None,
) -> set[str]:
    lines = iter_restorable_lines(store, loss, name)
    with server.select(name) as (conn, queue):
        jobs = restored_jobs.list_restored_jobs(conn, queue, loss.file, lines)
        jobs = _exclude_later_losses(store, table, loss, name, jobs)
        if not jobs:
            return set()
        entry = table.entries.get(name)
        is_bull = (entry and entry.is_bull) or jobs[0].major == LEGACY_BULL_VERSION
        counters = live.read_counters(server.masters)
        has_evictions = bool(counters.evictions_since(table.base.counters))
        lost_ids = set()
        if has_evictions or is_bull:  # Bull's `empty` orphans the delayed jobs
            lost_ids = restored_jobs.find_damaged_jobs(
                conn, queue, jobs, has_evictions=has_evictions
            )
        if is_bull:
            # A marker proves that the flush or restart came first, but it would be blamed.
            if table.restart or counters.flushes_since(table.base.counters):
                return lost_ids
            jobs = _filter_restored_in_period(store, loss, name, jobs, end)
            return lost_ids | _find_emptied_jobs(store, table, server, name, jobs, end=end)
        gaps = (gap for gap in table.base.missed if gap.since_ms > loss.export_ms)
        # Only complete events show that a job that is gone has not run.
        if any(gap.queue == name for gap in gaps):
            return lost_ids
    return lost_ids | _find_deleted_jobs(store, table, server, loss, name, jobs=jobs)


def _find_deleted_jobs(
    store: Store,
    table: JobTable,
    server: PairedServer,
    loss: RecordedLoss,
    name: Queue,
    *,
    jobs: list[RestoredJob],
) -> set[str]:
    """Return the restored BullMQ jobs that are gone, although nothing shows that they ran."""
    with server.select(name) as (conn, queue):
        if not (missing := restored_jobs.list_missing_jobs(conn, queue, jobs)):
            return set()
        since = event_sort_key(_read_last_event(store, loss, name))
        # The jobs that were added before the loss was noticed can have the IDs of lost ones.
        was_emptied = loss.kind in ("flush", "restart", "obliterate")
        start = () if was_emptied and live.read_progress(conn, queue).is_untrimmed else since
        marks = history.read_restore_markers(conn, queue, loss.file)
        evidence = DeletionEvidence(
            events=restored_jobs.summarize_live_events(conn, queue, start),
            placement=RestorePlacement.parse(marks.items()),
            keeps_events=True,
            has_counter_fallen=False,  # see `_adopt_if_obliterated`
        )
        deleted = {job.id for job in missing if evidence.was_deleted(*job.identity)}
        has_older_event = events.has_events(conn, queue, "-".join(map(str, since)))
    # Without an older event, a new stream looks the same as one that is complete.
    if deleted and not has_older_event:
        counters = live.read_counters(server.masters)
        table.get_entry(name).may_have_lost_events |= _may_have_missed_runs(
            store, table, loss, counters
        )
    return deleted


def _may_have_missed_runs(
    store: Store, table: JobTable, loss: RecordedLoss, now: ServerCounters
) -> bool:
    """Return whether any job can have finished since a loss without being in the table."""
    first = find_next_export(store, storage.read_loss_record(store, loss))
    if first is None or first.run_ids != now.run_ids or now.was_reset_since(first.counters):
        return True
    earlier_removals = table.base.counters.removals_since(first.counters)
    return earlier_removals != 0 or table.count_unexplained_removals(now) != 0


def _find_emptied_jobs(
    store: Store,
    table: JobTable,
    server: PairedServer,
    name: Queue,
    jobs: list[RestoredJob],
    *,
    end: PeriodEnd | None,
) -> set[str]:
    """Return the restored Bull jobs without a message, if any of them is gone and has not run."""
    with server.select(name) as (conn, queue):
        missing = restored_jobs.list_missing_jobs(conn, queue, jobs)
    unannounced = _find_unannounced_jobs(store, table, name, jobs if missing else ())
    if unannounced and not _has_all_messages(table, name, end):
        now_ms = clock.now_ms()
        due = unannounced.intersection(job.id for job in jobs if job.due_ms <= now_ms)
        counters = live.read_counters(server.masters)
        before = table.base.counters
        removals = None if counters.was_reset_since(before) else counters.removals_since(before)
        if verdicts.outnumber_removals(sum(job.id in due for job in missing), removals):
            table.record_gap(table.get_entry(name), "unsubscribed", now_ms)
        else:
            unannounced -= due
    # The survivors show whether the others were drained, or removed one by one.
    return unannounced if any(job.id in unannounced for job in missing) else set()


def _has_all_messages(table: JobTable, name: Queue, end: PeriodEnd | None) -> bool:
    """Return whether the change log would show every run of a Bull job in the table's period."""
    entry = table.entries.get(name)
    has_gaps = entry is not None and (entry.gaps or not entry.is_bull)
    # Without a later export, the change log may still lag behind the server.
    return bool(end and name in end.followed and not has_gaps and table.base.is_journaled)


def _filter_restored_in_period(
    store: Store, loss: RecordedLoss, name: Queue, jobs: list[RestoredJob], end: PeriodEnd | None
) -> list[RestoredJob]:
    """Return the jobs that were restored after one export, and before the next."""
    # It is unknown which jobs were restored earlier.
    if loss.settled is None or name in loss.unconfirmed:
        return []
    if end is None:
        return jobs
    later = next((other for other in end.losses if other.export_ms == loss.export_ms), loss)
    if name in later.restored_queues:
        return jobs
    unrestored = _read_restorable_jobs(store, later, name)
    return [job for job in jobs if (job.id, job.timestamp) not in unrestored]


def _find_unannounced_jobs(
    store: Store, table: JobTable, name: Queue, jobs: Sequence[RestoredJob]
) -> set[str]:
    """Return the Bull jobs that no message in the table's change log mentions."""
    unseen = {job.id for job in jobs}
    original_ids = {job.new_id: job.id for job in jobs}
    for segment in segments.read(store, sorted(table.segments)) if jobs else ():
        for block in (block for block in segment.blocks if block.name == name):
            unseen -= {original_ids.get(change.id, change.id) for change in block.changes}
    return unseen


def _read_restorable_jobs(store: Store, loss: RecordedLoss, name: Queue) -> set[tuple[str, str]]:
    """Return the ID and timestamp of each job in `iter_restorable_lines`."""
    lines = iter_restorable_lines(store, loss, name)
    return {(job.id, job.fields["timestamp"]) for job in lines if isinstance(job, JobLine)}


def _exclude_later_losses(
    store: Store, table: JobTable, loss: RecordedLoss, name: Queue, jobs: list[RestoredJob]
) -> list[RestoredJob]:
    """Drop the jobs whose second loss is already recorded."""
    for later in table.base.losses if jobs else ():
        if later.export_ms > loss.export_ms and later.noticed_ms and name in later.queues:
            listed = _read_restorable_jobs(store, replace(later, settled=()), name)
            jobs = [
                job
                for job in jobs
                if listed.isdisjoint(((job.id, job.timestamp), (job.new_id, job.timestamp)))
            ]
    return jobs


def _read_last_event(store: Store, loss: RecordedLoss, name: Queue) -> str:
    states = storage.read_loss_record(store, loss).queues
    return next((state.progress.last_event for state in states if state.name == name), "")


def _read_queue_line(store: Store, loss: RecordedLoss, name: Queue) -> QueueLine | None:
    lines = storage.read_lines(store, storage.read_loss_record(store, loss))
    queues = (line for line, _content in lines if isinstance(line, QueueLine))
    return next((line for line in queues if get_line_queue(line) == name), None)
