"""Update a job table with the server's latest events and existing jobs.

Only plain read commands are used. Every function raises `RefusedError` if one is refused.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from sturdis.access.bullmq import events, history, reader
from sturdis.access.bullmq.export_format import ORPHANED, JobLine, QueueRecord
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.data.archive.exports import live, retention
from sturdis.data.archive.exports.journal.capture import QueueEventBatch
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.data.archive.exports.ledger.job_table import STATE_COLUMNS, TERMINAL_STATES, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.records import ExportQueueState, QueueCounters
from sturdis.data.archive.losses import (
    RESTORE_MARKERS_SUFFIX,
    RestoreMarkers,
    get_scheduler_prefix,
    parse_restore_marker,
)
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue, count_unfinished
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import as_int

BATCH_SIZE = 500

_UNFINISHED_JOB_SQL = f"is_early AND NOT is_removed AND state NOT IN {TERMINAL_STATES}"

_ORPHAN_SCAN_PASSES = 2
"""Number of state scans that must miss a job before it is considered orphaned."""


class _Candidate(NamedTuple):
    """A job to look for on the server."""

    id: bytes
    timestamp: bytes | None
    is_displaced: bool
    serial: int


def catch_up(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue, now: QueueCounters
) -> None:
    """Apply the server's events up to `now`, and record a gap if some are missing."""
    cursor = entry.cursor
    if cursor and cursor == now.last_event:
        return
    if not (cursor and events.has_events(conn, queue, cursor)):
        if not cursor and not now.last_event:
            return
        gap = _classify_gap(entry, conn, queue, now)
        # The first events of a new queue look like a reset, but none is missing.
        if cursor or gap != "reset":
            table.record_gap(entry, gap, clock.now_ms())
        # The stream has nothing after the cursor.
        if not now.last_event or (
            gap == "rollback" and event_sort_key(now.last_event) < event_sort_key(cursor)
        ):
            entry.cursor = now.last_event
            return
    remaining = events.read(conn, queue, cursor, now.last_event)
    first = ""
    while page := [*islice(remaining, events.PAGE_SIZE)]:
        first = first or page[0].id
        block = JournalBlock(entry.name.prefix, entry.name.name, entry.name.db or 0, 0)
        block.cursor = page[-1].id
        table.apply(QueueEventBatch(block, page).block)
    if first and not events.has_events(conn, queue, first):  # it was trimmed while it was read
        table.record_gap(entry, "trimmed", clock.now_ms())
    entry.cursor = max(entry.cursor, now.last_event, key=event_sort_key)


def _classify_gap(
    entry: QueueEntry, conn: RedisConnection, queue: Queue, now: QueueCounters
) -> str:
    """Classify the gap after the last applied event. `now` may be stale."""
    if not now.first_event:
        return "trimmed" if now.last_event else "reset"
    if event_sort_key(now.first_event) > event_sort_key(entry.cursor):
        return "reset" if now.is_untrimmed else "trimmed"
    # `now` may end before the cursor only because it is old, so the stream is read again.
    is_rollback = events.read_extent(conn, queue).classify_gap(entry.cursor) == "rollback"
    return "rollback" if is_rollback else "trimmed"


