"""Chooses round tick values for a chart's y-axis."""

import math
from collections.abc import Sequence
from itertools import count
from typing import NamedTuple

from sturdis.health.watch.history import DAY, HOUR

MAX_INTERVALS = 3


class AxisScale(NamedTuple):
    """The units available for axis labels."""

    units: Sequence[tuple[int, str]]
    """(size, suffix) pairs in ascending order of size."""
    min_exponent: int = 0
    """Base-10 exponent of the smallest step. Prevents fractional ticks for counts."""

    def compute_ticks(self, highest: float) -> dict[float, str]:
        """Return the label of each tick, evenly spaced from 0 to at least `highest`."""
        highest = highest or 1
        fitting = (unit for unit in self.units if 2 * unit[0] <= highest)
        size, suffix = max(fitting, default=self.units[0])
        steps = (digit * 10.0**power for power in count(self.min_exponent) for digit in (1, 2, 5))
        step = next(step for step in steps if step * size * MAX_INTERVALS >= highest)
        labels = {0.0: "0"}
        for index in range(1, math.ceil(highest / (step * size)) + 1):
            labels[index * step * size] = f"{index * step:g}{suffix}"
        return labels


COUNT_SCALE = AxisScale(((1, ""), (10**3, "k"), (10**6, "M")))
RATE_SCALE = AxisScale(COUNT_SCALE.units, min_exponent=-2)
DURATION_SCALE = AxisScale(((1, "s"), (60, "m"), (HOUR, "h"), (DAY, "d")))
BYTES_SCALE = AxisScale(((1, " B"), (2**10, " KiB"), (2**20, " MiB"), (2**30, " GiB")))
