"""Finds the intact records and lost ranges in a damaged RDB, grouped by database."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice

from sturdis.model import servers
from sturdis.model.rdb import (
    checksum,
    databases,
    layouts,
    lookalikes,
    newer_formats,
    placement,
    records,
)
from sturdis.model.rdb.databases import DatabaseSection, RecordRun, iter_key_records
from sturdis.model.rdb.duplicates import drop_duplicates
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.layouts import STRING, VALKEY_HASH_WITH_TTLS
from sturdis.model.rdb.lookalikes import HashFieldDetector
from sturdis.model.rdb.placement import DatabaseEvidence, KeySegment
from sturdis.model.rdb.records import RdbRecord, RecordError, UnknownTypeError
from sturdis.model.rdb.scan import MAX_MISREAD_FIELDS, UnreadableRange, scan

Span = tuple[int, int]
"""The start and end offsets of a byte range."""


@dataclass(frozen=True)
class LostRange:
    """A range of the file that cannot be salvaged."""

    start: int
    end: int
    database: int
    """The database in which the range starts."""
    keys: tuple[bytes, ...]
    """Readable key names in the range. The list may be incomplete."""
    why: str


@dataclass(frozen=True)
class SalvageResult:
    """The recoverable contents of a damaged RDB."""

    format: servers.RdbFormat
    """The file's format, or the oldest compatible format if the header is lost or the original
    format has no checksum."""
    runs: tuple[RecordRun, ...]
    """The salvaged key records."""
    losses: tuple[LostRange, ...]
    announced: Counter[int]
    """The key counts from RESIZEDB, by database. Damaged counts are left out."""
    head: tuple[Span, ...]
    """Records before the first database: file metadata, functions and hash templates."""
    tail: tuple[Span, ...]
    """Module data after the last database."""
    end: int
    """The offset after the RDB, where commands may follow."""
    newer: str = ""
    """Description of any newer-format data found. If set, the lost ranges may actually be valid
    data."""
    doubtful: tuple[KeySegment, ...] = ()
    """Segments whose SELECTDB may be lost. Those assigned to a database also appear in `runs`."""
    unplaced: tuple[KeySegment, ...] = ()
    """The keys that are dropped because their database could not be determined."""
    possible_fields: int = 0
    """Number of records dropped because they may be fields from a damaged hash."""
    lost_first_keys: Mapping[int, Sequence[bytes]] = field(default_factory=dict)
    """Readable key names from lost records at the start of each database."""

    @property
    def kept_key_counts(self) -> Counter[int]:
        """Return the number of salvaged keys in each database."""
        counts: Counter[int] = Counter()
        for run in self.runs:
            counts[run.database] += run.keys
        return counts


def salvage(data: Data) -> SalvageResult:
    """Find the recoverable records of a damaged RDB. This takes two CPU minutes per GB."""
    parts = _RecordCollector(data)
    for item in scan(data):
        parts.add(item)

    fields = parts.find_possible_fields()
    record_filter = _RecordFilter(data, fields, parts.get_suspect_offsets())
    certain = record_filter.drop_untrusted(parts.get_certain_runs())
    doubtful = [
        replace(part, runs=record_filter.drop_untrusted(part.runs))
        for part in parts.iter_uncertain_segments()
    ]

    file_format = servers.parse_rdb_format(data[: records.HEADER_BYTES])
    result = SalvageResult(
        format=file_format
        if file_format and layouts.has_checksum(file_format)
        else _infer_oldest_format(parts.kinds),
        runs=certain,
        losses=tuple(sorted((*parts.losses, *record_filter.losses), key=lambda loss: loss.start)),
        announced=parts.get_declared_key_counts(),
        head=tuple(parts.head),
        tail=tuple(parts.tail),
        end=parts.end,
        newer=newer_formats.detect_by_format(file_format)
        or newer_formats.detect_by_records(
            data, parts.unknown, has_checksum=checksum.has_stored_checksum(data)
        ),
        doubtful=tuple(stretch for stretch in doubtful if stretch.runs),
        possible_fields=len(fields),
        lost_first_keys=parts.lost_first_keys,
    )
    return apply_evidence(data, result, placement.NO_EVIDENCE)


def apply_evidence(data: Data, found: SalvageResult, evidence: DatabaseEvidence) -> SalvageResult:
    """Return a result in which `evidence` decides the database of the uncertain keys."""
    certain = [run for run in found.runs if run.certain]
    # The name of a lost key still shows which prefixes its database has.
    written = dict(evidence.written)
    for database, names in found.lost_first_keys.items():
        written[database] = chain(written.get(database, ()), names)
    evidence = replace(evidence, written=written)

    inferred, unplaced = placement.assign_databases(
        data, certain, stretches=found.doubtful, announced=found.announced, evidence=evidence
    )
    runs = sorted((*certain, *inferred), key=lambda run: run.start)
    return replace(found, runs=tuple(runs), unplaced=tuple(unplaced))


class _RecordFilter:
    """Removes untrusted records from runs and records them as losses."""

    def __init__(self, data: Data, possible_fields: set[int], suspects: set[int]) -> None:
        self._data = data
        self._possible_fields = possible_fields
        self._suspects = suspects
        self.losses: list[LostRange] = []

    def drop_untrusted(self, runs: Sequence[RecordRun]) -> tuple[RecordRun, ...]:
        data = self._data
        runs, fields = databases.split_out_records(data, runs, self._possible_fields)
        runs, duplicates = drop_duplicates(data, runs)
        runs, suspects = databases.split_out_records(data, runs, self._suspects)
        for run in fields:  # without a name, since it may not be a key
            self.losses.append(
                LostRange(
                    start=run.start,
                    end=run.end,
                    database=run.database,
                    keys=(),
                    why="it may be a hash field",
                )
            )
        self.losses += (
            _build_loss(data, run, "its keys occur twice in the file") for run in duplicates
        )
        self.losses += (_build_loss(data, run, "its text contains binary data") for run in suspects)
        return tuple(runs)


_MAX_KEYS_REPORTED = 100
"""The maximum number of key names reported for one dropped run."""


def _build_loss(data: Data, run: RecordRun, why: str) -> LostRange:
    names = tuple(
        record.key
        for record in islice(iter_key_records(data, run), _MAX_KEYS_REPORTED)
        if record.key
    )
    return LostRange(start=run.start, end=run.end, database=run.database, keys=names, why=why)


_MAX_SUSPECTS = 10_000
"""Maximum number of suspect records. Above this, binary data is assumed to be normal for the
application."""


_MIN_SUSPECT_LIMIT = 3
"""Number of suspect records that are always treated as damage, regardless of the key count."""


_GLOBAL_OPCODES = frozenset(
    (records.AUX, records.FUNCTION, records.MODULE_AUX, layouts.HASH_TEMPLATE, layouts.SLOT_IMPORT)
)

_REPLICATION_ID_START = bytes((records.AUX,)) + b"\x07repl-id"
"""This record is dropped. With it, replication would resume as if no key were missing."""


class _RecordCollector:
    """Groups an RDB's records and gaps by database."""

    def __init__(self, data: Data) -> None:
        self._data = data
        self.head: list[Span] = []
        self.tail: list[Span] = []
        self.losses: list[LostRange] = []
        self.lost_first_keys: dict[int, Sequence[bytes]] = {}
        self.kinds: set[int] = set()
        self.unknown: list[UnknownTypeError] = []
        self._suspects: list[int] = []
        self.end = records.HEADER_BYTES
        self._databases = [DatabaseSection(0, self.end, certain=False)]
        """Database sections. The first holds any records that precede the first SELECTDB."""
        self._lookalikes = [HashFieldDetector(data)]
        """A hash field detector for each database section."""

    def add(self, item: RdbRecord | UnreadableRange) -> None:
        self.end = item.end
        database = self._databases[-1]
        if isinstance(item, UnreadableRange):
            self.losses.append(
                LostRange(
                    start=item.start,
                    end=item.end,
                    database=database.number,
                    keys=item.keys,
                    why=item.why,
                )
            )
            if database.announced and not database.keys:
                self.lost_first_keys.setdefault(database.number, item.keys)
            database.add_gap(item.end - item.start)
            self._lookalikes[-1].add_gap()
            self.unknown += item.unknown
            return
        self.kinds.add(item.kind)
        if item.suspect and len(self._suspects) <= _MAX_SUSPECTS:
            self._suspects.append(item.start)
        if item.kind == records.SELECTDB:
            self._select(item)
        elif item.kind in _GLOBAL_OPCODES:
            is_head = len(self._databases) == 1 and not database.keys
            if not self._data[item.start : item.end].startswith(_REPLICATION_ID_START):
                (self.head if is_head else self.tail).append((item.start, item.end))
        elif item.kind != records.EOF:
            database.add(item)
            if item.key is not None:
                self._lookalikes[-1].add(item)

    def _select(self, opcode: RdbRecord) -> None:
        previous = self._databases[-1]
        database = DatabaseSection(opcode.numbers[0], opcode.end, certain=True)
        if len(self._databases) > 1 and database.number <= previous.number:
            # One of the two opcodes is misplaced, so neither can be trusted for keys after a gap.
            previous.is_out_of_order = True
            database.is_out_of_order = True
        self._databases.append(database)
        self._lookalikes.append(HashFieldDetector(self._data))

    def get_certain_runs(self) -> list[RecordRun]:
        return [
            run
            for database, following in self._pair_with_next_database()
            for run in database.iter_runs(following)
            if run.certain
        ]

    def iter_uncertain_segments(self) -> Iterator[KeySegment]:
        for database, following in self._pair_with_next_database():
            for run in database.iter_runs(following):
                if run.certain:
                    continue
                if database.is_out_of_order:
                    yield KeySegment((run,), lowest=0, below=None)
                else:
                    yield KeySegment((run,), lowest=database.number, below=following)

    def _pair_with_next_database(self) -> Iterator[tuple[DatabaseSection, int | None]]:
        """Yield each database with the number of the next one in the file."""
        numbers = [database.number for database in self._databases[1:]]
        return zip(self._databases, [*numbers, None], strict=True)

    def find_possible_fields(self) -> set[int]:
        """Return the offsets of the records that may be fields of a damaged hash."""
        offsets: set[int] = set()
        if lookalikes.supports_field_expiry(
            servers.parse_rdb_format(self._data[: records.HEADER_BYTES])
        ):
            for database, candidates in zip(self._databases, self._lookalikes, strict=True):
                is_complete = database is not self._databases[-1] or records.EOF in self.kinds
                offsets |= candidates.find_suspect_offsets(database, is_complete=is_complete)
        for suspect in self.get_suspect_offsets():
            offsets.update(_iter_following_strings(self._data, suspect))
        return offsets

    def get_suspect_offsets(self) -> set[int]:
        """Return suspect record offsets, or an empty set if they are too common to be damage."""
        keys = sum(database.keys for database in self._databases)
        rare = len(self._suspects) <= min(_MAX_SUSPECTS, _MIN_SUSPECT_LIMIT + keys // 1000)
        return set(self._suspects) if rare else set()

    def get_declared_key_counts(self) -> Counter[int]:
        return Counter(
            {
                database.number: database.announced
                for database in self._databases
                if database.announced
            }
        )


def _iter_following_strings(data: Data, damaged_offset: int) -> Iterator[int]:
    """Yield the offsets of the strings after a damaged record, which may have ended too early."""
    reader = records.Reader(data)
    offset = reader.read(damaged_offset).end
    for _field in range(MAX_MISREAD_FIELDS):
        try:
            record = reader.read(offset)
        except RecordError:
            return
        # BullMQ's counters are strings too, but unlike a job's fields they have a prefix.
        if data[offset] != STRING or b":" in (record.key or b""):
            return
        yield offset
        offset = record.end


def _infer_oldest_format(kinds: set[int]) -> servers.RdbFormat:
    if VALKEY_HASH_WITH_TTLS in kinds:
        return servers.RdbFormat("VALKEY", 80)
    since = (layouts.MIN_VERSION_BY_TYPE.get(kind, 9) for kind in kinds)
    return servers.RdbFormat("REDIS", max(since, default=9))
