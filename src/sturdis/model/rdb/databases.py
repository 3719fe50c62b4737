"""Groups the records of a damaged RDB by the SELECTDB opcode that precedes them.

Damage can destroy a SELECTDB opcode, so keys after a gap may belong to a later database. This
module identifies the unambiguous cases, and `placement` handles the rest.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace

from sturdis.model.rdb import records
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.records import RdbRecord


@dataclass(frozen=True)
class RecordRun:
    """A run of consecutive records from one database. Offsets are in bytes."""

    database: int
    certain: bool
    """Whether the file structure alone proves which database the keys belong to."""
    start: int
    end: int
    keys: int
    expiring: int
    """How many of the keys have an expiry."""


def iter_key_records(data: Data, run: RecordRun) -> Iterator[RdbRecord]:
    """Yield the records of a run that hold keys."""
    reader = records.Reader(data)
    offset = run.start
    while offset < run.end:
        record = reader.read(offset)
        offset = record.end
        if record.key is not None:
            yield record


def split_out_records(
    data: Data, runs: Iterable[RecordRun], starts: Collection[int]
) -> tuple[list[RecordRun], list[RecordRun]]:
    """Extract the records at the given offsets. Return (remaining runs, extracted runs)."""
    if not starts:
        return list(runs), []
    remaining: list[RecordRun] = []
    dropped: list[RecordRun] = []
    for run in runs:
        part: RecordRun | None = None
        for record in iter_key_records(data, run):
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


MIN_RECORD_BYTES = 6
"""The size of a minimal string record, used to bound the number of keys in a gap."""


class DatabaseSection:
    """Collects the records after a SELECTDB opcode.

    Args:
        number: The selected database number.
        start: The offset after the opcode.
        certain: False for records before the first readable SELECTDB.
    """

    def __init__(self, number: int, start: int, *, certain: bool) -> None:
        self.number = number
        self.announced = 0
        """The key count from RESIZEDB, or 0 if it was not read."""
        self.keys = 0
        self.most_hidden_keys = 0
        """Maximum number of keys that could fit in the gaps seen so far."""
        self.is_out_of_order = False
        """Whether the SELECTDB is out of order, which suggests that it came from a stale page."""
        self._start = start
        self._is_selected = certain
        self._runs: list[_OpenRun] = []
        self._first_after_gap: int | None = None
        self._first_uncertain: int | None = None
        """Index of the first run that may belong to a later database."""

    def add(self, record: RdbRecord) -> None:
        """Add a key record or a related opcode."""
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

    def add_gap(self, size: int) -> None:
        """Record `size` unreadable bytes.

        If the gaps could hold all remaining keys of this database, they may also hide a SELECTDB.
        """
        self.most_hidden_keys += size // MIN_RECORD_BYTES
        if self._first_after_gap is None:
            self._first_after_gap = len(self._runs)
        may_end_here = self.keys + self.most_hidden_keys >= self.announced
        if self._first_uncertain is None and may_end_here:
            self._first_uncertain = len(self._runs)

    def iter_runs(self, following: int | None) -> Iterator[RecordRun]:
        """Yield the runs between gaps, marking those with an ambiguous database as uncertain.

        Args:
            following: The database number in the next SELECTDB, if any.
        """
        first_doubtful = self._find_first_uncertain_run(following)
        for index, run in enumerate(self._runs):
            if run.keys:
                certain = first_doubtful is None or index < first_doubtful
                yield RecordRun(
                    database=self.number,
                    certain=certain,
                    start=run.start,
                    end=run.end,
                    keys=run.keys,
                    expiring=run.expiring,
                )

    def _find_first_uncertain_run(self, following: int | None) -> int | None:
        if self.is_out_of_order:
            return self._first_after_gap
        if following == self.number + 1:  # no database lies between the two
            return None
        return self._first_uncertain if self._is_selected else self._first_after_gap