def mark_overwritten_jobs(table: JobTable, entry: QueueEntry, now: ExportQueueState | None) -> None:
    """Mark the unfinished jobs that new jobs overwrote after the ID counter was deleted."""
    if table.restart or now is None:
        return
    # An overwritten job's ID is listed twice. Without a restore, its second run is not that job's.
    deletion_step = max((gap.step for gap in entry.gaps if gap.is_data_loss), default=0)
    for serial, state in entry.reclaimed.items() if entry.has_evictions else ():
        changes = f"({STATE_COLUMNS}) = ({', '.join('?' * len(state))})"
        condition = "serial = ? AND mark = '' AND presence = '' AND step > ?"
        table.update(entry, changes, condition, *state, serial, deletion_step)
    # The export read these jobs just before they were overwritten. The next one could not tell.
    is_displaced = f"is_displaced AND {_UNFINISHED_JOB_SQL}"
    was_read = f"{is_displaced} AND presence != '' AND mark = ''"
    start, end = map(event_sort_key, (now.before.last_event, now.progress.last_event))
    for serial, job in [*table.iter_generated_jobs(entry, was_read)]:
        if start < event_sort_key(entry.reused_at.get(serial, "")) <= end:
            table.update(entry, "presence = ''", "serial = ?", serial)
            entry.overwritten_after_read.append(str(job))
    if _has_continuous_events(entry):
        entry.overwritten = {serial for serial, _ in table.iter_generated_jobs(entry, is_displaced)}
    # A restore must raise the counter above the surviving jobs too, or the overwriting continues.
    is_ahead = "presence != '' AND CAST(id AS INTEGER) > ?"
    for _serial, job in table.iter_generated_jobs(entry, is_ahead, now.progress.last_id):
        entry.last_id = max(entry.last_id, job)


def _has_continuous_events(entry: QueueEntry) -> bool:
    had_events = entry.exported and entry.exported.before.last_event
    return bool(entry.cursor and (had_events or entry.has_evictions)) and not entry.gaps


def detect_counter_reset(
    table: JobTable, entry: QueueEntry, now: QueueCounters | None, *, is_followed: bool
) -> None:
    """Use the ID counter to detect deletions and rollbacks that events do not reveal.

    Bull has no event stream, and in BullMQ a gap can hide the deletion.
    """
    # A deletion leaves no exported job behind, but a rollback can.
    kind = "rollback" if has_surviving_job(table, entry) else "reset"

    # The change log already recorded the gap, but for Bull it cannot distinguish a deletion from a
    # rollback.
    if any(gap.is_data_loss for gap in entry.gaps):
        if entry.is_bull:
            entry.gaps = [
                gap._replace(kind=kind) if gap.is_data_loss else gap for gap in entry.gaps
            ]
        return
    # The events continue without a gap, so only the counter itself can have been evicted.
    if entry.overwritten or (entry.has_evictions and _has_continuous_events(entry)):
        return

    if _has_counter_decreased(table, entry, now):
        is_blind = not is_followed or any(gap.is_blind for gap in entry.gaps)
        table.record_gap(entry, kind, clock.now_ms(), is_blind=is_blind)
    elif table.restart and table.restart.is_empty and entry.exported and kind == "reset":
        # The counters have passed their old values again, so the restart looked like a trim.
        step = table.restart.find_step(entry)
        entry.gaps = [
            gap._replace(kind=kind) if (gap.step, gap.kind) == (step, "trimmed") else gap
            for gap in entry.gaps
        ]


def _has_counter_decreased(table: JobTable, entry: QueueEntry, now: QueueCounters | None) -> bool:
    if now is None:
        return True
    # A generated ID is only reused if the counter decreased. Restored jobs may have got new IDs.
    had_id = "(is_exported OR step)"
    if table.has_generated_job(entry, f"is_displaced AND {had_id} AND {_UNFINISHED_JOB_SQL}"):
        return True
    return entry.exported is not None and retention.was_deleted(entry.exported.progress, now)


def propagate_database_reset(
    table: JobTable, entries: Sequence[QueueEntry], followed: Collection[Queue]
) -> None:
    """Mark queues without events as reset if a flush or restart emptied their database.

    Their ID counters are the only direct evidence, and new jobs or a restore soon increase those
    again.
    """
    if any(entry.is_unchanged or has_surviving_job(table, entry) for entry in entries):
        return

    # If any queue's events are continuous, the flush hit a different database. Otherwise the flush
    # explains why jobs are missing from a queue that no worker has touched.
    if not any(entry.cursor and not entry.was_reset for entry in entries):
        for entry in entries:
            if _is_untouched_since_restore(entry):
                table.record_gap(
                    entry, "reset", clock.now_ms(), is_blind=entry.name not in followed
                )

    # Bull's jobs can run without a trace, so another queue or a restore must confirm the flush.
    is_confirmed = any(entry.was_reset for entry in entries)
    for entry in (entry for entry in entries if entry.is_bull and not entry.was_reset):
        if is_confirmed or table.select(entry, "1", "mark != '' LIMIT 1").fetchone():
            table.record_gap(entry, "reset", clock.now_ms(), is_blind=entry.name not in followed)


