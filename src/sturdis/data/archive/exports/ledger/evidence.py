"""Updates a table from the server: the events after the journal, and the jobs that exist.

Only plain read commands are used. Every function raises `RefusedError` if one is refused.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice

from sturdis.access.bullmq import events, history, reader
from sturdis.access.bullmq.export_format import ORPHANED, JobLine, QueuePart
from sturdis.access.bullmq.lists import ListWalk
from sturdis.access.bullmq.restore_file import queue_of
from sturdis.access.local import clock
from sturdis.access.redis.client import Link, ask
from sturdis.data.archive.exports import live, retention
from sturdis.data.archive.exports.journal.capture import Reading
from sturdis.data.archive.exports.journal.segments import Block
from sturdis.data.archive.exports.ledger.job_table import OVER, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.records import Progress, QueueState
from sturdis.data.archive.losses import MARKS, Marks, marked_job, scheduler_of
from sturdis.model.bullmq.events import order
from sturdis.model.bullmq.keys import STATES
from sturdis.model.bullmq.queues import Queue, unfinished
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import count

AT_ONCE = 500

_OPEN = f"is_early AND NOT is_removed AND state NOT IN {OVER}"

_WALKS = 2
"""How many scans of a queue's states must miss a job before it counts as orphaned."""


def catch_up(table: JobTable, entry: QueueEntry, link: Link, queue: Queue, now: Progress) -> None:
    """Apply the server's events up to `now`, and record a gap if some are missing."""
    cursor = entry.cursor
    if cursor and cursor == now.last_event:
        return
    if not (cursor and events.holds(link, queue, cursor)):
        if not cursor and not now.last_event:
            return
        gap = _gap(entry, link, queue, now)
        if cursor or gap != "reset":
            table.note_gap(entry, gap, clock.now_ms())
        if not now.last_event or (gap == "rollback" and order(now.last_event) < order(cursor)):
            entry.cursor = now.last_event
            return
    remaining = events.read(link, queue, cursor, now.last_event)
    first = ""
    while page := [*islice(remaining, events.PAGE)]:
        first = first or page[0].id
        block = Block(entry.name.prefix, entry.name.name, entry.name.db or 0, 0)
        block.cursor = page[-1].id
        table.apply(Reading(block, page).block)
    if first and not events.holds(link, queue, first):  # it was trimmed while it was read
        table.note_gap(entry, "trimmed", clock.now_ms())
    entry.cursor = max(entry.cursor, now.last_event, key=order)


def _gap(entry: QueueEntry, link: Link, queue: Queue, now: Progress) -> str:
    """Classify the gap after the last applied event. `now` may be an old reading."""
    if not now.first_event:
        return "trimmed" if now.last_event else "reset"
    if order(now.first_event) > order(entry.cursor):
        return "reset" if now.is_untrimmed else "trimmed"
    # `now` may end before the cursor only because it is old, so the stream is read again.
    is_rollback = events.extent(link, queue).break_after(entry.cursor) == "rollback"
    return "rollback" if is_rollback else "trimmed"


def note_counters(
    table: JobTable, entry: QueueEntry, now: Progress | None, *, is_followed: bool
) -> None:
    """Detect a deletion or rollback from the id counter, where events cannot show it.

    Bull has no event stream, and in BullMQ a gap can hide the deletion.
    """
    kind = "rollback" if _has_survivor(table, entry) else "reset"
    if any(gap.took_jobs for gap in entry.gaps):
        if entry.is_bull:  # its counter falls either way
            entry.gaps = [gap._replace(kind=kind) if gap.took_jobs else gap for gap in entry.gaps]
        return
    if entry.has_evictions and entry.cursor and not entry.gaps:
        return  # its events go on, so only the counter can be gone
    exported = entry.exported and entry.exported.progress
    is_generated = "NOT id GLOB '*[^0-9]*' AND instr(line, CAST('jobId' AS BLOB)) = 0"
    reused = table.select(entry, "1", f"is_displaced AND {_OPEN} AND {is_generated} LIMIT 1")
    if now is None or reused.fetchone() or (exported and retention.was_deleted(exported, now)):
        is_blind = not is_followed or any(gap.is_blind for gap in entry.gaps)
        table.note_gap(entry, kind, clock.now_ms(), is_blind=is_blind)


