"""`archive log`: list the commands and bulk deletions in a backup.

Bulk deletions include flushes, obliterates and drains.
"""

from collections.abc import Callable, Iterator, Sequence

from msgspec import Struct

from sturdis.data.archive import layout, segments
from sturdis.data.archive.layout import Chain, StreamSegment
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import deletion_index, deletions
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


def log(address: str, wanted: Callable[[StreamCommand], bool]) -> Iterator[LoggedCommand]:
    """Yield the commands in a backup that match `wanted`, oldest first.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.damaged` or `archive.store`.
    """
    store = open_store(address)
    for chain in _iter_decryptable_chains(store, segments.load_chains(store)):
        for segment in segments.read_segments(store, chain, chain.segments):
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


def _iter_chain_deletions(
    index: DeletionIndex, chain: Chain, read: deletion_index.SegmentReader
) -> Iterator[DeletionEvent]:
    traces = index.add_job_counts(chain, index.iter_traces(chain, read), BULK_DELETION_KINDS)
    return (event for event in deletions.group_traces(traces) if event.kind in BULK_DELETION_KINDS)


def iter_bulk_deletions(address: str) -> Iterator[DeletionEvent]:
    """Yield a backup's bulk deletions, oldest first. Raises the same errors as `log`."""
    store = open_store(address)
    chains = segments.load_chains(store)
    index = DeletionIndex(store)
    for chain in _iter_decryptable_chains(store, chains):
        yield from _iter_chain_deletions(
            index, chain, lambda part: segments.read_segments(store, part, part.segments)
        )


def summarize_log(
    address: str, wanted: Callable[[StreamCommand], bool]
) -> Iterator[LoggedCommand | DeletionEvent]:
    """Yield commands like `log`, but collapse each bulk deletion into a single event.

    A second reader runs ahead, since the kind of a deletion is only known once it ends.
    """
    store = open_store(address)
    chains = segments.load_chains(store)
    index = DeletionIndex(store)
    for chain in _iter_decryptable_chains(store, chains):
        upcoming = _iter_chain_deletions(
            index, chain, lambda part: segments.read_intact(store, part)
        )
        event = next(upcoming, None)
        detector = DeletionDetector()
        for segment in segments.read_segments(store, chain, chain.segments):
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
