"""Finds the jobs that look completed or intact, although some of their keys were deleted.

An eviction deletes single keys, and a drain can leave IDs in the wait list. Workers run whatever
remains. If the ID counter is evicted, new jobs overwrite old ones. Each read can raise
`RefusedError`.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from sturdis.access.bullmq import export_format, reader, rules
from sturdis.access.bullmq.restore import stuck
from sturdis.access.bullmq.restore.conflicts import has_generated_id
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection, execute_batches, execute_pipeline
from sturdis.data.archive.exports import live
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import ExportQueueState
from sturdis.data.archive.exports.review import proofs
from sturdis.data.archive.exports.review.period import Period
from sturdis.data.ledger import lines
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.schedulers import MAKE_DUE
from sturdis.data.ledger.table import IS_EXPECTED, TERMINAL_STATES, Ledger, decode_job
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.events import STARTED_STATES, event_sort_key
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import Reply, as_byte_strings, as_int

_HAS_CONTENT = "line IS NOT NULL AND NOT is_removed"
_IS_ORPHAN = f"{IS_EXPECTED} AND presence = 'unplaced'"

_MAX_JOBS_AHEAD = 1_000
"""How many jobs, such as released parents, can get ahead of the ID that a drain has left."""


def has_uncounted_evictions(period: Period, server: PairedServer) -> bool:
    """Return whether the queues show an eviction whose count a restart has reset."""
    ledger = period.ledger
    if period.restart and period.was_eviction_restored:
        return True
    for queue in ledger.changed_queues if period.restart else ():
        if _has_drained_ids(ledger, queue):
            continue
        # Bull's `empty` leaves hashes behind too.
        if not queue.is_bull and ledger.has(queue, f"{_IS_ORPHAN} AND NOT is_lost"):
            return True
        with server.select(queue.name) as (conn, live_queue):
            # A new job with a reused ID looks dangling once, if it ends during the read.
            dangling = {*_iter_dangling_jobs(ledger, queue, conn, live_queue)}
            if dangling:
                dangling.intersection_update(_iter_dangling_jobs(ledger, queue, conn, live_queue))
            if (
                dangling
                or _find_stubs(period, queue, conn, live_queue)[0]
                or any(
                    not is_lost for _, is_lost in _iter_childless(ledger, queue, conn, live_queue)
                )
            ):
                return True
    return False


def _has_drained_ids(ledger: Ledger, queue: QueueHistory) -> bool:
    """Return whether a drain has dropped a scheduler's job, and left a deleted job's ID instead.

    A drain skips a scheduler's job, but then trims the list by count.
    """
    return ledger.has(queue, "scheduler NOT NULL AND presence = 'unplaced'")


def mark_damaged_jobs(period: Period, server: PairedServer, evictions: int) -> None:
    """Mark the jobs that ran, or may have run, without their data, and the stuck ones."""
    ledger = period.ledger
    traceless = {}
    unexplained = evictions
    for queue in ledger.changed_queues:
        may_have_stubs = evictions or _has_drained_ids(ledger, queue)
        if not (may_have_stubs or ledger.has(queue, "is_lost AND presence != ''")):
            continue
        with server.select(queue.name) as (conn, live_queue):
            _exclude_completed_orphans(ledger, queue, conn, live_queue)
            if may_have_stubs:
                stubs, traceless[queue.name] = _find_stubs(period, queue, conn, live_queue)
                for serial in stubs:
                    ledger.update(queue, "state = 'waiting', presence = ''", "serial = ?", serial)
                if stubs:  # the same eviction can have taken a scheduler
                    queue.unscheduled.clear()
                elif not (evictions or queue.has_empty_runs):
                    _doubt_drained_job(ledger, queue, traceless[queue.name], conn, live_queue)
            if evictions:
                _mark_evicted_failures(ledger, queue, conn, live_queue)
            if evictions or (period.restart and queue.is_bull):
                _mark_dangling_ids(ledger, queue, conn, live_queue)
            unexplained -= count_missing_keys(ledger, queue)
            unexplained -= _mark_childless_parents(period, queue, conn, live_queue)
    if not evictions:
        return

    # Jobs that left no hash are suspect only if the known missing keys do not cover all evictions.
    may_evict_jobs = unexplained > 0 and live.may_any_master_evict_jobs(server.masters)
    for queue in ledger.changed_queues:
        for serial in traceless[queue.name] if may_evict_jobs else ():
            _doubt_end(ledger, queue, serial)
        # If both of its keys are evicted, a scheduler looks as if the application had removed it.
        if unexplained < evictions or queue.holes:
            queue.unscheduled.clear()
        with server.select(queue.name) as (conn, live_queue):
            _mark_stopped_schedulers(period, queue, conn, live_queue)


def _doubt_end(ledger: Ledger, queue: QueueHistory, serial: int) -> None:
    """Reopen a job that has ended and left no hash, since it may have run without its data."""
    # No retention explains why this job is gone, and it has not succeeded in either case.
    is_deleted = "serial = ? AND state = 'failed' AND NOT instr(line, ?)"
    if ledger.has(queue, is_deleted, serial, b"removeOnFail"):
        ledger.update(queue, "state = 'waiting', was_unsure = 1", "serial = ?", serial)
        queue.evicted.add(serial)
        return
    # It was gone before any later deletion, which therefore says nothing about it.
    assignments = "state = 'waiting', seen = ?, unseen_until_ms = ?"
    values = (ledger.advance(), clock.now_ms(), serial)
    ledger.update(queue, assignments, "serial = ? AND state != 'active'", *values)


def _is_stub(values: Reply) -> bool:
    """Return whether a job's `timestamp` and `processedOn` show that it ran without its data."""
    return isinstance(values, tuple) and identity.is_stub(*values)