def note_wipe(table: JobTable, entries: Sequence[QueueEntry], followed: Collection[Queue]) -> None:
    """Extend a flush or a restart to those Bull queues of a database whose counters hide it.

    New jobs soon raise a counter above what it was.
    """
    has_old_data = any(entry.is_unchanged or _has_survivor(table, entry) for entry in entries)
    if has_old_data or not any(entry.was_reset for entry in entries):
        return
    for entry in entries:
        if entry.is_bull and not entry.was_reset:
            table.note_gap(entry, "reset", clock.now_ms(), is_blind=entry.name not in followed)


def _has_survivor(table: JobTable, entry: QueueEntry) -> bool:
    condition = "presence != '' AND is_exported AND mark = '' LIMIT 1"
    return bool(table.select(entry, "1", condition).fetchone())


def see_export(
    table: JobTable, lines: Iterable[QueuePart], names: Mapping[Queue, QueueEntry]
) -> None:
    """Mark the jobs in a later export's lines as present, for the queues in `names`."""
    for line in lines:
        if isinstance(line, JobLine) and (entry := names.get(queue_of(line))):
            job, timestamp = to_bytes(line.id), to_bytes(line.fields["timestamp"])
            table.see(entry, job, timestamp, is_placed=line.state != ORPHANED)


def see_server(table: JobTable, entry: QueueEntry, link: Link, queue: Queue) -> QueueState | None:
    """Mark the jobs that the server has, and return the queue's state.

    The table must have caught up just before.
    """
    is_unbroken = not entry.gaps and not entry.is_bull
    is_gone = entry.cleaned or any(gap.took_jobs for gap in entry.gaps)
    condition = "is_early" if is_gone or entry.gaps else _OPEN
    state = live.states(link, [queue]).get(queue)
    rows = table.select(
        entry, "id, timestamp, is_displaced, serial", f"{condition} AND presence = ''"
    ).fetchall()
    finished = 0
    for start in range(0, len(rows), AT_ONCE):
        page = rows[start : start + AT_ONCE]
        keys = [queue.key(job) for job, *_rest in page]
        # Where no event is missing, an id still names the same job.
        if (
            is_unbroken
            and not any(row[2] for row in page)
            and ask(link, [("EXISTS", *keys)]) == [len(keys)]
        ):
            serials = ", ".join(str(row[3]) for row in page)
            table.update(entry, "presence = 'present'", f"serial IN ({serials})")
            entry.present_schedulers.update(scheduler_of(row[0]) for row in page)
        else:
            finished += _see_hashes(table, entry, link, queue, [row[:2] for row in page])
    _apply_new_events(table, entry, link, queue)
    (present,) = table.select(entry, "count(*)", f"{_OPEN} AND presence = 'present'").fetchone()
    # A drain that meets a scheduler's job cuts it from the list, and leaves a deleted id instead.
    may_hide_one = any(entry.present_schedulers) and table.has_absent(entry)
    if may_hide_one or present - finished > (unfinished(state.counts) if state else 0):
        _find_orphans(table, entry, link, queue)
    _see_schedulers(entry, link, queue)
    return state


def _apply_new_events(table: JobTable, entry: QueueEntry, link: Link, queue: Queue) -> None:
    """Apply the events that arrived during the read, and mark their jobs as present."""
    step = table.step
    catch_up(table, entry, link, queue, live.progress(link, queue))
    table.update(entry, "presence = 'present'", "step > ? AND NOT is_displaced", step)


