"""Which database the keys of a damaged RDB belong to.

Only a SELECTDB opcode says so, and damage may have taken one. The number of keys that RESIZEDB
announced, and the order of the databases in the file, settle most cases.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace

from sturdis.rdb import records
from sturdis.rdb.records import Data, Record


@dataclass(frozen=True)
class Run:
    """Consecutive records of one database. Offsets are in bytes."""

    database: int
    certain: bool
    """Whether the keys surely belong to that database. Otherwise it is the best guess."""
    start: int
    end: int
    keys: int
    expiring: int
    """How many of the keys have an expiry."""


def keys(data: Data, run: Run) -> Iterator[Record]:
    """Yield the records of a run that hold keys."""
    reader, at = records.Reader(data), run.start
    while at < run.end:
        record = reader.read(at)
        at = record.end
        if record.key is not None:
            yield record


def without(
    data: Data, runs: Iterable[Run], starts: Collection[int]
) -> tuple[list[Run], list[Run]]:
    """Split the records at these offsets out of some runs. Return (the rest, those records)."""
    if not starts:
        return list(runs), []
    remaining: list[Run] = []
    dropped: list[Run] = []
    for run in runs:
        part: Run | None = None
        for record in keys(data, run):
            expiring = int(record.expires)
            if record.start in starts:
                dropped.append(
                    replace(run, start=record.start, end=record.end, keys=1, expiring=expiring)
                )
                remaining += [part] if part else []
                part = None
            elif part is None:
                part = replace(run, start=record.start, end=record.end, keys=1, expiring=expiring)
            else:
                part = replace(
                    part, end=record.end, keys=part.keys + 1, expiring=part.expiring + expiring
                )
        remaining += [part] if part else []
    return remaining, dropped


@dataclass
class _OpenRun:
    start: int
    end: int
    keys: int = 0
    expiring: int = 0


_TYPICAL_BYTES = 1024
"""Larger records count as this large when the size of missing ones is estimated."""


class Database:
    """Collects the records behind a SELECTDB opcode.

    Args:
        number: The database it names.
        start: The offset behind it.
        certain: False if the opcode was damaged and the number is a guess.
    """

    def __init__(self, number: int, start: int, *, certain: bool) -> None:
        self.number = number
        self.announced = 0
        """Number of keys by RESIZEDB; 0 if that was not read."""
        self.keys = 0
        self._start = start
        self._certain = certain
        self._bytes = 0
        self._runs: list[_OpenRun] = []
        self._first_doubtful: int | None = None
        """Index of the first run that may belong to a later database."""

    def add(self, record: Record) -> None:
        """Add the record of a key, or an opcode about the keys."""
        if record.kind == records.RESIZEDB:
            if record.start == self._start:
                self.announced = record.numbers[0]
            return
        if not self._runs or self._runs[-1].end != record.start:
            self._runs.append(_OpenRun(record.start, record.start))
        run = self._runs[-1]
        run.end = record.end
        if record.key is not None:
            self.keys += 1
            run.keys += 1
            run.expiring += record.expires
            self._bytes += min(record.end - record.start, _TYPICAL_BYTES)

    def add_gap(self, size: int) -> None:
        """Record `size` unreadable bytes.

        If they could hold all remaining keys of this database, they may also hide a SELECTDB.
        """
        missing = self.announced - self.keys
        average = self._bytes / self.keys if self.keys else 0
        if self._first_doubtful is None and missing * average < 2 * size:
            self._first_doubtful = len(self._runs)

    def runs(self, following: int | None) -> Iterator[Run]:
        """Yield the runs with the database that each belongs to.

        Args:
            following: The database that the next SELECTDB names, if there is one.
        """
        keys = 0
        for index, run in enumerate(self._runs):
            keys += run.keys
            if not run.keys:
                continue
            doubtful = self._first_doubtful is not None and index >= self._first_doubtful
            certain = following == self.number + 1 or (self._certain and not doubtful)
            number = self.number + (not certain and 0 < self.announced < keys)
            if following is not None and number >= following:  # they are in ascending order
                number, certain = max(following - 1, 0), False
            yield Run(number, certain, run.start, run.end, run.keys, run.expiring)
