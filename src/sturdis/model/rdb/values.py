"""Decodes RDB values and checks that Redis would load them."""

from collections.abc import Callable, Iterator, Mapping
from itertools import islice

from sturdis.model.rdb import layouts, packed, templates
from sturdis.model.rdb.encoding import Data, read_length, read_string
from sturdis.model.rdb.layouts import HASH, SET, SORTED_SET
from sturdis.model.rdb.records import RdbRecord, RecordError

_UNPACKERS: Mapping[int, Callable[[bytes], list[bytes]]] = {
    layouts.ZIPMAP: packed.parse_zipmap,
    11: packed.parse_intset,
    **dict.fromkeys((10, 12, 13, 14), packed.parse_ziplist),
    **dict.fromkeys((16, 17, 18, 20, 23, 25), packed.parse_listpack),
}
"""Parser for each type that is stored as packed collections."""

PACKED_TYPES = frozenset(_UNPACKERS)

_PACKED_SORTED_SETS = (12, 17)
_PACKED_HASHES_WITH_TTLS = (23, 25)
_QUICKLIST = 18
_PLAIN_NODE = 1

_MODULES = (6, 7)
_EMPTY_ALLOWED_TYPES = (*layouts.STREAM_VERSIONS, *_MODULES, layouts.ARRAY, layouts.GCRA)
"""Types for which `iter_elements` may yield nothing. Servers delete empty keys of other types."""

_UNIQUE_ELEMENT_STRIDES = {
    **dict.fromkeys((SET, 3, SORTED_SET, 11, 12, 17, 20), 1),
    **dict.fromkeys((HASH, layouts.ZIPMAP, 13, 16, *layouts.HASHES_WITH_TTLS), 2),
}
"""Stride of the elements that must be unique, by type (1 for every element, 2 for every other)."""

_MAX_ELEMENTS_COMPARED = 1 << 20
"""The maximum number of elements per value checked for duplicates, which uses 100 MB."""


def iter_elements(data: Data, record: RdbRecord) -> Iterator[bytes]:
    """Yield a value's elements, with integers converted to text.

    Hashes yield alternating fields and values. Sorted sets yield members without scores. Streams
    yield listpack entries and the names in their consumer groups. Arrays yield their strings, and
    module values yield nothing.

    Raises:
        ValueError: The value is damaged.
    """
    if record.kind in layouts.STREAM_VERSIONS:
        yield from _iter_stream_elements(data, record)
        return
    if record.kind in templates.TYPES:
        yield from templates.iter_elements(data, record.kind, record.fields, record.strings)
        return
    unpack = _UNPACKERS.get(record.kind)
    for offset in record.strings:
        text, _end = read_string(data, offset)
        if unpack is None or (record.kind == _QUICKLIST and data[offset - 1] == _PLAIN_NODE):
            yield text
        elif record.kind in _PACKED_SORTED_SETS:
            yield from _extract_members(unpack(text))
        elif record.kind in _PACKED_HASHES_WITH_TTLS:
            triples = unpack(text)
            for field, value in zip(triples[::3], triples[1::3], strict=True):
                yield from (field, value)
        else:
            yield from unpack(text)


def _extract_members(members_and_scores: list[bytes]) -> list[bytes]:
    for score in members_and_scores[1::2]:
        float(score)  # a hash whose type is damaged has other values
    return members_and_scores[::2]


def _iter_stream_elements(data: Data, record: RdbRecord) -> Iterator[bytes]:
    nodes, _end = read_length(data, record.value)
    for number, offset in enumerate(record.strings):
        text, _end = read_string(data, offset)
        if number >= 2 * nodes:
            yield text
        elif number % 2:  # the rest are binary IDs
            yield from packed.parse_listpack(text)


def validate(data: Data, record: RdbRecord) -> list[bytes]:
    """Check that a server would load the value of a record.

    Returns:
        The value's elements, up to a limit of one million.

    Raises:
        RecordError: Redis would reject the value.
    """
    try:
        all_elements = iter_elements(data, record)
        sample = list(islice(all_elements, _MAX_ELEMENTS_COMPARED))
        for _element in all_elements:
            pass
    except (IndexError, ValueError) as error:
        raise RecordError(record.start, str(error), record.key) from None
    if not sample and record.kind not in _EMPTY_ALLOWED_TYPES:
        raise RecordError(record.start, "the value has no elements", record.key)
    step = _UNIQUE_ELEMENT_STRIDES.get(record.kind)
    if step is not None:
        unique = sample[::step]
        if len(set(unique)) != len(unique) or len(sample) % step:
            raise RecordError(record.start, "the value contains a duplicate element", record.key)
    return sample
