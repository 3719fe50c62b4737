"""Verifies the integrity of an RDB file using its trailing checksum.

The checksum is a CRC-64 of all preceding bytes, or zero with `rdbchecksum no`. Formats before
version 5 have no checksum. Before 7.0, Redis appended AOF commands to the RDB in the same file, and
newer servers can still load such a base file.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import cache
from typing import Any

from sturdis.model import servers
from sturdis.model.rdb import layouts, newer_formats, records
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.records import CHECKSUM_BYTES, RdbRecord, RecordError, UnknownTypeError

_AOF_START_PATTERN = re.compile(rb"\*2\r\n\$6\r\nSELECT\r\n")
"""Matches the SELECT command that starts the AOF section after an RDB."""

_MISMATCH_MESSAGE = "the checksum does not match"
_NO_CHECKSUM = bytes((records.EOF, *bytes(CHECKSUM_BYTES)))


class ChecksumStatus(Enum):
    """The result of checksum verification."""

    RIGHT = "right"
    ABSENT = "absent"
    WRONG = "wrong"


@dataclass(frozen=True)
class RdbCheckResult:
    """The result of an RDB integrity check."""

    format: servers.RdbFormat | None
    """The RDB format, corrected if the checksum shows a damaged header, or None if not an RDB."""
    checksum: ChecksumStatus
    end: int
    """The offset after the checksum, where AOF commands may follow. Falls back to the file size."""
    problem: str = ""
    """A one-line description of the problem."""
    unchecked: str = ""
    """A one-line reason why neither the checksum nor the records could be verified."""

    @property
    def intact(self) -> bool:
        """Whether no damage was found."""
        return not self.problem


@cache
def _get_crc64_model() -> Any:
    import anycrc

    return anycrc.Model("CRC64-REDIS")


def crc64(data: Data | memoryview, value: int = 0) -> int:
    """Return the CRC-64 of `data`, continuing from the running checksum `value`."""
    crc: int = _get_crc64_model().calc(data, value)
    return crc


def compute_residue(data: Data, end: int) -> int:
    """Return the CRC-64 of the first `end` bytes, which is 0 if they end in a valid checksum."""
    with memoryview(data) as view, view[:end] as part:
        return crc64(part)


def passes_checksum(data: Data) -> bool:
    """Return whether an RDB's checksum is correct or absent, as a server would check it."""
    format_ = servers.parse_rdb_format(data[: records.HEADER_BYTES])
    if not layouts.has_checksum(format_) or layouts.is_newer(format_):
        return True
    return not any(data[-CHECKSUM_BYTES:]) or compute_residue(data, len(data)) == 0


def is_end(data: Data, end: int) -> bool:
    """Return whether an offset is at the end of the file or at the start of AOF commands."""
    return end == len(data) or _AOF_START_PATTERN.match(data, end) is not None


def iter_possible_ends(data: Data) -> Iterator[int]:
    """Yield candidate RDB end offsets: the end of the file or the start of AOF commands."""
    yield len(data)
    first = None
    for commands in _AOF_START_PATTERN.finditer(data, records.HEADER_BYTES + CHECKSUM_BYTES):
        end = commands.start()
        if data[end - CHECKSUM_BYTES - 1] == records.EOF:
            yield end
            return
        first = first or end
    if first is not None:  # the EOF opcode itself may be damaged
        yield first


def has_stored_checksum(data: Data) -> bool:
    """Return whether an RDB has a checksum, or had one before its end was damaged."""
    format_ = servers.parse_rdb_format(data[: records.HEADER_BYTES])
    return layouts.has_checksum(format_) and _find_end_without_checksum(data) is None


def _find_end_without_checksum(data: Data) -> int | None:
    """Return the end offset of an RDB written with `rdbchecksum no`, otherwise None."""
    ends = iter_possible_ends(data)
    return next((end for end in ends if data[end - len(_NO_CHECKSUM) : end] == _NO_CHECKSUM), None)


def verify(data: Data, *, by_records: bool = False) -> RdbCheckResult:
    """Verify an RDB. This takes 0.5s per GB, or 10s if the checksum is absent or wrong.

    An unknown newer format could use a different checksum and encodings. It is only reported as
    damaged if the checksum matches with a known format's header.

    Args:
        data: The RDB, optionally followed by AOF commands.
        by_records: Also check that the records extend to the checksum (10s per GB).
            A crafted file can hide commands after the RDB and still have a valid
            checksum.
    """
    format_ = servers.parse_rdb_format(data[: records.HEADER_BYTES])
    if format_ is None:
        return RdbCheckResult(None, ChecksumStatus.WRONG, len(data), "the file has no RDB header")
    for end in iter_possible_ends(data) if layouts.has_checksum(format_) else ():
        if data[end - CHECKSUM_BYTES - 1] == records.EOF and compute_residue(data, end) == 0:
            problem = _check_hidden_commands(data, end, format_) if by_records else ""
            return RdbCheckResult(format_, ChecksumStatus.RIGHT, end, problem)
    return _detect_damaged_header(data, format_) or _verify_records(data, format_)


