"""Finds a server that came back with far fewer keys than the archive held of it.

Its new chain is intact and current, so nothing else shows that the latest restore point is the
wrong one: docs/decisions/archive.md#what-status-checks.
"""

from collections.abc import Sequence
from contextlib import suppress

from msgspec import UNSET, Struct

from sturdis.archive import layout, segments
from sturdis.archive import store as stores
from sturdis.archive.layout import Chain
from sturdis.archive.store import ExistsError, Store
from sturdis.commands import PLAIN
from sturdis.errors import ArchiveError

MOST_CHAINS = 50
"""How many of the newest chains are compared; each takes a few requests."""

LEAST_LOST = 10
"""Missing keys that count although some are left: locks and the like expire in any restart."""

TAIL_OBJECTS = 3
"""Objects at the end of a chain that are searched for a key count; the end marker has none."""


class Shrinkage(Struct, frozen=True):
    """A chain that began with far fewer keys than the one before it ended with."""

    chain: str
    """The later chain."""
    keys_before: int
    keys_after: int
    position: str
    """The end of the earlier chain, as `restore --to` takes it."""
    time_ms: int
    """The time of that position."""

    def __str__(self) -> str:
        return (
            f"the server came back with {self.keys_after} keys, and the archive holds "
            f"{self.keys_before} at {layout.shown_time(self.time_ms)}"
        )

    def advice(self, store: str) -> str:
        """Return the commands that restore the keys, or accept their loss."""
        restore = PLAIN.sturdis("restore", store, "--to", self.position, "--dry-run")
        return f"{restore}; if the loss is intended, {PLAIN.sturdis('archive', 'accept', store)}"


def is_far_less(after: int, before: int) -> bool:
    """Return whether a key count has fallen to zero, or to less than half."""
    return 2 * after < before and (not after or before - after >= LEAST_LOST)


def find(store: Store, chains: Sequence[Chain]) -> Shrinkage | None:
    """Return the latest shrinkage that was neither accepted nor made up for since.

    Raises:
        ArchiveError: `archive.store`.
    """
    complete = [chain for chain in chains if chain.snapshots][-MOST_CHAINS:]
    if not complete[1:]:
        return None
    most_since, later = 0, None
    for chain in reversed(complete):
        try:
            keys, is_at_end = _keys_at_end(store, chain)
            if later is not None and is_far_less(most_since, keys):
                after = segments.read_record(store, later, later.snapshots[0]).keys
                # An older count proves nothing against a server that has kept some keys.
                is_loss = is_far_less(after, keys) and (is_at_end or not after)
                if is_loss and not stores.exists(store, _acceptance(later.name)):
                    return Shrinkage(later.name, keys, after, *_end(store, chain))
        except ArchiveError as error:
            if error.code != "archive.damaged":  # `status` and `verify` report damage
                raise
            keys = 0
        most_since, later = max(most_since, keys), chain
    return None


def accept(store: Store, found: Shrinkage) -> None:
    """Record that a shrinkage needs no more attention.

    Raises:
        ArchiveError: `archive.store`.
    """
    with suppress(ExistsError):
        store.create(_acceptance(found.chain), b"")


def _acceptance(chain: str) -> str:
    return f"{chain}/{layout.ACCEPTED}"


def _keys_at_end(store: Store, chain: Chain) -> tuple[int, bool]:
    """Return the last recorded key count of a chain, and whether no write followed it."""
    snapshot, is_at_end = chain.snapshots[-1], True
    later = [stored for stored in chain.segments if stored.behind > snapshot.number]
    for stored in reversed(later[-TAIL_OBJECTS:]):
        heads = [segment.head for segment in segments.read_segments(store, chain, (stored,))]
        for head in reversed(heads):
            if head.keys is not UNSET:
                return head.keys, is_at_end
            is_at_end &= head.start == head.end
    keys = segments.read_record(store, chain, snapshot).keys
    return keys, is_at_end and len(later) <= TAIL_OBJECTS


def _end(store: Store, chain: Chain) -> tuple[str, int]:
    last, end = segments.end_of(store, chain) or (None, None)
    if last is None or end is None:
        raise ValueError(f"{chain.name} has no snapshot")
    return layout.position(last.history, end.offset), last.time_ms
