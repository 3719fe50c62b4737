"""Print benchmark results and check them against their limits.

The limit decides the exit code, and defaults to the goal. A speed or cost that misses its goal has
a limit above its current result, so that a regression still shows. Lost jobs get no such tolerance.
"""

import math
import random
import statistics
import time
from collections.abc import Callable, Sequence

PAIRS = 20
RESAMPLES = 10_000


def check_at_most(name: str, value: float, goal: float, unit: str, *, limit: float = 0) -> bool:
    """Print a measurement and return whether it is within its upper limit."""
    limit = limit or goal
    bounds = f"goal <= {goal:g}, limit {limit:g}"
    return _print_result(
        name, f"{value:8.1f} {unit}", bounds, meets_goal=value <= goal, passes=value <= limit
    )


def check_baseline_ratio(
    name: str, pairs: Sequence[tuple[float, float]], goal: float, *, limit: float = 0
) -> bool:
    """Print the median ratio of (baseline, measured) times and check it against its limit."""
    baseline, ours = (statistics.median(column) for column in zip(*pairs, strict=True))
    ratio = statistics.median(measured / base for base, measured in pairs)
    label = f"{name} ({ours:.1f} ms / {baseline:.1f} ms)"
    return check_at_most(label, ratio, goal, "x", limit=limit)


def check_at_least(
    name: str, value: float, goal: float, unit: str = "", *, limit: float = 0
) -> bool:
    """Print a measurement and return whether it reaches its lower limit."""
    limit = limit or goal
    bounds = f"goal >= {goal:g}, limit {limit:g}"
    return _print_result(
        name, f"{value:8.3f} {unit}", bounds, meets_goal=value >= goal, passes=value >= limit
    )


def _print_result(name: str, value: str, bounds: str, *, meets_goal: bool, passes: bool) -> bool:
    verdict = "ok" if meets_goal else "goal missed"
    print(f"{name:<84}{value:<12} {bounds:<24} {verdict if passes else 'FAILED'}", flush=True)
    return passes


def wall_ms(action: Callable[[], object]) -> float:
    """Return the wall-clock time of one call, in ms."""
    before = time.perf_counter()
    action()
    return 1000 * (time.perf_counter() - before)


def lower_bound(ratios: Sequence[float]) -> float:
    """Lower end of the 95 % interval of the geometric mean of `ratios`.

    A bootstrap over the pairs: 10,000 resamples with a fixed seed, of which 2.5 % lie below.
    """
    logs = [math.log(ratio) for ratio in ratios]
    rng = random.Random(1)  # noqa: S311  no secret
    means = sorted(statistics.fmean(rng.choices(logs, k=len(logs))) for _ in range(RESAMPLES))
    return math.exp(means[RESAMPLES * 25 // 1000])


def geometric_mean(ratios: Sequence[float]) -> float:
    """Return the geometric mean of the ratios."""
    return statistics.geometric_mean(ratios)
