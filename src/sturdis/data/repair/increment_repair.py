"""Decides which commands to keep, drop or rewrite in damaged incremental AOF files.

Everything before the first gap is kept byte for byte. After it, each unit (a single command or a
transaction) is kept with its database. A command that pops a job by position is rewritten to name
the job if its unit identifies it, and is otherwise dropped and reported:
docs/decisions/repair.md#jobs.

An increment is an incremental file of the AOF, and a gap is a damaged range of its bytes.
"""

import re
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from sturdis.data.repair import regions
from sturdis.data.repair.frames import FrameCorrection
from sturdis.data.repair.regions import (
    DamagedRange,
    DatabaseIndex,
    FileRegions,
    find_selected_databases,
)
from sturdis.data.repair.units import AtomicWrite, encode_command, iter_units
from sturdis.data.shared import job_states
from sturdis.data.shared.job_states import InferredJobState, JobIdentity
from sturdis.model.aof.resp import CommandArgs, Span

MAX_NOTES = 1_000
"""Maximum number of dropped commands that are reported individually."""

MAX_GAP_SCAN_BYTES = 1 << 20
"""Maximum number of bytes to search for key names in each damaged range."""


@dataclass(frozen=True)
class IncrementalFile:
    """The name and content of an AOF file to repair."""

    name: str
    text: bytes
    lost_before: bool = False
    """Whether a file before this one is missing or damaged."""
    start: int = 0
    """Offset of the first command; nonzero after an RDB preamble."""
    correcting: bool = True
    """Whether to fix single-byte corruption."""


@dataclass(frozen=True)
class CommandNote:
    """A dropped or modified command, with the reason."""

    file: str
    offset: int
    command: str
    why: str


class PieceTable:
    """The content of a repaired file: ranges of the original, interleaved with new bytes.

    A 10 GiB file can have millions of pieces, so ranges are stored in an array of integers and all
    new bytes in one buffer.
    """

    def __init__(self) -> None:
        self._bounds = array("Q")
        """Flattened triples of (range start, range end, end offset of the new bytes that follow).
        """
        self._new_bytes = bytearray()

    def append_range(self, start: int, end: int) -> None:
        """Append a range of the original file."""
        bounds = self._bounds
        previous_written_end = bounds[-4] if len(bounds) > 3 else 0  # noqa: PLR2004  two triples
        if bounds and bounds[-2] == start and bounds[-1] == previous_written_end:
            bounds[-2] = end
        elif end > start:
            bounds.extend((start, end, len(self._new_bytes)))

    def write(self, text: bytes) -> None:
        """Append new bytes."""
        if not self._bounds:
            self._bounds.extend((0, 0, 0))
        self._new_bytes += text
        self._bounds[-1] = len(self._new_bytes)

    @property
    def kept_bytes(self) -> int:
        """The number of bytes kept from the original."""
        return sum(self._bounds[1::3]) - sum(self._bounds[::3])

    def is_unchanged(self, size: int) -> bool:
        """Return whether the pieces are exactly the original file of `size` bytes."""
        return not self._new_bytes and self.kept_bytes == size

    def __iter__(self) -> Iterator[Span | bytes]:
        """Yield the original's ranges and the new bytes, in file order."""
        written_start = 0
        for index in range(0, len(self._bounds), 3):
            start, end, written_end = self._bounds[index : index + 3]
            if end > start:
                yield Span(start, end)
            if written_end > written_start:
                yield bytes(self._new_bytes[written_start:written_end])
            written_start = written_end


@dataclass(frozen=True)
class RepairedFile:
    """The result of repairing a single file."""

    name: str
    size: int
    """Original size of the file's commands, in bytes."""
    gaps: tuple[DamagedRange, ...]
    pieces: PieceTable
    units: int
    """The number of commands and transactions kept after the first damaged range."""
    kept: tuple[Span, ...] = ()
    """The intact regions of the original file."""
    corrections: tuple[FrameCorrection, ...] = ()
    """The single-byte corrections that were applied."""

    @property
    def changed(self) -> bool:
        """Whether the content differs from the original."""
        return bool(self.corrections) or not self.pieces.is_unchanged(self.size)

    def iter_chunks(self, text: bytes) -> Iterator[bytes]:
        """Yield the repaired commands, given the damaged file."""
        for piece in self.pieces:
            if isinstance(piece, bytes):
                yield piece
            else:
                yield from regions.iter_slices(text, piece)


