"""Per-queue records stored in `activity.json`.

Timestamps are in Unix seconds, according to the server's clock.
"""

import re

from msgspec import Struct, field

from sturdis.health.watch.activity import UNNAMED
from sturdis.health.watch.stats.delay_baseline import DelayBaseline
from sturdis.health.watch.stats.failure_baseline import RunStats
from sturdis.health.watch.stats.traffic_baseline import ArrivalStats, WaitStats
from sturdis.model.bullmq.queues import Queue

# How long failed attempts without a success count as transient. The shorter limit applies.
RETRY_GRACE_CHECKS = 5
RETRY_GRACE_SECONDS = 300

# Stalling is persistent if BullMQ detects it five times in ten minutes, including recently.
MIN_REPEATED_STALLS = 5
STALL_WINDOW_SECONDS = 600

OUTCOME_WINDOW_SIZE = 50
"""Roughly the sample size that doctor uses to compute a failure rate."""

_DIGITS_PATTERN = re.compile(r"[\d*]+")


def exceeds_retry_grace(since: float, now: float, every: float) -> bool:
    """Return whether failures that started at `since` have outlasted the grace period."""
    return 0 < since <= now - min(RETRY_GRACE_SECONDS, RETRY_GRACE_CHECKS * every)


class SchedulerRecord(Struct, omit_defaults=True):
    """The stored history of one job scheduler."""

    title: str
    job_name: str
    first_seen: float
    last_seen: float
    next_run: float
    is_finite: bool = False
    """Whether the scheduler has a run limit or an end date."""
    is_gone: bool = False
    last_run: float | None = None
    runs: RunStats | None = None


class QueueStatsRecord(Struct, omit_defaults=True):
    """The stored history of one queue."""

    since: float
    """The time of the first event that was counted."""
    watched_since: float
    total: RunStats
    arrivals: ArrivalStats
    waits: WaitStats
    names: dict[str, RunStats] = {}
    schedules: dict[str, SchedulerRecord] = {}
    last_completed: dict[str, float] = {}
    """Last completion time for each job name with a `runsEvery` rule.

    Stored separately because `names` has a size limit."""
    cursor: str = ""
    stalls: list[float] = []
    """Timestamps of the most recent BullMQ checks that found stalled jobs."""
    last_round: float = 0
    last_empty: float = 0
    """Time of the last check with no waiting jobs."""
    last_gap: float = 0
    """The last time that events were missed."""
    last_served: float = 0
    """Time of the last check at which the queue had running workers."""
    retrying: set[str] = set()
    """The IDs of delayed jobs that were rescheduled after an attempt."""
    first_put_back: float = 0
    """The time of the first rescheduled attempt since a job last completed, or 0 if none."""
    carried_ends: int = 0
    """The number of jobs that finished during the last check and may count as unfinished."""
    delays: DelayBaseline = field(default_factory=DelayBaseline)
    latest_failures: int = 0
    """Bitmask of the last `OUTCOME_WINDOW_SIZE` outcomes. A set bit is a failure, and bit 0 is the
    most recent."""
    waiting_since: float = 0
    """Time of the first of the consecutive checks that found waiting jobs, or 0 if none wait."""
    last_sampled_failure: float = 0
    """Time of the last failure that was reported from a sample, because its event was missed."""
    queue: Queue | None = None
    """Only set if the queue has a `runsEvery` rule, which still applies after it is deleted."""

    @classmethod
    def create(cls, since: float, now: float) -> "QueueStatsRecord":
        """Create the record for a newly discovered queue whose events start at `since`."""
        return cls(
            since=since,
            watched_since=now,
            total=RunStats(),
            arrivals=ArrivalStats(since),
            waits=WaitStats(),
            last_round=now,
            last_empty=since,
        )

    def record_outcome(self, *, has_failed: bool) -> None:
        """Add a finished job to `latest_failures`."""
        self.latest_failures = (self.latest_failures << 1 | has_failed) % 2**OUTCOME_WINDOW_SIZE

    def get_all_run_stats(self) -> list[RunStats]:
        """Return the queue-wide statistics, followed by per-name and per-scheduler statistics."""
        scheduled = (schedule.runs for schedule in self.schedules.values() if schedule.runs)
        return [self.total, *self.names.values(), *scheduled]

    def has_other_names(self, name: str) -> bool:
        """Return whether a job with another name has ever completed."""
        return any(
            runs.completed for other, runs in self.names.items() if other not in (name, UNNAMED)
        )

    def is_main_name(self, name: str) -> bool:
        """Return whether at least half of the completed jobs had this name."""
        return name in self.names and 2 * self.names[name].completed >= self.total.completed

    def find_sibling_schedulers(self, schedule: SchedulerRecord) -> list[SchedulerRecord]:
        """Return other schedulers that add the same job, such as per-customer schedulers."""
        job = _DIGITS_PATTERN.sub("", schedule.job_name)
        others = (other for other in self.schedules.values() if other is not schedule)
        return [other for other in others if _DIGITS_PATTERN.sub("", other.job_name) == job]

    def is_stalling_repeatedly(self, now: float) -> bool:
        """Return whether recent stalls are too frequent to be explained by a deployment."""
        if (
            len(self.stalls) < MIN_REPEATED_STALLS
            or now - self.stalls[-1] > STALL_WINDOW_SECONDS / MIN_REPEATED_STALLS
        ):
            return False
        return now - self.stalls[0] < STALL_WINDOW_SECONDS

    def is_stuck_retrying(self, now: float, every: float) -> bool:
        """Return whether jobs have been rescheduled for too long without any completing."""
        return exceeds_retry_grace(self.first_put_back, now, every)
