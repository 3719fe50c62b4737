"""Detects hash fields that may have been misread as keys in a damaged RDB.

Redis 7.4 and later store each field of a hash with field expiry as a TTL, a name and a value. The
TTL of a field that does not expire is a zero byte, which is also the type of a string. So where the
start of such a hash is damaged, the rest of it reads as a series of valid string keys.
"""

from array import array

from sturdis.model import servers
from sturdis.model.rdb import damage, layouts, values
from sturdis.model.rdb.databases import DatabaseSection
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.layouts import STRING
from sturdis.model.rdb.records import RdbRecord

_OBSOLETE_TYPES = (1, 3)
"""List and sorted set types from before Redis 4. In newer files, these bytes are field TTLs."""


def supports_field_expiry(format_: servers.RdbFormat | None) -> bool:
    """Return whether a format supports hash field expiry. Assume so if it is unknown."""
    return layouts.supports_redis_type(format_, layouts.REDIS_HASH_WITH_TTLS)


class HashFieldDetector:
    """Collects the records in a database that may be misread hash fields."""

    def __init__(self, data: Data) -> None:
        self._data = data
        self._series_near_gaps: list[array[int]] = []
        """Record offsets for each series between a gap and a confirmed key."""
        self._after_hashes: list[array[int]] = []
        """The series that follow hashes with field expiry, whose field count may be damaged."""
        self._open_series: array[int] | None = None

    def add_gap(self) -> None:
        """Record a gap, which may end inside a hash."""
        # A hash that ends too early leaves fields behind. The first unreadable one starts a gap.
        if self._after_hashes and self._open_series is self._after_hashes[-1]:
            self._series_near_gaps.append(self._after_hashes.pop())
        self._open_series = array("q")
        self._series_near_gaps.append(self._open_series)

    def add(self, record: RdbRecord) -> None:
        """Add a key record."""
        if self._open_series is not None and may_be_field(self._data, record):
            self._open_series.append(record.start)
        elif record.kind == layouts.REDIS_HASH_WITH_TTLS:
            self._open_series = array("q")
            self._after_hashes.append(self._open_series)
        else:
            self._open_series = None

    def find_suspect_offsets(self, database: DatabaseSection, *, is_complete: bool) -> set[int]:
        """Return the offsets of the records that must be dropped.

        Args:
            database: The section containing these records and its declared key count.
            is_complete: Whether the end of the database was reached.
        """
        # Each false key puts the database one over its declared count, unless a gap hides a real
        # key. Fields come first in a series, so the surplus limits how many records are suspect.
        surplus = database.keys - database.announced
        max_fields: int | None = surplus + database.most_hidden_keys
        if not (is_complete and database.announced) or surplus < -database.most_hidden_keys:
            max_fields = None
        suspect_offsets = {
            start for series in self._series_near_gaps for start in series[:max_fields]
        }

        # If there are still too many keys, a hash may have ended too early without causing a gap.
        if database.announced and surplus > len(suspect_offsets):
            for series in self._after_hashes:
                suspect_offsets.update(series[:max_fields])
        return suspect_offsets


def may_be_field(data: Data, record: RdbRecord) -> bool:
    """Return whether fields of a hash could have been misread as this record."""
    if data[record.start] != record.kind:  # an expiry or an idle time is not a valid TTL
        return False
    if record.kind == STRING or record.kind in _OBSOLETE_TYPES:
        return True
    if record.kind in values.PACKED_TYPES or record.kind in layouts.STREAM_VERSIONS:
        return False  # their inner structure was checked, and does not arise by chance
    # Fields that are read as another type end up in its elements, with their binary lengths.
    return any(
        damage.find_first_binary_byte(element) is not None
        for element in values.iter_elements(data, record)
    )
