"""Marks the jobs that a later export or the live server has.

A census takes time, so a job that moves during it can be missed. Its events after the start of the
census show that. Only plain reads are used, and each can raise `RefusedError`.
"""

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from sturdis.access.bullmq import events, reader, rules
from sturdis.access.bullmq.export_format import ORPHANED, JobLine, QueueRecord
from sturdis.access.bullmq.restore import stuck
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection, execute_batches, execute_pipeline
from sturdis.data.archive.exports import live
from sturdis.data.archive.exports.journal.capture import QueueEventBatch
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.data.archive.exports.records import ExportQueueState, QueueCounters
from sturdis.data.archive.exports.review.period import Period, QueueChangedError
from sturdis.data.ledger import lines, schedulers
from sturdis.data.ledger.events import find_holder
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.rollbacks import identify_job
from sturdis.data.ledger.table import IS_EXPECTED, IS_RENAMED_FROM, TERMINAL_STATES
from sturdis.model.bullmq.events import event_sort_key, next_stream_id
from sturdis.model.bullmq.identity import get_scheduler_prefix, list_job_ids
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue, count_unfinished
from sturdis.model.bullmq.text import to_bytes, to_text

BATCH_SIZE = 500

_SCAN_PASSES = 2
"""How many scans of the states must miss a job before it counts as an orphan."""

_IS_FOUND = f"presence = 'present' AND NOT is_removed AND state NOT IN {TERMINAL_STATES}"


class _Candidate(NamedTuple):
    """A job to look for on the server."""

    id: bytes
    timestamp: bytes | None
    holds_id: bool
    serial: int


def mark_exported_jobs(period: Period, export: Iterable[QueueRecord]) -> None:
    """Mark the jobs of a later export as present."""
    ledger = period.ledger
    queues = {queue.name: queue for queue in ledger.changed_queues}
    for line in export if queues else ():
        if isinstance(line, JobLine) and (queue := queues.get(get_line_queue(line))):
            job = to_bytes(line.id)
            is_known = ledger.mark_present(
                queue, job, to_bytes(line.fields["timestamp"]), line.state
            )
            if line.state == ORPHANED and not is_known and _is_new_orphan(period, queue, line):
                ledger.add_job(queue, rules.as_unstarted(line), "unplaced")
            if "finishedOn" not in line.fields:
                schedulers.reopen_job(ledger, queue, job)
            if stuck.has_unknown_children(line):
                ledger.update(queue, "presence = 'unplaced'", "id = ? AND is_lost", job)


def _is_new_orphan(period: Period, queue: QueueHistory, orphan: JobLine) -> bool:
    """Return whether a job was added and has lost its place before the backup could read it."""
    since_ms = period.feeds[queue.name].earlier_export_ms or period.base.time_ms
    is_new = identify_job(orphan)[1] >= since_ms and "processedOn" not in orphan.fields
    return is_new and (queue.is_bull or (queue.has_evictions and queue.is_blind_after(0)))


def catch_up(
    period: Period,
    queue: QueueHistory,
    conn: RedisConnection,
    live_queue: Queue,
    now: QueueCounters,
) -> None:
    """Apply the server's events up to `now`, and record a gap if some are missing."""
    cursor = queue.cursor
    if cursor == now.last_event:
        return
    if not events.has_events(conn, live_queue, cursor):
        gap = _classify_gap(queue, conn, live_queue, now)
        # The first events of a new queue look like a reset, but none is missing.
        if cursor or gap != "reset":
            next_event = now.first_event or (now.last_event and next_stream_id(now.last_event))
            period.add_gap(queue, gap, clock.now_ms(), next_event=next_event)
        if event_sort_key(now.last_event) < event_sort_key(cursor):
            queue.cursor = now.last_event
            return

    remaining = events.read(conn, live_queue, cursor, now.last_event)
    first = ""
    while page := [*islice(remaining, events.PAGE_SIZE)]:
        first = first or page[0].id
        block = JournalBlock(queue.name.prefix, queue.name.name, queue.name.db or 0, clock.now_ms())
        block.cursor = page[-1].id
        period.apply(QueueEventBatch(block, page).block)
    if first and not events.has_events(conn, live_queue, first):  # it was trimmed during the read
        period.add_gap(queue, "trimmed", clock.now_ms())
    queue.cursor = max(queue.cursor, now.last_event, key=event_sort_key)


