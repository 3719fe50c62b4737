"""Finds the intact records of a damaged RDB, by database, and the parts that are lost."""

from collections import Counter
from dataclasses import dataclass
from itertools import islice, pairwise

from sturdis import servers
from sturdis.rdb import checksum, databases, layouts, newer, records
from sturdis.rdb.databases import Database, Run, keys
from sturdis.rdb.duplicates import drop_duplicates
from sturdis.rdb.records import Data, Record, UnknownTypeError
from sturdis.rdb.scan import Gap, scan

Span = tuple[int, int]
"""Where bytes of a file begin and end."""


@dataclass(frozen=True)
class Loss:
    """A part of the file that cannot be kept."""

    start: int
    end: int
    database: int
    """The database in which it begins."""
    keys: tuple[bytes, ...]
    """Keys in it whose names are readable; there may be more."""
    why: str


@dataclass(frozen=True)
class Salvage:
    """What a damaged RDB still holds."""

    format: servers.Format
    """The file's format, or the oldest that fits if its header is lost or has no checksum."""
    runs: tuple[Run, ...]
    losses: tuple[Loss, ...]
    announced: Counter[int]
    """The key counts from RESIZEDB, by database. Damaged counts are left out."""
    head: tuple[Span, ...]
    """Records before the first database: facts about the file, functions, hash templates."""
    tail: tuple[Span, ...]
    """Module data after the last database."""
    end: int
    """The offset after the RDB, where commands may follow."""
    newer: str = ""
    """Describes what a newer server wrote, if anything. The losses may then be healthy data."""

    @property
    def kept(self) -> Counter[int]:
        """Return the number of keys that are kept, by database."""
        counts: Counter[int] = Counter()
        for run in self.runs:
            counts[run.database] += run.keys
        return counts


def salvage(data: Data) -> Salvage:
    """Return what can be kept of a damaged RDB. One GB takes two minutes of CPU time."""
    parts = _Parts()
    for item in scan(data):
        parts.add(item)
    runs, duplicates = drop_duplicates(data, parts.runs())
    runs, suspects = databases.without(data, runs, parts.rare_suspects())
    losses = [
        *parts.losses,
        *(_loss(data, run, "its keys occur twice in the file") for run in duplicates),
        *(_loss(data, run, "its text contains binary data") for run in suspects),
    ]
    file_format = servers.format_of(data[: records.HEADER_BYTES])
    return Salvage(
        format=file_format
        if file_format and layouts.has_checksum(file_format)
        else _oldest_format(parts.kinds),
        runs=tuple(runs),
        losses=tuple(sorted(losses, key=lambda loss: loss.start)),
        announced=parts.announced(),
        head=tuple(parts.head),
        tail=tuple(parts.tail),
        end=parts.end,
        newer=newer.by_format(file_format)
        or newer.by_records(data, parts.unknown, has_checksum=checksum.is_stored(data)),
    )


_NAMED = 100
"""Most keys that are named for one dropped run."""


def _loss(data: Data, run: Run, why: str) -> Loss:
    names = tuple(record.key for record in islice(keys(data, run), _NAMED) if record.key)
    return Loss(run.start, run.end, run.database, names, why)


_MOST_SUSPECTS = 10_000
"""Beyond this many suspect records, binary data is taken as normal for the application."""


_RARE = 3
"""Up to this many suspect records count as damage, however few keys there are."""


_OUTSIDE_DATABASES = frozenset(
    (records.AUX, records.FUNCTION, records.MODULE_AUX, layouts.HASH_TEMPLATE, layouts.SLOT_IMPORT)
)


class _Parts:
    """Sorts the records and gaps of an RDB."""

    def __init__(self) -> None:
        self.head: list[Span] = []
        self.tail: list[Span] = []
        self.losses: list[Loss] = []
        self.kinds: set[int] = set()
        self.unknown: list[UnknownTypeError] = []
        self._suspects: list[int] = []
        self.end = records.HEADER_BYTES
        self._databases = [Database(0, self.end, certain=False)]

    def add(self, item: Record | Gap) -> None:
        self.end = item.end
        database = self._databases[-1]
        if isinstance(item, Gap):
            self.losses.append(Loss(item.start, item.end, database.number, item.keys, item.why))
            database.add_gap(item.end - item.start)
            self.unknown += item.unknown
            return
        self.kinds.add(item.kind)
        if item.suspect and len(self._suspects) <= _MOST_SUSPECTS:
            self._suspects.append(item.start)
        if item.kind == records.SELECTDB:
            self._databases.append(Database(item.numbers[0], item.end, certain=True))
        elif item.kind in _OUTSIDE_DATABASES:
            is_head = len(self._databases) == 1 and not database.keys
            (self.head if is_head else self.tail).append((item.start, item.end))
        elif item.kind != records.EOF:
            database.add(item)

    def runs(self) -> list[Run]:
        runs: list[Run] = []
        for database, following in pairwise([*self._databases, None]):
            if database:
                runs += database.runs(following.number if following else None)
        return runs

    def rare_suspects(self) -> set[int]:
        """Return the offsets of suspect records; none if there are too many to be damage."""
        keys = sum(database.keys for database in self._databases)
        rare = len(self._suspects) <= min(_MOST_SUSPECTS, _RARE + keys // 1000)
        return set(self._suspects) if rare else set()

    def announced(self) -> Counter[int]:
        return Counter(
            {
                database.number: database.announced
                for database in self._databases
                if database.announced
            }
        )


def _oldest_format(kinds: set[int]) -> servers.Format:
    if records.VALKEY_HASH_WITH_TTLS in kinds:
        return servers.Format("VALKEY", 80)
    since = (layouts.REDIS_SINCE.get(kind, 9) for kind in kinds)
    return servers.Format("REDIS", max(since, default=9))
