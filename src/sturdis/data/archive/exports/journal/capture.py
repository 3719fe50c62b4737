"""Re-read the contents and positions of the jobs referenced by events.

Queues in the same database are read together, so extra queues add no round trips.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter

from msgspec.structs import replace

from sturdis.access.bullmq import reader
from sturdis.access.bullmq.export_format import SORTED_SET_STATES
from sturdis.access.bullmq.reader import DecodedJob
from sturdis.access.redis import budget
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.model.bullmq.changes import JobChange, merge_events
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Command, as_array, as_byte_strings, as_int

WAIT_LIST_LOOKAHEAD = 100
"""Number of jobs to read from the front of a wait list, plus one per newly added job."""

_EXTRA_KEY_EVENTS = ("active", "waiting-children")
"""Events after which a job may have logs or children."""


class QueueEventBatch:
    """A queue's new events, and the change log block that collects them and their job data."""

    def __init__(self, block: JournalBlock, events: Sequence[Event] = ()) -> None:
        self.block = block
        self.events = events
        self.read_ids: set[bytes] = set()
        """The jobs whose contents were read."""
        if events and not block.is_bull and (block.gap or not block.after):
            block.first = events[0].id
        self.changes = block.changes = merge_events(events, is_bull=block.is_bull)
        clean_events = (event for event in events if event.kind == "cleaned")
        block.cleaned = sum(as_int(event.fields.get(b"count")) for event in clean_events)
        pauses = [event.kind for event in events if event.kind in ("paused", "resumed")]
        block.is_paused = pauses[-1] == "paused" if pauses else None

    def flush_contents(self, store: Callable[[JournalBlock], None]) -> None:
        """Flush the changes up to the last fetched job as a separate block, to save memory."""
        block = self.block
        ends = (end for end, change in enumerate(block.changes, start=1) if change.fields)
        if not (end := max(ends, default=0)):
            return
        store(replace(block, cursor=block.after, cleaned=0, changes=block.changes[:end], front=()))
        for change in block.changes[:end]:
            change.fields = change.parts = None
        block.gap, block.is_blind, block.changes = "", False, block.changes[end:]


EventBatchesByQueue = Mapping[Queue, QueueEventBatch]


def resolve_delayed_job_ids(masters: Masters, bulls: EventBatchesByQueue) -> EventBatchesByQueue:
    """Add job ids to Bull's `delayed` events, which carry only the due time."""
    times: dict[Queue, list[int]] = {}
    ranges: dict[Queue, list[Command]] = {}
    for queue, batch in bulls.items():
        details = dict.fromkeys(event.detail for event in batch.events if event.job is None)
        times[queue] = [int(due) for due in details if due.isdigit()]
        # A fractional delay and the job counter can add up to the next millisecond's scores.
        scores = (
            (due * DELAY_SCORE_MULTIPLIER, f"({(due + 2) * DELAY_SCORE_MULTIPLIER}")
            for due in times[queue]
        )
        ranges[queue] = [("ZRANGEBYSCORE", queue.key("delayed"), *span) for span in scores]
    completed = {}
    for queue, replies in masters.execute_per_queue(ranges).items():
        events = [*bulls[queue].events]
        # Append these last: a job that is currently delayed was delayed after all its other events.
        for due, reply in zip(times[queue], replies, strict=True):
            fields = {b"delay": b"%d" % due}
            events += [
                Event(events[-1].id, "delayed", job, fields) for job in as_byte_strings(reply)
            ]
        completed[queue] = QueueEventBatch(bulls[queue].block, events)
    return completed


def read_jobs(
    conn: RedisConnection, readings: EventBatchesByQueue, on_unread: Callable[[], None]
) -> Iterator[list[DecodedJob]]:
    """Add job contents and positions to the changes, yielding batches of about 1 MB.

    `on_unread` is called for each job that is skipped because the server is low on memory.

    Raises:
        RefusedError: The user lacks permission to read the jobs.
    """
    changes_by_key: dict[bytes, tuple[Queue, JobChange]] = {}
    new_keys = set()
    for queue, batch in readings.items():
        base = queue.key(b"")
        modified_ids = {event.job for event in batch.events if not _is_dispatch_event(event)}
        started_ids = {event.job for event in batch.events if event.kind in _EXTRA_KEY_EVENTS}
        latest = {change.id: change for change in batch.changes}
        # Read in the order of the changes, since `flush_contents` stores all before the last read.
        for change in batch.changes:
            if change is not latest[change.id] or change.state in ("completed", "removed"):
                continue
            job = to_bytes(change.id)
            if change.state != "active" or job in modified_ids:
                changes_by_key[base + job] = (queue, change)
            if change.added and job not in started_ids and not batch.block.is_bull:
                new_keys.add(base + job)
    pages = _read_changes(conn, readings, changes_by_key, new_keys, lambda _key: on_unread())
    return (jobs for jobs, _changes in pages)


def read_edits(
    conn: RedisConnection,
    readings: EventBatchesByQueue,
    logged: Collection[bytes],
    on_unread: Callable[[bytes], None],
) -> Iterator[tuple[Queue, list[JobChange]]]:
    """Like `read_jobs`, for changes without an event. Only the `logged` keys get their logs."""
    changes_by_key = {
        queue.key(to_bytes(change.id)): (queue, change)
        for queue, batch in readings.items()
        for change in batch.changes
    }
    unlogged = changes_by_key.keys() - logged
    for _jobs, changes in _read_changes(conn, readings, changes_by_key, unlogged, on_unread):
        for queue, edits in changes.items():
            if readings[queue].block.is_bull:
                _locate_retried_jobs(conn, queue, edits)
            for edit in edits:
                has_logs = queue.key(to_bytes(edit.id)) in logged
                edit.parts = {"logs": (edit.parts or {}).get("logs", [])} if has_logs else None
            yield queue, edits
            for edit in edits:
                edit.fields = edit.parts = None


