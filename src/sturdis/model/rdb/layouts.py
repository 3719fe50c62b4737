"""Binary layouts of the RDB value types and the format versions that support them.

Redis and Valkey share type numbers up to 21 and diverge after that, so the file header determines
the meaning of type 22 and opcode 243. See docs/decisions/repair.md#formats.
"""

from collections.abc import Callable, Mapping
from functools import partial

from sturdis.model.rdb.encoding import LENGTH_6BIT_LIMIT, Data, read_length, skip_string
from sturdis.model.servers import RdbFormat

STRING = 0
SET = 2
HASH = 4
SORTED_SET = 5
MODULE = 7
ZIPMAP = 9
VALKEY_HASH_WITH_TTLS = 22
REDIS_HASH_WITH_TTLS = 24
ARRAY = 28
GCRA = 33
STREAM_VERSIONS = {15: 1, 19: 2, 21: 3, 26: 4, 27: 5}
"""Maps RDB stream types to their layout versions."""
HASHES_WITH_TTLS = frozenset((22, 23, 24, 25))
"""RDB hash types that support per-field expiry."""
# Redis 8.10 hashes with shared field names. Reference types identify their template by ID.
PACKED_TEMPLATE_HASH = 29
PACKED_TEMPLATE_REFERENCE = 30
TEMPLATE_HASH = 31
TEMPLATE_REFERENCE = 32

# The first two opcodes are specific to Redis and the third to Valkey.
HASH_TEMPLATE = 242
KEY_METADATA = 243
SLOT_IMPORT = 243

NEWEST_VERSIONS = {"REDIS": 15, "VALKEY": 80}
"""The newest fully supported RDB versions (Redis 8.10 and Valkey 9.1)."""

_MIN_CHECKSUM_VERSION = 5

MIN_VERSION_BY_TYPE = {
    245: 10, 16: 10, 17: 10, 18: 10, 19: 10, 20: 11, 21: 11, 22: 12, 23: 12, 24: 12, 25: 12,
    26: 13, KEY_METADATA: 13, 27: 14, ARRAY: 14,
    29: 15, 30: 15, 31: 15, 32: 15, GCRA: 15, HASH_TEMPLATE: 15,
}  # fmt: skip
"""Minimum RDB version for each type and opcode added after Redis 5."""

ValueSkipper = Callable[[Data, int, list[int]], int]
"""A function that skips a value, appends its string offsets to a list, and returns the next offset.
"""


def is_newer(format_: RdbFormat | None) -> bool:
    """Return whether a format is newer than any supported format."""
    return format_ is not None and format_.version > NEWEST_VERSIONS[format_.magic]


def list_checksummed_formats() -> list[RdbFormat]:
    """Return the known formats that have a checksum."""
    redis = range(_MIN_CHECKSUM_VERSION, NEWEST_VERSIONS["REDIS"] + 1)
    return [
        *(RdbFormat("REDIS", version) for version in redis),
        RdbFormat("VALKEY", NEWEST_VERSIONS["VALKEY"]),
    ]


def has_checksum(format_: RdbFormat | None) -> bool:
    """Return whether an 8-byte checksum follows the EOF opcode (Redis 2.6 and later)."""
    return format_ is None or format_.version >= _MIN_CHECKSUM_VERSION


def supports_redis_type(format_: RdbFormat | None, kind: int) -> bool:
    """Return whether a format supports a Redis type or opcode. True if the format is None."""
    return format_ is None or (
        format_.magic == "REDIS" and format_.version >= MIN_VERSION_BY_TYPE[kind]
    )


def get_value_skippers(format_: RdbFormat | None) -> dict[int, ValueSkipper]:
    """Return the skip function for each value type in a format.

    Template hashes are left to `templates`. Types of later formats are left out, so that damage is
    less likely to be mistaken for a record.
    """
    types = _SHARED_SKIPPERS | {
        kind: skip for kind, skip in _REDIS_SKIPPERS.items() if supports_redis_type(format_, kind)
    }
    if format_ is None or is_newer(format_):
        types.pop(GCRA, None)  # it is numbered after all other types, so its number changes
    return types | _VALKEY_SKIPPERS if format_ is None or format_.magic == "VALKEY" else types