@dataclass
class RepairedFiles:
    """The repaired incremental files, and the job states inferred from their commands."""

    files: list[RepairedFile] = field(default_factory=list)
    observed_states: dict[JobIdentity, InferredJobState] = field(default_factory=dict)
    """Each job's last known state, based on the commands after a damaged range."""
    notes: list[CommandNote] = field(default_factory=list)
    unnoted: int = 0
    """The number of dropped commands beyond the first `MAX_NOTES`."""
    explicit: int = 0
    """The number of pop commands that were rewritten to use an explicit job ID."""
    duplicates: int = 0
    """The number of duplicate commands and transactions."""
    lost: list[bytes] = field(default_factory=list)
    """The first `MAX_GAP_SCAN_BYTES` bytes of each damaged range."""
    databases: DatabaseIndex = field(default_factory=lambda: DatabaseIndex({0}))
    """Maps each key prefix to its database."""

    @property
    def damaged(self) -> bool:
        """Whether the repair drops or modifies any data."""
        return any(file.gaps or file.changed for file in self.files)

    def note(self, note: CommandNote) -> None:
        """Record a dropped command."""
        if len(self.notes) < MAX_NOTES:
            self.notes.append(note)
        else:
            self.unnoted += 1


_POP_COMMANDS = frozenset(b"LMOVE LPOP RPOP RPOPLPUSH ZPOPMAX ZPOPMIN".split())
"""Commands that pop by position."""

_EDIT_COMMANDS = frozenset(b"APPEND BITFIELD LSET RENAME RENAMENX SETBIT SETRANGE".split())
"""Commands that edit an existing value. If an earlier write is lost, they are dropped.

Counter and list commands are excluded. Dropping INCRs would make an application reuse IDs, and
dropping RPOPs would make its workers repeat every task."""

_QUEUE_KEY_SUFFIX = re.compile(rb":(?:events|marker|stalled-check)\r\n")
"""Suffixes of the keys that BullMQ and Bull write constantly."""

MAX_PREFIX_BYTES = 512
"""Maximum length of a queue's key prefix, in bytes."""


def find_queue_prefixes(text: bytes, start: int = 0) -> Iterator[bytes]:
    """Yield the queue's key prefix for each `events`, `marker` or `stalled-check` key in a file."""
    for end in _QUEUE_KEY_SUFFIX.finditer(text, start):
        line_start = text.rfind(b"\r\n", max(0, end.start() - MAX_PREFIX_BYTES), end.start())
        if line_start >= 0:
            yield text[line_start + 2 : end.start()]


MAX_MENTION_CACHE_SIZE = 100_000
"""Maximum number of cached results for key lookups in damaged data."""


def repair_increments(
    increments: Sequence[IncrementalFile],
    arities: Mapping[bytes, int],
    *,
    deep: bool = False,
    base_keys: Iterable[tuple[int, bytes]] = (),
) -> RepairedFiles:
    """Determine which parts of each incremental file to keep.

    Args:
        increments: The incremental files, in load order.
        arities: Known command arities. See `model/aof/scan.scan_valid_commands`.
        deep: Also check commands before the first gap for damage that still parses.
        base_keys: The base file's (database, key) pairs. Read only if no SELECT is readable.
    """
    all_regions = [
        regions.split_regions(file.text, arities, file.start, correcting=file.correcting)
        for file in increments
    ]
    repairer = _IncrementRepairer(deep=deep)
    if (
        deep
        or any(file.gaps for file in all_regions)
        or any(file.lost_before for file in increments)
    ):
        repairer.index_files(increments, all_regions, base_keys)
    for increment, file_regions in zip(increments, all_regions, strict=True):
        repairer.repair_file(increment, file_regions)
    return repairer.mending


