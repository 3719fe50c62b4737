"""Reads a queue's event stream to determine what happened to jobs after an export."""

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import events as streams
from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import ORPHANED, JobLine
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.exports import live, retention
from sturdis.data.archive.exports.records import ExportQueueState
from sturdis.model.bullmq import changes
from sturdis.model.bullmq.events import Event, event_sort_key
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, FINISHED_STATES, Queue


class LastEvent(Struct, frozen=True):
    """A job's most recent state change."""

    kind: str = ""
    """The event type, or an empty string if the stream has no event for the job."""
    detail: str = ""
    """The job's return value or failure reason."""
    time_ms: int = 0
    is_reused: bool = False
    """Whether a new job has reused this ID. The new job's events are ignored."""


class EventCoverage(Struct, frozen=True):
    """How completely a queue's event stream covers the time since the export."""

    is_complete: bool
    was_cleaned: bool
    """Whether `Queue.clean` removed any jobs. Its event does not include job IDs."""
    now_ms: int


def explain_missing_job(
    job: JobLine, last: LastEvent, seen: EventCoverage
) -> tuple[rules.MissingJobFacts, JobLine]:
    """Explain a missing job from its last event. Also return the job in its last state."""
    had_ended = job.state in FINISHED_STATES or job.state == ORPHANED
    has_ended = had_ended or last.kind == "failed"
    explanation: rules.RestoreDecision | None = None
    if last.kind == "removed":
        explanation = "removed"
    elif last.kind == "completed" and job.state != "completed":
        explanation = "ran"
    elif has_ended and seen.is_complete and not seen.was_cleaned:
        # Nothing else has deleted finished jobs, so retention removed it, unless it was retried.
        was_retried = last.kind in ("waiting", "delayed")
        if not was_retried:
            explanation = "expired" if had_ended else "ran"
    elif has_ended and not had_ended:
        # It failed after the export, so it must not come back as waiting.
        job = rules.as_failed(job, last.detail, last.time_ms)

    is_not_due = job.state == "delayed" and float(job.place) / DELAY_SCORE_MULTIPLIER > seen.now_ms
    job_facts = rules.MissingJobFacts(
        explanation,
        is_added_again=last.is_reused and rules.is_custom_job_id(job.id, job.fields.get("opts")),
        was_running=not has_ended and (last.kind or job.state) == "active",
        may_have_run=not (has_ended or seen.is_complete or is_not_due),
    )
    return job_facts, job


def explain_missing_orphan(
    facts: rules.MissingJobFacts, last: LastEvent, seen: EventCoverage, *, is_certain: bool
) -> rules.MissingJobFacts:
    """Update the facts about an orphan whose hash is gone too. It may have been requeued.

    Unless `is_certain` is set, the job may never have been an orphan, and have run without data.
    """
    # Without all events, those with its ID may belong to a newer job.
    if not seen.is_complete:
        return replace(facts, may_have_run=True)
    if last.kind in FINISHED_STATES:
        return replace(facts, explained="ran") if is_certain else replace(facts, may_have_run=True)
    return replace(facts, explained="removed") if last.kind == "removed" else facts


class QueueEventLog:
    """A queue's events since an export, loaded on construction.

    Args:
        conn: The connection to the queue's master, with its database selected.
        queue: The queue on the live server.
        exported: Its state in the export.
    """

    def __init__(self, conn: RedisConnection, queue: Queue, exported: ExportQueueState) -> None:
        progress = live.read_progress(conn, queue)
        self.was_deleted = retention.was_deleted(exported.progress, progress)
        self.last_id = progress.last_id
        self._was_cleaned = False
        job_changes = []
        # A recreated queue reuses IDs, so only `added` events distinguish new jobs from old ones.
        if progress.last_event and (progress.is_untrimmed or not self.was_deleted):
            new_events = streams.read(conn, queue, exported.before.last_event, progress.last_event)
            job_changes = changes.merge_events(map(self._track_clean_event, new_events))
        self._last, self._reused = changes.get_existing_job_changes(
            job_changes, exported.progress.last_event
        )
        ends = (exported.before.last_event, exported.progress.last_event)
        # Check this last, because the stream can be trimmed concurrently.
        is_complete = streams.has_events(conn, queue, *ends)
        self.covers_restores = is_complete or progress.is_untrimmed
        """Whether the stream has all events since the exported jobs were first restored."""
        self.evidence = EventCoverage(is_complete, self._was_cleaned, clock.now_ms())

    def get_last_event(self, job: str) -> LastEvent:
        """Return the last event of an exported job."""
        if change := self._last.get(job):
            return LastEvent(
                change.state, change.detail, event_sort_key(change.event)[0], job in self._reused
            )
        return LastEvent(is_reused=job in self._reused)

    def _track_clean_event(self, event: Event) -> Event:
        self._was_cleaned |= event.kind == "cleaned" and event.fields.get(b"count") != b"0"
        return event