def _is_untouched_since_restore(entry: QueueEntry) -> bool:
    """Return whether a BullMQ queue had jobs but no events, as is the case after a restore."""
    if entry.major <= LEGACY_BULL_VERSION or entry.cursor or entry.gaps:
        return False
    return entry.exported is not None and entry.exported.jobs > 0


def has_surviving_job(table: JobTable, entry: QueueEntry) -> bool:
    """Return whether any exported or pre-restart job still exists on the server."""
    # Only a restart's gap is exact. Bull's deletions are noticed after later jobs have been read.
    step = table.restart.find_step(entry) if table.restart else 0
    is_older = "(is_exported OR (step BETWEEN 1 AND ? AND timestamp IS NOT NULL))"
    condition = f"presence != '' AND {is_older} AND mark = '' LIMIT 1"
    return bool(table.select(entry, "1", condition, step).fetchone())


def mark_exported_jobs(
    table: JobTable, lines: Iterable[QueueRecord], names: Mapping[Queue, QueueEntry]
) -> None:
    """Mark the jobs in a later export's lines as present, for the queues in `names`."""
    for line in lines:
        if isinstance(line, JobLine) and (entry := names.get(get_line_queue(line))):
            job = to_bytes(line.id)
            timestamp = to_bytes(line.fields["timestamp"])
            table.mark_present(entry, job, timestamp, is_placed=line.state != ORPHANED)


def mark_live_jobs(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue
) -> ExportQueueState | None:
    """Mark the jobs that exist on the server and return the queue's state.

    Call `catch_up` immediately before this function.
    """
    # Finished jobs matter only if something other than retention may have deleted them.
    needs_finished = entry.cleaned or entry.gaps or _is_untouched_since_restore(entry)
    condition = "is_early" if needs_finished else _UNFINISHED_JOB_SQL
    state = live.read_states(conn, [queue]).get(queue)
    cursor = table.select(entry, ", ".join(_Candidate._fields), f"{condition} AND presence = ''")
    candidates = [*map(_Candidate._make, cursor)]

    finished = 0
    for start in range(0, len(candidates), BATCH_SIZE):
        page = candidates[start : start + BATCH_SIZE]
        if _all_exist(entry, conn, queue, page):
            serials = ", ".join(str(job.serial) for job in page)
            table.update(entry, "presence = 'present'", f"serial IN ({serials})")
            entry.present_schedulers.update(get_scheduler_prefix(job.id) for job in page)
        else:
            identities = [(job.id, job.timestamp) for job in page]
            finished += _mark_existing_hashes(table, entry, conn, queue=queue, jobs=identities)
    _apply_new_events(table, entry, conn, queue)

    # If there are more job hashes than list and set entries, some jobs are orphaned.
    (hash_count,) = table.select(
        entry, "count(*)", f"{_UNFINISHED_JOB_SQL} AND presence = 'present'"
    ).fetchone()
    listed_count = count_unfinished(state.counts) if state else 0
    # A drain can drop a scheduler's job from the list and leave a deleted job's ID in its place.
    may_hide_orphan = any(entry.present_schedulers) and table.has_missing_jobs(entry)
    if may_hide_orphan or hash_count - finished > listed_count:
        _find_orphans(table, entry, conn, queue)
    _record_live_schedulers(table, entry, conn, queue)
    return state


