"""Learns how many delayed jobs a queue usually has, and how long its jobs are delayed.

A pileup starts when the number of delayed jobs exceeds its recent peak. It is added to the baseline
only after it stops growing without an alert, so a steady rise is not learned as normal.
"""

from msgspec import Struct, field

from sturdis.health.watch.stats.traffic_baseline import get_late_threshold, record_daily_peak

PILEUP_MARGIN_JOBS = 5
"""How far the delayed count must exceed its usual peak to count as a pileup."""

MAX_BASELINE_JOBS = 1_000

PILEUP_SETTLE_FACTOR = 12
"""The time without growth after which a pileup is stable, in multiples of `get_late_threshold`."""


class DelayTotals(Struct, omit_defaults=True):
    """The number of jobs added in a period, and their total delay and backoff time."""

    jobs: float = 0
    seconds: float = 0

    @property
    def mean(self) -> float:
        """The mean delay per job, including jobs with no delay."""
        return self.seconds / max(1, self.jobs)

    def add(self, newer: "DelayTotals") -> None:
        """Merge in totals from a later period, decaying the weight of older jobs."""
        decay = min(1.0, MAX_BASELINE_JOBS / max(1, self.jobs + newer.jobs))
        self.jobs = decay * (self.jobs + newer.jobs)
        self.seconds = decay * (self.seconds + newer.seconds)


class DelayPileup(Struct):
    """A period in which a queue has more delayed jobs than usual."""

    since: float
    totals: DelayTotals = field(default_factory=DelayTotals)
    most_jobs: int = 0
    growths: int = 0
    """The number of checks in which the pileup reached a new peak."""
    last_growth: float = 0
    completed: int = 0
    """The number of jobs completed since the pileup started."""
    is_incident: bool = False
    """Whether the pileup raised an alert or was caused by another incident."""


class DelayBaseline(Struct, omit_defaults=True):
    """Baseline statistics for a queue's delayed jobs."""

    since: float = 0
    """Time of the first check."""
    peaks: dict[int, float] = {}
    """The peak number of delayed jobs per day, excluding incidents."""
    usual: DelayTotals = field(default_factory=DelayTotals)
    pile: DelayPileup | None = None

    @property
    def usual_peak(self) -> int:
        """The recent peak number of delayed jobs, excluding incidents."""
        return round(max(self.peaks.values(), default=0))

    def advance(
        self, now: float, delayed: int, recent: DelayTotals, *, completed: int, every: float
    ) -> None:
        """Update the pileup. `recent` and `completed` cover the time since the last check."""
        if not self.since:
            self.since = now
            record_daily_peak(self.peaks, now, delayed)

        if delayed <= self.usual_peak + PILEUP_MARGIN_JOBS:
            if self.pile and not self.pile.is_incident:
                self.learn(self.pile, now)
            self.pile = None
            self.usual.add(recent)
            # Only a pileup may raise the peak. Otherwise, slow and steady growth would never be
            # detected.
            record_daily_peak(self.peaks, now, min(delayed, self.usual_peak))
            return

        pile = self.pile = self.pile or DelayPileup(now)
        pile.totals.add(recent)
        pile.completed += completed
        if delayed > pile.most_jobs:
            pile.most_jobs = delayed
            pile.growths += 1
            pile.last_growth = now
        if (
            not pile.is_incident
            and now - pile.last_growth > PILEUP_SETTLE_FACTOR * get_late_threshold(every)
        ):
            self.learn(pile, now)

    def learn(self, pile: DelayPileup, now: float) -> None:
        """End a pileup and add it to the baseline."""
        record_daily_peak(self.peaks, now, pile.most_jobs)
        self.usual.add(pile.totals)
        self.pile = None
