"""Find the intact regions of an incremental file, resynchronizing after corruption.

After an invalid byte, the search continues at the next offset where a run of complete units
(commands or transactions) begins. It skips complete arguments, so that a command embedded in a
job's data is not mistaken for a real one: docs/decisions/repair.md#resynchronisation.
"""

import mmap
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

from msgspec.structs import replace

from sturdis.data.repair import frames, units
from sturdis.data.repair.frames import FrameCorrection
from sturdis.data.repair.units import EXEC_PATTERN, UnknownCommandFilter
from sturdis.data.shared import job_states
from sturdis.model.aof import resp, scan
from sturdis.model.aof.resp import Span
from sturdis.model.aof.scan import CommandScanResult, TailKind
from sturdis.model.rdb.placement import key_prefix

MAX_LOOKBACK_BYTES = 4 << 20
"""How far back to search for the original of a duplicated region, in bytes."""

SAMPLE_BYTES = 64
"""Size of the sample after a damaged range that is used to detect duplicated data."""
MAX_SAMPLE_MATCHES = 16
"""Maximum number of earlier sample matches to compare in full."""
COMPARE_CHUNK_BYTES = 1 << 14
"""Chunk size for byte comparisons."""


def find_duplicate_end(text: bytes, end: int, start: int, least: int) -> int | None:
    """Return the end offset of duplicated commands after a gap, or None if there are none.

    A copy of [a, b) inserted at b breaks the unit that spans b: units are intact up to `end`, and
    again from `start`. It counts as a copy only if the entire region occurs twice, including the
    bytes between `end` and `start`.

    Args:
        text: The file.
        end: End of the last intact unit before the damage.
        start: Start of the intact units after it.
        least: Start of the intact region before the damage.
    """
    sample = text[start : start + SAMPLE_BYTES]
    floor = max(least, start - MAX_LOOKBACK_BYTES)
    offset = end
    for _try in range(MAX_SAMPLE_MATCHES):
        offset = text.rfind(sample, floor, offset + len(sample) - 1) if offset > floor else -1
        if offset < 0:
            return None
        shift = start - offset
        if (
            _count_matching_backward(text, start, shift)
            + _count_matching_forward(text, start, shift)
            >= shift
        ):
            return start + (end - offset)
    return None


