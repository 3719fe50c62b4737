"""Distinguishes newer RDB formats from corruption. See docs/decisions/repair.md#formats.

The returned strings are shown as the reason in the "written by a newer server" error.
"""

from collections import Counter
from collections.abc import Sequence

from sturdis.model.rdb import encoding, layouts
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.records import UnknownTypeError
from sturdis.model.servers import RdbFormat

_FIRST_OPCODE = 0xE0
"""Lowest byte value treated as an opcode. Opcodes count down from 255 and currently reach 242."""

_PLAUSIBLE_KEY_LENGTHS = range(1, 200)

_TEXT_RUN_BYTES = 256
"""Length of a text run that identifies a candidate type byte as part of a value."""


def detect_by_format(format_: RdbFormat | None) -> str:
    """Return a message if the format is newer than any known format, or an empty string."""
    if format_ is None or not layouts.is_newer(format_):
        return ""
    newest = RdbFormat(format_.magic, layouts.NEWEST_VERSIONS[format_.magic])
    return f"its format is {format_}, but Sturdis only supports formats up to {newest}"


def detect_by_records(
    data: Data, unknown: Sequence[UnknownTypeError], *, has_checksum: bool
) -> str:
    """Describe the first plausible record of unknown type, or return "" if there is none.

    Random bytes can also start with an unknown type, but are rarely followed by a valid key. An
    opcode or encoded key is weaker evidence, and only counts if it recurs or no checksum indicates
    damage.

    Args:
        data: The file contents.
        unknown: Candidate locations of records with unknown types.
        has_checksum: Whether the file has a checksum, which is known not to match.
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
    """Return a one-line description of an unknown record."""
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