def _skip_single_string(data: Data, offset: int, strings: list[int], *, before: int = 0) -> int:
    """Skip `before` bytes followed by a single string."""
    strings.append(offset + before)
    return skip_string(data, offset + before)


def skip_counted(
    data: Data, at: int, strings: list[int], *, each: int, after: int = 0, numbered: bool = False
) -> int:
    """Skip a length-prefixed sequence of elements.

    Args:
        data: The file contents.
        at: The offset of the element count.
        strings: Output list that receives the offset of each string.
        each: Number of strings per element.
        after: Number of extra bytes after each element's strings.
        numbered: Whether each element starts with a number.
    """
    count, at = read_count(data, at)
    for _ in range(count):
        if numbered:
            at = read_length(data, at)[1]
        for _ in range(each):
            strings.append(at)
            first = data[at]  # most strings are short, and this loop takes most of the time
            at = at + 1 + first if first < LENGTH_6BIT_LIMIT else skip_string(data, at)
        at += after
    return at


def read_count(data: Data, at: int) -> tuple[int, int]:
    """Decode the element count at `at` and return (count, next offset)."""
    count, at = read_length(data, at)
    if count > len(data) - at:
        raise ValueError("the element count exceeds the remaining bytes")
    return count, at


def _skip_text_scores(data: Data, offset: int, strings: list[int]) -> int:
    count, offset = read_count(data, offset)
    for _ in range(count):
        strings.append(offset)
        offset = skip_string(data, offset)
        offset += 1 + (data[offset] if data[offset] < _MIN_NONFINITE_MARKER else 0)
    return offset


_MIN_NONFINITE_MARKER = 253
"""Lowest score length byte that encodes NaN or infinity. No data follows these markers."""


def skip_module(data: Data, at: int, _strings: list[int]) -> int:
    """Skip a module ID and the module's data."""
    return skip_module_fields(data, read_length(data, at)[1], [])


def skip_key_metadata(data: Data, at: int) -> int:
    """Skip a key's module metadata, which consists of an ID and data for each class."""
    classes, at = read_count(data, at)
    for _ in range(classes):
        at = skip_module_fields(data, at + _CLASS_ID_BYTES, [])
    return at


_CLASS_ID_BYTES = 4


def skip_module_fields(data: Data, at: int, strings: list[int]) -> int:
    """Skip module data, which is a sequence of type-tagged fields."""
    while True:
        field, at = read_length(data, at)
        if field == 0:
            return at
        if field not in _MODULE_FIELDS:
            raise ValueError("invalid module data")
        if _MODULE_FIELDS[field] is skip_string:
            strings.append(at)
        at = _MODULE_FIELDS[field](data, at)


_MODULE_FIELDS: Mapping[int, Callable[[Data, int], int]] = {
    1: lambda data, offset: read_length(data, offset)[1],
    2: lambda data, offset: read_length(data, offset)[1],
    3: lambda _data, offset: offset + 4,
    4: lambda _data, offset: offset + 8,
    5: skip_string,
}
"""Skip functions for module field types: signed and unsigned integers, floats, doubles and strings.
"""


def _skip_stream(data: Data, offset: int, strings: list[int], *, version: int) -> int:
    """Skip a stream: its nodes and counters, its groups, and its idempotent producers."""
    offset = skip_counted(data, offset, strings, each=2)
    offset = skip_numbers(data, offset, 3 if version == 1 else 8)
    groups, offset = read_count(data, offset)
    for _ in range(groups):
        offset = _skip_group(data, offset, strings, version)
    return _skip_producers(data, offset) if version >= _PRODUCERS_VERSION else offset


_ACTIVE_TIME_VERSION = 3
_PRODUCERS_VERSION = 4
NACK_STREAM_VERSION = 5
_ENTRY_ID_BYTES = 16
_TIME_BYTES = 8


