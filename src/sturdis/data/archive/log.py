"""`archive log`: list the commands and bulk deletions in a backup.

Bulk deletions include flushes, obliterates and drains.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from msgspec import Struct

from sturdis.data.archive import layout, segments
from sturdis.data.archive.layout import Chain, Segment
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import deletion_index, deletions
from sturdis.data.archive.stream.loss.deletion_index import Index
from sturdis.data.archive.stream.loss.deletions import ACCIDENTS, FLUSHES, Detector, Event
from sturdis.data.archive.stream.parsing import StreamCommand, commands, units
from sturdis.errors import ArchiveError


class Logged(Struct, frozen=True):
    """A command that a server executed."""

    time_ms: int
    """When its segment ended: at most the archiver's `--every` after the command."""
    position: str
    """The point before the command or its transaction, as `restore --to` takes it."""
    command: StreamCommand


def log(address: str, wanted: Callable[[StreamCommand], bool]) -> Iterator[Logged]:
    """Yield the commands in a backup that match `wanted`, oldest first.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.damaged`; `archive.store`.
    """
    store = open_store(address)
    for chain in _openable(store, segments.chains(store)):
        for segment in segments.read_segments(store, chain, chain.segments):
            yield from (entry for _offset, entry in _logged(segment) if wanted(entry.command))


def _openable(store: Store, chains: Sequence[Chain]) -> Iterator[Chain]:
    """Yield the chains that can be decrypted, then raise if any cannot."""
    yield from encryption.openable(store, chains)
    for chain in chains:
        if period := encryption.locked(store, chain.name):
            why, advice = key_periods.lacking(period), key_periods.ADD_KEY
            raise ArchiveError(
                "archive.key", f"{chain.name} is missing from the log", why=why, do=advice
            )


def _logged(segment: Segment) -> Iterator[tuple[int, Logged]]:
    head, prefix = segment.head, segment.prefix
    for command in commands(segment.body):
        if command.start >= prefix:
            offset = head.start + command.start - prefix
            yield offset, Logged(head.time_ms, layout.position(head.history, offset), command)


def find_events(
    found: Iterable[Segment], kinds: Collection[str], bases: Collection[bytes] = (), start: int = 0
) -> Iterator[Event]:
    """Yield a chain's events of these kinds: flushes, and those of `bases` or all queues.

    Writes before the offset `start` are ignored. The jobs of deleted states are not counted.
    """
    traces = deletion_index.scan(found, Detector(bases), flushes_only={*kinds} <= {*FLUSHES})
    events = deletions.grouped(trace for trace in traces if trace.offset >= start)
    return (event for event in events if event.kind in kinds)


def _accidents_of(index: Index, chain: Chain, read: deletion_index.Read) -> Iterator[Event]:
    traces = index.add_job_counts(chain, index.iter_traces(chain, read), ACCIDENTS)
    return (event for event in deletions.grouped(traces) if event.kind in ACCIDENTS)


def accidents(address: str) -> Iterator[Event]:
    """Yield a backup's bulk deletions, oldest first. Raises the same errors as `log`."""
    store = open_store(address)
    chains, index = segments.chains(store), Index(store)
    for chain in _openable(store, chains):
        yield from _accidents_of(
            index, chain, lambda part: segments.read_segments(store, part, part.segments)
        )


def summarised(address: str, wanted: Callable[[StreamCommand], bool]) -> Iterator[Logged | Event]:
    """Yield commands like `log`, but collapse each bulk deletion into a single event.

    A second reader runs ahead, since the kind of a deletion is only known once it ends.
    """
    store = open_store(address)
    chains, index = segments.chains(store), Index(store)
    for chain in _openable(store, chains):
        upcoming = _accidents_of(index, chain, lambda part: segments.read_intact(store, part))
        event, detector = next(upcoming, None), Detector()
        for segment in segments.read_segments(store, chain, chain.segments):
            hidden = {
                unit.offset
                for unit in units(segment)
                if any(deletion.kind != "remove" for deletion in detector.find_deletions(unit))
            }
            for offset, entry in _logged(segment):
                while event and event.offset <= offset:
                    hidden.add(event.offset)
                    yield event
                    event = next(upcoming, None)
                if offset not in hidden and wanted(entry.command):
                    yield entry