def _all_exist(
    entry: QueueEntry, conn: RedisConnection, queue: Queue, jobs: Sequence[_Candidate]
) -> bool:
    """Try to confirm with a single EXISTS that all these jobs are on the server."""
    # If events are missing, an id may belong to another job by now.
    if entry.gaps or entry.is_bull or any(job.is_displaced for job in jobs):
        return False
    if entry.has_restored_jobs:
        return False
    # The key of an evicted job may exist again, as a stub.
    if entry.has_evictions:
        return False
    keys = [queue.key(job.id) for job in jobs]
    return execute_pipeline(conn, [("EXISTS", *keys)]) == [len(keys)]


def _apply_new_events(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue
) -> None:
    """Apply the events that arrived during the read, and mark their jobs as present."""
    step = table.step
    catch_up(table, entry, conn, queue=queue, now=live.read_progress(conn, queue))
    is_unchecked = "step > ? AND presence = ''"
    entry.unchecked.update(
        serial for (serial,) in table.select(entry, "serial", is_unchecked, step)
    )
    table.update(entry, "presence = 'present'", "step > ? AND NOT is_displaced", step)


def _mark_existing_hashes(
    table: JobTable,
    entry: QueueEntry,
    conn: RedisConnection,
    queue: Queue,
    jobs: list[tuple[bytes, bytes | None]],
) -> int:
    """Mark jobs that exist under their old or new ID, and return the number finished."""
    finished = 0
    renamed = [(b"%s-%s" % (job, timestamp), timestamp) for job, timestamp in jobs if timestamp]
    for candidates in (jobs, renamed if entry.may_have_renamed_jobs else []):
        commands = [("HMGET", queue.key(job), "timestamp", "finishedOn") for job, _ in candidates]
        for (job, _timestamp), reply in zip(
            candidates, execute_pipeline(conn, commands), strict=True
        ):
            match reply:
                case (bytes(timestamp), finished_on):
                    table.mark_present(entry, job, timestamp)
                    if entry.is_bull and finished_on is not None:
                        finished += 1
    return finished


def _find_orphans(table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue) -> None:
    """Find jobs that have a hash but are not in any state list or set."""
    table.update(entry, "presence = 'unplaced'", f"{_UNFINISHED_JOB_SQL} AND presence = 'present'")
    for _walk in range(_ORPHAN_SCAN_PASSES):
        for ids in reader.scan_state_ids(conn, queue, () if entry.is_bull else ("completed",)):
            for job in ids:
                saved = job.rpartition(b"-")[0] if entry.may_have_renamed_jobs else job
                condition = "id IN (?, ?) AND presence = 'unplaced'"
                table.update(entry, "presence = 'present'", condition, job, saved)
    _apply_new_events(table, entry, conn, queue)


def _record_live_schedulers(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue
) -> None:
    """Record the existing schedulers, since an application re-creates them on restart."""
    if not entry.gaps:
        return
    for members in reader.scan_members(conn, queue.key(b"repeat")):
        for member in members:
            entry.present_schedulers.update(
                [b"repeat:" + member], table.next_jobs.get_prefixes(member)
            )


def load_restore_markers(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue
) -> None:
    """Load the markers for jobs that were restored or superseded by a newer duplicate."""
    if not as_int(execute_pipeline(conn, [("HLEN", queue.key(RESTORE_MARKERS_SUFFIX))])[0]):
        return
    entry.has_marks = True
    if entry.is_bull:  # a correction cannot emit a `removed` event there
        for name, value in history.read_restore_markers(conn, queue, history.OUTDATED_FILE).items():
            if value == b"removed" and (job := parse_restore_marker(name)):
                condition = "id = ? AND timestamp = ? AND presence = ''"
                table.update(entry, "is_removed = 1", condition, job[0], b"%d" % job[1])
    fields = history.read_restore_markers(conn, queue, table.file)
    marks = dict.fromkeys(RestoreMarkers().read(fields.items()), "restored")
    for name, value in fields.items():
        if value == b"replaced" and (job := parse_restore_marker(name)):
            marks[job] = "replaced"
    table.set_restore_markers(
        entry, {(job, b"%d" % time): mark for (job, time), mark in marks.items()}
    )
