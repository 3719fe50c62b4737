"""Parses the boundaries, types and keys of RDB records.

A record consists of a type, a key and a value, optionally preceded by an expiry, idle time,
frequency or metadata. Opcodes appear between records: SELECTDB sets the database for the following
keys, RESIZEDB gives their count, and AUX stores file metadata. Values are skipped here and decoded
by `values`.
"""

from functools import cached_property
from typing import NamedTuple

from sturdis.model import servers
from sturdis.model.rdb import layouts, templates
from sturdis.model.rdb.encoding import Data, read_length, read_string, skip_string
from sturdis.model.rdb.templates import Fields

HEADER_BYTES = 9
CHECKSUM_BYTES = 8

SLOT_INFO = 244
FUNCTION = 245
MODULE_AUX = 247
AUX = 250
RESIZEDB = 251
SELECTDB = 254
EOF = 255
IDLE = 248
FREQUENCY = 249
EXPIRY_MS = 252
_EXPIRY_SECONDS = 253

_PREFIX_OPCODE_SIZES = {IDLE: 0, FREQUENCY: 1, EXPIRY_MS: 8, _EXPIRY_SECONDS: 4}
"""Argument size in bytes for each opcode that precedes a key, or 0 if the argument is
length-encoded."""

_STRING_ARG_COUNTS = {FUNCTION: 1, AUX: 2}
_NUMBER_ARG_COUNTS = {SELECTDB: 1, RESIZEDB: 2, SLOT_INFO: 3}
"""The number of arguments for each opcode."""

EMPTY_RECORD = bytes(3)
"""An empty key with an empty value, as `SET "" ""` stores it. A zeroed page starts the same way."""

_ZEROED_PAGE_START = bytes(5)
"""No server writes this, because the next key would be empty too."""


class RecordError(ValueError):
    """Raised when no valid record can be read at an offset."""

    def __init__(
        self, start: int, why: str, key: bytes | None = None, end: int | None = None
    ) -> None:
        super().__init__(f"byte {start}: {why}")
        self.start = start
        self.why = why
        self.key = key
        """The record's key, or None if it could not be read."""
        self.end = end
        """The offset of the next record if only the value is damaged, or None if unknown."""


class UnknownTypeError(RecordError):
    """The record has an unknown type, but may be intact."""

    def __init__(
        self,
        start: int,
        why: str,
        key: bytes | None = None,
        end: int | None = None,
        *,
        type_at: int | None = None,
    ) -> None:
        super().__init__(start, why, key, end)
        self.type_at = start if type_at is None else type_at
        """The offset of the type or opcode byte, after any expiry."""


class RdbRecord(NamedTuple):
    """One record or opcode. Offsets are in bytes from the beginning of the file."""

    kind: int
    """The type of the value, or the opcode."""
    start: int
    end: int
    key: bytes | None = None
    """The key name, or None for opcodes."""
    expires: bool = False
    value: int = 0
    """The start offset of the value."""
    strings: list[int] = []  # noqa: RUF012  a default that nothing appends to
    """The start offset of each string in the value."""
    numbers: tuple[int, ...] = ()
    """The arguments of an opcode."""
    suspect: bool = False
    """Whether the record's contents may be corrupt. Only set by `scan`, not by `read`."""
    fields: Fields = ()
    """The field names of a hash template, or of a hash that uses one."""


