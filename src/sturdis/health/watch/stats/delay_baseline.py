"""Learns how many delayed jobs a queue usually has, and how long its jobs are delayed.

A pile opens when there are more delayed jobs than ever lately. It joins the baseline only after it
has stopped growing without an alert, so a steady rise is not learned step by step.
"""

from msgspec import Struct, field

from sturdis.health.watch.stats.traffic_baseline import keep_highest, late_seconds

SLACK_JOBS = 5
"""How far the count must exceed the usual peak for a pile to open."""

REMEMBERED_JOBS = 1_000

SETTLED = 12
"""A pile has stopped growing after this time without growth, in multiples of `late_seconds`."""


class DelayTotals(Struct, omit_defaults=True):
    """The jobs that were added in a period, and the sum of all delays and backoffs in it."""

    jobs: float = 0
    seconds: float = 0

    @property
    def mean(self) -> float:
        """The delay per job, including the jobs that had none."""
        return self.seconds / max(1, self.jobs)

    def add(self, newer: "DelayTotals") -> None:
        """Add a later period, and fade out the oldest jobs."""
        kept = min(1.0, REMEMBERED_JOBS / max(1, self.jobs + newer.jobs))
        self.jobs = kept * (self.jobs + newer.jobs)
        self.seconds = kept * (self.seconds + newer.seconds)


class Pile(Struct):
    """A period in which a queue has more delayed jobs than usual."""

    since: float
    totals: DelayTotals = field(default_factory=DelayTotals)
    most_jobs: int = 0
    growths: int = 0
    """The rounds in which it was larger than ever."""
    last_growth: float = 0
    completed: int = 0
    """The jobs that have completed since it opened."""
    is_incident: bool = False
    """Whether it has raised an alert, or is the result of another incident."""


class Delays(Struct, omit_defaults=True):
    """The delayed jobs of a queue."""

    since: float = 0
    """The time of the first round."""
    peaks: dict[int, float] = {}
    """The most delayed jobs outside incidents, by day."""
    usual: DelayTotals = field(default_factory=DelayTotals)
    pile: Pile | None = None

    @property
    def usual_peak(self) -> int:
        """The most delayed jobs that the queue has had lately without an incident."""
        return round(max(self.peaks.values(), default=0))

    def advance(
        self, now: float, delayed: int, recent: DelayTotals, *, completed: int, every: float
    ) -> None:
        """Update the pile after a round. `recent` and `completed` count since the round before."""
        if not self.since:
            self.since = now
            keep_highest(self.peaks, now, delayed)

        if delayed <= self.usual_peak + SLACK_JOBS:
            if self.pile and not self.pile.is_incident:
                self.learn(self.pile, now)
            self.pile = None
            self.usual.add(recent)
            # Only a pile may raise the peak, or one more job in each round would never open one.
            keep_highest(self.peaks, now, min(delayed, self.usual_peak))
            return

        pile = self.pile = self.pile or Pile(now)
        pile.totals.add(recent)
        pile.completed += completed
        if delayed > pile.most_jobs:
            pile.most_jobs = delayed
            pile.growths += 1
            pile.last_growth = now
        if not pile.is_incident and now - pile.last_growth > SETTLED * late_seconds(every):
            self.learn(pile, now)

    def learn(self, pile: Pile, now: float) -> None:
        """Close a pile, and accept it as usual."""
        keep_highest(self.peaks, now, pile.most_jobs)
        self.usual.add(pile.totals)
        self.pile = None