def _read_hashes(
    conn: RedisConnection, queue: Queue, jobs: Iterable[bytes | str], *fields: str
) -> Sequence[Reply]:
    reads = ([("HMGET", queue.key(job), *fields)] for job in jobs)
    return [values for (values,) in execute_batches(conn, reads)]


def _doubt_drained_job(
    ledger: Ledger,
    queue: QueueHistory,
    traceless: Collection[int],
    conn: RedisConnection,
    live_queue: Queue,
) -> None:
    """Find the job whose ID a drain has left in the list, if retention has removed its stub.

    Of the jobs that were ahead of the scheduler's job, it is the last to have started.
    """
    is_dropped = f"scheduler NOT NULL AND presence = 'unplaced' AND {IS_EXPECTED}"
    dropped = ledger.select(queue, "event, changed", is_dropped).fetchall()
    if not dropped:
        return  # the drain was in an earlier period
    reads = [("LRANGE", live_queue.key(part), -_MAX_JOBS_AHEAD, -1) for part in ("wait", "paused")]
    next_jobs = [job for ids in execute_pipeline(conn, reads) for job in as_byte_strings(ids)]
    if (None,) in _read_hashes(conn, live_queue, next_jobs, "timestamp"):
        return  # the ID has yet to run
    is_ahead = f"serial IN ({', '.join(map(str, traceless))}) AND scheduler IS NULL"
    is_ahead += " AND (is_initial OR CAST(timestamp AS INTEGER) <= ?)"
    # A job that ran before the scheduler's job was waiting also ran before the drain.
    is_ahead += " AND changed > ? ORDER BY started DESC"
    dropped_ms = max(lines.get_event_ms(event) for event, _step in dropped)
    first_step = min(step for _event, step in dropped)
    columns = """serial, instr(line, CAST('"processedOn"' AS BLOB))"""
    rows = ledger.select(queue, columns, is_ahead, dropped_ms, first_step).fetchall()
    for serial, may_be_retry in rows:
        ledger.update(queue, "state = 'waiting', was_unsure = 1", "serial = ?", serial)
        if not may_be_retry:  # a retry can have joined the list after the drain
            break


