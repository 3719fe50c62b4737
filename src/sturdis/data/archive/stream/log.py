"""`archive log`: list the commands and bulk deletions in a backup.

Bulk deletions include flushes, obliterates and drains.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, StreamSegment
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import deletions
from sturdis.data.archive.stream.loss.deletion_index import DeletionIndex
from sturdis.data.archive.stream.loss.deletions import (
    BULK_DELETION_KINDS,
    DeletionDetector,
    DeletionEvent,
)
from sturdis.data.archive.stream.parsing import StreamCommand, parse_commands, parse_units
from sturdis.errors import ArchiveError


class LoggedCommand(Struct, frozen=True):
    """A command that a server executed."""

    time_ms: int
    """The end time of the command's segment, at most `--every` after the command ran."""
    position: str
    """The position just before the command or its transaction, in `restore --to` format."""
    command: StreamCommand


class LogScope(Struct, frozen=True):
    """The period to read, in Unix milliseconds. Both ends are included."""

    since_ms: float = 0
    until_ms: float = math.inf
    on_progress: Callable[[int, int], None] | None = None
    """Called with the number of segments read so far, and their total."""

    def contains(self, time_ms: int) -> bool:
        """Return whether a time is in the period."""
        return self.since_ms <= time_ms <= self.until_ms

    def narrow(self, chain: Chain, margin_ms: int = 0) -> Chain:
        """Drop the objects that cannot have a command of the period. A name shows only a start."""
        starts = [stored.position.time_ms for stored in chain.segments]
        first = max(0, sum(start < self.since_ms - margin_ms for start in starts) - 1)
        stop = sum(start <= self.until_ms + margin_ms for start in starts)
        return replace(chain, segments=chain.segments[first:stop])


WHOLE_BACKUP = LogScope()


class _LogReader:
    """Reads the part of a backup that is in a scope."""

    def __init__(self, address: str, scope: LogScope) -> None:
        self._store = open_store(address)
        self._scope = scope
        chains = segments.load_chains(self._store)
        first = max(0, sum(chain.started_ms < scope.since_ms for chain in chains) - 1)
        self._chains = [chain for chain in chains[first:] if chain.started_ms <= scope.until_ms]
        self._completed = 0
        self._total = sum(
            stored.count for chain in self._chains for stored in scope.narrow(chain).segments
        )

    def iter_chains(self) -> Iterator[Chain]:
        return _iter_decryptable_chains(self._store, self._chains)

    def iter_segments(self, chain: Chain) -> Iterator[StreamSegment]:
        scope = self._scope
        for segment in segments.read_segments(self._store, chain, scope.narrow(chain).segments):
            self._completed += 1
            if scope.on_progress:
                scope.on_progress(self._completed, self._total)
            if scope.contains(segment.head.time_ms):
                yield segment

    @cached_property
    def _index(self) -> DeletionIndex:
        return DeletionIndex(self._store)

    def iter_deletions(self, chain: Chain, *, skips_damage: bool) -> Iterator[DeletionEvent]:
        def read(part: Chain) -> Iterator[StreamSegment]:
            part = self._scope.narrow(part, deletions.PAUSE_GAP_MS)
            if skips_damage:
                return segments.read_intact(self._store, part)
            return segments.read_segments(self._store, part, part.segments)

        traces = self._index.iter_traces(chain, read)
        counted = self._index.add_job_counts(chain, traces, BULK_DELETION_KINDS)
        for event in deletions.group_traces(counted):
            if event.kind in BULK_DELETION_KINDS and self._scope.contains(event.time_ms):
                yield event


def log(
    address: str, wanted: Callable[[StreamCommand], bool], scope: LogScope = WHOLE_BACKUP
) -> Iterator[LoggedCommand]:
    """Yield the commands in a backup that match `wanted`, oldest first.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.damaged` or `archive.store`.
    """
    reader = _LogReader(address, scope)
    for chain in reader.iter_chains():
        for segment in reader.iter_segments(chain):
            yield from (
                entry for _offset, entry in _iter_segment_commands(segment) if wanted(entry.command)
            )


def _iter_decryptable_chains(store: Store, chains: Sequence[Chain]) -> Iterator[Chain]:
    """Yield the chains that can be decrypted, then raise if any cannot."""
    yield from encryption.filter_decryptable(store, chains)
    for chain in chains:
        if period := encryption.find_locked_period(store, chain.name):
            why = key_periods.describe_missing_key(period)
            advice = key_periods.ADD_KEY_HINT
            raise ArchiveError(
                "archive.key", f"{chain.name} is missing from the log", why=why, do=advice
            )


def _iter_segment_commands(segment: StreamSegment) -> Iterator[tuple[int, LoggedCommand]]:
    head = segment.head
    prefix = segment.prefix
    for command in parse_commands(segment.body):
        if command.start >= prefix:
            offset = head.start + command.start - prefix
            yield (
                offset,
                LoggedCommand(head.time_ms, layout.format_position(head.history, offset), command),
            )


def iter_bulk_deletions(address: str, scope: LogScope = WHOLE_BACKUP) -> Iterator[DeletionEvent]:
    """Yield a backup's bulk deletions, oldest first. Raises the same errors as `log`."""
    reader = _LogReader(address, scope)
    for chain in reader.iter_chains():
        yield from reader.iter_deletions(chain, skips_damage=False)


def summarize_log(
    address: str, wanted: Callable[[StreamCommand], bool], scope: LogScope = WHOLE_BACKUP
) -> Iterator[LoggedCommand | DeletionEvent]:
    """Yield commands like `log`, but collapse each bulk deletion into a single event.

    A second reader runs ahead, since the kind of a deletion is only known once it ends.
    """
    reader = _LogReader(address, scope)
    for chain in reader.iter_chains():
        upcoming = reader.iter_deletions(chain, skips_damage=True)
        event = next(upcoming, None)
        detector = DeletionDetector()
        for segment in reader.iter_segments(chain):
            hidden = {
                unit.offset
                for unit in parse_units(segment)
                if any(deletion.kind != "remove" for deletion in detector.find_deletions(unit))
            }
            for offset, entry in _iter_segment_commands(segment):
                while event and event.offset <= offset:
                    hidden.add(event.offset)
                    yield event
                    event = next(upcoming, None)
                if offset not in hidden and wanted(entry.command):
                    yield entry
