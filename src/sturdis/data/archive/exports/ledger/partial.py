"""Detect jobs that look completed or intact but had some of their keys deleted.

An eviction deletes individual keys, and a drain can leave IDs in the wait list. Workers keep
processing whatever remains. All functions raise `RefusedError` if a read is rejected.
"""

from collections.abc import Sequence

from sturdis.access.bullmq.export_format import SchedulerLine
from sturdis.access.bullmq.restore import stuck
from sturdis.access.redis.client import RedisConnection, execute_batches, execute_pipeline
from sturdis.data.archive.exports.ledger.job_table import TERMINAL_STATES, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.losses import get_scheduler_prefix
from sturdis.model.bullmq.events import STARTED_STATES, event_sort_key
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import Command, Reply, as_int

_HAS_CONTENT_SQL = "line IS NOT NULL AND mark = '' AND NOT is_removed"
_SAVED_JOB_SQL = f"{_HAS_CONTENT_SQL} AND NOT is_displaced"


def is_stub(values: Reply) -> bool:
    """Return whether a job's `timestamp` and `processedOn` show that it ran without its data."""
    return isinstance(values, tuple) and values[0] is None and values[1] is not None


def mark_stub_jobs(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue
) -> list[int]:
    """Mark jobs as waiting if a worker ran them without their data.

    Starting a deleted job recreates its hash without a timestamp. Return the serial numbers of the
    jobs that finished after an eviction and left no hash.
    """
    has_run = f"state IN {STARTED_STATES} AND step AND place IS NULL"
    unchecked = ", ".join(map(str, entry.unchecked))
    condition = f"{has_run} AND (presence = '' OR serial IN ({unchecked})) AND {_HAS_CONTENT_SQL}"
    rows = table.select(entry, "serial, id, event, timestamp, is_displaced", condition).fetchall()
    hashes = execute_pipeline(
        conn, [("HMGET", queue.key(row[1]), "timestamp", "processedOn") for row in rows]
    )
    traceless = []
    for (serial, job, event, timestamp, is_displaced), stored in zip(rows, hashes, strict=True):
        has_other_timestamp = isinstance(stored, tuple) and stored[0] not in (None, timestamp)
        values = (None, None) if is_displaced or has_other_timestamp else stored
        if is_stub(values) and serial in entry.listed_twice and _count_runs(conn, queue, job) <= 1:
            traceless.append(serial)  # only the second run left this stub
        elif is_stub(values):
            table.update(entry, "state = 'waiting', presence = ''", "serial = ?", serial)
        # The hash was removed or overwritten, so it is unknown whether the job had its data.
        elif values == (None, None) and event_sort_key(event) > event_sort_key(
            entry.evicted_after or ""
        ):
            traceless.append(serial)
    return traceless


def _count_runs(conn: RedisConnection, queue: Queue, job: bytes) -> int:
    reads = [("HGET", queue.key(job), name) for name in ("ats", "attemptsMade")]
    return max(map(as_int, execute_pipeline(conn, reads)))


def exclude_completed_orphans(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue
) -> None:
    """Exclude the jobs whose completion only their hash shows, since its event was evicted."""
    condition = f"presence = 'unplaced' AND state NOT IN {TERMINAL_STATES} AND scheduler IS NULL"
    rows = table.select(entry, "serial, id", condition).fetchall()
    completed = find_completed_jobs(conn, queue, [job for _serial, job in rows])
    for serial, job in rows:
        if job in completed:
            table.update(entry, "presence = 'present'", "serial = ?", serial)


def find_completed_jobs(conn: RedisConnection, queue: Queue, jobs: Sequence[bytes]) -> set[bytes]:
    """Return the jobs whose hashes show a completion that is not an overwritten job's."""
    reads = ([("HMGET", queue.key(job), "timestamp", "finishedOn", "returnvalue")] for job in jobs)
    completed = set()
    for job, (values,) in zip(jobs, execute_batches(conn, reads), strict=True):
        match values:
            case (bytes(added), bytes(finished), bytes()) if as_int(added) <= as_int(finished):
                completed.add(job)
    return completed


def may_have_drained_ids(table: JobTable, entry: QueueEntry) -> bool:
    """Return whether a drain may have left dangling IDs in the queue's wait list.

    A drain skips scheduler jobs but then trims the list by count. This removes the scheduler jobs
    from the list and leaves the same number of deleted jobs in it.
    """
    is_cut_off = "scheduler IS NOT NULL AND presence = 'unplaced' LIMIT 1"
    return table.select(entry, "1", is_cut_off).fetchone() is not None


def count_missing(table: JobTable, entry: QueueEntry) -> int:
    """Return how many unfinished jobs have no hash, or only a stub."""
    condition = f"is_early AND NOT is_removed AND state NOT IN {TERMINAL_STATES} AND presence = ''"
    return int(table.select(entry, "count(*)", condition).fetchone()[0])


def count_missing_lists(table: JobTable, entry: QueueEntry) -> int:
    """Return how many lists and sets are gone, judging by the jobs that have lost their place."""
    # Which key holds a waiting job depends on the version, a pause and the job's priority.
    key = "CASE WHEN state IN ('paused', 'prioritized') THEN 'waiting' ELSE state END"
    condition = f"presence = 'unplaced' AND state NOT IN {TERMINAL_STATES}"
    return int(table.select(entry, f"count(DISTINCT {key})", condition).fetchone()[0])


def mark_childless_parents(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue
) -> int:
    """Mark waiting parents with no dependencies set as orphaned, and return the count."""
    condition = (
        f"state = 'waiting-children' AND is_parent AND presence = 'present' AND {_SAVED_JOB_SQL}"
    )
    rows = table.select(entry, "serial, id", condition).fetchall()
    childless = find_childless_parents(conn, queue, [job for _serial, job in rows])
    for serial, job in rows:
        if job in childless:
            table.update(entry, "presence = 'unplaced'", "serial = ?", serial)
    return len(childless)


def find_childless_parents(
    conn: RedisConnection, queue: Queue, parents: Sequence[bytes]
) -> set[bytes]:
    """Return the waiting parents whose dependencies set is missing."""
    commands: list[Command] = []
    for job in parents:
        # Order matters, since the last child empties the set and releases the parent atomically.
        commands.append(("EXISTS", queue.key(job + b":dependencies")))
        commands.append(("ZSCORE", queue.key("waiting-children"), job))
    replies = iter(execute_pipeline(conn, commands))
    return {
        job
        for job, has_children, score in zip(parents, replies, replies, strict=True)
        if has_children == 0 and score is not None
    }


def mark_stopped_schedulers(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue
) -> None:
    """Mark the next job as missing for each scheduler stopped by an eviction."""
    lines = table.iter_metadata_lines(entry, is_removal=False)
    schedulers = [line for line in lines if isinstance(line, SchedulerLine)]
    changes = "state = 'delayed', place = NULL, detail = ?, step = max(step, 1), presence = ''"
    for scheduler, live in zip(
        schedulers, stuck.read_due_times(conn, queue, schedulers), strict=True
    ):
        due = scheduler.due_ms
        # If the scheduler still points to a job that has run, that job ran without its data.
        is_stopped = "1" if live is None else "presence = 'traceless'"
        for job in (
            table.next_jobs.get_ids(to_bytes(scheduler.id), due) if live in (None, due) else ()
        ):
            table.update(
                entry, changes, f"id = ? AND {is_stopped} AND {_SAVED_JOB_SQL}", b"%d" % due, job
            )
            if live is None:
                entry.present_schedulers.discard(get_scheduler_prefix(job))
