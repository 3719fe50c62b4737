"""Determine how a restart or failover affected the queues in a job table."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, islice

from msgspec.structs import replace

from sturdis.access.bullmq import events
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.access.local import clock
from sturdis.data.archive import rollbacks
from sturdis.data.archive.exports import live, storage
from sturdis.data.archive.exports.ledger import evidence, identity
from sturdis.data.archive.exports.ledger.job_table import JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import ExportQueueState
from sturdis.data.archive.rollbacks import PreRestartJob, Presence, SnapshotCutoff, identify_job
from sturdis.data.archive.stores.store import Store
from sturdis.errors import suppress_codes
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, Queue

MAX_EXPORTS_SEARCHED = 60
"""By default, a snapshot can be an hour old, and exports run at most once a minute."""

MAX_EVENTS_CHECKED = 10


def describe_restart(server: PairedServer, run_ids: Collection[str]) -> identity.ServerRestart:
    """Read startup details from INFO, if the given server processes are still running."""
    infos = live.read_master_info(server.masters)
    if not all(info.get("run_id") in run_ids for info in infos):
        return identity.ServerRestart()
    started_ms = min(rollbacks.find_start_ms(info, clock.now_ms()) or 0 for info in infos)
    return identity.ServerRestart(
        earliest_ms=max(0, started_ms - rollbacks.UPTIME_ERROR_MS),
        is_empty=all(map(rollbacks.has_started_empty, infos)),
    )


def evaluate_bull_queues(
    table: JobTable,
    restart: identity.ServerRestart,
    states: Iterable[ExportQueueState],
    server: PairedServer,
) -> None:
    """Record whether each Bull queue lost jobs in the restart, and which must have survived.

    Jobs that still exist on the server must already be marked in the table.
    """
    entries = [entry for entry in table.changed_entries.values() if entry.is_bull]
    if not entries:
        return
    if restart.is_empty and not any(evidence.has_surviving_job(table, entry) for entry in entries):
        for entry in entries:
            _record_loss(table, entry, "reset")
        return

    # A canceled job looks like a lost job unless there is evidence that the counter never
    # decreased.
    infos = live.read_master_info(server.masters)
    calls = live.read_master_info(server.masters, "commandstats")
    increments = [*map(rollbacks.count_increments, infos, calls)]
    last_ids = {state.name: state.progress.last_id for state in states}
    cutoffs: dict[Queue, SnapshotCutoff] = {}
    raised_cutoffs: dict[Queue, SnapshotCutoff] = {}
    for entry in entries:
        counter = last_ids.get(entry.name, 0)
        step = restart.find_step(entry)
        cutoff = rollbacks.find_cutoff(_list_jobs(table, entry, step), counter)
        cutoffs[entry.name] = cutoff
        if None not in increments:
            cutoff = _raise_cutoff(table, entry, cutoff, counter - sum(filter(None, increments)))
        raised_cutoffs[entry.name] = cutoff
        entry.kept_number = cutoff.kept_number
    from_aof = all(map(rollbacks.has_replayed_aof, infos))
    may_be_snapshot = not from_aof and rollbacks.is_consistent_snapshot(cutoffs.values())
    lacks_keys = may_be_snapshot and rollbacks.has_loaded_too_few_keys(
        None if server.masters.is_cluster else rollbacks.count_loaded_keys(infos[0]),
        sum(_count_min_keys(table, entry, raised_cutoffs[entry.name]) for entry in entries),
        increments=increments[0],
        growth=sum(
            max(0, last_id - _estimate_counter(table, table.entries.get(name)))
            for name, last_id in last_ids.items()
        ),
    )
    for entry in entries:
        if lacks_keys and _is_newer_job_missing(table, entry, raised_cutoffs[entry.name]):
            kind = "rollback" if evidence.has_surviving_job(table, entry) else "reset"
            _record_loss(table, entry, kind)

    # All queues of a server are saved together. In a cluster, they may be on different servers.
    was_rolled_back = not server.masters.is_cluster and any(
        gap.kind == "rollback" for entry in table.changed_entries.values() for gap in entry.gaps
    )
    for entry in entries:
        if was_rolled_back:
            _record_loss(table, entry, "rollback")
        if any(gap.is_data_loss for gap in entry.gaps):
            cutoff = cutoffs[entry.name]
            entry.cutoff = cutoff.ignore_survivors() if entry.has_marks else cutoff
        elif table.has_missing_jobs(entry):
            entry.cutoff = None if from_aof else raised_cutoffs[entry.name]
            # Workers may have reconnected before the backup process did.
            entry.gaps = [gap._replace(is_blind=True) for gap in entry.gaps]


def _raise_cutoff(
    table: JobTable, entry: QueueEntry, cutoff: SnapshotCutoff, counter: int
) -> SnapshotCutoff:
    """Adjust the snapshot cutoff, given the minimum ID counter after the restart."""
    has_every_job = counter >= _estimate_counter(table, entry)
    return replace(
        cutoff,
        kept_number=max(cutoff.kept_number, counter + 1),
        kept_ms=clock.now_ms() + MAX_CLOCK_SKEW_MS if has_every_job else cutoff.kept_ms,
    )


def _find_restart_step(table: JobTable, entry: QueueEntry) -> int:
    return table.restart.find_step(entry) if table.restart else 0


def _estimate_counter(table: JobTable, entry: QueueEntry | None) -> int:
    """Estimate a queue's ID counter before the restart, from the jobs that were added."""
    if entry is None:
        return 0
    is_added = "NOT is_exported AND step < ?"
    (added,) = table.select(
        entry, "count(*)", is_added, _find_restart_step(table, entry)
    ).fetchone()
    return int(added) + entry.passed + (entry.exported.progress.last_id if entry.exported else 0)


