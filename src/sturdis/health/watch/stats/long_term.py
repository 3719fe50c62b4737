"""A long-term average, which keeps a baseline from learning a gradual change as normal.

A baseline over the last 1,000 jobs absorbs any sufficiently slow change, which takes only minutes
on a busy queue. This average is weighted by time instead of job count.
"""

from msgspec import Struct

from sturdis.health.doctor.history import HOUR

INITIAL_WEIGHT_HOURS = 24
"""Weight given to the initial value, in hours."""

AVERAGING_WINDOW_HOURS = 14 * 24

MAX_DRIFT_FACTOR = 1.25
"""Maximum ratio of a baseline to its long-term average."""


class LongTermAverage(Struct):
    """A moving average of a baseline over about two weeks, excluding idle hours."""

    value: float
    updated: float
    hours: int = INITIAL_WEIGHT_HOURS

    def update(self, baseline: float, at: float) -> None:
        """Add the current baseline, at most once an hour."""
        if at - self.updated >= HOUR:
            self.updated = at
            self.hours = min(self.hours + 1, AVERAGING_WINDOW_HOURS)
            self.value += (baseline - self.value) / self.hours

    def clamp(self, baseline: float) -> float:
        """Cap a baseline at the allowed multiple of its long-term average."""
        return min(baseline, MAX_DRIFT_FACTOR * self.value)
