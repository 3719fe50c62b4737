"""Parses Redis 8.10 hash templates, which store shared field names only once.

Templates are stored before the first key in an RDB, and hashes refer to them by ID. DUMP writes
types with inline field names, which are also valid in an RDB.
"""

from collections.abc import Iterator, Mapping, Sequence

from sturdis.model.rdb import layouts, packed
from sturdis.model.rdb.encoding import Data, read_length, read_string, skip_string

Fields = tuple[bytes, ...]

_PACKED_TYPES = (layouts.PACKED_TEMPLATE_HASH, layouts.PACKED_TEMPLATE_REFERENCE)
"""Types stored as a single listpack that starts with the template ID."""

TYPES = frozenset((*_PACKED_TYPES, layouts.TEMPLATE_HASH, layouts.TEMPLATE_REFERENCE))

_FIELDS_IN_LISTPACK = 0
_FIELDS_AS_STRINGS = 1


def read_fields(data: Data, at: int) -> tuple[Fields, int]:
    """Read a length-prefixed list of field names, and return it with its end offset.

    Raises:
        ValueError: The field names are corrupt.
    """
    strings: list[int] = []
    end = layouts.skip_counted(data, at, strings, each=1)
    return _validate_fields([read_string(data, start)[0] for start in strings]), end


def _validate_fields(fields: Sequence[bytes]) -> Fields:
    if not fields or list(fields) != sorted(set(fields), key=lambda field: (len(field), field)):
        raise ValueError("damaged hash template: its fields are not in order")
    return tuple(fields)


def skip_hash(
    data: Data, kind: int, at: int, strings: list[int], templates: Mapping[int, Fields]
) -> tuple[Fields, int]:
    """Skip the hash at `at` and return (field names, next offset).

    Args:
        data: The file contents.
        kind: One of `TYPES`.
        at: The offset of the value.
        strings: Output list that receives the offset of each value string.
        templates: The file's templates, keyed by ID.

    Raises:
        ValueError: The hash is corrupt or its template is missing.
    """
    if kind == layouts.PACKED_TEMPLATE_REFERENCE:
        fields = _get_template(templates, int(packed.parse_listpack(read_string(data, at)[0])[0]))
    elif kind == layouts.TEMPLATE_REFERENCE:
        number, at = read_length(data, at)
        fields = _get_template(templates, number)
    else:
        fields, at = _read_inline_fields(data, at)
    for _ in range(1 if kind in _PACKED_TYPES else len(fields)):
        strings.append(at)
        at = skip_string(data, at)
    return fields, at


def _get_template(templates: Mapping[int, Fields], number: int) -> Fields:
    if number not in templates:
        raise ValueError("the hash's template is missing")
    return templates[number]


def _read_inline_fields(data: Data, at: int) -> tuple[Fields, int]:
    form, at = read_length(data, at)
    if form == _FIELDS_AS_STRINGS:
        return read_fields(data, at)
    if form != _FIELDS_IN_LISTPACK:
        raise ValueError("damaged hash template: unknown encoding")
    listpack, at = read_string(data, at)
    return _validate_fields(packed.parse_listpack(listpack)), at


def iter_elements(data: Data, kind: int, fields: Fields, strings: Sequence[int]) -> Iterator[bytes]:
    """Yield a hash's alternating fields and values.

    Raises:
        ValueError: The field and value counts do not match.
    """
    values = [read_string(data, at)[0] for at in strings]
    if kind in _PACKED_TYPES:
        values = packed.parse_listpack(values[0])[1:]
    for pair in zip(fields, values, strict=True):
        yield from pair
