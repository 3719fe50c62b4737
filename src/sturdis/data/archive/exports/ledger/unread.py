"""Infer a job's state from its events when the job could not be read afterwards.

This applies to change logs written by version 0.3.0, to events the backup process missed, and to
jobs deleted before they were read. Anything not in the events, such as updated data, is missing
from the result.
"""

from msgspec.structs import replace

from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import PRIORITY_UNIT, JobLine, get_priority
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.model.bullmq.events import TERMINAL_EVENTS, event_sort_key
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER

_MIN_PRIORITIZED_VERSION = 4


def move_to_state(job: JobLine, state: str, detail: str, time_ms: int, counter: int) -> JobLine:
    """Return a copy of a job in a new state. `counter` orders jobs of equal priority."""
    fields = dict(job.fields)
    fields.pop("finishedOn", None)
    job, priority = replace(job, fields=fields), get_priority(job)
    if state == "failed":
        return rules.as_failed(job, detail, time_ms)
    if state == "delayed" and detail.isdecimal():
        return replace(job, state=state, place=str(int(detail) * DELAY_SCORE_MULTIPLIER))
    if state == "waiting-children":
        return replace(job, state=state, place=str(time_ms))
    if state == "active":
        return replace(job, state=state, place="")
    if priority and (job.major or _MIN_PRIORITIZED_VERSION) >= _MIN_PRIORITIZED_VERSION:
        score = priority * PRIORITY_UNIT + counter % PRIORITY_UNIT
        return replace(job, state="prioritized", place=str(score))
    return replace(job, state="waiting", place="")


def get_late_read_ms(block: JournalBlock, window_ms: int) -> int:
    """Return the block's time if it read a new job too late to get its data, else 0."""
    for change in block.changes:
        is_unread = change.added and not change.fields and change.state not in TERMINAL_EVENTS
        if is_unread and block.time_ms - event_sort_key(change.added)[0] > window_ms:
            return block.time_ms
    return 0
