"""Decides which past jobs `queues retry --history` runs again, and what their copies contain."""

import json
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Literal, NamedTuple

from msgspec import Struct

from sturdis.data.history.jobs import PastJob
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.text import to_bytes, to_text

SkipReason = Literal[
    "replayed", "interrupted", "copy", "copy lost", "unfinished", "unobserved", "lost", "unread",
    "flow", "scheduled", "database", "ambiguous", "id", "deduplication", "changed",
]  # fmt: skip
"""`id` and `deduplication` mean that another job has had the custom ID, or holds the other one."""


class ServerFacts(Struct, frozen=True, kw_only=True):
    """What the server and earlier runs know about the jobs."""

    db: int
    copies: Mapping[bytes, bytes]
    """The last copy of each job that was run again, both as a `PastJob.reference`."""
    all_copies: Collection[bytes]
    lost_copies: Collection[bytes] = ()
    pending: Collection[bytes] = ()
    """The jobs that an earlier run was about to queue when it was last heard of."""
    timestamps: Mapping[bytes, bytes]
    """The timestamp of the job that now has each ID."""
    held_ids: Collection[bytes]
    """The deduplication IDs that are in use."""


class ReplayOptions(NamedTuple):
    """The options that override a reason to skip a job."""

    again: bool = False
    new_ids: bool = False


class JobCopy(NamedTuple):
    """A job to add."""

    job: PastJob
    keeps_id: bool
    keeps_deduplication: bool

    def build_options(self, now_ms: int) -> bytes:
        """Return the copy's `opts` field."""
        stored = self.job.first_fields[b"opts"]
        old = identity.parse_options(stored)
        dropped = {"jobId"} if not self.keeps_id and self.job.has_custom_id else set()
        dropped |= set() if self.keeps_deduplication else {"de"}
        fresh = {"delay": 0, "timestamp": now_ms}
        new = {name: fresh.get(name, value) for name, value in old.items() if name not in dropped}
        return stored if new == old else to_bytes(json.dumps(new, separators=(",", ":")))


class ReplaySelection(Struct, frozen=True):
    """What happens to each matching job."""

    copies: list[JobCopy] = []
    existing: list[PastJob] = []
    """The jobs that are still in Redis, and are retried there."""
    skipped: dict[PastJob, SkipReason] = {}


def select_replays(
    jobs: Sequence[PastJob], ids: Collection[bytes], facts: ServerFacts, options: ReplayOptions
) -> ReplaySelection:
    """Decide for each job, oldest first. `ids` are those that the user has passed."""
    selection = ReplaySelection()
    held_ids = {*facts.held_ids}
    uses = Counter(job.id for job in jobs if job.reference not in facts.all_copies)
    for job in sorted(jobs, key=lambda job: job.steps[0].time_ms):
        is_named = job.reference in ids
        if job.reference in facts.all_copies and not is_named:
            selection.skipped[job] = "copy"
        elif ids and not is_named and uses[job.id] > 1:
            selection.skipped[job] = "ambiguous"
        elif reason := _find_obstacle(job, facts, options):
            selection.skipped[job] = reason
        elif facts.timestamps.get(job.id) == job.fields[b"timestamp"]:
            selection.existing.append(job)
        elif isinstance(copy := _plan_copy(job, facts, held_ids, options), JobCopy):
            selection.copies.append(copy)
        else:
            selection.skipped[job] = copy
    return selection


def _find_obstacle(job: PastJob, facts: ServerFacts, options: ReplayOptions) -> SkipReason | None:
    scheduler_fields = identity.decode_scheduler_fields(job.first_fields)
    is_in_redis = facts.timestamps.get(job.id) == job.fields.get(b"timestamp")
    # A failed job can be restored, or be retried while the backup is not recording.
    is_doubtful = job.state == "failed" and not (is_in_redis or options.again)
    obstacles: dict[SkipReason, object] = {
        "database": job.db != facts.db,
        "unread": not job.first_fields,
        "copy lost": facts.copies.get(job.reference) in facts.lost_copies,
        "replayed": job.reference in facts.copies and not options.again,
        "interrupted": job.reference in facts.pending and not options.again,
        "lost": job.state == "lost" or (is_doubtful and job.steps[-1].loss),
        "unobserved": is_doubtful and job.steps[-1].kind not in ("removed", "deleted"),
        "unfinished": not job.is_finished,
        "flow": job.is_parent or b"parentKey" in job.first_fields,
        "scheduled": identity.find_scheduled_run(to_text(job.id), scheduler_fields),
    }
    return next((reason for reason, applies in obstacles.items() if applies), None)


def _plan_copy(
    job: PastJob, facts: ServerFacts, held_ids: set[bytes], options: ReplayOptions
) -> JobCopy | SkipReason:
    was_reused = job.successors.difference(facts.all_copies)
    is_id_taken = job.has_custom_id and bool(was_reused or job.original_id in facts.timestamps)
    deduplication_id = job.first_fields.get(b"deid")
    is_held = deduplication_id in held_ids
    if (is_id_taken or is_held) and not options.new_ids:
        return "id" if is_id_taken else "deduplication"
    if deduplication_id:
        held_ids.add(deduplication_id)
    return JobCopy(job, job.has_custom_id and not is_id_taken, not is_held)