def _record_loss(table: JobTable, entry: QueueEntry, kind: str) -> None:
    """Reclassify the subscription gap caused by the restart as a data loss."""
    if not entry.gaps:
        table.record_gap(entry, kind, clock.now_ms())
    elif not any(gap.is_data_loss for gap in entry.gaps):
        entry.gaps[-1] = entry.gaps[-1]._replace(kind=kind)


def _list_jobs(table: JobTable, entry: QueueEntry, step: int) -> Iterator[PreRestartJob]:
    condition = "(is_exported OR step < ?) AND scheduler IS NULL AND mark = ''"
    rows = table.select(entry, "serial, presence, is_displaced", condition, step)
    for serial, is_present, is_displaced in rows:
        job = table.get_job(entry, serial)
        if job is None:
            continue
        presence: Presence = "missing"
        if is_present:
            presence = "present"
        elif is_displaced in (identity.ID_REUSE_CONFIRMED, identity.ID_OF_OUTDATED_JOB):
            presence = "id_reused"
        yield PreRestartJob(*identify_job(job), presence)


def _iter_missing_jobs(table: JobTable, entry: QueueEntry) -> Iterator[JobLine]:
    """Yield the jobs that were waiting or delayed at the restart, and are gone without an event."""
    condition = (
        "state IN ('waiting', 'paused', 'delayed') AND presence = '' AND NOT is_removed"
        " AND scheduler IS NULL AND step < ?"
    )
    rows = table.select(entry, "serial", condition, _find_restart_step(table, entry))
    return filter(None, (table.get_job(entry, serial) for (serial,) in rows))


def _is_newer_job_missing(table: JobTable, entry: QueueEntry, cutoff: SnapshotCutoff) -> bool:
    jobs = _iter_missing_jobs(table, entry)
    return any(cutoff.locate(*identify_job(job)) != "kept" for job in jobs)


def _count_min_keys(table: JobTable, entry: QueueEntry, cutoff: SnapshotCutoff) -> int:
    """Return a lower bound on a queue's keys when the server stopped, or 0 if that was not seen."""
    step = _find_restart_step(table, entry)
    observed_ms = min(table.replayed_ms, table.unobserved_since_ms)
    if not any(gap.step == step and gap.time_ms <= observed_ms for gap in entry.gaps):
        return 0
    is_survivor = "presence != '' AND mark = '' AND step < ?"
    (survivors,) = table.select(entry, "count(*)", is_survivor, step).fetchone()
    due = 0
    later = 0
    for job in _iter_missing_jobs(table, entry):
        if job.state != "delayed" or float(job.place) / DELAY_SCORE_MULTIPLIER <= clock.now_ms():
            due += 1
        elif cutoff.locate(*identify_job(job)) != "kept":  # otherwise it was cancelled
            later += 1
    # Workers may have finished some jobs after the last read.
    jobs = int(survivors) + later + max(0, due - (entry.pace if entry.ends else 0))
    return jobs + 1 if jobs else 0  # the ID counter


def exclude_held_jobs(table: JobTable, server: PairedServer) -> None:
    """Exclude jobs from a rollback's losses if they are still deferred in the older data."""
    for name, entry in table.changed_entries.items():
        rollback = next((gap for gap in entry.gaps if gap.kind == "rollback"), None)
        if rollback is None or entry.is_bull:
            continue
        with server.select(name) as (conn, queue):
            for event in events.read(conn, queue, "", events.read_last_id(conn, queue)):
                job = rollbacks.get_held_job(event.fields)
                if job is None:
                    continue
                condition = "id = ? AND step < ? AND presence = ''"
                rows = table.select(entry, "serial, event", condition, job, rollback.step)
                for serial, last_event in rows.fetchall():
                    # A later event comes from the new server, which reuses the same IDs.
                    if event_sort_key(event.id) <= event_sort_key(last_event):
                        table.update(entry, "is_removed = 1", "serial = ?", serial)


def has_backed_up_data(
    store: Store, table: JobTable, states: Iterable[ExportQueueState], server: PairedServer
) -> bool:
    """Return whether the server has any job or event that is also in the backup.

    Another server with the same queue names looks like a rollback too, but has neither.
    """
    if any(evidence.has_surviving_job(table, entry) for entry in table.changed_entries.values()):
        return True
    ranges = {state.name: state.progress for state in states}
    candidates = (
        (name, event)
        for name, event in _list_known_events(store, table)
        if event
        and name in ranges
        and event_sort_key(ranges[name].first_event)
        <= event_sort_key(event)
        <= event_sort_key(ranges[name].last_event)
    )
    checks: Counter[Queue] = Counter()
    for name, event in candidates:
        checks[name] += 1
        if checks[name] <= MAX_EVENTS_CHECKED:
            with server.select(name) as (conn, queue):
                if events.has_events(conn, queue, event):
                    return True
    return False


def _list_known_events(store: Store, table: JobTable) -> Iterator[tuple[Queue, str]]:
    """Yield pre-restart event IDs from the change log, then from the exports."""
    for name, entry in table.entries.items():
        for event in entry.sampled_events:
            yield name, event
    listing = storage.list_objects(store)
    times = [time_ms for time_ms in listing.times if time_ms < table.base.time_ms]
    older_records = islice(storage.iter_newest_records(store, times), MAX_EXPORTS_SEARCHED)
    with suppress_codes("archive.key"):  # older exports may need a key that was replaced
        for record in chain([table.base], older_records):
            for state in record.queues:
                yield state.name, state.progress.first_event
                yield state.name, state.progress.last_event
