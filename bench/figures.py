"""Print benchmark results and check them against their limits."""

import math
import random
import statistics
import time
from collections.abc import Callable, Sequence

PAIRS = 20
RESAMPLES = 10_000


def check_at_most(name: str, value: float, limit: float, unit: str) -> bool:
    """Print a measurement and return whether it is within its upper limit."""
    return _print_result(
        name, f"{value:8.1f} {unit}", f"at most {limit:g} {unit}", kept=value <= limit
    )


def check_baseline_ratio(name: str, pairs: Sequence[tuple[float, float]], limit: float) -> bool:
    """Print the median ratio of (baseline, measured) times and check it against `limit`."""
    baseline, ours = (statistics.median(column) for column in zip(*pairs, strict=True))
    ratio = statistics.median(measured / base for base, measured in pairs)
    return check_at_most(f"{name} ({ours:.1f} ms / {baseline:.1f} ms)", ratio, limit, "x")


def check_at_least(name: str, value: float, limit: float, unit: str = "") -> bool:
    """Print a measurement and return whether it reaches its lower limit."""
    return _print_result(
        name, f"{value:8.3f} {unit}", f"at least {limit:g} {unit}", kept=value >= limit
    )


def _print_result(name: str, value: str, limit: str, *, kept: bool) -> bool:
    print(f"{name:<84}{value:<12} {limit:<16} {'kept' if kept else 'NOT KEPT'}", flush=True)
    return kept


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
