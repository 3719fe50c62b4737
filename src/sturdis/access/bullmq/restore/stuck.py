"""Finds parent jobs and schedulers that are stuck after a partial deletion.

Workers go on with the keys that remain, so the saved state alone is not enough to restore them.
"""

from collections.abc import Iterator, Mapping, Sequence

from sturdis.access.bullmq import events, rules
from sturdis.access.bullmq.export_format import JobLine, SchedulerLine
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import (
    RedisConnection,
    RefusedError,
    execute_batches,
    execute_pipeline,
)
from sturdis.model.bullmq import identity, layout
from sturdis.model.bullmq.changes import JobChange, merge_events
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue, queue_from_base
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import Command, as_int

CHILDLESS = "childless"
"""A parent that is waiting, but whose set of children was deleted."""

SPENT = "spent"
"""A scheduler's next job that ran while the scheduler was missing, and so added no successor."""

STUCK_KINDS = (CHILDLESS, SPENT)

MAX_FLOW_ADD_MS = 2_000
"""Time allowed between a parent's timestamp and its children's events, including clock skew."""


def has_saved_children(parent: JobLine) -> bool:
    """Return whether a saved job was waiting for children or had just stopped waiting."""
    if parent.state == "waiting-children":
        return bool(parent.dependencies)
    return parent.state in ("waiting", "prioritized", "delayed") and bool(parent.processed)


def has_unknown_children(job: JobLine) -> bool:
    """Return whether a waiting parent was saved after its set of children was lost."""
    return job.state == "waiting-children" and not job.dependencies


def read_due_times(
    conn: RedisConnection, queue: Queue, schedulers: Sequence[SchedulerLine]
) -> list[int | None]:
    """Return each scheduler's live due time, or None if it or its template is missing.

    The queue's database must be selected.
    """
    reads: list[list[Command]] = []
    for name in (to_bytes(scheduler.id) for scheduler in schedulers):
        template = queue.key(layout.SCHEDULED_JOB_PREFIX + name)
        reads.append([("ZSCORE", queue.key("repeat"), name), ("HEXISTS", template, "name")])
    times: list[int | None] = []
    for scheduler, (score, has_name) in zip(schedulers, execute_batches(conn, reads), strict=True):
        has_template = has_name == 1 or "name" not in scheduler.fields
        times.append(
            layout.parse_due_time(score) if isinstance(score, bytes) and has_template else None
        )
    return times


def find_finished_next_jobs(
    destination: DestinationQueue,
    scheduler: SchedulerLine,
    saved_jobs: identity.NextJobIndex | None = None,
) -> Iterator[bytes]:
    """Yield the id of a missing scheduler's next job, if that job has finished."""
    conn = destination.conn
    queue = destination.queue
    ids = (saved_jobs or identity.NextJobIndex()).get_ids(to_bytes(scheduler.id), scheduler.due_ms)
    with keyspace.using_database(conn, queue.db):
        if read_due_times(conn, queue, [scheduler]) != [None]:
            return
        finished = execute_pipeline(
            conn, [("HEXISTS", queue.key(job), "finishedOn") for job in ids]
        )
    yield from (job for job, is_finished in zip(ids, finished, strict=True) if is_finished == 1)


class ChildResultFinder:
    """Looks up the results of removed children, reading each event stream only once."""

    def __init__(self) -> None:
        self._streams: dict[Queue, tuple[int, Mapping[str, Sequence[JobChange]]]] = {}

    def find_results(
        self, of: DestinationQueue, parent: JobLine, children: Sequence[str]
    ) -> list[str]:
        """Return the children that completed and are gone, each followed by its return value."""
        results: list[str] = []
        if not children:
            return results
        saved = dict(zip(parent.processed[::2], parent.processed[1::2], strict=False))
        with keyspace.using_database(of.conn, of.queue.db):
            counts = of.conn.call_all([("EXISTS", to_bytes(child)) for child in children])
            for child in (key for key, count in zip(children, counts, strict=True) if count == 0):
                base, _colon, job = child.rpartition(":")
                if queue := queue_from_base(to_bytes(base), of.queue.db):
                    first_ms, changes = self._load_changes(of.conn, queue)
                    change = _select_child(changes.get(job, ()), first_ms, parent, saved.get(child))
                    if change and change.state == "completed":
                        results += (child, change.detail)
        return results

    def _load_changes(
        self, conn: RedisConnection, queue: Queue
    ) -> tuple[int, Mapping[str, Sequence[JobChange]]]:
        """Return the time of a queue's first change, and its jobs' changes by ID."""
        if queue not in self._streams:
            try:
                changes = merge_events(events.read(conn, queue))
            except RefusedError:  # the user may read only the parent's queue
                changes = []
            times = (event_sort_key(change.added or change.event)[0] for change in changes)
            by_id: dict[str, list[JobChange]] = {}
            for change in changes:
                by_id.setdefault(change.id, []).append(change)
            self._streams[queue] = min(times, default=0), by_id
        return self._streams[queue]


def _select_child(
    jobs: Sequence[JobChange], first_ms: int, parent: JobLine, saved_result: str | None
) -> JobChange | None:
    """Return the child among the jobs that have had its ID. Events do not name a job's parent."""
    # A saved result identifies the child even if the application's clock is behind the server's.
    for job in jobs:
        if job.state == "completed" and job.detail == saved_result:
            return job
    if len(jobs) > 1 and parent.waited_ms:
        jobs = [
            job for job in jobs if rules.may_be_pending_child(parent, event_sort_key(job.event)[0])
        ]
    # The parent's timestamp cannot decide, because the application's clock may be off.
    is_ambiguous = not parent.waited_ms and len({(job.state, job.detail) for job in jobs}) > 1
    if not jobs or is_ambiguous:
        return None
    job = jobs[0]
    if not job.added or first_ms <= as_int(to_bytes(parent.fields["timestamp"])):
        return job
    # The child's events may have been deleted. A counter then reuses its ID at once.
    margin_ms = 0 if identity.may_be_generated(job.id) else MAX_FLOW_ADD_MS
    latest_ms = max(rules.get_waiting_since_ms(parent), parent.waited_ms) + margin_ms
    return job if event_sort_key(job.added)[0] <= latest_ms else None