class _IncrementRepairer:
    """Processes incremental files in load order, and tracks the data lost so far."""

    def __init__(self, *, deep: bool) -> None:
        self.mending = RepairedFiles()
        self._after_loss = deep
        self._deep = deep
        self._queues: set[bytes] = set()
        """The key prefixes of BullMQ and Bull queues."""
        self._mention_cache: dict[tuple[int, bytes], bool] = {}

    def index_files(
        self,
        increments: Sequence[IncrementalFile],
        all_regions: Sequence[FileRegions],
        base_keys: Iterable[tuple[int, bytes]],
    ) -> None:
        """Collect the queues, the databases, and the database of each key prefix."""
        for file in increments:
            self._queues.update(find_queue_prefixes(file.text, file.start))
        selected_dbs = set[int]().union(
            *(find_selected_databases(file.text) for file in increments)
        )
        self.mending.databases = DatabaseIndex(selected_dbs)
        if not selected_dbs and any(len(file.kept) > 1 for file in all_regions):
            self.mending.databases = DatabaseIndex.from_keys(base_keys)
        if self.mending.databases.single_db is not None:
            return
        for increment, file_regions in zip(increments, all_regions, strict=True):
            self._index_databases(increment, file_regions)

    def _index_databases(self, increment: IncrementalFile, file_regions: FileRegions) -> None:
        for span in file_regions.kept:
            db = 0 if span is file_regions.kept[0] else None
            for unit in iter_units(increment.text, span.start, span.end):
                for command in unit.commands:
                    db = _db_after_command(command.words, db)
                    if db is not None and len(command.words) > 1:
                        self.mending.databases.record_key(command.words[1], db)

    def repair_file(self, increment: IncrementalFile, file_regions: FileRegions) -> None:
        """Determine which parts of a file to keep."""
        writer = _PieceWriter(self, increment)
        self._after_loss = self._after_loss or increment.lost_before
        for number, span in enumerate(file_regions.kept):
            is_first = number == 0
            if not is_first:
                self._after_loss = True
            if self._after_loss:
                writer.process_region(span, 0 if is_first else None, find_repeats=self._deep)
            else:
                writer.pieces.append_range(span.start, span.end)
            self.mending.lost.extend(
                bytes(increment.text[gap.start : min(gap.end, gap.start + MAX_GAP_SCAN_BYTES)])
                for gap in file_regions.gaps
                if gap.start == span.end
            )
        self._after_loss = self._after_loss or bool(file_regions.gaps)
        self.mending.files.append(
            RepairedFile(
                name=increment.name,
                size=file_regions.size - increment.start,
                gaps=file_regions.gaps,
                pieces=writer.pieces,
                units=writer.units,
                kept=file_regions.kept,
                corrections=file_regions.corrections,
            )
        )

    def is_in_lost_bytes(self, key: bytes) -> bool:
        """Return whether a key name appears in the damaged data."""
        lost = self.mending.lost
        if (len(lost), key) not in self._mention_cache:
            if len(self._mention_cache) >= MAX_MENTION_CACHE_SIZE:
                self._mention_cache.clear()
            self._mention_cache[len(lost), key] = any(key in chunk for chunk in lost)
        return self._mention_cache[len(lost), key]

    def is_queue(self, base: bytes) -> bool:
        """Return whether a key prefix belongs to a real BullMQ or Bull queue."""
        return base in self._queues


