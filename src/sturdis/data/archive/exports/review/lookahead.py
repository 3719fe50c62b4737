"""Collapse the changes of short-lived jobs into a single change per job.

Most jobs in a busy queue are short-lived, and inserting a row for each would dominate the
comparison time.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence

from sturdis.data.archive.exports.journal import segments as journal
from sturdis.data.archive.exports.journal.segments import JournalBlock, JournalSegment
from sturdis.data.archive.exports.review.period import Period
from sturdis.data.archive.stores.store import Store
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.changes import JobChange
from sturdis.model.bullmq.queues import Queue

# Limits on the lookahead buffer, since changes that include job data use memory.
MAX_CHANGES = 10_000
MAX_SEGMENTS = 4

_DROPPED_STATE = ""
"""The state assigned to a change that was merged into a later one."""

_PendingChanges = dict[str, list[JobChange]]
"""Pending changes for new, uncompleted jobs, keyed by job ID."""


def read_segments(store: Store, period: Period, names: Sequence[str]) -> Iterator[JournalSegment]:
    """Read segments, and compact them unless the data of completed jobs is still needed."""
    stored = journal.read(store, names)
    # After a restart, only the segments or the queues show an eviction.
    return stored if period.may_have_evicted_jobs or period.restart else compact_segments(stored)


def compact_segments(segments: Iterable[JournalSegment]) -> Iterator[JournalSegment]:
    """Yield segments, dropping the earlier changes of jobs that complete shortly afterwards."""
    buffer: deque[JournalSegment] = deque()
    changes = 0
    open_jobs: dict[Queue, _PendingChanges] = defaultdict(dict)
    for segment in segments:
        if segment.header is None:
            open_jobs.clear()
        for block in segment.blocks:
            _compact_block(block, open_jobs[block.name])
        buffer.append(segment)
        changes += _count_changes(segment)
        while changes > MAX_CHANGES or len(buffer) > MAX_SEGMENTS:
            changes -= _count_changes(buffer[0])
            yield _finalize_segment(buffer.popleft(), open_jobs)
    while buffer:
        yield _finalize_segment(buffer.popleft(), open_jobs)


def _count_changes(segment: JournalSegment) -> int:
    return sum(len(block.changes) for block in segment.blocks)


def _compact_block(block: JournalBlock, open_jobs: _PendingChanges) -> None:
    if block.gap or block.is_bull:  # IDs may have been reused
        open_jobs.clear()
    for change in () if block.is_bull else block.changes:
        if change.added:
            open_jobs.pop(change.id, None)
            if change.state == "completed":
                continue
            # A parent needs its child's result, and a lost job may have the same custom ID,
            # or the same deduplication ID.
            needs_row = "parentKey" in (change.fields or ()) or not change.may_have_generated_id
            is_deduplicated = "deid" in (change.fields or ())
            may_be_stranded = identity.has_inherited(change.fields or {}, "processedOn")
            if not (needs_row or is_deduplicated or may_be_stranded):
                open_jobs[change.id] = [change]
        elif change.id in open_jobs:
            # The result of an older job with this ID. See `evictions.mark_stranded_jobs`.
            if change.ended_without_start and open_jobs[change.id][-1].state != "active":
                del open_jobs[change.id]
                continue
            open_jobs[change.id].append(change)
            if change.state == "completed":
                first, *between, _last = open_jobs.pop(change.id)
                change.added = first.added
                change.ended_without_start = False  # its start is among the dropped changes
                for earlier in (first, *between):
                    earlier.state = _DROPPED_STATE


def _finalize_segment(
    segment: JournalSegment, open_jobs: dict[Queue, _PendingChanges]
) -> JournalSegment:
    for block in segment.blocks:
        block.changes = [change for change in block.changes if change.state != _DROPPED_STATE]
        queue_jobs = open_jobs[block.name]
        for change in block.changes:
            queue_jobs.pop(change.id, None)
    return segment