def _detect_damaged_header(data: Data, format_: servers.RdbFormat) -> RdbCheckResult | None:
    """Use the checksum to detect a corrupt header version. Return None if not detected."""
    for end in iter_possible_ends(data):
        is_long_enough = end > records.HEADER_BYTES + CHECKSUM_BYTES
        if not is_long_enough or data[end - CHECKSUM_BYTES - 1] != records.EOF:
            continue
        if not any(data[end - CHECKSUM_BYTES : end]):
            continue
        with memoryview(data) as view, view[records.HEADER_BYTES : end] as body:
            for candidate in layouts.list_checksummed_formats():
                if crc64(body, crc64(str(candidate).encode())) == 0:
                    problem = f"the header says {format_}, but the checksum matches {candidate}"
                    return RdbCheckResult(candidate, ChecksumStatus.WRONG, end, problem)
    return None


def _check_hidden_commands(data: Data, end: int, format_: servers.RdbFormat) -> str:
    """Return an error message if the records stop before `end`, or an empty string."""
    try:
        records_end = _read_to_end(data).end
    except RecordError as error:
        is_unknown = isinstance(error, UnknownTypeError) or layouts.is_newer(format_)
        return "" if is_unknown else str(error)
    return (
        ""
        if records_end == end
        else f"byte {records_end}: there are commands after the end of the RDB data"
    )


def has_hidden_commands(data: Data, verdict: RdbCheckResult) -> bool:
    """Check for extra bytes between the RDB's end and a valid checksum (10s per GB)."""
    try:
        return verdict.checksum is ChecksumStatus.RIGHT and _read_to_end(data).end < verdict.end
    except RecordError:
        return False


def _verify_records(data: Data, format_: servers.RdbFormat) -> RdbCheckResult:
    """Check an RDB whose checksum is absent or wrong."""
    checksum = ChecksumStatus.WRONG if has_stored_checksum(data) else ChecksumStatus.ABSENT
    presumed_end = _find_end_without_checksum(data) or len(data)
    unchecked = newer_formats.detect_by_format(format_)
    try:
        end = find_end(data)
    except RecordError as error:
        if unchecked:
            return RdbCheckResult(format_, checksum, presumed_end, unchecked=unchecked)
        if not isinstance(error, UnknownTypeError):
            return RdbCheckResult(format_, ChecksumStatus.WRONG, len(data), str(error))
        if checksum is ChecksumStatus.WRONG:
            return RdbCheckResult(format_, checksum, len(data), _MISMATCH_MESSAGE)
        unchecked = newer_formats.detect_by_records(data, [error], has_checksum=False) or str(error)
        return RdbCheckResult(format_, checksum, presumed_end, unchecked=unchecked)
    if not layouts.has_checksum(format_) or not any(data[end - CHECKSUM_BYTES : end]):
        return RdbCheckResult(format_, ChecksumStatus.ABSENT, end)
    return RdbCheckResult(
        format=format_,
        checksum=ChecksumStatus.WRONG,
        end=end,
        problem="" if unchecked else _MISMATCH_MESSAGE,
        unchecked=unchecked,
    )


def detect_newer_format(data: Data, verdict: RdbCheckResult) -> str:
    """Describe any newer-format data in an intact RDB, or return "". Takes 10s per GB."""
    if not verdict.intact:
        return ""
    if reason := newer_formats.detect_by_format(verdict.format):
        return reason
    try:
        _read_to_end(data)
    except UnknownTypeError as error:
        if verdict.checksum is ChecksumStatus.RIGHT:
            return newer_formats.describe(error)
        return newer_formats.detect_by_records(data, [error], has_checksum=False)
    except RecordError:
        pass
    return ""


def find_end(data: Data) -> int:
    """Read all records, and return the offset after the RDB's checksum.

    Raises:
        RecordError: A record cannot be read.
    """
    last = _read_to_end(data)
    if not is_end(data, last.end):
        raise RecordError(last.start, "unexpected data after the end of the RDB")
    return last.end


def _read_to_end(data: Data) -> RdbRecord:
    """Read all records, and return the EOF record."""
    reader = records.Reader(data)
    record = reader.read(records.HEADER_BYTES)
    while record.kind != records.EOF:
        record = reader.read(record.end)
    return record
