"""Gives a missing job its verdict, from the holes in the record since its last sighting."""

import sys
from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.data.ledger.rollbacks import JobSurvival, SnapshotCutoff, identify_job
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, FINISHED_STATES

Verdict = Literal["finished", "lost", "unsure", "presumed"]
"""What has become of a missing job.

- `finished`: its end was recorded.
- `lost`: it cannot have run.
- `unsure`: it may have run or been cancelled, and it may have been deleted before that.
- `presumed`: it may have run, and nothing shows that it was deleted.
"""

Wipe = Literal["", "reset", "rollback", "drain", "eviction"]
"""A deletion that is proven. Only a `reset` is known to take every job of the queue."""


class MissingJob(Struct, frozen=True, gc=False, kw_only=True):
    """What was observed about a job that is not in any state of its queue."""

    seen: int
    """The step of its last sighting. Steps put sightings and holes in order."""
    due_ms: int = 0
    has_ended: bool = False
    has_hash: bool = False
    """Whether it has only lost its place. No worker has taken it then."""
    was_unsure: bool = False
    """Whether it may have run before an earlier loss."""
    unseen_until_ms: int = 0
    """The end of a hole in the record of this job alone, or 0."""
    may_be_cancelled: bool = False
    """Whether the application can have removed it without a record."""
    age: tuple[int, int] | None = None
    """Its generated ID or 0, and its timestamp, if they tell which snapshots contain it."""

    @classmethod
    def from_line(cls, job: JobLine) -> "MissingJob":
        """Describe a job that was last seen before all holes. A finished job is never due."""
        due_ms = sys.maxsize if job.state in FINISHED_STATES else 0
        if job.state == "delayed":
            due_ms = int(float(job.place)) // DELAY_SCORE_MULTIPLIER
        return cls(seen=0, due_ms=due_ms, age=identify_job(job))

    def could_start_by(self, time_ms: int) -> bool:
        """Return whether a worker could have started the job by a time."""
        return self.due_ms <= time_ms + MAX_CLOCK_SKEW_MS


class Hole(Struct, kw_only=True):
    """A point at which the record of a queue is incomplete."""

    step: int
    until_ms: int
    is_blind: bool
    """Whether workers could run jobs unseen."""
    wipe: Wipe = ""
    cutoff: SnapshotCutoff | None = None
    """If the server has loaded a snapshot, the bounds on the jobs that it came back with."""
    may_be_eviction: bool = False
    """Whether a `reset` may only be the eviction of the queue's events or its ID counter."""
    hides_survivors: bool = False
    """Whether those jobs could run before the backup was following the queue again."""
    may_reuse_ids: bool = False
    """Whether new jobs may have taken the IDs of older ones, without a recorded event."""
    has_reused_ids: bool = False
    """Whether that is proven for all jobs, in this hole or in another with this flag."""
    last_event: str = ""
    """The last event before the hole."""
    snapshot_ms: int = 0
    """After a rollback, the highest timestamp that a job in the snapshot can have, or 0."""
    reason: str = ""
    """Why the events are missing, as in `follow.EventBatch`."""

    def locate(self, job: MissingJob) -> JobSurvival:
        """Return whether a job that was on the server before this hole was there after it."""
        if self.cutoff is not None:
            return self.cutoff.locate(*job.age) if job.age else "unknown"
        return "lost" if self.wipe == "reset" and not self.may_be_eviction else "unknown"


def judge(job: MissingJob, holes: Iterable[Hole]) -> Verdict:
    """Return a job's verdict. `holes` lists its queue's holes, in order."""
    if job.has_ended:
        return "finished"
    holes = [hole for hole in holes if hole.step > job.seen]
    if job.has_hash or not _could_run_unseen(job, holes):
        is_unsure = job.was_unsure or is_cancellable(job, find_wipe(job, holes))
        return "unsure" if is_unsure else "lost"
    return "unsure" if find_wipe(job, holes) else "presumed"


def find_wipe(job: MissingJob, holes: Iterable[Hole]) -> Hole | None:
    """Return the first proven deletion that can have taken a job since its last sighting."""
    wipes = (hole for hole in holes if hole.wipe and hole.step > job.seen)
    return next((hole for hole in wipes if hole.locate(job) != "kept"), None)


def is_cancellable(job: MissingJob, wipe: Hole | None) -> bool:
    """Return whether a job may have been cancelled before the deletion that seems to explain it."""
    return job.may_be_cancelled and wipe is not None and not job.has_hash


def _could_run_unseen(job: MissingJob, holes: Iterable[Hole]) -> bool:
    if job.unseen_until_ms and job.could_start_by(job.unseen_until_ms):
        return True
    may_exist = True
    for hole in holes:
        # A snapshot can bring back a job that an earlier deletion took.
        may_exist |= hole.wipe == "rollback" or hole.cutoff is not None
        may_survive = may_exist and hole.locate(job) != "lost"
        is_exposed = (may_exist and hole.is_blind) or (may_survive and hole.hides_survivors)
        if is_exposed and job.could_start_by(hole.until_ms):
            return True
        may_exist = may_survive
    return False
