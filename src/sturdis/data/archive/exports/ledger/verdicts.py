"""Rules for determining why a job is missing and which kind of deletion removed it."""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from msgspec import Struct

DeletionKind = Literal[
    "flush", "restart", "obliterate", "rollback", "drain", "eviction", "del", "clean", "remove", ""
]  # fmt: skip
"""The operation or failure that deleted jobs."""

UNKNOWN: DeletionKind = ""
"""Deletion kind for jobs that may have run or been removed intentionally."""

DATA_LOSS_KINDS: tuple[DeletionKind, ...] = (
    "flush",
    "restart",
    "obliterate",
    "rollback",
    "drain",
    "eviction",
)
"""Deletion kinds that lose unfinished jobs. After `del`, the job hashes still exist."""

SERVER_WIDE_KINDS: tuple[DeletionKind, ...] = ("flush", "restart", "rollback")

MissingCause = Literal[
    "reset", "rollback", "unplaced", "silent", "cleaned", "removed", "unseen", "traceless",
    "overwritten",
]  # fmt: skip
"""The reason a job is missing.

- `reset`, `rollback`: the queue and its event stream were deleted or rolled back.
- `unplaced`: the job's hash exists but is not in any state.
- `silent`: the job vanished without an event, and no events are missing.
- `cleaned`: possibly removed by `Queue.clean`, whose event lists no job IDs.
- `removed`: the job has a `removed` event.
- `unseen`: the job vanished during a gap in the events.
- `overwritten`: a new job took its generated ID, although the queue was not deleted.
- `traceless`: the job ran during an eviction and left no hash to show whether it
still had its data."""

MIN_DRAINED_JOBS = 10
"""The minimum number of missing jobs to infer a drain when removals are not observable.

They must vanish together, and no older job may remain.
"""

THROUGHPUT_WINDOW_READS = 2
"""The number of recent reads used by `estimate_throughput`."""

THROUGHPUT_MARGIN = 3
MIN_JOBS_PER_READ = 10
"""Workers can speed up, so this is added to the observed rate after applying the margin."""

MAX_JOBS_PER_READ = 2_000
"""Maximum number of jobs that BullMQ can finish between reads."""


class QueueEventGap(NamedTuple):
    """A gap in a queue's event history."""

    kind: str
    """"trimmed", "reset", "rollback" or "unsubscribed", as in `follow.EventBatch`."""
    step: int
    time_ms: int
    is_blind: bool
    """Whether jobs may have run undetected during the gap."""
    pace: int = 0
    """If a busy queue was deleted, how many waiting jobs could have run since the last read."""

    @property
    def is_data_loss(self) -> bool:
        """Whether the queue was deleted or rolled back."""
        return self.kind in ("reset", "rollback")

    @property
    def cause(self) -> MissingCause:
        """The cause to assign to jobs lost in this gap. Only meaningful if `is_data_loss`."""
        return "reset" if self.kind == "reset" else "rollback"


class AbsentJob(NamedTuple):
    """An unfinished job that is not in any state of its queue."""

    step: int
    """The sequence number of the job's last change, relative to other changes and gaps."""
    is_due: bool
    """Whether a worker could have taken it by now."""
    has_hash: bool = False
    is_removed: bool = False


def find_deletion_after(step: int, gaps: Sequence[QueueEventGap]) -> QueueEventGap | None:
    """Return the first deletion or rollback of a queue after a step."""
    return next((gap for gap in gaps if gap.is_data_loss and gap.step > step), None)


def estimate_throughput(ends_by_read: Sequence[int], *, is_worked: bool) -> int:
    """Estimate the maximum number of jobs that can finish between two reads.

    Args:
        ends_by_read: The number of jobs finished in each recent read with worker activity.
        is_worked: Whether the most recent read had worker activity.
    """
    if not ends_by_read:
        return 0
    if (
        is_worked and len(ends_by_read) < THROUGHPUT_WINDOW_READS
    ):  # the workers have only just begun
        return MAX_JOBS_PER_READ
    return THROUGHPUT_MARGIN * max(ends_by_read) + MIN_JOBS_PER_READ