def _see_hashes(
    table: JobTable,
    entry: QueueEntry,
    link: Link,
    queue: Queue,
    jobs: list[tuple[bytes, bytes | None]],
) -> int:
    """Mark the jobs whose hashes exist, also under a new id; return how many have finished."""
    finished = 0
    renamed = [(b"%s-%s" % (job, timestamp), timestamp) for job, timestamp in jobs if timestamp]
    for candidates in (jobs, renamed if entry.gaps else []):
        commands = [("HMGET", queue.key(job), "timestamp", "finishedOn") for job, _ in candidates]
        for (job, _timestamp), reply in zip(candidates, ask(link, commands), strict=True):
            match reply:
                case (bytes(timestamp), finished_on):
                    table.see(entry, job, timestamp)
                    finished += entry.is_bull and finished_on is not None
    return finished


def _find_orphans(table: JobTable, entry: QueueEntry, link: Link, queue: Queue) -> None:
    """Find orphaned jobs, whose hashes are in no state, as after the deletion of a list."""
    table.update(entry, "presence = 'unplaced'", f"{_OPEN} AND presence = 'present'")
    for _walk in range(_WALKS):
        for ids in _ids_in_states(link, queue, with_finished=entry.is_bull):
            for job in ids:
                saved = job.rpartition(b"-")[0] if entry.gaps else job
                condition = "id IN (?, ?) AND presence = 'unplaced'"
                table.update(entry, "presence = 'present'", condition, job, saved)
    _apply_new_events(table, entry, link, queue)


def _ids_in_states(link: Link, queue: Queue, *, with_finished: bool) -> Iterator[Iterable[bytes]]:
    for state in reversed(STATES):  # follow the direction in which jobs move
        key = queue.key(state.part.encode())
        if state.count == "LLEN":
            yield from ListWalk(link, queue.key(state.part))
        elif with_finished or state.name != "completed":
            yield from reader.scan_members(link, key)


def _see_schedulers(entry: QueueEntry, link: Link, queue: Queue) -> None:
    """Record the schedulers that exist: a restarted application adds them again by itself."""
    for members in reader.scan_members(link, queue.key(b"repeat")) if entry.gaps else ():
        entry.present_schedulers.update(b"repeat:" + member for member in members)


def see_evicted(
    table: JobTable, entry: QueueEntry, link: Link, queue: Queue
) -> tuple[int, list[int]]:
    """Mark the jobs that workers have run without their data as waiting.

    Starting an evicted job creates its hash anew, without a timestamp. Return how many of the
    queue's jobs are missing, and the serials of those that ended later and have left no hash.
    """
    has_run = "state IN ('active', 'completed', 'failed') AND step AND place IS NULL"
    condition = f"{has_run} AND line IS NOT NULL AND presence = '' AND mark = '' AND NOT is_removed"
    rows = table.select(entry, "serial, id, event", f"{condition} AND NOT is_displaced").fetchall()
    hashes = ask(link, [("HMGET", queue.key(row[1]), "timestamp", "processedOn") for row in rows])
    traceless = []
    for (serial, _job, event), values in zip(rows, hashes, strict=True):
        match values:
            case (None, bytes()):
                table.update(entry, "state = 'waiting'", "serial = ?", serial)
            case (None, None) if order(event) > order(entry.evicted_after or ""):
                traceless.append(serial)
    (missing,) = table.select(entry, "count(*)", f"{_OPEN} AND presence = ''").fetchone()
    return missing, traceless


def see_marks(table: JobTable, entry: QueueEntry, link: Link, queue: Queue) -> None:
    """Read the restore marks: which jobs were restored, or skipped for a newer duplicate."""
    if not count(ask(link, [("HLEN", queue.key(MARKS))])[0]):
        return
    fields = history.marks_of_file(link, queue, table.file)
    marks = dict.fromkeys(Marks().read(fields.items()), "restored")
    for name, value in fields.items():
        if value == b"replaced" and (job := marked_job(name)):
            marks[job] = "replaced"
    table.see_marks(entry, {(job, b"%d" % time): mark for (job, time), mark in marks.items()})