def find_repeated_ranges(text: bytes, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges in an intact region that duplicate the preceding commands.

    Event IDs are unique, so a repeated transaction that adds an event must be a duplicate.
    """
    first_offsets: dict[int, int] = {}
    bounds: list[int] = []
    repeat_end = start
    for unit in units.iter_units(text, start, end):
        bounds.append(unit.start)
        if unit.start < repeat_end or not unit.is_transaction:
            continue
        if job_states.find_event_id([command.words for command in unit.commands]) is None:
            continue
        first = first_offsets.setdefault(hash(text[unit.start : unit.end]), unit.start)
        if first < unit.start:
            shift = unit.start - first
            before = min(_count_matching_backward(text, unit.start, shift), unit.start - repeat_end)
            latest = unit.start + _count_matching_forward(text, unit.start, shift) - shift
            repeat_start = max((bound for bound in bounds if bound <= latest), default=-1)
            if repeat_start >= unit.start - before:
                repeat_end = repeat_start + shift
                yield repeat_start, repeat_end


def _count_matching_backward(text: bytes, start: int, shift: int) -> int:
    """Return the length of the match going backward from `start` and `start - shift`."""
    match_length = 0
    while match_length < shift and start - match_length - shift > 0:
        size = min(COMPARE_CHUNK_BYTES, shift - match_length, start - match_length - shift)
        later = text[start - match_length - size : start - match_length]
        earlier = text[start - match_length - size - shift : start - match_length - shift]
        if later != earlier:
            pairs = zip(reversed(later), reversed(earlier), strict=True)
            return match_length + next(n for n, (left, right) in enumerate(pairs) if left != right)
        match_length += size
    return match_length


def _count_matching_forward(text: bytes, start: int, shift: int) -> int:
    """Return the length of the match going forward from `start` and `start - shift`."""
    match_length = 0
    while match_length < shift and start + match_length < len(text):
        size = min(COMPARE_CHUNK_BYTES, shift - match_length, len(text) - start - match_length)
        later = text[start + match_length : start + match_length + size]
        earlier = text[start + match_length - shift : start + match_length - shift + size]
        if later != earlier:
            pairs = zip(later, earlier, strict=True)
            return match_length + next(n for n, (left, right) in enumerate(pairs) if left != right)
        match_length += size
    return match_length


FileBuffer = bytes
"""File contents, as bytes or an `mmap` with the same slicing and search interface."""

CHUNK_BYTES = 1 << 20
MIN_VALID_COMMANDS = 8
"""Number of consecutive valid commands needed to accept a region as intact."""

_CANDIDATE_PATTERN = re.compile(
    rb"\*[1-9][0-9]{0,6}\r\n\$[1-9][0-9]?\r\n[A-Za-z]|\$(?P<size>[0-9]{1,9})\r\n|#TS:"
)
_HEADER_PATTERN = re.compile(rb"\*[1-9][0-9]{0,9}\r\n|#[^\n\0]{0,1021}\n")
_NEXT_TOKEN_PATTERN = re.compile(rb"\$[0-9]{1,9}\r\n|\*[0-9]{1,9}\r\n|#|\Z")
_MULTI_PATTERN = re.compile(rb"\*1\r\n\$5\r\n(?i:MULTI)\r\n")
_PARTIAL_MULTI_PATTERN = re.compile(rb"\*1\r\n|\$5\r\n(?i:MULT)|(?i:ULTI)\r\n")
"""Matches a MULTI command whose start or end is damaged."""


class GapKind(Enum):
    """The kind of damage in a gap."""

    TORN = "an incomplete command"
    OPEN = "a transaction without EXEC"
    NULS = "zero bytes"
    CORRUPT = "corrupt bytes"
    DUPLICATE = "duplicated bytes"


@dataclass(frozen=True)
class DamagedRange:
    """A damaged byte range that the repair drops."""

    start: int
    end: int
    kind: GapKind
    fault: int
    """Offset of the first invalid byte."""

    @property
    def size(self) -> int:
        """The size in bytes."""
        return self.end - self.start


@dataclass(frozen=True)
class FileRegions:
    """A file, split into intact regions and gaps."""

    size: int
    kept: tuple[Span, ...]
    """Intact regions in file order. The first starts at the first command and can be empty."""
    gaps: tuple[DamagedRange, ...]
    corrections: tuple[FrameCorrection, ...] = ()
    """The single-byte corrections that were applied."""


def split_regions(
    text: FileBuffer, arities: Mapping[bytes, int], start: int = 0, *, correcting: bool = True
) -> FileRegions:
    """Split a file into intact and damaged regions, starting at `start`.

    If `correcting` is set and `text` is an mmap, single-byte corruption is fixed in place.
    """
    size = len(text)
    reader = _Reader(text, arities, UnknownCommandFilter(text, arities))
    run = reader.scan_from(start)
    kept = [Span(start, start + run.scan.safe_end)]
    gaps: list[DamagedRange] = []
    corrections: list[FrameCorrection] = []
    while (end := kept[-1].end) < size:
        correction = reader.correct(end, run) if correcting else None
        if correction is not None:
            corrections.append(correction)
            start = reader.get_resume_offset(end, run, correction)
            run = reader.scan_from(start)
            kept[-1] = Span(kept[-1].start, start + run.scan.safe_end)
            continue
        search = _ResyncSearch(reader, end, run)
        resumed = search.find_next()
        start, run = resumed or (size, run)
        kind = _classify_gap(text, Span(end, start), search.first)
        gaps.append(DamagedRange(end, start, kind, search.fault))
        if resumed is None:
            break
        duplicate_end = find_duplicate_end(text, end, start, kept[-1].start)
        intact_end = start + run.scan.safe_end
        # Damage that looks like an annotation can swallow the first line of the next unit. The
        # duplicate would then end inside a unit, so require that it parses completely.
        if (
            duplicate_end
            and duplicate_end <= intact_end
            and not scan.scan(iter_slices(text, Span(start, duplicate_end))).tail_size
        ):
            gaps.append(DamagedRange(start, duplicate_end, GapKind.DUPLICATE, start))
            start = duplicate_end
        kept.append(Span(start, intact_end))
    return FileRegions(size, tuple(kept), tuple(gaps), tuple(corrections))


@dataclass(frozen=True)
class _Reader:
    """Scans a file for valid commands."""

    text: FileBuffer
    arities: Mapping[bytes, int]
    others: UnknownCommandFilter

    def scan_from(self, start: int) -> CommandScanResult:
        """Scan from an offset to the first invalid byte."""
        run = scan.scan_valid_commands(
            _iter_growing_chunks(self.text, start), self.arities, self.others
        )
        end = start + run.scan.safe_end
        if run.scan.tail is not TailKind.CORRUPT or run.in_transaction or start + run.command > end:
            return run
        damaged = self.others.find_corrupt_command(start, end)
        if damaged is None:
            return run
        offset = damaged - start
        return replace(run, scan=replace(run.scan, safe_end=offset, fault=offset), command=offset)

    def correct(self, end: int, run: CommandScanResult) -> FrameCorrection | None:
        """Fix the byte that stopped a scan, or return None if it is not a single-byte error."""
        text: object = self.text
        if run.scan.tail is not TailKind.CORRUPT or not isinstance(text, mmap.mmap):
            return None
        base = end - run.scan.safe_end
        return frames.correct_byte(text, base + run.command, base + run.scan.fault, self.arities)

    def get_resume_offset(
        self, end: int, run: CommandScanResult, correction: FrameCorrection
    ) -> int:
        """Return the offset at which to resume after a correction."""
        # a command whose argument count is too low seems complete, and ends early
        return end if correction.at >= end else end - run.scan.safe_end + run.command


def apply_corrections(
    text: FileBuffer, corrections: Sequence[FrameCorrection], *, right: bool
) -> None:
    """Apply or revert byte corrections in place. Does nothing unless `text` is an mmap."""
    mapped: object = text
    if isinstance(mapped, mmap.mmap):
        for fix in corrections if right else reversed(corrections):
            mapped[fix.at] = fix.right if right else fix.wrong


def _iter_growing_chunks(text: FileBuffer, start: int) -> Iterator[bytes]:
    """Yield chunks of increasing size, since most candidate offsets fail within a few bytes."""
    step = CHUNK_BYTES if start == 0 else 1 << 12
    while start < len(text):
        yield text[start : start + step]
        start += step
        step = min(CHUNK_BYTES, step * 4)


def iter_slices(text: FileBuffer, span: Span) -> Iterator[bytes]:
    """Yield the bytes of a span, `CHUNK_BYTES` at a time."""
    for offset in range(span.start, span.end, CHUNK_BYTES):
        yield text[offset : min(offset + CHUNK_BYTES, span.end)]


def _classify_gap(text: FileBuffer, gap: Span, run: CommandScanResult) -> GapKind:
    if not any(chunk.strip(b"\0") for chunk in iter_slices(text, gap)):
        return GapKind.NULS
    if gap.end == len(text):
        kinds = {
            TailKind.TORN_COMMAND: GapKind.TORN,
            TailKind.OPEN_TRANSACTION: GapKind.OPEN,
            TailKind.NULS: GapKind.NULS,
        }
        return kinds.get(run.scan.tail, GapKind.CORRUPT)
    return GapKind.CORRUPT


class _ResyncSearch:
    """Finds the next intact command or transaction after a damaged range.

    `run` is the scan that stopped at the damage, and `end` is the end offset of the intact data.
    """

    def __init__(self, reader: _Reader, end: int, run: CommandScanResult) -> None:
        self._reader = reader
        self._text = reader.text
        self._end = end
        self.first = run
        base = end - run.scan.safe_end
        self.fault = base + run.scan.fault
        self._command = base + run.command
        self._exec_end: int | None = None
        """End offset of the last EXEC that closed a damaged transaction."""

    def find_next(self) -> tuple[int, CommandScanResult] | None:
        """Return the offset and scan result of the next intact region, or None."""
        offset = self._get_start_offset()
        while match := _CANDIDATE_PATTERN.search(self._text, offset):
            offset = match.start()
            if match["size"] is not None:
                offset = self._find_argument_end(match) or offset + 1
                continue
            run = self._reader.scan_from(offset)
            fault = offset + run.scan.fault
            if run.scan.tail is TailKind.CORRUPT and self._is_transaction_tail(offset, run):
                offset = self._exec_end = self._find_exec_end(fault)
            elif self._is_command_boundary(offset, run):
                return offset, run
            else:
                offset += 1
        return None

    def _get_start_offset(self) -> int:
        """Return the offset to search from, skipping the start of the damaged transaction."""
        text = self._text
        command = max(self._end, self._command)
        if exec_ := EXEC_PATTERN.match(text, command):
            self._exec_end = exec_.end()
            return self._exec_end
        if _MULTI_PATTERN.match(text, command) and self.first.in_transaction:
            return command
        return command + 1

    def _find_argument_end(self, header: re.Match[bytes]) -> int | None:
        """Return the end offset of the argument at `header`, or None if it is incomplete."""
        end = header.end() + int(header["size"])
        text = self._text
        is_complete = text[end : end + 2] == resp.CRLF and _NEXT_TOKEN_PATTERN.match(text, end + 2)
        return end + 2 if is_complete else None

    def _is_transaction_tail(self, start: int, run: CommandScanResult) -> bool:
        """Return whether the commands at `start` reach an EXEC with no matching MULTI."""
        stop_offset = start + run.command
        return bool(EXEC_PATTERN.match(self._text, stop_offset)) and not self._has_multi(
            start, stop_offset
        )

    def _find_exec_end(self, offset: int) -> int:
        match = EXEC_PATTERN.search(self._text, offset)
        return match.end() if match else offset + 1

    def _has_multi(self, start: int, end: int) -> bool:
        """Return whether there is a MULTI between the offsets `start` and `end`."""
        return _MULTI_PATTERN.search(self._text, start, end) is not None

    def _is_command_boundary(self, start: int, run: CommandScanResult) -> bool:
        """Return whether `start` begins a real command rather than one embedded in a value."""
        end = start + run.scan.safe_end
        if end == start:
            return False
        if run.scan.tail is not TailKind.CORRUPT:
            return True
        if not self._has_multi(start, end) and self._may_be_in_transaction(start):
            return False
        if _HEADER_PATTERN.match(self._text, end):
            return True
        after = self._text[end : end + 3]
        return not after.startswith(b"\r\n") and self._has_enough_commands(start, end)

    def _may_be_in_transaction(self, start: int) -> bool:
        """Return whether the next commands might be in a transaction whose MULTI was lost."""
        if self._exec_end is None and self.first.in_transaction:
            return True
        search_start = self._end if self._exec_end is None else self._exec_end
        return _PARTIAL_MULTI_PATTERN.search(self._text, search_start, start) is not None

    def _has_enough_commands(self, start: int, end: int) -> bool:
        text = self._text[start : min(end, start + CHUNK_BYTES)]
        return len(re.findall(rb"(?:\A|\r\n)(?=\*[1-9])", text)) >= MIN_VALID_COMMANDS


_SELECT_PATTERN = re.compile(rb"\$6\r\n(?i:SELECT)\r\n\$[0-9]{1,2}\r\n([0-9]{1,10})\r\n")
MAX_TRACKED_PREFIXES = 200_000
"""Maximum number of entries in the prefix-to-database map."""


def find_selected_databases(text: bytes) -> set[int]:
    """Return all databases selected in a file, including in damaged regions."""
    return {int(match[1]) for match in _SELECT_PATTERN.finditer(text)}


AMBIGUOUS_DB = -1
"""Placeholder for a key prefix that appears in more than one database."""


class DatabaseIndex:
    """Records the database of each key prefix, to infer a lost SELECT."""

    def __init__(self, seen: Iterable[int]) -> None:
        self.seen = frozenset(seen) or frozenset({0})
        self._db_by_prefix: dict[bytes, int] = {}

    @classmethod
    def from_keys(cls, keys: Iterable[tuple[int, bytes]]) -> "DatabaseIndex":
        """Build the index from (database, key) pairs."""
        index = cls(())
        databases = set()
        for db, key in keys:
            databases.add(db)
            index.record_key(key, db)
        index.seen = frozenset(databases) or index.seen
        return index

    @property
    def single_db(self) -> int | None:
        """The only database in use, or None if there is not exactly one."""
        return next(iter(self.seen)) if len(self.seen) == 1 else None

    def record_key(self, key: bytes, db: int) -> None:
        """Record which database a key belongs to."""
        prefix = key_prefix(key)
        if self._db_by_prefix.setdefault(prefix, db) != db and self._db_by_prefix[prefix] >= 0:
            self._db_by_prefix[prefix] = AMBIGUOUS_DB
        elif len(self._db_by_prefix) > MAX_TRACKED_PREFIXES:
            self._db_by_prefix.pop(prefix)

    def infer(self, keys: Iterable[bytes], following: int | None) -> int | None:
        """Infer the database from a set of keys. Return None if it is ambiguous.

        Args:
            keys: The keys of all commands from the gap to the next SELECT.
            following: The database of that SELECT. Servers write one only to change the database.
        """
        if self.single_db is not None:
            return self.single_db
        known_dbs = {
            db
            for key in keys
            if (db := self._db_by_prefix.get(key_prefix(key), AMBIGUOUS_DB)) != AMBIGUOUS_DB
        }
        if len(known_dbs) == 1:
            return None if following in known_dbs else known_dbs.pop()
        remaining = self.seen - {following}
        if not known_dbs and following is not None and len(remaining) == 1:
            return next(iter(remaining))
        return None
