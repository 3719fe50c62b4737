"""`archive log`: the commands and the accidents that an archive holds."""

from collections.abc import Callable, Collection, Iterable, Iterator

from msgspec import Struct

from sturdis.archive import deletions, layout, segments
from sturdis.archive.deletions import Detector, Event
from sturdis.archive.layout import Chain, Segment, SegmentObject
from sturdis.archive.store import Store, open_store
from sturdis.archive.stream_commands import StreamCommand, commands, has_flush, units
from sturdis.errors import ArchiveError

LONGEST_OBLITERATE_MS = 1_800_000


class Logged(Struct, frozen=True):
    """A command that a server executed."""

    time_ms: int
    """When its segment ended: at most the archiver's `--every` after the command."""
    position: str
    """The point before the command or its transaction, as `restore --to` takes it."""
    command: StreamCommand


def log(address: str, wanted: Callable[[StreamCommand], bool]) -> Iterator[Logged]:
    """Yield the wanted commands of an archive, oldest first.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.damaged`; `archive.store`.
    """
    store = open_store(address)
    for chain in segments.chains(store):
        for segment in segments.read_segments(store, chain, chain.segments):
            yield from (one for _offset, one in _logged(segment) if wanted(one.command))


def _logged(segment: Segment) -> Iterator[tuple[int, Logged]]:
    head, prefix = segment.head, segment.prefix
    for command in commands(segment.body):
        if command.start >= prefix:
            offset = head.start + command.start - prefix
            yield offset, Logged(head.time_ms, layout.position(head.history, offset), command)


def read_intact(
    store: Store, chain: Chain, skipped: Callable[[SegmentObject], None] = lambda _object: None
) -> Iterator[Segment]:
    """Yield the segments of a chain; an object that is damaged is passed to `skipped`.

    Raises:
        ArchiveError: `archive.store`.
    """
    left, number = chain.segments, 0
    while left:
        try:
            for segment in segments.read_segments(store, chain, left):
                number = segment.head.number + 1
                yield segment
        except ArchiveError as error:
            if error.code != "archive.damaged":
                raise
            unread = tuple(stored for stored in left if stored.behind > number) or left[-1:]
            skipped(unread[0])
            left = unread[1:]
        else:
            return


def find_events(
    found: Iterable[Segment], kinds: Collection[str], bases: Collection[bytes] = (), start: int = 0
) -> Iterator[Event]:
    """Yield the events of some kinds in one chain; flushes, and those of `bases` or of all queues.

    Units before the offset `start` are ignored. Segments that cannot have one are not parsed.
    """
    wants_queues = not {*kinds} <= {"flushall", "flushdb"}

    def may_have_one(body: bytes) -> bool:
        if wants_queues and (not bases or any(base + b":" in body for base in bases)):
            return True
        return has_flush(body)

    found = _after_pauses(found) if {*kinds} == {"obliterate"} else found
    stream = (unit for segment in found if may_have_one(segment.body) for unit in units(segment))
    events = deletions.events((unit for unit in stream if unit.offset >= start), Detector(bases))
    return (event for event in events if event.kind in kinds)


def _after_pauses(found: Iterable[Segment]) -> Iterator[Segment]:
    """Yield the segments that can be part of an obliterate, which begins by pausing its queue."""
    until_ms = 0
    for segment in found:
        if b"paused" in segment.body or b":delay\r\n" in segment.body:  # its first or last step
            until_ms = segment.head.time_ms + LONGEST_OBLITERATE_MS
        if segment.head.time_ms <= until_ms:
            yield segment


def accidents(address: str) -> Iterator[Event]:
    """Yield the accidents of an archive, oldest first; errors as for `log`."""
    store = open_store(address)
    for chain in segments.chains(store):
        yield from find_events(
            segments.read_segments(store, chain, chain.segments), deletions.ACCIDENTS
        )


def summarised(address: str, wanted: Callable[[StreamCommand], bool]) -> Iterator[Logged | Event]:
    """Yield the same as `log`, but each accident in place of its commands.

    A second reader runs ahead, since only its end tells what an accident was.
    """
    store = open_store(address)
    for chain in segments.chains(store):
        ahead = find_events(read_intact(store, chain), deletions.ACCIDENTS)
        event, detector = next(ahead, None), Detector()
        for segment in segments.read_segments(store, chain, chain.segments):
            hidden = {
                unit.offset
                for unit in units(segment)
                if any(one.kind != "remove" for one in detector.deletions(unit))
            }
            for offset, logged in _logged(segment):
                while event and event.offset <= offset:
                    hidden.add(event.offset)
                    yield event
                    event = next(ahead, None)
                if offset not in hidden and wanted(logged.command):
                    yield logged
