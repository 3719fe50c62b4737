"""The drills, batch sizes and servers that make up the drill record."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from tests import matrix
from tests.matrix import Row

from sturdis.drill.configurations import DEPLOYMENT
from sturdis.drill.scenario import Scenario


@dataclass(frozen=True)
class Wanted:
    """A batch to run. The seed determines all of its rounds."""

    drill: str
    row: Row
    seed: int
    rounds: int
    configuration: str = DEPLOYMENT
    hurried: bool = False
    """Whether to inject faults after 0.2 to 1.3 seconds of load at `RATES`. This fits 1,000 rounds
    into an hour and covers the whole 1-second fsync interval."""


@dataclass(frozen=True)
class Many:
    """A series of equal batches of one drill, with seeds starting at 1."""

    drill: str
    rounds: int
    batches: int


RECORD = (Many("kill-9", 50, 20), Many("power-cut", 30, 10))
"""1,000 kills and 300 power cuts for each server."""

UNDER_LOAD = (0.2, 1.3)
"""The minimum and maximum duration of the load before a fault."""

RATES = {"kill-9": 10.0, "power-cut": 20.0}
"""Jobs added per second. A fault must affect jobs to be a meaningful test."""

COMPARED = (
    Many("kill-9", 10, 1), Many("power-cut", 10, 1), Many("torn-multi", 1, 1),
    Many("failed-fsync", 3, 1), Many("disk-full", 3, 1), Many("memory-kernel", 1, 1),
    Many("volume-lost", 1, 1),
)  # fmt: skip
"""Drills that are run on each configuration."""

COMPARED_ON = "redis-8.0"
"""All comparisons use the same server, so that only the configuration varies."""


def record(drills: Sequence[str], rows: Sequence[Row]) -> Iterator[Wanted]:
    """Yield the main batches, interleaving drills and servers so that they progress evenly."""
    entries = [
        (seed / series.batches, series, seed)
        for series in RECORD
        if not drills or series.drill in drills
        for seed in range(1, series.batches + 1)
    ]
    for _share, series, seed in sorted(entries, key=lambda entry: entry[0]):
        for row in rows:
            yield Wanted(series.drill, row, seed, series.rounds, hurried=True)


def comparison(drills: Sequence[str], configurations: Sequence[str]) -> Iterator[Wanted]:
    """Yield the batches of the comparison."""
    (row,) = (row for row in matrix.ROWS if str(row) == COMPARED_ON)
    for series in COMPARED:
        if drills and series.drill not in drills:
            continue
        for configuration in configurations:
            yield Wanted(
                drill=series.drill,
                row=row,
                seed=1,
                rounds=series.rounds,
                configuration=configuration,
            )


def others(
    drills: Sequence[str], rows: Sequence[Row], scenarios: Iterable[Scenario]
) -> Iterator[Wanted]:
    """Yield one batch for each remaining drill, with its default number of rounds."""
    known = {series.drill for series in RECORD}
    for scenario in scenarios:
        if scenario.name not in known and (not drills or scenario.name in drills):
            for row in rows:
                yield Wanted(scenario.name, row, 1, scenario.rounds)
