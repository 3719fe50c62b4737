"""Distinguishes a newer server's data from damage: docs/decisions/repair.md#formats.

The lines returned here are the reason after "written by a newer server".
"""

from collections import Counter
from collections.abc import Sequence

from sturdis.model.rdb import encoding, layouts
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.records import UnknownTypeError
from sturdis.model.servers import RdbFormat

_FIRST_OPCODE = 0xE0
"""Opcodes are numbered down from 255, and have reached 242."""

_PLAUSIBLE_KEY_LENGTHS = range(1, 200)

_TEXT_RUN_BYTES = 256
"""If this many bytes from a supposed type byte are text, they belong to a value."""


def detect_by_format(format_: RdbFormat | None) -> str:
    """Return a message if a format is newer than all known ones; otherwise ""."""
    if format_ is None or not layouts.is_newer(format_):
        return ""
    newest = RdbFormat(format_.magic, layouts.NEWEST_VERSIONS[format_.magic])
    return f"its format is {format_}, but Sturdis only supports formats up to {newest}"


def detect_by_records(
    data: Data, unknown: Sequence[UnknownTypeError], *, has_checksum: bool
) -> str:
    """Describe the first unknown type that looks like a record; "" if all look like damage.

    Random bytes begin with an unknown type, too, but hardly ever go on with a key. An opcode or an
    encoded key is weaker evidence: it counts if it recurs, or if no checksum shows any damage.

    Args:
        data: The file.
        unknown: Where records of unknown types may begin.
        has_checksum: Whether the file has a checksum, which is wrong then.
    """
    weak_candidates = [error for error in unknown if _is_opcode_or_encoded_key(data, error.type_at)]
    type_counts = Counter(data[error.type_at] for error in weak_candidates)
    confirmed_offsets = {
        error.start
        for error in weak_candidates
        if not has_checksum or type_counts[data[error.type_at]] > 1
    }
    for error in unknown:
        if error.start in confirmed_offsets or has_text_key(data, error.type_at):
            return describe(error)
    return ""


def describe(error: UnknownTypeError) -> str:
    """Return one line that names an unknown record."""
    return f"it contains a record of {error.why} at byte {error.type_at}"


def _is_opcode_or_encoded_key(data: Data, at: int) -> bool:
    return data[at] >= _FIRST_OPCODE or not encoding.ENCODED_STRING_MARKERS.isdisjoint(
        data[at + 1 : at + 2]
    )


def has_text_key(data: Data, at: int) -> bool:
    """Return whether a plausible text key follows the supposed type byte at offset `at`."""
    try:
        size, start = encoding.read_length(data, at + 1)
    except (IndexError, ValueError):
        return False
    if size not in _PLAUSIBLE_KEY_LENGTHS or start + size >= len(data):
        return False
    return _is_text(data[start : start + size]) and not _is_text(data[at : at + _TEXT_RUN_BYTES])


def _is_text(text: bytes) -> bool:
    return text.isascii() and text.decode().isprintable()
