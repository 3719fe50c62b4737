"""The drills, batch sizes and servers that make up the drill record."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from tests import matrix
from tests.matrix import Row

from sturdis.drill.configurations import DEFAULT_CONFIGURATION
from sturdis.drill.scenario import Scenario


@dataclass(frozen=True)
class BatchRequest:
    """A batch to run. The seed determines all of its rounds."""

    drill: str
    row: Row
    seed: int
    rounds: int
    configuration: str = DEFAULT_CONFIGURATION
    hurried: bool = False
    """Whether to inject faults after 0.2 to 1.3 seconds of load at `RATES`. This fits 1,000 rounds
    into an hour and covers the whole 1-second fsync interval."""


@dataclass(frozen=True)
class BatchSeries:
    """A series of equal batches of one drill, with seeds starting at 1."""

    drill: str
    rounds: int
    batches: int


RECORD = (BatchSeries("kill-9", 50, 20), BatchSeries("power-cut", 30, 10))
"""1,000 kills and 300 power cuts for each server."""

LOAD_SECONDS_RANGE = (0.2, 1.3)
"""The minimum and maximum duration of the load before a fault."""

RATES = {"kill-9": 10.0, "power-cut": 20.0}
"""Jobs added per second. A fault must affect jobs to be a meaningful test."""

COMPARISON_DRILLS = (
    BatchSeries("kill-9", 10, 1),
    BatchSeries("power-cut", 10, 1),
    BatchSeries("torn-multi", 1, 1),
    BatchSeries("failed-fsync", 3, 1),
    BatchSeries("disk-full", 3, 1),
    BatchSeries("memory-kernel", 1, 1),
    BatchSeries("volume-lost", 1, 1),
)
"""Drills that are run on each configuration."""

COMPARISON_SERVER = "redis-8.0"
"""All comparisons use the same server, so that only the configuration varies."""


def iter_main_batches(drills: Sequence[str], rows: Sequence[Row]) -> Iterator[BatchRequest]:
    """Yield the main batches, interleaving drills and servers so that they progress evenly."""
    entries = [
        (seed / series.batches, series, seed)
        for series in RECORD
        if not drills or series.drill in drills
        for seed in range(1, series.batches + 1)
    ]
    for _share, series, seed in sorted(entries, key=lambda entry: entry[0]):
        for row in rows:
            yield BatchRequest(series.drill, row, seed, series.rounds, hurried=True)


def iter_comparison_batches(
    drills: Sequence[str], configurations: Sequence[str]
) -> Iterator[BatchRequest]:
    """Yield the batches of the comparison."""
    (row,) = (row for row in matrix.ROWS if str(row) == COMPARISON_SERVER)
    for series in COMPARISON_DRILLS:
        if drills and series.drill not in drills:
            continue
        for configuration in configurations:
            yield BatchRequest(
                drill=series.drill,
                row=row,
                seed=1,
                rounds=series.rounds,
                configuration=configuration,
            )


def iter_other_batches(
    drills: Sequence[str], rows: Sequence[Row], scenarios: Iterable[Scenario]
) -> Iterator[BatchRequest]:
    """Yield one batch for each remaining drill, with its default number of rounds."""
    known = {series.drill for series in RECORD}
    for scenario in scenarios:
        if scenario.name not in known and (not drills or scenario.name in drills):
            for row in rows:
                yield BatchRequest(scenario.name, row, 1, scenario.rounds)