def _skip_group(data: Data, offset: int, strings: list[int], version: int) -> int:
    """Skip a consumer group: pending entries, consumers, and the entries that XNACK released."""
    consumers, offset = read_count(data, skip_to_consumers(data, offset, strings, version))
    for _ in range(consumers):
        offset = _skip_single_string(data, offset, strings) + _TIME_BYTES * (
            1 + (version >= _ACTIVE_TIME_VERSION)
        )
        offset = _skip_entry_ids(data, offset)
    return _skip_entry_ids(data, offset) if version >= NACK_STREAM_VERSION else offset


def skip_to_consumers(data: Data, at: int, strings: list[int], version: int) -> int:
    """Skip the name, the position and the pending entries of a consumer group."""
    at = skip_numbers(data, _skip_single_string(data, at, strings), 2 if version == 1 else 3)
    pending, at = read_count(data, at)
    for _ in range(pending):
        at = read_length(data, at + _ENTRY_ID_BYTES + _TIME_BYTES)[1]  # its number of deliveries
    return at


def _skip_entry_ids(data: Data, offset: int) -> int:
    count, offset = read_count(data, offset)
    return offset + _ENTRY_ID_BYTES * count


def _skip_producers(data: Data, offset: int) -> int:
    """Skip XADD IDMP state: two limits, each producer's message IDs and two counters.

    The IDs are not collected as value strings because IDMPAUTO IDs are binary digests.
    """
    producers, offset = read_count(data, skip_numbers(data, offset, 2))
    for _ in range(producers):
        messages, offset = read_count(data, skip_string(data, offset))
        for _ in range(messages):
            offset = skip_numbers(data, skip_string(data, offset), 2)
    return skip_numbers(data, offset, 2)


def skip_numbers(data: Data, at: int, count: int) -> int:
    """Skip `count` length-encoded numbers and return the next offset."""
    for _ in range(count):
        at = read_length(data, at)[1]
    return at


def _skip_array(data: Data, offset: int, strings: list[int]) -> int:
    """Skip an array: its cursor if it has one, then the index, tag and value of each element."""
    count, offset = read_count(data, offset)
    has_cursor, offset = read_length(data, offset)
    if not count or has_cursor > 1:
        raise ValueError("invalid array")
    offset = skip_numbers(data, offset, has_cursor)
    for _ in range(count):
        tag, offset = read_length(data, read_length(data, offset)[1])
        if tag in _ARRAY_STRINGS:
            offset = _skip_single_string(data, offset, strings)
        elif tag in _ARRAY_NUMBERS:
            offset += 8
        else:
            raise ValueError("invalid array element")
    return offset


# Tags of long and short strings, and of integers and doubles.
_ARRAY_STRINGS = (0, 3)
_ARRAY_NUMBERS = (1, 2)

_SHARED_SKIPPERS: dict[int, ValueSkipper] = {
    STRING: _skip_single_string,
    1: partial(skip_counted, each=1),
    SET: partial(skip_counted, each=1),
    3: _skip_text_scores,
    HASH: partial(skip_counted, each=2),
    SORTED_SET: partial(skip_counted, each=1, after=8),
    MODULE: skip_module,
    **dict.fromkeys((ZIPMAP, 10, 11, 12, 13, 16, 17, 20), _skip_single_string),
    14: partial(skip_counted, each=1),
    18: partial(skip_counted, each=1, numbered=True),
    **{kind: partial(_skip_stream, version=STREAM_VERSIONS[kind]) for kind in (15, 19, 21)},
}

_REDIS_SKIPPERS: dict[int, ValueSkipper] = {
    22: partial(skip_counted, each=2, numbered=True),  # 22 and 23: release candidates of 7.4
    23: _skip_single_string,
    REDIS_HASH_WITH_TTLS: lambda data, offset, strings: skip_counted(
        data, offset + _TIME_BYTES, strings, each=2, numbered=True
    ),
    25: partial(_skip_single_string, before=_TIME_BYTES),
    **{kind: partial(_skip_stream, version=STREAM_VERSIONS[kind]) for kind in (26, 27)},
    ARRAY: _skip_array,
    GCRA: lambda data, offset, _strings: read_length(data, offset)[1],
}

_VALKEY_SKIPPERS: dict[int, ValueSkipper] = {
    VALKEY_HASH_WITH_TTLS: partial(skip_counted, each=2, after=8)
}
