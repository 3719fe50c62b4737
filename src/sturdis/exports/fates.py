"""Decides what becomes of an exported job that the live server no longer has."""

from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from sturdis.bullmq.queues import DELAY_UNIT, FINISHED
from sturdis.jobs.export_format import ORPHANED, JobLine
from sturdis.restore.lost_jobs import INTERRUPTED, Policy

Fate = Literal["lost", "unknown", "interrupted", "ran", "expired", "removed", "reused"]
"""`lost` jobs return, and so do `unknown` ones, which may have run. `interrupted` ones return as
failed. An `expired` job had finished, and was dropped by the queue's own retention."""

RESTORED = ("lost", "unknown", "interrupted")


class LastEvent(Struct, frozen=True):
    """The last change of a job's state."""

    kind: str = ""
    """Empty: the stream shows none."""
    detail: str = ""
    """The return value, or the reason of the failure."""
    time_ms: int = 0
    is_reused: bool = False
    """Whether another job was added under its id afterwards; that one's events are ignored."""


class Evidence(Struct, frozen=True):
    """How much a queue's events stream shows of the time since the export."""

    is_complete: bool
    was_cleaned: bool
    """Whether `Queue.clean` has removed jobs; its event does not say which."""
    now_ms: int


def decide(job: JobLine, last: LastEvent, seen: Evidence, policy: Policy) -> tuple[Fate, JobLine]:
    """Return the fate of a job, and the line that restores it."""
    has_ended = job.state in FINISHED or job.state == ORPHANED
    if last.kind == "removed" and not policy.removed:
        return "removed", job
    if last.kind == "completed" and job.state != "completed":
        return "ran", job
    # Generated ids start again at 1 in a new queue; a custom id names the same work.
    if last.is_reused and not job.id.isdecimal() and not policy.new_ids:
        return "reused", job
    if has_ended or last.kind == "failed":
        is_deleted = seen.was_cleaned or not seen.is_complete or last.kind == "removed"
        if not is_deleted and last.kind not in ("waiting", "delayed"):  # else it was retried
            return "expired" if has_ended else "ran", job
        return "lost", job if has_ended else _as_failed(job, last.detail, last.time_ms)
    return _decide_unfinished(job, last, seen, policy)


def _decide_unfinished(
    job: JobLine, last: LastEvent, seen: Evidence, policy: Policy
) -> tuple[Fate, JobLine]:
    if (last.kind or job.state) == "active" and not policy.rerun_active:
        return "interrupted", _as_failed(job, INTERRUPTED, seen.now_ms)
    is_not_due = job.state == "delayed" and float(job.place) / DELAY_UNIT > seen.now_ms
    return "lost" if seen.is_complete or is_not_due else "unknown", job


def _as_failed(job: JobLine, reason: str, time_ms: int) -> JobLine:
    fields = {**job.fields, "failedReason": reason}
    if "parentKey" not in fields:  # a parent would act on the failure of a finished child
        fields["finishedOn"] = str(time_ms)
    return replace(job, state="failed", place=str(time_ms), fields=fields, deduplication=())


def with_results(parent: JobLine, results: dict[str, str]) -> JobLine:
    """Return a parent that no longer waits for children that have completed and are gone."""
    if not results:
        return parent
    waiting = [child for child in parent.dependencies if child not in results]
    processed = [*parent.processed, *(word for pair in results.items() for word in pair)]
    parent = replace(parent, dependencies=waiting, processed=processed)
    if waiting or parent.state != "waiting-children":
        return parent
    return replace(parent, state="waiting", place="")
