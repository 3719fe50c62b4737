"""`archive list` and `archive verify`: list backup chains and check their integrity.

A chain is a snapshot and the unbroken replication stream after it, stored in numbered segments.
"""

from collections.abc import Callable, Iterator

from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, ChainEnd, SegmentObject, StreamPosition
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage
from sturdis.errors import ArchiveError


class ArchivedChain(Struct, frozen=True):
    """A continuous time range in which any point can be restored."""

    name: str
    begin_ms: int
    """The time of the chain's first snapshot."""
    end_ms: int
    """The time of the chain's last stored write."""
    positions: tuple[str, str]
    """The chain's first and last positions, in `restore --to` format."""
    history: str
    """The chain's final replication ID, in short form if only the chain name is known."""
    server: str
    keys: int
    """The key count at the start of the chain."""
    segments: int
    size: int
    """The total stored size of the segments in bytes."""
    problems: tuple[str, ...] = ()
    """Known problems that prevent restoring the chain's latest point."""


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
    """The result of verifying a chain."""

    chain: ArchivedChain
    size: int
    """The number of uncompressed bytes read."""
    damage: tuple[str, ...]
    """An error message for each corrupt object."""
    advice: str = ""
    """Recovery advice. Empty unless this chain's corruption affects the latest restore point."""
    unknown: str = ""
    """The reason the chain could not be verified, such as a missing encryption key."""


def verify(address: str, on_progress: Callable[[int, int], None]) -> Iterator[ChainVerification]:
    """Read every object in a backup and verify its hash and chain continuity.

    Corruption that affects the end of a chain is recorded in the store if it is writable.

    Args:
        address: The backup location.
        on_progress: Called with the number of objects read and the total for the chain.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.foreign` or `archive.store`.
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
        for position in chain.snapshots:
            verifier.verify_snapshot(position)
        for number, stored in enumerate(chain.segments, start=1):
            on_progress(number, len(chain.segments))
            verifier.verify_segments(stored)
        is_suspect = verifier.damage or damage.has_damage_record(store, chain.name)
        finding = damage.recheck(store, chain.name) if is_suspect else None
        advice = finding.advice if finding and chain is newest else ""
        yield ChainVerification(
            describe(store, chain), verifier.size, tuple(verifier.damage), advice
        )


class _ChainVerifier:
    """Reads every object in a chain and records any corruption."""

    def __init__(self, store: Store, chain: Chain) -> None:
        self._store = store
        self._chain = chain
        self._links: dict[int, ChainEnd] = {}
        """The expected starting offset and hash for each segment that follows a snapshot."""
        self._previous_end: ChainEnd | None = None
        """The end of the previous segment, or None if it was corrupt."""
        self.size = 0
        self.damage: list[str] = []

    def verify_snapshot(self, position: StreamPosition) -> None:
        """Read and verify a snapshot."""
        try:
            record = segments.read_record(self._store, self._chain, position)
            self._links[position.number] = record.chain_end
            chunks = segments.read_snapshot(self._store, self._chain, position, record)
            self.size += sum(map(len, chunks))
        except ArchiveError as error:
            self._record_damage(error)

    def verify_segments(self, stored: SegmentObject) -> None:
        """Read and verify the next segment object."""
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