def _read_changes(
    conn: RedisConnection,
    readings: EventBatchesByQueue,
    changes_by_key: Mapping[bytes, tuple[Queue, JobChange]],
    without_parts: Container[bytes],
    on_unread: Callable[[bytes], None],
) -> Iterator[tuple[list[DecodedJob], Mapping[Queue, list[JobChange]]]]:
    budget.get_budget(conn).purpose = "save"
    queue_bases = {queue: queue.key(b"") for queue in readings}
    bases = {key: queue_bases[queue] for key, (queue, _change) in changes_by_key.items()}
    read = partial(reader.read_by_key, conn, bases=bases, new=without_parts)
    for jobs in reader.read_skipping_oversized(read, [*bases], on_unread, attrgetter("key")):
        changes: dict[Queue, list[JobChange]] = defaultdict(list)
        for content in jobs:
            queue, change = changes_by_key[content.key]
            change.fields, change.parts = content.fields, content.parts or None
            changes[queue].append(change)
            readings[queue].read_ids.add(content.id)
        _record_positions(conn, readings, changes)
        yield jobs, changes


def _locate_retried_jobs(conn: RedisConnection, queue: Queue, edits: Sequence[JobChange]) -> None:
    """Look at the back of the wait list, where Bull puts a job that is retried at once."""
    retried = [edit for edit in edits if edit.place is None and "stacktrace" in (edit.fields or ())]
    length = budget.clamp_page_size(conn, len(retried) + WAIT_LIST_LOOKAHEAD)
    reads = [("LRANGE", queue.key(part), 0, length - 1) for part in ("wait", "paused") if retried]
    waiting = {job for reply in execute_pipeline(conn, reads) for job in as_byte_strings(reply)}
    for edit in retried:
        edit.place = "" if to_bytes(edit.id) in waiting else None


def read_lock_tokens(conn: RedisConnection, readings: EventBatchesByQueue) -> None:
    """Record the lock token of each job that has become active, as its change's `detail`."""
    started = {
        queue: {change.id: change for change in batch.changes if change.state == "active"}
        for queue, batch in readings.items()
    }
    for queue, job, token in reader.read_locks(conn, started):
        started[queue][job].detail = token


def _is_dispatch_event(event: Event) -> bool:
    """Return whether an event only promotes or starts a job, leaving its data unchanged."""
    is_promotion = event.kind == "waiting" and event.fields.get(b"prev") == b"delayed"
    return is_promotion or event.kind == "active"


def _record_positions(
    conn: RedisConnection,
    batches: EventBatchesByQueue,
    changes_by_queue: Mapping[Queue, Sequence[JobChange]],
) -> None:
    """Look up each job's position in the state indicated by its events.

    A job that is not found there has since changed state or been deleted.
    """
    changes_by_set: dict[tuple[Queue, str], list[JobChange]] = defaultdict(list)
    for queue, changes in changes_by_queue.items():
        for change in changes:
            has_priority = (change.fields or {}).get("priority", "0") != "0"
            state = "prioritized" if has_priority and change.state == "waiting" else change.state
            if state in SORTED_SET_STATES:
                changes_by_set[queue, state].append(change)
    commands: list[Command] = []
    for (queue, state), changes in changes_by_set.items():
        commands.append(("ZMSCORE", queue.key(state), *(change.id for change in changes)))
    waiting_queues = [
        queue for queue, changes in changes_by_queue.items() if _get_waiting_changes(changes)
    ]
    for queue in waiting_queues:
        length = budget.clamp_page_size(
            conn, len(_get_waiting_changes(batches[queue].changes)) + WAIT_LIST_LOOKAHEAD
        )
        # Until BullMQ 6, pausing a queue renames its list.
        commands += [("LRANGE", queue.key(part), -length, -1) for part in ("wait", "paused")]
    replies = iter(execute_pipeline(conn, commands))
    for ((_queue, state), changes), reply in zip(changes_by_set.items(), replies, strict=False):
        for change, score in zip(changes, as_array(reply), strict=False):
            if isinstance(score, bytes):
                change.state, change.place = state, score.decode()
    for queue, waiting, paused in zip(waiting_queues, replies, replies, strict=True):
        _record_wait_order(batches[queue], [*as_byte_strings(waiting), *as_byte_strings(paused)])


def _get_waiting_changes(changes: Sequence[JobChange]) -> dict[str, JobChange]:
    return {change.id: change for change in changes if change.state == "waiting"}


def _record_wait_order(batch: QueueEventBatch, tail: Sequence[bytes]) -> None:
    """Record the order of the front of the wait list if it contains newly added jobs.

    New jobs that are not found there were added to the back.
    """
    job_ids = [*map(to_text, reversed(tail))]
    waiting_changes = _get_waiting_changes(batch.changes)
    end = 0
    for position, job in enumerate(job_ids, start=1):
        if job in waiting_changes:
            waiting_changes[job].place = ""
            end = position
    batch.block.front = job_ids[:end]
