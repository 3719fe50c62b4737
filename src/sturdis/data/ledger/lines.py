"""Rebuilds the export lines of a queue from the ledger, as they were at their last sighting."""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

from msgspec.structs import replace

from sturdis.access.bullmq import export_format, rules
from sturdis.access.bullmq.export_format import (
    PRIORITY_UNIT,
    JobLine,
    KeyLine,
    QueueLine,
    QueueRecord,
    SchedulerLine,
    get_priority,
)
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.table import Ledger, decode_job
from sturdis.model import formats
from sturdis.model.bullmq.changes import ChildStatus
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.layout import FINISHED_CHILD_SUFFIXES
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, FINISHED_STATES, PAUSE_FIELD
from sturdis.model.bullmq.text import to_bytes, to_text

_MIN_PRIORITIZED_VERSION = 4

_REMOVE_DEPENDENCY_OPTION = rb"\"rdof\":true"
"""The `removeDependencyOnFailure` option as it appears in an encoded job line."""


def get_job(ledger: Ledger, queue: QueueHistory, serial: int) -> JobLine | None:
    """Return a job in its last known state, or None if its data was never read."""
    columns = "line, state, detail, event, changed, place, is_released"
    content, state, detail, event, changed, place, is_released = ledger.select(
        queue, columns, "serial = ?", serial
    ).fetchone()
    if (job := decode_job(content)) is None:
        return None
    event_ms = get_event_ms(event)
    if queue.major and not job.major:  # the job was read before the version was known
        job = replace(job, major=queue.major)
    if place is not None:
        job = replace(job, state=state, place=place)
    elif changed:
        job = _move_to_state(job, state, to_text(detail), time_ms=event_ms, counter=changed)
    if changed and state == "active":
        job = replace(job, lock=to_text(detail))

    job = _apply_deduplication(ledger, queue, serial, _apply_child_updates(ledger, queue, job))
    if is_released and not job.deduplication[2:]:
        job = replace(job, deduplication=())
    if job.dependencies and event:
        job = rules.record_waiting_time(job, event_ms)
    return rules.apply_completions(job, _iter_child_results(ledger, queue, job))


def get_event_ms(event: str) -> int:
    """Return the time of an event, or 0 if there is none."""
    return (event_sort_key(event) or (0,))[0]


def _move_to_state(job: JobLine, state: str, detail: str, *, time_ms: int, counter: int) -> JobLine:
    """Infer a job's state from an event after which it could not be read.

    `counter` orders jobs of equal priority.
    """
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


def _apply_deduplication(ledger: Ledger, queue: QueueHistory, serial: int, job: JobLine) -> JobLine:
    """Update the job that this one holds back, and its key's expiry, which duplicates extend."""
    held = queue.get_held_fields(job.fields.get("deid", ""), job.id, serial)
    if serial in queue.releasers:
        job = replace(job, deduplication=job.deduplication[:2])
    elif held and job.state not in FINISHED_STATES:
        job = replace(job, deduplication=[job.fields["deid"], "-1", *held])
    if not job.deduplication:
        return job
    name, _expires, *next_job = job.deduplication
    key = ledger.get_metadata(queue, "key", f"de:{name}")
    if isinstance(key, KeyLine) and key.values[0] == job.id:
        return replace(job, deduplication=[name, str(key.expires), *next_job])
    return job


def _apply_child_updates(ledger: Ledger, queue: QueueHistory, parent: JobLine) -> JobLine:
    """Return a parent with all status changes of its children since it was last read."""
    query = "SELECT content FROM children WHERE db = ? AND parent = ? ORDER BY rowid"
    rows = ledger.database.execute(query, (queue.name.db or 0, queue.name.key(to_bytes(parent.id))))
    if not (children := [formats.decode(content, ChildStatus) for (content,) in rows]):
        return parent
    fields = dict(parent.fields)
    awaited = dict.fromkeys(parent.dependencies, "")
    ended: dict[str, dict[str, str]] = {}
    for part in FINISHED_CHILD_SUFFIXES:
        values = getattr(parent, part)
        ended[part] = dict(zip(values[::2], values[1::2], strict=True))
    for child in children:
        if child.parent_fields["timestamp"] != parent.fields["timestamp"]:
            continue
        # A parent whose set of children was evicted lists none of them.
        is_unlisted = not (child.is_awaited or child.outcomes)
        if queue.has_evictions and is_unlisted and _is_still_dependency(ledger, queue, child.key):
            continue
        fields |= child.parent_fields
        for members in (awaited, *ended.values()):
            members.pop(child.key, None)
        if child.is_awaited:
            awaited[child.key] = ""
        for part, value in child.outcomes.items():
            ended[part][child.key] = value
    flat: dict[str, Any] = {part: [*chain(*pairs.items())] for part, pairs in ended.items()}
    updated = replace(parent, fields=fields, dependencies=[*awaited], **flat)
    # BullMQ releases a parent only if it is still in `waiting-children`, which may be deleted.
    if parent.dependencies and (queue.has_evictions or any(ended.values())):
        return rules.release_if_ready(updated, ledger.time_ms)
    return updated


