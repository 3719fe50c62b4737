"""Infers the database for keys whose SELECTDB opcode may have been lost.

Keys are only assigned to a database if it has other keys with the same prefix, is below its
declared key count, and does not already contain them. Two databases can have queues with the same
name, and their jobs must never be mixed.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from sturdis.model.rdb import databases
from sturdis.model.rdb.databases import RecordRun
from sturdis.model.rdb.encoding import Data


@dataclass(frozen=True)
class KeySegment:
    """A contiguous range of keys that all belong to the same, unknown database."""

    runs: tuple[RecordRun, ...]
    lowest: int
    """The lowest database number consistent with the file order."""
    below: int | None
    """The number of the next database in the file, if known."""

    @property
    def keys(self) -> int:
        """The number of keys in the segment."""
        return sum(run.keys for run in self.runs)

    def may_be_in(self, database: int) -> bool:
        """Return whether the segment's position in the file is consistent with a database."""
        return self.lowest <= database and (self.below is None or database < self.below)


@dataclass(frozen=True)
class DatabaseEvidence:
    """Information about the databases from sources other than the RDB."""

    written: Mapping[int, Iterable[bytes]]
    """Keys known to belong to each database, for example from later AOF commands."""
    stated: int | None = None
    """User-specified database for the first keys that cannot otherwise be assigned."""


NO_EVIDENCE = DatabaseEvidence({})


def key_prefix(key: bytes) -> bytes:
    """Return up to two leading segments of a key, which identify a BullMQ queue."""
    head = key.split(b":")[:-1][:2]
    return b":".join(head) if head else key


def assign_databases(
    data: Data,
    certain: Sequence[RecordRun],
    stretches: Sequence[KeySegment],
    announced: Mapping[int, int],
    evidence: DatabaseEvidence,
) -> tuple[list[RecordRun], list[KeySegment]]:
    """Infer each segment's database. Return the assigned runs and the remaining segments.

    Args:
        data: The file contents.
        certain: Runs whose database is known.
        stretches: Segments whose database is unknown.
        announced: The key counts from RESIZEDB, by database.
        evidence: Additional information from outside the RDB.
    """
    if not stretches:
        return [], []
    known_keys = _KnownKeys(data, announced, evidence.written)
    known_keys.add(
        run for run in certain if any(part.may_be_in(run.database) for part in stretches)
    )
    placed, unplaced = _assign_by_key_prefix(stretches, known_keys)
    if evidence.stated is None:
        return placed, unplaced

    # The user's choice applies to one segment only. Later ones may belong to another database.
    for stretch in unplaced:
        is_possible = stretch.may_be_in(evidence.stated)
        runs = (
            known_keys.get_runs_to_add(stretch, evidence.stated, may_repeat=True)
            if is_possible
            else None
        )
        if runs is not None:
            known_keys.add(runs)
            others = [other for other in unplaced if other is not stretch]
            similar, unplaced = _assign_by_key_prefix(others, known_keys)
            return [*placed, *runs, *similar], unplaced
    return placed, unplaced


def _assign_by_key_prefix(
    stretches: Sequence[KeySegment], known_keys: "_KnownKeys"
) -> tuple[list[RecordRun], list[KeySegment]]:
    """Assign each segment that fits exactly one database. Return the rest in file order."""
    placed: list[RecordRun] = []
    unplaced: list[KeySegment] = []
    # The longest goes first: a short one may be a stale page that repeats some of its keys.
    for stretch in sorted(stretches, key=lambda stretch: -stretch.keys):
        candidates = filter(stretch.may_be_in, known_keys.databases_with_similar_keys(stretch))
        matches = [
            runs
            for db in candidates
            if (runs := known_keys.get_runs_to_add(stretch, db)) is not None
        ]
        if len(matches) == 1:
            known_keys.add(matches[0])
            placed += matches[0]
        else:
            unplaced.append(stretch)
    return placed, sorted(unplaced, key=lambda stretch: stretch.runs[0].start)


class _KnownKeys:
    """The keys whose database is known."""

    def __init__(
        self, data: Data, announced: Mapping[int, int], written: Mapping[int, Iterable[bytes]]
    ) -> None:
        self._data = data
        self._announced = announced
        self._prefixes: dict[int, set[bytes]] = defaultdict(set)
        self._contents: dict[int, dict[int, int]] = defaultdict(dict)
        """Maps key hashes to record hashes for each database. Only hashes are kept, to save memory.
        """
        for database, keys in written.items():
            self._prefixes[database].update(map(key_prefix, keys))

    def add(self, runs: Iterable[RecordRun]) -> None:
        for run in runs:
            for key, start, end in self._iter_keys([run]):
                self._prefixes[run.database].add(key_prefix(key))
                self._contents[run.database][hash(key)] = hash(self._data[start:end])

    def databases_with_similar_keys(self, stretch: KeySegment) -> list[int]:
        prefixes = {key_prefix(key) for key, _start, _end in self._iter_keys(stretch.runs)}
        return [
            database
            for database, known_prefixes in self._prefixes.items()
            if known_prefixes & prefixes
        ]

    def get_runs_to_add(
        self, stretch: KeySegment, database: int, *, may_repeat: bool = False
    ) -> list[RecordRun] | None:
        """Return the runs a segment would add to a database, or None if it cannot belong there.

        An existing key with the same value could be a duplicate write or could come from a similar
        database. It counts as evidence against this database unless `may_repeat` is set.
        """
        contents = self._contents[database]
        repeated: set[int] = set()
        for key, start, end in self._iter_keys(stretch.runs):
            if hash(key) not in contents:
                continue
            if not may_repeat or contents[hash(key)] != hash(self._data[start:end]):
                return None
            repeated.add(start)
        total = len(contents) + stretch.keys - len(repeated)
        if 0 < self._announced.get(database, 0) < total:
            return None
        runs, _repeats = databases.split_out_records(self._data, stretch.runs, repeated)
        return [replace(run, database=database) for run in runs]

    def _iter_keys(self, runs: Iterable[RecordRun]) -> Iterator[tuple[bytes, int, int]]:
        """Yield each key with the start and end of its record."""
        for run in runs:
            for record in databases.iter_key_records(self._data, run):
                yield record.key or b"", record.start, record.end
