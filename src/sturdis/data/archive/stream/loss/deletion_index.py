"""Look up a chain's bulk deletions in the index written by the backup process.

The index is only an optimization. Anything it does not cover, such as chains written by older
versions, is read from the segments. See docs/decisions/archive.md#the-index-of-accidents.

A chain is a snapshot and the replication stream after it. The index holds traces: summaries of the
writes that delete jobs, or that pause or resume a queue.
"""

import sqlite3
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, StreamSegment
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import deletions
from sturdis.data.archive.stream.loss.deletions import Deletion, DeletionDetector, DeletionTrace
from sturdis.data.archive.stream.loss.job_inventory import JobInventory
from sturdis.data.archive.stream.loss.replay import ChainCursor
from sturdis.data.archive.stream.loss.state_keys import StateKeys
from sturdis.data.archive.stream.parsing import has_flush, parse_units
from sturdis.errors import suppress_codes
from sturdis.model import formats

ANY_PREFIX = b""

SegmentReader = Callable[[Chain], Iterable[StreamSegment]]
"""A callable that yields segments, given a chain trimmed to the required objects."""


class IndexPart(Struct, kw_only=True):
    """The deletion index for one offset range of a chain."""

    format: int = formats.FIRST_VERSION
    start: int
    end: int
    traces: list[DeletionTrace] = []
    bases: list[tuple[bytes, int]] = []
    """Queues whose prefix is not `bull`, each with the offset at which it was first seen."""
    prefixes: list[bytes] = []
    """The prefixes of deleted keys that belonged to no known queue, or `ANY_PREFIX`."""

    def get_coverage_start(self, bases: Collection[bytes]) -> int:
        """Return the offset from which this part covers all deletions in these queues."""
        since = dict(self.bases)
        uncertain_bases = (
            base
            for base in bases
            if not deletions.has_default_prefix(base)
            and not {ANY_PREFIX, base.partition(b":")[0]}.isdisjoint(self.prefixes)
        )
        return max((self.start, *(since.get(base, self.end) for base in uncertain_bases)))


def save(store: Store, chain: str, part: IndexPart) -> None:
    """Save an index part, overwriting any earlier version.

    Raises:
        ArchiveError: `archive.store`.
    """
    content = segments.SnapshotUpload((formats.encode(part),))
    store.upload(layout.index_name(chain, part.start), content)


def load(store: Store, name: str) -> IndexPart | None:
    """Load an index part, or return None if it is corrupt or uses a newer format.

    Raises:
        ArchiveError: `archive.key` or `archive.store`.
    """
    with suppress(ValueError), suppress_codes("archive.damaged"):
        part = formats.decode(b"".join(segments.decompress(name, store.read(name))), IndexPart)
        return part if part.format == formats.FIRST_VERSION else None
    return None


def list_index_objects(store: Store) -> dict[str, list[str]]:
    """List the index objects for each chain, sorted by offset."""
    by_chain: dict[str, list[str]] = {}
    for name, _size in listings.list_prefix(store, layout.DELETION_INDEX_PREFIX):
        if parsed := layout.parse_index(name):
            by_chain.setdefault(parsed[0], []).append(name)
    return by_chain


def slice_chain(chain: Chain, start: int, end: int | None = None) -> Chain:
    """Return a copy of a chain with only the objects that cover the given offset range."""
    stored = chain.segments
    first = max(0, sum(entry.position.offset <= start for entry in stored) - 1)
    covering = (entry for entry in stored[first:] if end is None or entry.position.offset < end)
    return replace(chain, segments=tuple(covering))


def scan(
    found: Iterable[StreamSegment], detector: DeletionDetector, *, flushes_only: bool = False
) -> Iterator[DeletionTrace]:
    """Yield the deletions and pauses in segments, skipping segments that cannot have any."""
    may_have_trace = has_flush if flushes_only else detector.may_have_trace
    stream = (
        unit for segment in found if may_have_trace(segment.body) for unit in parse_units(segment)
    )
    return deletions.iter_traces(stream, detector)