def _locate_child(
    ledger: Ledger, queue: QueueHistory, key: str
) -> Iterator[tuple[QueueHistory, bytes]]:
    """Yield the queue and the ID of the job with this key, in a parent's database."""
    for other in ledger.queues.values():
        if other.name.db == queue.name.db and key.startswith(base := other.name.key("")):
            yield other, to_bytes(key.removeprefix(base))


def _is_still_dependency(ledger: Ledger, queue: QueueHistory, child: str) -> bool:
    """Return whether a child was not removed, and has no `removeDependencyOnFailure`."""
    condition = "id = ? AND NOT is_removed AND NOT instr(line, ?)"
    return any(
        ledger.has(other, condition, job, _REMOVE_DEPENDENCY_OPTION)
        for other, job in _locate_child(ledger, queue, child)
    )


def _iter_child_results(
    ledger: Ledger, queue: QueueHistory, parent: JobLine
) -> Iterator[rules.ChildCompletion]:
    """Yield each child that completed after the parent was read."""
    columns = "state = 'completed', changed, detail, event, line"
    for child in parent.dependencies:
        for other, job in _locate_child(ledger, queue, child):
            rows = ledger.select(other, columns, "id = ? ORDER BY serial", job).fetchall()
            if completion := _find_completion(parent, child, rows):
                yield completion


def _find_completion(
    parent: JobLine, child: str, rows: Sequence[Any]
) -> rules.ChildCompletion | None:
    """Return a child's completion, given the rows of all jobs that have had its ID."""
    if not any(is_completed for is_completed, *_others in rows):
        return None
    suffix = f"-{parent.fields['timestamp']}"  # a restore may have renamed the parent
    parent_key = get_line_queue(parent).key(parent.id).removesuffix(suffix)
    for is_completed, changed, detail, event, content in rows:
        job = decode_job(content)
        if job and job.fields.get("parentKey", "").removesuffix(suffix) != parent_key:
            continue
        if not is_completed:
            return None
        time_ms = get_event_ms(event)
        if changed and (len(rows) == 1 or rules.may_be_pending_child(parent, time_ms)):
            return rules.ChildCompletion(child, to_text(detail), time_ms)
    return None


def iter_metadata(
    ledger: Ledger, queue: QueueHistory, *, with_removed: bool = False
) -> Iterator[QueueRecord]:
    """Yield a queue's schedulers, keys and settings in export order.

    A scheduler whose next job was removed counts as removed too.
    """
    query = "SELECT line FROM others WHERE queue = ? ORDER BY kind != 'scheduler', rowid"
    for (content,) in ledger.database.execute(query, (queue.number,)).fetchall():
        line = export_format.decode(content, "the ledger")
        is_removed = isinstance(line, SchedulerLine) and _is_removed(ledger, queue, line)
        if isinstance(line, QueueRecord) and (with_removed or not is_removed):
            yield replace(line, file=ledger.file)
    settings = dict(queue.settings)
    if not queue.is_paused:
        settings.pop("paused", None)
        settings.pop(PAUSE_FIELD, None)
    elif not queue.is_bull:
        settings["paused"] = "1"
    yield QueueLine(
        kind="queue",
        major=queue.major,
        settings=settings,
        is_paused=queue.is_paused,
        last_id=queue.last_id,
        **ledger.build_line_fields(queue),
    )


def list_schedulers(ledger: Ledger, queue: QueueHistory) -> list[SchedulerLine]:
    """Return the schedulers that the application has not removed."""
    return [line for line in iter_metadata(ledger, queue) if isinstance(line, SchedulerLine)]


def _is_removed(ledger: Ledger, queue: QueueHistory, scheduler: SchedulerLine) -> bool:
    return scheduler.id in queue.unscheduled or any(
        ledger.has(queue, "id = ? AND is_removed AND NOT is_displaced", job)
        for job in ledger.next_jobs.get_ids(to_bytes(scheduler.id), scheduler.due_ms)
    )