def _classify_gap(
    queue: QueueHistory, conn: RedisConnection, live_queue: Queue, now: QueueCounters
) -> str:
    """Classify the gap after the last applied event. `now` may be stale."""
    if not now.first_event:
        return "trimmed" if now.last_event else "reset"
    if event_sort_key(now.first_event) > event_sort_key(queue.cursor):
        return "reset" if now.is_untrimmed else "trimmed"
    # `now` may end before the cursor only because it is old, so the stream is read again.
    is_rollback = events.read_extent(conn, live_queue).classify_gap(queue.cursor) == "rollback"
    return "rollback" if is_rollback else "trimmed"


class LiveCensus:
    """Looks for one queue's jobs on the server. Call `catch_up` immediately before `take`."""

    def __init__(
        self, period: Period, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
    ) -> None:
        self._period = period
        self._ledger = period.ledger
        self._queue = queue
        self._conn = conn
        self._live_queue = live_queue

    def take(self) -> ExportQueueState | None:
        """Mark the jobs that exist, and return the queue's state."""
        ledger, queue = self._ledger, self._queue
        step = ledger.step
        state = live.read_states(self._conn, [self._live_queue]).get(self._live_queue)
        # Finished jobs matter only if something other than retention may have deleted them.
        has_deletion = queue.cleaned or queue.holes or queue.has_evictions
        needs_finished = has_deletion or not (queue.cursor or queue.is_bull)
        condition = (
            f"presence = '' AND (is_lost OR {'is_early' if needs_finished else IS_EXPECTED})"
        )
        candidates = ledger.select(queue, ", ".join(_Candidate._fields), condition).fetchall()
        finished = 0
        for start in range(0, len(candidates), BATCH_SIZE):
            page = [*map(_Candidate._make, candidates[start : start + BATCH_SIZE])]
            if self._all_exist(page):
                serials = ", ".join(str(job.serial) for job in page)
                ledger.update(queue, "presence = 'present'", f"serial IN ({serials})")
            else:
                finished += self._mark_hashes(page)
        self._apply_new_events()

        listed = count_unfinished(state.counts) if state else 0
        if queue.omitted is not None:
            unmoved = queue.unmoved + ledger.count(queue, f"{_IS_FOUND} AND changed <= ?", step)
            if has_deletion or queue.restores or unmoved > listed or ledger.has_missing_jobs(queue):
                raise QueueChangedError
            return state
        # A drain can drop a scheduler's job from the list, and leave a deleted job's ID there.
        may_hide_orphan = ledger.has_missing_jobs(queue) and ledger.has(queue, "scheduler NOT NULL")
        has_extra_hashes = ledger.count(queue, _IS_FOUND) - finished > listed
        if may_hide_orphan or has_extra_hashes or ledger.has(queue, f"is_lost AND {_IS_FOUND}"):
            self._find_orphans(has_marks=bool(state and state.progress.marks))
        self._find_running_schedulers()
        return state

    def has_unknown_jobs(self) -> bool:
        """Return whether a state has a job that the ledger lacks. A dangling ID is no job."""
        if self._queue.omitted is not None:
            raise QueueChangedError
        for ids in reader.scan_state_ids(self._conn, self._live_queue, FINISHED_STATES):
            unknown = [
                job
                for job in ids
                if not find_holder(self._ledger, self._queue, to_text(job))
                and not self._ledger.has(self._queue, "id = ? AND presence != ''", job)
            ]
            reads = [("HEXISTS", self._live_queue.key(job), "timestamp") for job in unknown]
            if 1 in execute_pipeline(self._conn, reads):
                return True
        return False

    def _all_exist(self, jobs: Sequence[_Candidate]) -> bool:
        """Try to confirm with a single EXISTS that all these jobs are on the server."""
        queue = self._queue
        # An ID may belong to another job by now, and an evicted job may exist again as a stub.
        is_followed = not (queue.holes or queue.is_bull or queue.has_evictions)
        if not (is_followed and all(job.holds_id for job in jobs)):
            return False
        base = self._live_queue.key(b"")
        keys = [base + job.id for job in jobs]
        return execute_pipeline(self._conn, [("EXISTS", *keys)]) == [len(keys)]

    def _mark_hashes(self, jobs: Sequence[_Candidate]) -> int:
        """Mark the jobs that exist under either ID, and return how many Bull jobs have finished."""
        queue = self._queue
        may_be_renamed = queue.holes or queue.restores
        ids = [job.id for job in jobs]
        ids += (
            other
            for job in jobs
            if job.timestamp and (may_be_renamed or not job.holds_id)
            for other in list_job_ids(job.id, job.timestamp)
            if other != job.id
        )
        reads = ([("HMGET", self._live_queue.key(job), "timestamp", "finishedOn")] for job in ids)
        finished = 0
        for job, (reply,) in zip(ids, execute_batches(self._conn, reads), strict=True):
            match reply:
                case (bytes(timestamp), finished_on):
                    # Its state is unknown, so it does not show that a scheduler is running.
                    self._ledger.mark_present(queue, job, timestamp, "completed")
                    if finished_on is None:
                        schedulers.reopen_job(self._ledger, queue, job)
                    finished += queue.is_bull and finished_on is not None
        return finished

    def _apply_new_events(self) -> None:
        """Apply the events that arrived during the read, and mark their jobs as present."""
        ledger, queue = self._ledger, self._queue
        step = ledger.step
        now = live.read_progress(self._conn, self._live_queue)
        catch_up(self._period, queue, self._conn, self._live_queue, now)
        if ledger.step > step:
            unchecked = ledger.select(queue, "serial", "changed > ? AND presence = ''", step)
            self._period.feeds[queue.name].unchecked.update(serial for (serial,) in unchecked)
            ledger.update(queue, "presence = 'present'", "changed > ? AND NOT is_displaced", step)

    def _find_orphans(self, *, has_marks: bool) -> None:
        """Find the jobs that have a hash, but are not in any state's list or set."""
        ledger, queue = self._ledger, self._queue
        ledger.update(queue, "presence = 'unplaced'", f"(is_early OR is_lost) AND {_IS_FOUND}")
        # A correction, which leaves marks, can complete a job without an event.
        skipped_states = () if queue.is_bull or queue.holes or has_marks else ("completed",)
        mark = "UPDATE jobs SET presence = 'present' WHERE queue = ? AND presence = 'unplaced'"
        query = f"{mark} AND id IN (?2, ?3) AND (id = ?2 OR timestamp = ?4)"
        renamed_query = f"{mark} AND id BETWEEN ? AND ? AND {IS_RENAMED_FROM}"
        for _pass in range(_SCAN_PASSES):
            for ids in reader.scan_state_ids(self._conn, self._live_queue, skipped_states):
                rows = ((queue.number, job, *job.rpartition(b"-")[::2]) for job in ids)
                ledger.database.executemany(query, rows)
                # A snapshot has a renamed job under its original ID.
                originals = ((queue.number, job, job + b".", job) for job in ids if queue.holes)
                ledger.database.executemany(renamed_query, originals)
        self._apply_new_events()

    def _find_running_schedulers(self) -> None:
        """Record which schedulers have a job, even one that was added while nobody was looking."""
        ledger, queue = self._ledger, self._queue
        is_next = f"scheduler NOT NULL AND state != 'active' AND {_IS_FOUND}"
        running = ledger.select(queue, "scheduler", is_next)
        queue.running_schedulers.update(prefix for (prefix,) in running)
        is_gone = f"scheduler NOT NULL AND presence != 'present' AND state NOT IN {TERMINAL_STATES}"
        if not ledger.has(queue, is_gone):
            return
        feed = self._period.feeds[queue.name]
        saved = [*lines.list_schedulers(ledger, queue), *feed.list_lost_schedulers()]
        due_times = stuck.read_due_times(self._conn, self._live_queue, saved)
        ids = [
            job
            for scheduler, due_ms in zip(saved, due_times, strict=True)
            for job in (ledger.next_jobs.get_ids(to_bytes(scheduler.id), due_ms) if due_ms else ())
            if not ledger.has(queue, "id = ? AND presence = 'unplaced'", job)
        ]
        reads = ([("HMGET", self._live_queue.key(job), "timestamp", "finishedOn")] for job in ids)
        for job, (reply,) in zip(ids, execute_batches(self._conn, reads), strict=True):
            if isinstance(reply, tuple) and reply[0] and not reply[1]:
                queue.running_schedulers.add(get_scheduler_prefix(job))
