"""`archive list` and `archive verify`: the chains of an archive, and whether they are intact.

A chain is a snapshot and the unbroken replication stream after it, stored in numbered segments.
"""

from collections.abc import Callable, Iterator

from msgspec import Struct

from sturdis.data.archive import layout, segments
from sturdis.data.archive.layout import Chain, ChainEnd, SegmentObject, StreamPosition
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage
from sturdis.errors import ArchiveError


class ArchivedChain(Struct, frozen=True):
    """A time range without a gap, any point of which can be restored."""

    name: str
    begin_ms: int
    """The time of its first snapshot."""
    end_ms: int
    """The time of its last stored write."""
    positions: tuple[str, str]
    """Its first and last position, as `restore --to` takes them."""
    history: str
    """The replication ID at its end; shortened if only the chain's name is known."""
    server: str
    keys: int
    """The key count at its start."""
    segments: int
    size: int
    """Bytes of its segments, as stored."""
    problems: tuple[str, ...] = ()
    """Why its last point cannot be restored; empty if no problem is known."""


def list_chains(address: str) -> tuple[ArchivedChain, ...]:
    """Return the chains of an archive, the oldest first.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.foreign`; `archive.store`.
    """
    store = open_store(address)
    return tuple(describe(store, chain) for chain in segments.load_chains(store))


def describe(store: Store, chain: Chain) -> ArchivedChain:
    """Summarize a chain from its object names, first snapshot record and last segment."""
    size = sum(stored.size for stored in chain.segments)
    count = sum(stored.count for stored in chain.segments)
    first = chain.snapshots[0] if chain.snapshots else StreamPosition(1, 0, chain.started_ms)
    start_position = layout.format_position(chain.history, first.offset)
    if not chain.snapshots:
        why = (
            "its snapshot is incomplete, because it is still being saved or the backup process "
            "was stopped"
        )
        started_ms = chain.started_ms
        return ArchivedChain(
            name=chain.name,
            begin_ms=started_ms,
            end_ms=started_ms,
            positions=(start_position, start_position),
            history=chain.history,
            server="",
            keys=0,
            segments=0,
            size=size,
            problems=(why,),
        )
    problems = [f"segment {number} is missing" for number in chain.find_missing_segments()]
    last = chain.last
    end_ms = last.time_ms
    offset = last.offset
    history = chain.history
    record = None
    try:
        record = segments.read_record(store, chain, first)
        if chain_end := segments.read_chain_end(store, chain):
            head, link = chain_end
            end_ms, offset, history = head.time_ms, link.offset, head.history
    except ArchiveError as error:
        if error.code not in UNREADABLE_ERROR_CODES:
            raise
        problems.append(f"{error.what}: {error.why}")
    damage_record = (
        None
        if encryption.find_locked_period(store, chain.name)
        else damage.read_damage_record(store, chain)
    )
    if damage_record and str(damage_record) not in problems:
        problems.append(str(damage_record))
    return ArchivedChain(
        name=chain.name,
        begin_ms=first.time_ms,
        end_ms=end_ms,
        positions=(start_position, layout.format_position(history, offset)),
        history=history,
        server=record.server if record else "",
        keys=record.keys if record else 0,
        segments=count,
        size=size,
        problems=tuple(problems),
    )


class ChainVerification(Struct, frozen=True):
    """The result of reading a whole chain."""

    chain: ArchivedChain
    size: int
    """Bytes that were read, uncompressed."""
    damage: tuple[str, ...]
    """Each damaged object, with the reason."""
    advice: str = ""
    """How to get a restorable latest point again; empty unless this chain's damage prevents it."""
    unknown: str = ""
    """Why the chain was not read, such as a missing encryption key. Its integrity is unknown."""


def verify(address: str, tell: Callable[[int, int], None]) -> Iterator[ChainVerification]:
    """Read every object of an archive, and check each by its hash and its neighbours.

    Damage that affects the end of a chain is recorded in the store, if that may be written.

    Args:
        address: The store's address.
        tell: Called with the objects of a chain that were read, and their total.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.foreign`; `archive.store`.
    """
    store = open_store(address)
    chains = segments.load_chains(store)
    newest = next((chain for chain in reversed(chains) if chain.snapshots), None)
    for chain in chains:
        if period := encryption.find_locked_period(store, chain.name):
            yield ChainVerification(
                describe(store, chain), 0, (), unknown=key_periods.describe_missing_key(period)
            )
            continue
        verifier = _ChainVerifier(store, chain)
        for place in chain.snapshots:
            verifier.verify_snapshot(place)
        for number, stored in enumerate(chain.segments, start=1):
            tell(number, len(chain.segments))
            verifier.verify_segments(stored)
        is_suspect = verifier.damage or damage.has_damage_record(store, chain.name)
        finding = damage.recheck(store, chain.name) if is_suspect else None
        advice = finding.advice if finding and chain is newest else ""
        yield ChainVerification(
            describe(store, chain), verifier.size, tuple(verifier.damage), advice
        )


class _ChainVerifier:
    """Reads every object of a chain, and collects the damage."""

    def __init__(self, store: Store, chain: Chain) -> None:
        self._store = store
        self._chain = chain
        self._links: dict[int, ChainEnd] = {}
        """For each segment that follows a snapshot, the offset and hash that it must continue."""
        self._previous_end: ChainEnd | None = None
        """The end of the previous segment; None after damage."""
        self.size = 0
        self.damage: list[str] = []

    def verify_snapshot(self, place: StreamPosition) -> None:
        """Read a snapshot."""
        try:
            record = segments.read_record(self._store, self._chain, place)
            self._links[place.number] = record.chain_end
            chunks = segments.read_snapshot(self._store, self._chain, place, record)
            self.size += sum(map(len, chunks))
        except ArchiveError as error:
            self._record_damage(error)

    def verify_segments(self, stored: SegmentObject) -> None:
        """Read the next object with segments."""
        name = self._chain.segment_name(stored)
        try:
            for number, segment in enumerate(
                segments.read_segments(self._store, self._chain, (stored,)), start=stored.number
            ):
                self.size += len(segment.body)
                for link in (self._previous_end, self._links.get(number)):
                    if link is not None:
                        layout.require_successor(name, segment.head, number, link)
                self._previous_end = ChainEnd(segment.head.end, segment.sha256)
        except ArchiveError as error:
            self._previous_end = None
            self._record_damage(error)

    def _record_damage(self, error: ArchiveError) -> None:
        if error.code != "archive.damaged":
            raise error
        self.damage.append(f"{error.what}: {error.why}")