def _find_stubs(
    period: Period, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> tuple[list[int], list[int]]:
    """Return the jobs that a worker ran without their data, and those that have left no hash.

    Starting a deleted job recreates its hash without a timestamp. Jobs that finished before the
    first eviction are left out.
    """
    ledger, feed = period.ledger, period.feeds[queue.name]
    has_run = f"state IN {STARTED_STATES} AND changed > restored AND place IS NULL"
    # After a rollback, the ID of a job that has really run can be started once more.
    query = "SELECT serial, event FROM before_holes WHERE queue = ? AND state = 'completed'"
    first_ends = dict(ledger.database.execute(query, (queue.number,)))
    is_gone = f"(presence = '' OR serial IN ({', '.join(map(str, feed.unchecked))}))"
    # A restore may have renamed a job that does not hold its ID.
    live_id = (
        "CAST(CASE WHEN holds_id OR is_displaced THEN id ELSE id || '-' || timestamp END AS BLOB)"
    )
    columns = f"serial, {live_id}, event, timestamp, is_displaced"
    rows = ledger.select(queue, columns, f"{has_run} AND {is_gone} AND {_HAS_CONTENT}").fetchall()
    hashes = _read_hashes(conn, live_queue, (row[1] for row in rows), "timestamp", "processedOn")
    stubs, traceless = [], []
    for (serial, job, event, timestamp, is_displaced), stored in zip(rows, hashes, strict=True):
        is_other = is_displaced or (
            isinstance(stored, tuple) and stored[0] not in (None, timestamp)
        )
        values = (None, None) if is_other else stored
        first_end = first_ends.get(serial, event)
        is_later = event_sort_key(first_end) > event_sort_key(feed.evicted_after or "")
        if serial in first_ends:
            traceless += [serial] if is_later and period.may_have_evicted_jobs else []
        elif not _is_stub(values):
            # The hash was removed or overwritten, so it is unknown whether the job had its data.
            traceless += [serial] if values == (None, None) and is_later else []
        elif serial in queue.reuse.listed_twice and _count_runs(conn, live_queue, job) <= 1:
            traceless.append(serial)  # only the second run left this stub
        else:
            stubs.append(serial)
    return stubs, traceless


def _iter_dangling_jobs(
    ledger: Ledger, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> Iterator[int]:
    """Yield the serial number of each deleted job whose ID is still waiting."""
    is_missing = f"{IS_EXPECTED} AND presence = '' AND holds_id AND state != 'active'"
    serials = dict(ledger.select(queue, "id, serial", is_missing))
    for ids in reader.scan_state_ids(conn, live_queue, STARTED_STATES) if serials else ():
        listed = [job for job in ids if job in serials]
        hashes = _read_hashes(conn, live_queue, listed, "timestamp")
        pairs = zip(listed, hashes, strict=True)
        yield from (serials[job] for job, values in pairs if values == (None,))


def _mark_dangling_ids(
    ledger: Ledger, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> None:
    """Record that the jobs whose ID is still waiting have not run, and were not removed."""
    for serial in _iter_dangling_jobs(ledger, queue, conn, live_queue):
        queue.evicted.add(serial)
        if not queue.wipes:  # otherwise, the ID may be another job's
            ledger.update(queue, "seen = ?", "serial = ?", ledger.advance(), serial)


def _mark_evicted_failures(
    ledger: Ledger, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> None:
    """Find the failed jobs that were evicted. Retention removes a job from a set that remains."""
    is_missing = f"state = 'failed' AND presence = '' AND holds_id AND {_HAS_CONTENT}"
    rows = ledger.select(queue, "serial, id, changed", is_missing).fetchall()
    key = live_queue.key("failed")
    reads = [("EXISTS", key), *(("ZSCORE", key, job) for _serial, job, _changed in rows)]
    has_set, *scores = execute_pipeline(conn, reads)
    for (serial, _job, changed), score in zip(rows, scores, strict=True):
        if score or not (has_set or changed):
            queue.evicted.add(serial)


def _count_runs(conn: RedisConnection, queue: Queue, job: bytes) -> int:
    reads = [("HGET", queue.key(job), name) for name in ("ats", "attemptsMade")]
    return max(map(as_int, execute_pipeline(conn, reads)))


def _exclude_completed_orphans(
    ledger: Ledger, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> None:
    """Exclude the jobs whose completion only their hash shows, since its event was evicted."""
    condition = f"presence = 'unplaced' AND state NOT IN {TERMINAL_STATES} AND scheduler IS NULL"
    rows = ledger.select(queue, "serial, id", condition).fetchall()
    fields = ("timestamp", "finishedOn", "returnvalue")
    hashes = _read_hashes(conn, live_queue, (job for _serial, job in rows), *fields)
    for (serial, _job), values in zip(rows, hashes, strict=True):
        match values:
            # An earlier end belongs to a job that this one has overwritten.
            case (bytes(added), bytes(finished), bytes()) if as_int(added) <= as_int(finished):
                ledger.update(queue, "presence = 'present'", "serial = ?", serial)


def count_missing_keys(ledger: Ledger, queue: QueueHistory) -> int:
    """Count the missing hashes, and the lists and sets whose jobs have lost their place."""
    # Which key holds a waiting job depends on the version, a pause and the job's priority.
    key = "CASE WHEN state IN ('paused', 'prioritized') THEN 'waiting' ELSE state END"
    (lists,) = ledger.select(queue, f"count(DISTINCT {key})", _IS_ORPHAN).fetchone()
    # It was not removed on purpose, and cannot have run or been wiped in a hole.
    is_missing = f"{IS_EXPECTED} AND presence = '' AND cause IS NULL AND seen > ?"
    is_missing += " AND NOT unseen_until_ms"
    last_step = max((hole.step for hole in queue.holes), default=-1)
    return int(lists) + ledger.count(queue, is_missing, last_step)


def _iter_childless(
    ledger: Ledger, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> Iterator[tuple[int, bool]]:
    """Yield `serial` and `is_lost` for each waiting parent that has no set of children."""
    condition = (
        f"state = 'waiting-children' AND is_parent AND presence = 'present' AND {_HAS_CONTENT}"
    )
    rows = ledger.select(
        queue, "serial, id, is_lost", f"{condition} AND NOT is_displaced"
    ).fetchall()
    # Order matters, since the last child empties the set and releases the parent atomically.
    reads = (
        [
            ("EXISTS", live_queue.key(job + b":dependencies")),
            ("ZSCORE", live_queue.key("waiting-children"), job),
        ]
        for _serial, job, _is_lost in rows
    )
    for (serial, _job, is_lost), replies in zip(rows, [*execute_batches(conn, reads)], strict=True):
        if replies[0] == 0 and replies[1] is not None:
            yield serial, is_lost


def _mark_childless_parents(
    period: Period, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> int:
    """Mark the waiting parents that have no set of children as orphans, and count the new ones."""
    count = 0
    for serial, is_lost in _iter_childless(period.ledger, queue, conn, live_queue):
        period.ledger.update(queue, "presence = 'unplaced'", "serial = ?", serial)
        count += not is_lost
        if period.feeds[queue.name].has_open_eviction:  # an export can predate its damage
            queue.evicted.add(serial)
    return count


def _mark_stopped_schedulers(
    period: Period, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> None:
    """Mark the next job as missing for each scheduler that an eviction has stopped."""
    ledger = period.ledger
    schedulers = lines.list_schedulers(ledger, queue)
    due_times = stuck.read_due_times(conn, live_queue, schedulers)
    changes = f"{MAKE_DUE}, presence = '', unseen_until_ms = 0"
    for scheduler, live_due in zip(schedulers, due_times, strict=True):
        if live_due not in (None, scheduler.due_ms):
            continue
        # If the scheduler still points to a job that has run, that job ran without its data.
        is_stopped = "1" if live_due is None else "presence = '' AND unseen_until_ms"
        condition = f"id = ? AND holds_id AND NOT is_lost AND {is_stopped} AND {_HAS_CONTENT}"
        for job in ledger.next_jobs.get_ids(to_bytes(scheduler.id), scheduler.due_ms):
            if (live_due is not None or queue.is_blind_after(0)) and not queue.wipes:
                _mark_unstarted_job(ledger, queue, job, is_proven=live_due is not None)
            if period.may_have_evicted_jobs and not queue.wipes:
                queue.evicted.update(
                    row[0] for row in ledger.select(queue, "serial", condition, job)
                )
            ledger.update(queue, changes, condition, b"%d" % scheduler.due_ms, job)
            if live_due is None:
                queue.running_schedulers.discard(identity.get_scheduler_prefix(job))


def _mark_unstarted_job(
    ledger: Ledger, queue: QueueHistory, job: bytes, *, is_proven: bool
) -> None:
    """Count a scheduler's reference to its job as a sighting, since a start would advance it.

    A scheduler that is gone proves nothing, but needs the job anyway.
    """
    is_next = f"id = ? AND holds_id AND {IS_EXPECTED} AND state != 'active'"
    is_next += " AND presence != 'present'" if is_proven else ""
    changes = "seen = ?, was_unsure = was_unsure OR (? AND presence = '')"
    for (serial,) in ledger.select(queue, "serial", is_next, job).fetchall():
        ledger.update(queue, changes, "serial = ?", ledger.advance(), not is_proven, serial)
        queue.evicted.add(serial)


def find_missing_schedulers(
    period: Period, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> None:
    """Record which schedulers of open losses are still gone, even if their jobs are not."""
    schedulers = period.feeds[queue.name].list_lost_schedulers()
    due_times = stuck.read_due_times(conn, live_queue, schedulers)
    for scheduler, live_due in zip(schedulers, due_times, strict=True):
        if live_due is None:
            jobs = period.ledger.next_jobs.get_ids(to_bytes(scheduler.id), scheduler.due_ms)
            queue.stopped_schedulers.update(map(identity.get_scheduler_prefix, jobs))


def mark_overwritten_jobs(period: Period, queue: QueueHistory, now: ExportQueueState) -> list[str]:
    """Mark the jobs that new ones have overwritten, and return those that the census still has."""
    ledger = period.ledger
    is_displaced = f"is_displaced AND {IS_EXPECTED}"
    # The export read these jobs just before they were overwritten. The next one could not tell.
    start, end = map(event_sort_key, (now.before.last_event, now.progress.last_event))
    overwritten_after_read = []
    for serial, job in [*ledger.iter_generated_jobs(queue, f"{is_displaced} AND presence != ''")]:
        if start < event_sort_key(queue.reuse.added_at.get(serial, "")) <= end:
            ledger.update(queue, "presence = ''", "serial = ?", serial)
            overwritten_after_read.append(str(job))
    if proofs.has_continuous_events(period, queue):
        displaced = ledger.iter_generated_jobs(queue, is_displaced)
        queue.reuse.overwritten.update(serial for serial, _job in displaced)

    # A restore must raise the counter above the surviving jobs too, or the overwriting continues.
    is_ahead = "presence != '' AND CAST(id AS INTEGER) > ?"
    for _serial, job in ledger.iter_generated_jobs(queue, is_ahead, now.progress.last_id):
        queue.last_id = max(queue.last_id, job)
    return overwritten_after_read


def mark_stranded_jobs(
    ledger: Ledger, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> None:
    """Mark the new jobs that BullMQ has deleted in place of an older job with the same ID.

    The older job's worker finishes and removes the ID, or retention does. The ID stays in the wait
    list, so a worker later runs it without data.
    """
    is_missing = "serial = ? AND presence = '' AND is_early AND holds_id AND NOT is_removed"
    suspects = [
        (serial, state, job)
        for serial in queue.reuse.inheritors
        for state, content in ledger.select(queue, "state, line", is_missing, serial)
        if (job := decode_job(content)) and has_generated_id(job)
    ]
    hashes = _read_hashes(
        conn, live_queue, (job.id for *_, job in suspects), "timestamp", "processedOn"
    )
    for (serial, state, job), values in zip(suspects, hashes, strict=True):
        has_started = state in STARTED_STATES
        if queue.cleaned and not has_started and _is_finished_id(conn, live_queue, job.id):
            continue  # the older job is still listed, so `clean` was meant for the new one
        unseen_until_ms = 0
        if _is_stub(values) or not (has_started or queue.holes):
            queue.reuse.overwritten.add(serial)
        elif has_started and not identity.has_inherited(job.fields, "finishedOn"):
            unseen_until_ms = clock.now_ms()  # it is unknown whether it had its data when it ran
        else:
            continue
        job = rules.as_unstarted(job)  # noqa: PLW2901
        columns = (export_format.encode(job), job.state, job.place, unseen_until_ms)
        changes = "line = ?, state = ?, place = ?, unseen_until_ms = ?"
        ledger.update(queue, changes, "serial = ?", *columns, serial)


def _is_finished_id(conn: RedisConnection, queue: Queue, job: str) -> bool:
    reads = [("ZSCORE", queue.key(state), job) for state in FINISHED_STATES]
    return any(isinstance(score, bytes) for score in execute_pipeline(conn, reads))