def may_have_finished(
    unfinished: Mapping[str, int], deletion: QueueEventGap, unseen_ends: int = 0
) -> bool:
    """Return whether workers could have emptied a queue just before it was obliterated.

    This is normal for a temporary queue, whose last events are deleted along with it.

    Args:
        unfinished: The queue's job counts by state, as of the last read.
        deletion: The event gap caused by the obliterate.
        unseen_ends: The number of finished jobs that the change log did not record.
    """
    # Workers do not take delayed jobs, however fast they are.
    if unfinished.get("delayed"):
        return False
    jobs = sum(unfinished.values())
    if jobs <= unseen_ends:
        return True
    # The throughput estimate only covers the short interval between two reads.
    if deletion.is_blind:
        return False
    not_started = jobs - unfinished.get("active", 0)
    return not_started <= deletion.pace


def diagnose_missing_job(
    job: AbsentJob, gaps: Sequence[QueueEventGap]
) -> tuple[MissingCause, bool]:
    """Return how an unfinished job disappeared, and whether it may have run first."""
    if job.is_removed:
        return "removed", False
    if job.has_hash:
        return "unplaced", False

    # It may have run if it was due, and events are missing from the time before its deletion.
    deletion = find_deletion_after(job.step, gaps)
    last_step = deletion.step if deletion else float("inf")
    was_unobserved = any(gap.is_blind and job.step < gap.step <= last_step for gap in gaps)
    may_have_run = was_unobserved and job.is_due

    if deletion:
        return deletion.cause, may_have_run
    if may_have_run:
        return "unseen", True
    return "silent", False


class SilentLossEvidence(Struct, frozen=True, kw_only=True):
    """Evidence about a queue's unfinished jobs that vanished without an event or a run."""

    jobs: int
    has_older_survivor: bool
    """Whether the queue still has an older job, which a drain would have deleted too."""
    hides_removals: bool
    """Whether `job.remove()` would have gone undetected, as in Bull or during an event gap."""
    cleaned: int = 0
    finished_gone: int = 0
    """The number of finished jobs that are also missing, which may account for `cleaned`."""
    has_evictions: bool = False
    outnumber_events: bool = False
    """Whether missing jobs outnumber events, meaning that some vanished without an event."""
    may_be_clean: bool = False
    """Whether the jobs could have been removed by Bull's `clean`, which publishes no event."""


def classify_silent_loss(silence: SilentLossEvidence) -> DeletionKind:
    """Determine which kind of deletion removed jobs without emitting an event."""
    # A `clean` event only has a count. It explains the missing jobs if the count matches exactly,
    # or is large enough to also cover all missing finished jobs.
    if silence.cleaned == silence.jobs or silence.cleaned >= silence.jobs + silence.finished_gone:
        return "clean"
    # The count could refer to either these jobs or finished jobs.
    if silence.cleaned >= silence.jobs:
        return UNKNOWN

    may_be_single_removals = silence.hides_removals and not silence.outnumber_events
    if may_be_single_removals:
        # A drain would also have deleted the older job.
        if silence.has_older_survivor:
            return "eviction" if silence.has_evictions else "remove"
        if silence.jobs < MIN_DRAINED_JOBS:
            return UNKNOWN

    if silence.has_evictions:
        return "eviction"
    if silence.may_be_clean:
        return UNKNOWN
    return "drain"


def outnumber_removals(missing_jobs: int, removals: int | None) -> bool:
    """Return whether many of the missing jobs cannot have run, since every run takes one LREM."""
    return removals is not None and missing_jobs - removals >= MIN_DRAINED_JOBS


def classify_reset(
    *, has_restarted: bool, flushes: int | None, took_database: bool
) -> DeletionKind:
    """Classify a queue's deletion. `flushes` is None if the server does not count them."""
    # A restart or flush would also have deleted the other queues.
    if not took_database:
        return "obliterate"
    if has_restarted:
        return "restart"
    # Only the server's counter can rule out a flush.
    if flushes == 0:
        return "obliterate"
    return "flush"


def may_leave_orphans(kind: str) -> bool:
    """Return whether a kind of deletion can take a job's place and leave its hash."""
    return kind in ("eviction", "drain", "del")