class DeletionIndex:
    """A backup's deletion index. Methods raise `ArchiveError` on storage errors."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._names = list_index_objects(store)

    def _load_parts(self, chain: Chain) -> Iterator[IndexPart]:
        return filter(None, (load(self._store, name) for name in self._names.get(chain.name, ())))

    def iter_traces(
        self,
        chain: Chain,
        read: SegmentReader,
        bases: Collection[bytes] = (),
        *,
        flushes_only: bool = False,
    ) -> Iterator[DeletionTrace]:
        """Yield a chain's traces in order: flushes, and changes to the queues `bases` (or all).

        If single jobs were removed several times in a row, the index may have only the first.
        """
        if not chain.segments:
            return
        detector = DeletionDetector(bases)
        cursor = chain.segments[0].position.offset
        end = self._read_end_offset(chain)

        def scan_range(start: int, stop: int | None) -> Iterator[DeletionTrace]:
            unindexed = (
                segment
                for segment in read(slice_chain(chain, start, stop))
                if segment.head.end > start
            )
            segment_traces = scan(unindexed, detector, flushes_only=flushes_only)
            return (
                trace
                for trace in segment_traces
                if start <= trace.offset and (not stop or trace.offset < stop)
            )

        for part in self._load_parts(chain):
            start = max(cursor, part.get_coverage_start(() if flushes_only else bases))
            stop = min(part.end, end)
            if start < stop:
                yield from scan_range(cursor, start) if cursor < start else ()
                detector.register_queues(base for base, _since in part.bases)
                yield from (
                    trace.filter_queues(bases)
                    for trace in part.traces
                    if start <= trace.offset < stop
                )
                cursor = stop
        yield from scan_range(cursor, None)

    def _read_end_offset(self, chain: Chain) -> int:
        """Return the end offset of the stored stream. After damage, the index may go further."""
        with suppress_codes("archive.damaged"):
            return segments.read_end_position(self._store, chain).offset
        return chain.last.offset

    def add_job_counts(
        self, chain: Chain, traces: Iterable[DeletionTrace], kinds: Collection[str]
    ) -> Iterator[DeletionTrace]:
        """Add job counts for the deleted states and databases to each trace.

        Deletions matching `kinds` that the backup process did not count are counted by replaying
        the chain.
        """
        indexed: dict[tuple[object, ...], Deletion] | None = None
        counter = DeletedJobCounter(self._store, chain)
        try:
            for trace in traces:
                counted = []
                for deletion in trace.deletions:
                    if deletion.listed is None and indexed is None:
                        indexed = self._load_indexed_deletions(chain)
                    best = deletion
                    if deletion.listed is None and indexed:
                        best = indexed.get((trace.offset, deletion.db, deletion.base), deletion)
                    needs_count = best.listed is None and deletion.kind in kinds
                    counted.append(counter.count(trace.offset, deletion) if needs_count else best)
                yield replace(trace, deletions=tuple(counted))
        finally:
            counter.close()

    def _load_indexed_deletions(self, chain: Chain) -> dict[tuple[object, ...], Deletion]:
        """Return the deletions in a chain's index, by offset, database and queue."""
        by_key: dict[tuple[object, ...], Deletion] = {}
        for part in self._load_parts(chain):
            for trace in part.traces:
                for deletion in trace.deletions:
                    by_key[trace.offset, deletion.db, deletion.base] = deletion
        return by_key


class DeletedJobCounter:
    """Counts the jobs in a deleted list or database by replaying up to the deletion.

    Args:
        store: The backup location.
        chain: The chain containing the deletions, which must be counted in order.
        checkpoint: Called between steps. It can raise an exception to cancel.
    """

    def __init__(
        self, store: Store, chain: Chain, checkpoint: Callable[[], None] = lambda: None
    ) -> None:
        self._states = ChainCursor(store, chain, StateKeys, checkpoint)
        self._inventory = ChainCursor(store, chain, JobInventory, checkpoint)

    def close(self) -> None:
        """Release the replay state and its temporary database."""
        self._states.close()
        self._inventory.close()

    def count(self, offset: int, deletion: Deletion) -> Deletion:
        """Return the deletion with `listed` set, or unchanged if the earlier data is unreadable.

        Raises:
            ArchiveError: `archive.key` or `archive.store`.
        """
        with suppress_codes("archive.damaged"), suppress(ValueError, IndexError, sqlite3.Error):
            count = self._count_in_states if deletion.base else self._count_in_databases
            return replace(deletion, listed=count(offset, deletion))
        self.close()
        return deletion

    def _count_in_states(self, offset: int, deletion: Deletion) -> int | None:
        before = self._states.seek(offset)
        db = deletion.db or 0
        sizes = [before.count_jobs(db, deletion.base + b":" + state) for state in deletion.states]
        return None if None in sizes else sum(filter(None, sizes))

    def _count_in_databases(self, offset: int, deletion: Deletion) -> int:
        before = self._inventory.seek(offset)
        return sum(
            sum(1 for _job in before.jobs(queue))
            for queue in before.queues()
            if deletion.db in (None, queue.db or 0) and (queue.db or 0) not in before.staging
        )