class Reader:
    """Random-access record reader for an RDB file, aware of its format version."""

    def __init__(self, data: Data) -> None:
        self.data = data
        self.format = format_ = servers.parse_rdb_format(data[:HEADER_BYTES])
        self._values = layouts.get_value_skippers(format_)
        self._has_templates = layouts.supports_redis_type(format_, layouts.HASH_TEMPLATE)
        self._has_slot_imports = format_ is not None and format_.magic == "VALKEY"
        self._prefixes = set(_PREFIX_OPCODE_SIZES)
        if layouts.supports_redis_type(format_, layouts.KEY_METADATA):
            self._prefixes.add(layouts.KEY_METADATA)

    def read(self, start: int) -> RdbRecord:
        """Return the record that begins at `start`.

        Raises:
            RecordError: There is no valid record at the offset.
            UnknownTypeError: The type is unknown, so the record length is too.
        """
        data = self.data
        key = None
        try:
            kind, offset, expires = self._skip_prefixes(start)
            strings: list[int] = []
            if (skip := self._values.get(kind)) is not None:
                key, value = read_string(data, offset)
                end = skip(data, value, strings)
                record = RdbRecord(
                    kind=kind,
                    start=start,
                    end=end,
                    key=key,
                    expires=expires,
                    value=value,
                    strings=strings,
                )
            elif self._has_templates and kind in templates.TYPES:
                key, value = read_string(data, offset)
                fields, end = templates.skip_hash(
                    data, kind, at=value, strings=strings, templates=self._templates
                )
                record = RdbRecord(
                    kind=kind,
                    start=start,
                    end=end,
                    key=key,
                    expires=expires,
                    value=value,
                    strings=strings,
                    fields=fields,
                )
            else:
                record = self._read_opcode(start, kind, offset)
        except IndexError:
            raise RecordError(start, "the file ends in the middle of a record", key) from None
        except RecordError:
            raise
        except ValueError as error:
            raise RecordError(start, str(error), key) from None
        if record.end > len(data):
            raise RecordError(start, "the file ends in the middle of a record", key)
        if key == b"" and data[start : start + len(_ZEROED_PAGE_START)] == _ZEROED_PAGE_START:
            raise RecordError(start, "zero bytes")
        return record

    def read_until_value(self, start: int) -> tuple[RdbRecord, layouts.ValueSkipper] | None:
        """Return a key or module record that ends before its value, and the value's skipper.

        Return None for other records, and if the data ends before the value.
        """
        try:
            kind, offset, expires = self._skip_prefixes(start)
            if kind == MODULE_AUX:
                return RdbRecord(kind, start, offset, value=offset), layouts.skip_module
            skip = self._values[kind]
            key, value = read_string(self.data, offset)
        except (LookupError, ValueError):
            return None
        record = RdbRecord(kind, start, end=value, key=key, expires=expires, value=value)
        return (record, skip) if value <= len(self.data) else None

    def _skip_prefixes(self, offset: int) -> tuple[int, int, bool]:
        """Return the type or opcode, the offset after it, and whether the key expires."""
        data = self.data
        expires = False
        while (kind := data[offset]) in self._prefixes:
            expires = expires or kind in {EXPIRY_MS, _EXPIRY_SECONDS}
            if kind == layouts.KEY_METADATA:
                offset = layouts.skip_key_metadata(data, offset + 1)
            else:
                offset = (
                    offset + 1 + _PREFIX_OPCODE_SIZES[kind]
                    if _PREFIX_OPCODE_SIZES[kind]
                    else read_length(data, offset + 1)[1]
                )
        return kind, offset + 1, expires

    def _read_opcode(self, start: int, kind: int, offset: int) -> RdbRecord:
        record = self._read_known_opcode(start, kind, offset)
        if record is None:
            raise UnknownTypeError(start, f"unknown type {kind}", type_at=offset - 1)
        if offset - 1 > start:
            raise ValueError("an expiration time has no key")
        return record

    def _read_known_opcode(self, start: int, kind: int, offset: int) -> RdbRecord | None:
        data = self.data
        if kind == EOF:
            return RdbRecord(
                kind, start, offset + (CHECKSUM_BYTES if layouts.has_checksum(self.format) else 0)
            )
        if kind == MODULE_AUX:
            return RdbRecord(kind, start, layouts.skip_module(data, offset, []))
        if kind == layouts.HASH_TEMPLATE and self._has_templates:
            number, offset = read_length(data, offset)
            fields, offset = templates.read_fields(data, offset)
            return RdbRecord(kind, start, offset, numbers=(number,), fields=fields)
        if kind == layouts.SLOT_IMPORT and self._has_slot_imports:
            ranges, offset = layouts.read_count(
                data, skip_string(data, offset)
            )  # after the job's name
            return RdbRecord(kind, start, layouts.skip_numbers(data, offset, 2 * ranges))
        if kind not in _STRING_ARG_COUNTS and kind not in _NUMBER_ARG_COUNTS:
            return None
        for _ in range(_STRING_ARG_COUNTS.get(kind, 0)):
            offset = skip_string(data, offset)
        numbers = []
        for _ in range(_NUMBER_ARG_COUNTS.get(kind, 0)):
            number, offset = read_length(data, offset)
            numbers.append(number)
        return RdbRecord(kind, start, offset, numbers=tuple(numbers))

    @cached_property
    def _templates(self) -> dict[int, Fields]:
        """The readable hash templates by ID. Templates are stored before the first key."""
        by_id: dict[int, Fields] = {}
        offset = HEADER_BYTES
        try:
            while (kind := self.data[offset]) != EOF:
                record = self._read_opcode(offset, kind, offset + 1)
                if kind == layouts.HASH_TEMPLATE:
                    by_id[record.numbers[0]] = record.fields
                offset = record.end
        except (IndexError, ValueError):  # the first key, or damage
            pass
        return by_id


def read(data: Data, start: int) -> RdbRecord:
    """Read a single record. Use a `Reader` to read many records more efficiently."""
    return Reader(data).read(start)
