"""Determine which backup objects have expired under the retention policy."""

from collections.abc import Collection, Iterable, Iterator, Sequence

from sturdis.data.archive import layout
from sturdis.data.archive.layout import (
    CHAIN_START_MARKER,
    RECORD_SUFFIX,
    SNAPSHOT_SUFFIX,
    Chain,
    StreamPosition,
)


def oldest_snapshot_to_keep(
    chains: Sequence[Chain], until_ms: int
) -> tuple[Chain, StreamPosition] | None:
    """Return the snapshot needed to restore to `until_ms`, or None if all are newer."""
    candidates = [
        chain for chain in chains if chain.snapshots and chain.snapshots[0].time_ms <= until_ms
    ]
    if not candidates:
        return None
    first = candidates[-1]  # earlier chains end before this one starts
    return first, [position for position in first.snapshots if position.time_ms <= until_ms][-1]


def find_expired_objects(
    names: Sequence[str], chains: Sequence[Chain], until_ms: int
) -> tuple[str, ...]:
    """Return the objects not needed to restore from `until_ms` onward, in deletion order.

    Records come first: a half-removed snapshot must not look restorable.

    Args:
        names: All object names, sorted.
        chains: The backup chains, oldest first.
        until_ms: The earliest restore point to keep, as Unix time in milliseconds.
    """
    if (oldest := oldest_snapshot_to_keep(chains, until_ms)) is None:
        return ()
    first, snapshot = oldest
    restore_tests = [name for name in names if name.startswith(layout.RESTORE_TESTS_PREFIX)]
    end = f"{layout.RESTORE_TESTS_PREFIX}{layout.format_compact_time(until_ms)}"
    removed = [name for name in restore_tests[:-1] if name < end]
    removed += _find_expired_index_parts(names, first.name, snapshot.offset)
    for name in names:
        part = layout.parse(name)
        chain, _slash, leaf = name.partition("/")
        if (
            leaf.partition("-")[0] in (layout.ACCEPTED_MARKER, layout.DAMAGE_FILENAME)
            and chain < first.name
        ):
            removed.append(name)
        if part is None or part.chain > first.name:
            continue
        is_before = part.kind != CHAIN_START_MARKER and part.stored.next_number <= snapshot.number
        if part.chain < first.name or is_before:
            removed.append(name)
    return tuple(sorted(removed, key=lambda name: not name.endswith(RECORD_SUFFIX)))


def find_redundant_snapshots(
    names: Iterable[str], chains: Sequence[Chain], until_ms: int, loss_times_ms: Collection[int]
) -> Iterator[str]:
    """Yield the objects of the expired snapshots that lie after an open loss, records first.

    The stream after a loss is kept, since it shows which lost jobs are back. So every point can
    still be restored from an earlier snapshot.
    """
    kept = (oldest_snapshot_to_keep(chains, time_ms) for time_ms in (until_ms, *loss_times_ms))
    needed = {(chain.name, snapshot) for chain, snapshot in filter(None, kept)}
    intact = (chain for chain in chains if chain.snapshots and not chain.find_missing_segments())
    starts = {chain.name: chain.snapshots[0] for chain in intact}
    # The names also include a snapshot whose record an interrupted prune has removed.
    for name in sorted(name for name in names if name.endswith((RECORD_SUFFIX, SNAPSHOT_SUFFIX))):
        if (part := layout.parse(name)) is None or part.chain not in starts:
            continue
        snapshot = part.stored.position
        is_expired = min(loss_times_ms, default=until_ms) < snapshot.time_ms <= until_ms
        if is_expired and snapshot > starts[part.chain] and (part.chain, snapshot) not in needed:
            yield name


def _find_expired_index_parts(names: Sequence[str], chain: str, offset: int) -> list[str]:
    """Return the deletion index objects that end before the given offset in a chain."""
    parts = {name: start for name in names if (start := layout.parse_index(name))}
    candidates = [name for name, start in parts.items() if start <= (chain, offset)]
    return candidates[:-1] if candidates and parts[candidates[-1]][0] == chain else candidates
