"""Brings a parent in the job table up to date with what its children have done."""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Protocol

from msgspec.structs import replace

from sturdis.access.bullmq import export_format, rules
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.data.archive.exports.journal.segments import ChildStatus
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.layout import FINISHED_CHILD_SUFFIXES
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text

_REMOVE_DEPENDENCY_OPTION = rb"\"rdof\":true"
"""The `removeDependencyOnFailure` option as it appears in an encoded job line."""


class JobRows(Protocol):
    """The part of `JobTable` that is read here."""

    entries: dict[Queue, QueueEntry]
    replayed_ms: int

    def select(self, entry: QueueEntry, columns: str, condition: str, *values: object) -> Any:
        """See `JobTable.select`."""

    def list_child_updates(self, entry: QueueEntry, parent: JobLine) -> list[ChildStatus]:
        """See `JobTable.list_child_updates`."""


def apply_child_updates(table: JobRows, entry: QueueEntry, parent: JobLine) -> JobLine:
    """Return the parent job with all child status changes since it was last read."""
    if not (children := table.list_child_updates(entry, parent)):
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
        if entry.has_evictions and is_unlisted and _is_still_dependency(table, entry, child.key):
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
    if parent.dependencies and (entry.has_evictions or any(ended.values())):
        return rules.release_if_ready(updated, table.replayed_ms)
    return updated


def _is_still_dependency(table: JobRows, entry: QueueEntry, child: str) -> bool:
    """Return whether a child was not removed, and has no `removeDependencyOnFailure`."""
    condition = "id = ? AND NOT is_removed AND NOT instr(line, ?)"
    return any(
        table.select(
            other, "1", condition, to_bytes(child.removeprefix(base)), _REMOVE_DEPENDENCY_OPTION
        ).fetchone()
        for other in table.entries.values()
        if other.name.db == entry.name.db and child.startswith(base := other.name.key(""))
    )


def iter_child_results(
    table: JobRows, entry: QueueEntry, parent: JobLine
) -> Iterator[rules.ChildCompletion]:
    """Yield each child that completed after the parent was read."""
    if not parent.dependencies:
        return
    for child_entry in table.entries.values():
        if child_entry.name.db != entry.name.db:
            continue
        base = child_entry.name.key("")
        for child in parent.dependencies:
            if child.startswith(base):
                job = to_bytes(child.removeprefix(base))
                columns = "state = 'completed', step, detail, event, line"
                rows = table.select(child_entry, columns, "id = ? ORDER BY serial", job).fetchall()
                if completion := _find_completion(parent, child, rows):
                    yield completion


def decode_job(content: bytes | None) -> JobLine | None:
    """Decode the `line` column, which is empty if the job was never read."""
    job = export_format.decode(content, "the journal") if content else None
    return job if isinstance(job, JobLine) else None


def _find_completion(
    parent: JobLine, child: str, rows: Sequence[Any]
) -> rules.ChildCompletion | None:
    """Return a child's completion, given the rows of all jobs that have had its ID."""
    if not any(is_completed for is_completed, *_others in rows):
        return None
    suffix = f"-{parent.fields['timestamp']}"  # a restore may have renamed the parent
    parent_key = get_line_queue(parent).key(parent.id).removesuffix(suffix)
    for is_completed, step, detail, event, content in rows:
        job = decode_job(content)
        if job and job.fields.get("parentKey", "").removesuffix(suffix) != parent_key:
            continue
        if not is_completed:
            return None
        time_ms = event_sort_key(event)[0] if step else 0
        if step and (len(rows) == 1 or rules.may_be_pending_child(parent, time_ms)):
            return rules.ChildCompletion(child, to_text(detail), time_ms)
    return None
