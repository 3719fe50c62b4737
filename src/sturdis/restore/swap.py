"""Plans the replacement of a running server's data: staged in spare databases, then swapped in.

docs/decisions/archive.md#replacing-a-running-server.
"""

from collections.abc import Collection, Mapping

from msgspec import Struct

from sturdis.errors import TargetError
from sturdis.replies import Command
from sturdis.units import human_bytes

STAGING = b"sturdis:restore:staging"
"""Marks a database whose keys are being staged. No restore brings such a database back."""

MEMORY_SHARE = 0.9
"""Of maxmemory that old and new data may fill together: clients go on writing meanwhile."""


class Contents(Struct, frozen=True):
    """How much a server holds."""

    keys: Mapping[int, int]
    """Count by database, without empty ones."""
    memory: int
    """Bytes that they take."""
    overhead: int = 0
    """Bytes of maxmemory that are not free even without keys: buffers, and the backlog."""


class Swap(Struct, frozen=True):
    """How the data of a server is replaced."""

    spares: Mapping[int, int]
    """The spare database in which each restored one is staged."""
    empties_first: bool
    """Whether the old data must go first, since both do not fit into memory."""


def plan(live: Contents, restored: Contents, databases: int, maxmemory: int, name: str) -> Swap:
    """Decide where the restored keys are staged.

    Args:
        live: The running server's data.
        restored: The data that replaces it.
        databases: The running server's setting.
        maxmemory: The same; 0: no limit.
        name: The server, for errors.

    Raises:
        TargetError: `target.refused`: it has too few databases, or too little memory.
    """
    needed = sorted(restored.keys)
    free = [db for db in reversed(range(databases)) if db not in {*live.keys, *needed}]
    if len(free) < len(needed) or any(db >= databases for db in needed):
        listed = ", ".join(map(str, needed))
        why = f"databases {listed} need an unused one each; it has {len(free)} of {databases}"
        raise _no_room(name, why, "raise its setting `databases`")
    alone = live.overhead + restored.memory
    if maxmemory and alone > maxmemory:
        why = f"it would need {human_bytes(alone)}; maxmemory is {human_bytes(maxmemory)}"
        raise _no_room(name, why, "raise its maxmemory")
    both_fit = not maxmemory or alone + live.memory <= MEMORY_SHARE * maxmemory
    return Swap(dict(zip(needed, free, strict=False)), bool(live.keys) and not both_fit)


def commands(swap: Swap, in_use: Collection[int]) -> list[Command]:
    """Return the transaction's commands that put the staged keys in place, and drop all others."""
    found: list[Command] = []
    for db, spare in swap.spares.items():
        found += [("SELECT", spare), ("DEL", STAGING), ("SWAPDB", db, spare)]
    return found + flushes({*in_use, *swap.spares.values()} - set(swap.spares))


def flushes(databases: Collection[int]) -> list[Command]:
    """Return the commands that empty some databases."""
    return [one for db in sorted(databases) for one in (("SELECT", db), ("FLUSHDB", "ASYNC"))]


def _no_room(name: str, why: str, do: str) -> TargetError:
    return TargetError(
        "target.refused",
        f"{name} has no room for the restored keys; nothing was written",
        why=why,
        do=f"{do}, or restore a single queue: --queue QUEUE",
    )
