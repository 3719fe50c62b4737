"""Unused backup functions, kept for backward compatibility."""

from collections.abc import Collection, Iterable, Iterator, Sequence

from sturdis.data.archive.layout import (
    Chain,
    SegmentObject,
    StreamSegment,
)
from sturdis.data.archive.segments import download_objects, find_first_missing, parse_object
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import deletion_index, deletions
from sturdis.data.archive.stream.loss.deletions import (
    FLUSH_KINDS,
    DeletionDetector,
    DeletionEvent,
)
from sturdis.errors import ArchiveError


def store_of_exports(address: str, key_files: Sequence[str] = ()) -> "Store | None":
    """Open the backup at `address`, or return None if it is not an export-mode backup.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.store`.
    """
    from sturdis.data.archive.layout import EXPORTS_MARKER
    from sturdis.data.archive.stores import store as stores
    from sturdis.data.archive.stores.opening import open_store

    store = open_store(address, key_files)
    return store if stores.exists(store, EXPORTS_MARKER) else None


def find_events(
    found: Iterable[StreamSegment],
    kinds: Collection[str],
    bases: Collection[bytes] = (),
    start: int = 0,
) -> Iterator[DeletionEvent]:
    """Yield a chain's deletion events of the given kinds.

    This includes flushes and events for the queues in `bases` (or all queues). Writes before offset
    `start` are ignored. Jobs in deleted state keys are not counted.
    """
    traces = deletion_index.scan(
        found, DeletionDetector(bases), flushes_only={*kinds} <= {*FLUSH_KINDS}
    )
    events = deletions.group_traces(trace for trace in traces if trace.offset >= start)
    return (event for event in events if event.kind in kinds)


def read_object(store: Store, chain: Chain, stored: SegmentObject) -> tuple[StreamSegment, ...]:
    """Read the segments stored in a backup object.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    name = chain.segment_name(stored)
    return tuple(parse_object(name, stored, store.read(name)))


def read_objects(
    store: Store, chain: Chain, objects: Sequence[SegmentObject]
) -> Iterator[tuple[StreamSegment, ...]]:
    """Yield the segments of each object. `read_segments` needs less memory.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    for stored, content in download_objects(store, chain, objects):
        yield tuple(parse_object(chain.segment_name(stored), stored, content))


def require_whole(store: Store, name: str) -> None:
    """Check that none of a chain's objects are missing. Skipped if the store is unreachable.

    Raises:
        ArchiveError: `archive.damaged`.
    """
    for _attempt in range(2):  # a listing may overlap a prune
        try:
            missing = find_first_missing(store.objects(), name)
        except ArchiveError:
            return
        if not missing:
            return
    raise stores.missing_object_error(str(store), missing)