class _PieceWriter:
    """Assembles the repaired content of a file."""

    def __init__(self, repairer: _IncrementRepairer, increment: IncrementalFile) -> None:
        self._repairer = repairer
        self._increment = increment
        self.pieces = PieceTable()
        self.units = 0

    def process_region(self, span: Span, db: int | None, *, find_repeats: bool) -> None:
        """Process the commands in an intact region, inferring their database if `db` is None."""
        text = self._increment.text
        offset = span.start
        ranges = regions.find_repeated_ranges(text, span.start, span.end) if find_repeats else ()
        repeats = [Span(*bounds) for bounds in ranges]
        if db is None:
            db = self._infer_database(span)
            if db is not None:
                self.pieces.write(encode_command(b"SELECT", b"%d" % db))
        for unit in iter_units(text, span.start, span.end):
            while repeats and repeats[0].end <= unit.start:
                repeats.pop(0)
            if repeats and repeats[0].start <= unit.start:
                self._repairer.mending.duplicates += 1
                self.pieces.append_range(offset, unit.start)
                offset = unit.end
                continue
            for start, end, replacement in self._iter_edits(unit, db):
                self.pieces.append_range(offset, start)
                self.pieces.write(replacement)
                offset = end
            db = _db_after_unit(unit, db)
        self.pieces.append_range(offset, span.end)

    def _infer_database(self, span: Span) -> int | None:
        """Infer the database for the commands between a damaged range and the next SELECT."""
        keys: list[bytes] = []
        next_db = None
        for unit in iter_units(self._increment.text, span.start, span.end):
            for command in unit.commands:
                if (next_db := _db_after_command(command.words, None)) is not None:
                    break
                if command.name != b"SELECT":
                    keys.append(command.words[1] if len(command.words) > 1 else b"")
            if next_db is not None or len(keys) > MAX_NOTES:
                break
        return self._repairer.mending.databases.infer(keys, next_db) if keys else 0

    def _iter_edits(self, unit: AtomicWrite, db: int | None) -> Iterator[tuple[int, int, bytes]]:
        """Yield (start, end, replacement) edits for a command or transaction."""
        if db is None and unit.commands and unit.commands[0].name != b"SELECT":
            self._record_dropped_command(
                unit, 0, "its database is unknown, because the SELECT command was lost"
            )
            yield unit.start, unit.end, _encode_last_select(unit)
            return
        self.units += 1
        kept_commands: list[CommandArgs] = []
        edits: list[tuple[int, int, bytes]] = []
        commands = [command.words for command in unit.commands]
        for number, (start, end, args, name) in enumerate(unit.commands):
            replacement = (
                self._rewrite_command(unit, number, commands)
                if name in _POP_COMMANDS | _EDIT_COMMANDS
                else None
            )
            if replacement is None:
                kept_commands.append(args)
                continue
            kept_commands.extend(replacement)
            edits.append(
                (start, end, b"".join(encode_command(*new_args) for new_args in replacement))
            )
        self._record_job_states(db or 0, kept_commands)
        yield from edits if kept_commands else ((unit.start, unit.end, b""),)

    def _rewrite_command(
        self, unit: AtomicWrite, number: int, commands: Sequence[CommandArgs]
    ) -> tuple[CommandArgs, ...] | None:
        """Return a command's replacements, an empty tuple to drop it, or None to keep it."""
        args = commands[number]
        is_queue = self._repairer.is_queue(job_states.split_queue_key(args[1])[0])
        if is_queue and job_states.is_positional_pop(args):
            replacement = job_states.rewrite_positional_pop(args, commands)
            if replacement is None:
                self._record_dropped_command(
                    unit,
                    number,
                    (
                        "the job that it popped is unknown, because that information was in the "
                        "lost data"
                    ),
                )
                return ()
            self._repairer.mending.explicit += 1
            return replacement
        if args[0].upper() in _EDIT_COMMANDS and self._depends_on_lost_data(
            args, is_queue=is_queue
        ):
            self._record_dropped_command(unit, number, "its result depends on lost data")
            return ()
        return None

    def _depends_on_lost_data(self, args: CommandArgs, *, is_queue: bool) -> bool:
        """Return whether the command's key appears in the damaged data.

        A queue's own keys are exempt, because BullMQ pauses a queue by renaming `wait`.
        """
        is_state = (
            is_queue and job_states.split_queue_key(args[1])[1] in job_states.QUEUE_KEY_SUFFIXES
        )
        return not is_state and self._repairer.is_in_lost_bytes(args[1])

    def _record_job_states(self, db: int, commands: Sequence[CommandArgs]) -> None:
        pending: list[CommandArgs] = []
        last_seen = self._repairer.mending.observed_states
        for args in commands:
            if args[0].upper() == b"SELECT":
                last_seen.update(job_states.infer_job_states(db, pending))
                db = _db_after_command(args, db) or 0
                pending = []
            else:
                pending.append(args)
        last_seen.update(job_states.infer_job_states(db, pending))

    def _record_dropped_command(self, unit: AtomicWrite, number: int, why: str) -> None:
        command = unit.commands[number]
        preview = b" ".join(arg[:60] for arg in command.words[:4]).decode(errors="replace")
        self._repairer.mending.note(CommandNote(self._increment.name, command.start, preview, why))


def _db_after_command(args: CommandArgs, db: int | None) -> int | None:
    """Return the selected database after a command; servers ignore an invalid SELECT."""
    if args[0].upper() == b"SELECT" and len(args) > 1 and args[1].isdigit():
        return int(args[1])
    return db


def _db_after_unit(unit: AtomicWrite, db: int | None) -> int | None:
    """Return the selected database after a command or transaction."""
    for command in unit.commands:
        if command.name == b"SELECT":
            db = _db_after_command(command.words, db)
    return db


def _encode_last_select(unit: AtomicWrite) -> bytes:
    """Return the last SELECT in a transaction, which still applies to later commands."""
    selects = [command.words for command in unit.commands if command.name == b"SELECT"]
    return encode_command(*selects[-1]) if selects else b""
