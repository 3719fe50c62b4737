"""What `activity.json` stores about a queue. Times are Unix seconds by the server's clock."""

import re

from msgspec import Struct, field

from sturdis.health.watch.activity import UNNAMED
from sturdis.health.watch.stats.delay_baseline import Delays
from sturdis.health.watch.stats.failure_baseline import Runs
from sturdis.health.watch.stats.traffic_baseline import Arrivals, Waits

FRUITLESS_ROUNDS, FRUITLESS_SECONDS = 5, 300
"""How long attempts may fail without any success, as in a hiccup. The shorter one applies."""

MANY_STALLS, STALLS_SECONDS = 5, 600
"""Jobs keep stalling if five of BullMQ's checks have found some in ten minutes, one just now."""

LATEST_OUTCOMES = 50
"""About as many jobs as doctor takes a failure rate from."""

_DIGITS = re.compile(r"[\d*]+")


def has_outlasted_a_blip(since: float, now: float, every: float) -> bool:
    """Return whether attempts that began to fail at `since` have done so for too long."""
    return 0 < since <= now - min(FRUITLESS_SECONDS, FRUITLESS_ROUNDS * every)


class Schedule(Struct, omit_defaults=True):
    """The stored history of one job scheduler."""

    title: str
    job_name: str
    first_seen: float
    last_seen: float
    next_run: float
    is_finite: bool = False
    """Whether it has a limit or an end date."""
    is_gone: bool = False
    last_run: float | None = None
    runs: Runs | None = None


class Record(Struct, omit_defaults=True):
    """The stored history of one queue."""

    since: float
    """The time of the first event that was counted."""
    watched_since: float
    total: Runs
    arrivals: Arrivals
    waits: Waits
    names: dict[str, Runs] = {}
    schedules: dict[str, Schedule] = {}
    last_completed: dict[str, float] = {}
    """The last completion of each job name with a `runsEvery` expectation.

    It is kept apart from `names`, whose size is limited.
    """
    cursor: str = ""
    stalls: list[float] = []
    """The last times at which BullMQ's check found stalled jobs."""
    last_round: float = 0
    last_empty: float = 0
    """The time of the last round in which no job was waiting."""
    last_gap: float = 0
    """The last time that events were missed."""
    last_served: float = 0
    """The time of the last round in which the queue had workers that were not stopped."""
    retrying: set[str] = set()
    """The ids of the delayed jobs that were put back after an attempt."""
    first_put_back: float = 0
    """When a job was first put back since the last one completed; 0 if none was."""
    carried_ends: int = 0
    """Jobs that ended while the last round ran, and that it may have counted as unfinished."""
    delays: Delays = field(default_factory=Delays)
    latest_failures: int = 0
    """One bit for each of the `LATEST_OUTCOMES`, set if the job failed. The newest is bit 0."""

    @classmethod
    def begin(cls, since: float, now: float) -> "Record":
        """Return the record of a queue that is first seen now, with events from `since` on."""
        return cls(since, now, Runs(), Arrivals(since), Waits(), last_round=now, last_empty=since)

    def note_outcome(self, *, has_failed: bool) -> None:
        """Add a finished job to `latest_failures`."""
        self.latest_failures = (self.latest_failures << 1 | has_failed) % 2**LATEST_OUTCOMES

    def all_runs(self) -> list[Runs]:
        """Return the statistics of the whole queue, and then of its names and schedulers."""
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

    def kin_of(self, schedule: Schedule) -> list[Schedule]:
        """Return the other schedulers that add the same job, as with one for each customer."""
        job = _DIGITS.sub("", schedule.job_name)
        others = (other for other in self.schedules.values() if other is not schedule)
        return [other for other in others if _DIGITS.sub("", other.job_name) == job]

    def keeps_stalling(self, now: float) -> bool:
        """Return whether jobs have stalled more often lately than a deployment explains."""
        if len(self.stalls) < MANY_STALLS or now - self.stalls[-1] > STALLS_SECONDS / MANY_STALLS:
            return False
        return now - self.stalls[0] < STALLS_SECONDS

    def is_fruitless(self, now: float, every: float) -> bool:
        """Return whether jobs have been put back for a while, and none has completed."""
        return has_outlasted_a_blip(self.first_put_back, now, every)
