"""Format the drill record tables and compute their confidence bounds."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import exp, lgamma, log, log1p

from bench.durability.results import Batch
from sturdis.model.report import Verdict, format_verdict_counts

CONFIDENCE = 0.95
"""The one-sided confidence level of the upper bound."""

BISECTION_STEPS = 60
"""Gives the bound a precision of 2^-60."""


def upper_bound(seen: int, trials: int, confidence: float = CONFIDENCE) -> float:
    """Return the upper confidence bound on the rate of `seen` events in `trials` trials.

    Where none was seen it is 1 - (1 - confidence)^(1 / trials), just below 3 / trials.

    Raises:
        ValueError: There are no trials, or fewer than were seen.
    """
    if not 0 <= seen <= trials or trials < 1:
        raise ValueError(f"{seen} of {trials}")
    if seen == trials:
        return 1.0
    low = seen / trials
    high = 1.0
    for _ in range(BISECTION_STEPS):
        middle = (low + high) / 2
        if binomial_cdf(seen, trials, middle) > 1 - confidence:
            low = middle
        else:
            high = middle
    return high


def binomial_cdf(seen: int, trials: int, share: float) -> float:
    """Return the probability of at most `seen` events in `trials` trials at rate `share`."""
    if share <= 0:
        return 1.0
    if share >= 1:
        return 1.0 if seen >= trials else 0.0
    hit = log(share)
    missed = log1p(-share)
    logarithms = (
        lgamma(trials + 1)
        - lgamma(count + 1)
        - lgamma(trials - count + 1)
        + count * hit
        + (trials - count) * missed
        for count in range(seen + 1)
    )
    return min(1.0, sum(map(exp, logarithms)))


def format_percent(share: float) -> str:
    """Return a bound as text with two significant digits, rounded up: `0.30%`."""
    digits = 2 if share < 0.1 else 1  # noqa: PLR2004  below 10 %
    step = 10**-digits
    steps = share * 100 / step
    rounded_steps = int(steps) + (steps > int(steps))
    return f"{rounded_steps * step:.{digits}f}%"


def format_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Return the lines of a Markdown table."""
    lines = (columns, ["---"] * len(columns), *rows)
    return [f"| {' | '.join(line)} |" for line in lines]


RECORD_COLUMNS = (
    "rounds", "acknowledged", "LOST", "95% bound", "excused", "oldest", "duplicates", "verdicts",
)  # fmt: skip
FAILOVER_COLUMNS = ("servers", "rounds", "acknowledged", "LOST", "excused", "downtime", "verdicts")
OTHER_COLUMNS = ("acknowledged", "LOST", "excused")


def summary_rows(batches: Sequence[Batch], columns: Sequence[str]) -> list[str]:
    """Return a table with one row for each drill, summed over all servers."""
    groups: dict[str, list[Batch]] = {}
    for batch in batches:
        groups.setdefault(batch.drill, []).append(batch)
    rows = (
        [drill, *(CELLS[column](group) for column in columns)]
        for drill, group in sorted(groups.items())
    )
    return format_table(["drill", *columns], rows)


def to_server_id(server: str) -> str:
    """Return the command-line name of a server, such as `redis-7.0`."""
    product, _space, version = server.partition(" ")
    return f"{product}-{'.'.join(version.split('.')[:2])}"


def _format_bound(group: Sequence[Batch]) -> str:
    lost = sum(batch.rounds_lost for batch in group)
    rounds = sum(batch.met for batch in group)
    return format_percent(upper_bound(lost, rounds))


def _format_downtime(group: Sequence[Batch]) -> str:
    seconds = [value for batch in group if (value := batch.figures.get("downtime")) is not None]
    return f"{max(seconds):.1f}s" if seconds else "unknown"


def _format_oldest_age(group: Sequence[Batch]) -> str:
    ages = [batch.oldest for batch in group if batch.oldest is not None]
    return f"{max(ages) / 1000:.2f}s" if ages else ""


def _format_verdicts(group: Sequence[Batch]) -> str:
    return format_verdict_counts(batch.verdict for batch in group)


Cell = Callable[[Sequence[Batch]], str]

CELLS: Mapping[str, Cell] = {
    "servers": lambda group: ", ".join(sorted({to_server_id(batch.server) for batch in group})),
    "rounds": lambda group: f"{sum(batch.met for batch in group):,}",
    "acknowledged": lambda group: f"{sum(batch.acknowledged for batch in group):,}",
    "LOST": lambda group: f"{sum(batch.lost for batch in group):,}",
    "95% bound": _format_bound,
    "excused": lambda group: f"{sum(batch.excused for batch in group):,}",
    "oldest": _format_oldest_age,
    "duplicates": lambda group: f"{sum(sum(batch.duplicates.values()) for batch in group):,}",
    "downtime": _format_downtime,
    "verdicts": _format_verdicts,
}
"""Each column's title, and how it sums up the batches of one drill."""


def comparison_rows(batches: Sequence[Batch], columns: Sequence[str]) -> list[str]:
    """Return the table of configurations: a row for each drill, a column for each of them."""
    cells: dict[str, dict[str, list[Batch]]] = {}
    for batch in batches:
        cells.setdefault(batch.drill, {}).setdefault(batch.configuration, []).append(batch)
    rows = (
        [drill, *(_comparison_cell(row[name]) if name in row else "not run" for name in columns)]
        for drill, row in sorted(cells.items())
    )
    return format_table(["drill", *columns], rows)


def _comparison_cell(group: Sequence[Batch]) -> str:
    """Return lost and acknowledged jobs, if any were counted, and each verdict but a pass."""
    lost = sum(batch.lost + batch.excused for batch in group)
    added = sum(batch.acknowledged for batch in group)
    verdicts = sorted({batch.verdict.value for batch in group if batch.verdict is not Verdict.PASS})
    counted = [f"{lost:,}/{added:,}"] if added else []
    return " ".join([*counted, *verdicts]) or Verdict.PASS.value
