"""Infer a job's state from its events when the job could not be read afterwards.

This applies to change logs written by version 0.3.0, to events the backup process missed, and to
jobs deleted before they were read. Anything not in the events, such as updated data, is missing
from the result.
"""

from msgspec.structs import replace

from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.restore_file import PRIORITY_UNIT, priority_of
from sturdis.data.archive.exports.journal.segments import Block
from sturdis.model.bullmq.events import ENDS, order
from sturdis.model.bullmq.queues import DELAY_UNIT

_FIRST_WITH_PRIORITIZED = 4


def moved(job: JobLine, state: str, detail: str, time_ms: int, counter: int) -> JobLine:
    """Return a copy of a job in a new state. `counter` orders jobs of equal priority."""
    fields = dict(job.fields)
    fields.pop("finishedOn", None)
    job, priority = replace(job, fields=fields), priority_of(job)
    if state == "failed":
        return rules.as_failed(job, detail, time_ms)
    if state == "delayed" and detail.isdecimal():
        return replace(job, state=state, place=str(int(detail) * DELAY_UNIT))
    if state == "waiting-children":
        return replace(job, state=state, place=str(time_ms))
    if state == "active":
        return replace(job, state=state, place="")
    if priority and (job.major or _FIRST_WITH_PRIORITIZED) >= _FIRST_WITH_PRIORITIZED:
        score = priority * PRIORITY_UNIT + counter % PRIORITY_UNIT
        return replace(job, state="prioritized", place=str(score))
    return replace(job, state="waiting", place="")


def late_ms(block: Block, window_ms: int) -> int:
    """Return the block's time if it read a new job too late to get its data, else 0."""
    for change in block.changes:
        is_unread = change.added and not change.fields and change.state not in ENDS
        if is_unread and block.time_ms - order(change.added)[0] > window_ms:
            return block.time_ms
    return 0
