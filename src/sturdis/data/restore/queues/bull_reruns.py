"""Finds lost Bull jobs that the application has added again, and that have finished since.

Bull stores no events, so only the change log knows of such a job once it is removed.
"""

from collections.abc import Iterable, Mapping

from sturdis.data.archive.exports.journal.segments import JournalSegment
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue


def find_reruns(
    journal: Iterable[JournalSegment],
    lost_ms: Mapping[tuple[Queue, str], int],
    counters: Mapping[Queue, int],
) -> set[tuple[Queue, str]]:
    """Return the custom IDs in `lost_ms` under which a job has finished after that time."""
    reruns = set()
    is_custom: dict[tuple[Queue, str], bool] = {}
    for block in (block for segment in journal for block in segment.blocks):
        queue = block.name
        for change in block.changes if queue in counters else ():
            job = queue, change.id
            if job not in lost_ms or event_sort_key(change.event)[0] <= lost_ms[job]:
                continue
            if change.fields:
                is_custom[job] = not change.may_have_generated_id
            # An unread job may be unrelated if the counter has reached its ID.
            is_reached = identity.may_be_generated(change.id) and int(change.id) <= counters[queue]
            if change.state in FINISHED_STATES and is_custom.get(job, not is_reached):
                reruns.add(job)
    return reruns
