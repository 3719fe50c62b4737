"""A long-term average, which keeps a baseline from learning a gradual change as normal.

A baseline of the last 1,000 jobs follows any change that is slow enough, and on a busy queue that
takes only minutes. This average moves with time instead, however many jobs there are.
"""

from msgspec import Struct

from sturdis.health.doctor.history import HOUR

INITIAL_WEIGHT_HOURS = 24
"""The weight of the first value."""

AVERAGING_WINDOW_HOURS = 14 * 24

MAX_DRIFT_FACTOR = 1.25
"""A baseline is trusted up to this multiple of its long-term average."""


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
