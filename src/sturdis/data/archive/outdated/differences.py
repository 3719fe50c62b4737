"""Defines the differences between a restarted server and its state before the restart.

The invariant: a difference is only open while the server still has what was compared. So whatever
the application changes after the restart wins.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq.export_format import (
    JobLine,
    SchedulerLine,
    get_held_fields,
    get_priority,
)
from sturdis.data.archive.records.losses import digest
from sturdis.model.bullmq import identity, layout
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, FINISHED_STATES, Queue

DifferenceKind = Literal[
    "replaced",  # a newer job had taken its custom ID or deduplication ID
    "missing",  # the same, but the older job has run since
    "changed",
    "finished",
    "removed",  # or had finished, and was not kept
    "held",  # `keepLastIfActive` held another job behind it
    "scheduler",
    "pause",
    "settings",
]

LIMIT_FIELDS = ("concurrency", "duration", "max")
"""The settings in a queue's `meta` hash that an application changes at run time."""

_SCHEDULER_PROGRESS_FIELDS = ("ic", "offset")


class JobVersion(Struct, frozen=True, omit_defaults=True):
    """The properties of a job that decide whether, when and with which data it runs."""

    timestamp: str
    state: str
    """`waiting` also stands for paused, prioritized and active."""
    data: str
    due_ms: int = 0
    priority: float = 0
    processed_on: str = ""

    @classmethod
    def from_job(cls, job: JobLine) -> "JobVersion":
        """Return a job's current version."""
        has_own_state = job.state in (*FINISHED_STATES, "delayed", "waiting-children")
        score = layout.parse_due_time(job.place) if job.state == "delayed" else 0
        return cls(
            timestamp=job.fields["timestamp"],
            state=job.state if has_own_state else "waiting",
            data=digest(job.fields.get("data")),
            due_ms=score // DELAY_SCORE_MULTIPLIER,
            priority=get_priority(job),
            processed_on=job.fields.get("processedOn", ""),
        )

    def advance_to(self, time_ms: int) -> "JobVersion":
        """Return this version as waiting if it is due, since a worker may have promoted it."""
        is_due = self.state == "delayed" and self.due_ms <= time_ms
        return replace(self, state="waiting", due_ms=0) if is_due else self


class Difference(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A job, scheduler or setting that is not as it was before a restart."""

    kind: DifferenceKind
    queue: Queue
    id: str = ""
    is_certain: bool = False
    """False if the application may have made this change after the backup's last write."""
    version: JobVersion | None = None
    """The job on the server."""
    fingerprint: str = ""
    """A digest of the scheduler, held job or settings on the server."""
    state_before: str = ""
    """The state in the backup, or empty if it has no such job or scheduler."""
    new_id: str = ""
    mark: str = ""
    """The ID and restore marker of the job that the server lacks."""
    kept_id: str = ""
    """A scheduler's next job that the backup also has, and that is compared separately."""
    next_job_timestamp: str = ""
    last_event: str = ""
    """An event from before the restart. The later ones show what the application has done."""
    may_absorb_adds: bool = False
    """Whether an add can be ignored as a duplicate of this item, which must then stay."""
    is_cancelled: bool = False
    """Whether a restore brings this lost item back, although the application has removed it."""
    was_active: bool = False
    has_other_content: bool = False
    is_in_flow: bool = False
    has_conflict: bool = False
    """Whether a correction would drop a later change, or a job that is held behind this one."""

    @property
    def is_correctable(self) -> bool:
        """Whether the item can be replaced without affecting others."""
        return not (self.is_in_flow or self.has_conflict)

    @property
    def key(self) -> str:
        """Identifies the difference within a report."""
        return digest(self.kind, self.queue.base, self.queue.db, self.id)

    @property
    def is_harmless(self) -> bool:
        """Whether the job would not run in either version."""
        has_ended = self.version is not None and self.version.state in FINISHED_STATES
        return has_ended and self.kind in ("finished", "removed")


class QueueItem(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One side of a difference. The `job` of a scheduler is its next job."""

    job: JobLine | None = None
    scheduler: SchedulerLine | None = None
    settings: Mapping[str, str] = {}
    major: int = 0

    def compute_fingerprint(self, kind: DifferenceKind) -> str:
        """Return the `Difference.fingerprint` of this side."""
        fields = self.settings
        if kind == "held":
            fields = get_held_fields(self.job)
        elif kind == "scheduler":
            if self.scheduler is None:
                return ""
            fields = self.scheduler.fields
        return digest(*sorted(i for i in fields.items() if i[0] not in _SCHEDULER_PROGRESS_FIELDS))


def select_settings(
    kind: DifferenceKind, meta: Mapping[str, str], *, is_paused: bool
) -> dict[str, str]:
    """Return the `QueueItem.settings` for a difference of this kind."""
    if kind == "pause":
        return {"paused": "1"} if is_paused else {}
    return {name: meta[name] for name in LIMIT_FIELDS if name in meta}


def is_compared_job(difference: Difference, job: JobLine | None) -> bool:
    """Return whether a job is the one that was compared, in any state."""
    version = difference.version
    return bool(job and version and job.fields["timestamp"] == version.timestamp)


def is_open(difference: Difference, current: QueueItem, now_ms: int, *, is_marked: bool) -> bool:
    """Return whether the server still has a difference. `is_marked` refers to its `mark`."""
    job = current.job
    if difference.is_cancelled and not (job or current.scheduler):
        return not is_marked
    has_fingerprint = current.compute_fingerprint(difference.kind) == difference.fingerprint
    if difference.kind in ("scheduler", "pause", "settings"):
        has_advanced = difference.version is not None and not is_compared_job(difference, job)
        is_upserted = (
            job is not None
            and is_first_run(job)
            and difference.next_job_timestamp not in ("", job.fields["timestamp"])
        )
        return has_fingerprint and not (has_advanced or is_upserted)
    if difference.version is None:
        return job is None and not is_marked
    if difference.kind == "held":
        return not is_marked and (has_fingerprint or not get_held_fields(job))
    compared = difference.version.advance_to(now_ms)
    version = JobVersion.from_job(job).advance_to(now_ms) if job else None
    # Restoring a lost child makes its parent wait again, but leaves the parent's data.
    if version and difference.is_in_flow and difference.has_other_content:
        return replace(version, state=compared.state, due_ms=compared.due_ms) == compared
    if difference.kind != "replaced" or difference.new_id != difference.id:
        return version == compared
    # Running the older job does not do the newer one's work. One that was not due was cancelled.
    has_started = version is None or (
        is_compared_job(difference, job) and version.processed_on != compared.processed_on
    )
    return not is_marked and (version == compared or (compared.state == "waiting" and has_started))


def apply_events(difference: Difference, kinds: AbstractSet[str] | None) -> Difference | None:
    """Update or close a difference by its job's later events, which are None if unknown."""
    if kinds is None:
        return replace(difference, is_certain=False) if difference.may_absorb_adds else difference
    if difference.new_id and not kinds.isdisjoint(("added", "removed")):
        return None
    has_absorbed_add = not kinds.isdisjoint(("debounced", "deduplicated", "duplicated"))
    if difference.may_absorb_adds and has_absorbed_add:
        return replace(difference, has_conflict=True)
    return difference


def is_first_run(job: JobLine) -> bool:
    """Return whether a scheduler's job comes from an upsert, which restarts the count."""
    repeat = identity.parse_options(job.fields.get("opts")).get("repeat")
    return isinstance(repeat, dict) and repeat.get("count") == 1
