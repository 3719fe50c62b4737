"""`archive list` and `archive verify`: the chains of an archive, and whether they are intact."""

from collections.abc import Callable, Iterator

from msgspec import Struct

from sturdis.archive import layout, segments
from sturdis.archive.layout import Chain, ChainEnd, Place, SegmentObject
from sturdis.archive.store import Store, open_store
from sturdis.errors import ArchiveError


class ArchivedChain(Struct, frozen=True):
    """A time without a gap, of which every moment can be restored."""

    name: str
    begin_ms: int
    """When its snapshot was begun."""
    end_ms: int
    """When the last that is stored was written."""
    positions: tuple[str, str]
    """Where it begins and ends; `restore --to` takes them."""
    history: str
    """The server's replication id at its end, or how that began."""
    server: str
    keys: int
    """How many keys there were at its beginning."""
    segments: int
    size: int
    """Bytes of its segments, as stored."""
    problems: tuple[str, ...] = ()
    """What prevents a restore of its last moment; empty: nothing that shows in its names."""


def list_chains(address: str) -> tuple[ArchivedChain, ...]:
    """Return what an archive holds, the oldest first.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.foreign`; `archive.store`.
    """
    store = open_store(address)
    return tuple(describe(store, chain) for chain in segments.chains(store))


def describe(store: Store, chain: Chain) -> ArchivedChain:
    """Describe a chain by its names, its first record and its last segment."""
    size = sum(stored.size for stored in chain.segments)
    count = sum(stored.count for stored in chain.segments)
    first = chain.snapshots[0] if chain.snapshots else Place(1, 0, chain.begun_ms)
    begin = layout.position(chain.history, first.offset)
    if not chain.snapshots:
        why = "its snapshot is not complete: it is being stored, or the archiver was ended"
        begun = chain.begun_ms
        return ArchivedChain(
            chain.name, begun, begun, (begin, begin), chain.history, "", 0, 0, size, (why,)
        )
    problems = [f"segment {number} is missing" for number in chain.missing()]
    last = chain.last
    end_ms, offset, history = last.time_ms, last.offset, chain.history
    record = None
    try:
        record = segments.read_record(store, chain, first)
        if found := segments.end_of(store, chain):
            head, link = found
            end_ms, offset, history = head.time_ms, link.offset, head.history
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        problems.append(f"{error.what}: {error.why}")
    return ArchivedChain(
        chain.name, first.time_ms, end_ms, (begin, layout.position(history, offset)), history,
        record.server if record else "", record.keys if record else 0, count, size,
        tuple(problems),
    )  # fmt: skip


class Verified(Struct, frozen=True):
    """The result of reading a whole chain."""

    chain: ArchivedChain
    size: int
    """Bytes that were read, uncompressed."""
    damage: tuple[str, ...]
    """Each object that is not what it was, and why."""


def verify(address: str, tell: Callable[[int, int], None]) -> Iterator[Verified]:
    """Read every object of an archive, and check each by its hash and its neighbours.

    Args:
        address: That of the store.
        tell: Called with how many segments of a chain were read, of how many.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.foreign`; `archive.store`.
    """
    store = open_store(address)
    for chain in segments.chains(store):
        verifier = _ChainVerifier(store, chain)
        for place in chain.snapshots:
            verifier.snapshot(place)
        for number, stored in enumerate(chain.segments, start=1):
            tell(number, len(chain.segments))
            verifier.segments(stored)
        yield Verified(describe(store, chain), verifier.size, tuple(verifier.damage))


class _ChainVerifier:
    """A chain that is read as a whole."""

    def __init__(self, store: Store, chain: Chain) -> None:
        self._store = store
        self._chain = chain
        self._links: dict[int, ChainEnd] = {}
        """Number of a segment to what its snapshot says that it continues."""
        self._before: ChainEnd | None = None
        """None: behind damage, up to the next snapshot."""
        self.size = 0
        self.damage: list[str] = []

    def snapshot(self, place: Place) -> None:
        """Read a snapshot."""
        try:
            record = segments.read_record(self._store, self._chain, place)
            self._links[place.number] = record.link
            chunks = segments.read_snapshot(self._store, self._chain, place, record)
            self.size += sum(map(len, chunks))
        except ArchiveError as error:
            self._note(error)

    def segments(self, stored: SegmentObject) -> None:
        """Read the next object with segments."""
        name = self._chain.segment(stored)
        try:
            for number, segment in enumerate(
                segments.read_segments(self._store, self._chain, (stored,)), start=stored.number
            ):
                self.size += len(segment.body)
                for link in (self._before, self._links.get(number)):
                    if link is not None:
                        layout.require_successor(name, segment.head, number, link)
                self._before = ChainEnd(segment.head.end, segment.sha256)
        except ArchiveError as error:
            self._before = None
            self._note(error)

    def _note(self, error: ArchiveError) -> None:
        if error.code != "archive.damaged":
            raise error
        self.damage.append(f"{error.what}: {error.why}")
