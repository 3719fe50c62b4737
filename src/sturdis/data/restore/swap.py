"""Plans the replacement of a running server's data: staged in spare databases, then swapped in.

docs/decisions/archive.md#replacing-a-running-server.
"""

from collections.abc import Collection, Mapping

from msgspec import Struct

from sturdis.errors import TargetError
from sturdis.model.aof.resp import OWN_FLUSH
from sturdis.model.replies import Command
from sturdis.text.units import human_bytes

MARK = b"sturdis:restore:spare"
"""The key that marks a staging database. Its value names that database's number.

The mark counts only in the database that it names: those keys are not in use, and no restore brings
them back. So SWAPDB alone activates one set of keys and retires the other.
"""

STAGING = b"sturdis:restore:staging"
"""The marker key of release 0.1, which archives still hold. It counts in any database."""

MEMORY_SHARE = 0.9
"""The share of maxmemory that old and new data may fill together, as clients keep writing."""


class Contents(Struct, frozen=True):
    """How much a server holds."""

    keys: Mapping[int, int]
    """Key counts by database, without empty databases."""
    memory: int
    """The bytes that the keys use."""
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
        databases: The running server's `databases` setting.
        maxmemory: Its `maxmemory` in bytes; 0 means no limit.
        name: The server, for errors.

    Raises:
        TargetError: `target.refused`: it has too few databases, or too little memory.
    """
    needed = sorted(restored.keys)
    free = [db for db in reversed(range(databases)) if db not in {*live.keys, *needed}]
    if len(free) < len(needed) or any(db >= databases for db in needed):
        listed = ", ".join(map(str, needed))
        why = (
            f"each restored database ({listed}) needs an unused database for staging, but the "
            f"server has {len(free)} unused out of {databases}"
        )
        raise _no_room(name, why, "increase the server's `databases` setting")
    alone = live.overhead + restored.memory
    if maxmemory and alone > maxmemory:
        why = f"the data needs {human_bytes(alone)}, but maxmemory is {human_bytes(maxmemory)}"
        raise _no_room(name, why, "increase maxmemory")
    both_fit = not maxmemory or alone + live.memory <= MEMORY_SHARE * maxmemory
    return Swap(dict(zip(needed, free, strict=False)), bool(live.keys) and not both_fit)


def mark(spare: int, token: bytes) -> bytes:
    """Return the value of `MARK`. The token distinguishes concurrent restores."""
    return b"%d %b" % (spare, token)


def is_spare(db: int, value: bytes) -> bool:
    """Return whether a value of `MARK` names the database in which it is."""
    return value.startswith(mark(db, b""))


def commands(swap: Swap, in_use: Collection[int]) -> list[Command]:
    """Return the commands that put the staged keys in place, and drop all others.

    They must not run in a transaction: a restart would skip those that the user `default` may not
    run (docs/decisions/persistence.md#transactions-at-a-restart).
    """
    return [*exchanges(swap), *cleanup(swap, in_use)]


def exchanges(swap: Swap) -> list[Command]:
    """Return the SWAPDB commands that activate the staged keys. A second run undoes them."""
    return [("SWAPDB", db, spare) for db, spare in swap.spares.items()]


def cleanup(swap: Swap, in_use: Collection[int]) -> list[Command]:
    """Return the commands that drop the old keys and the marks after the exchange."""
    old = {*in_use, *swap.spares.values()} - set(swap.spares)
    return [*flushes(old), *unmarks(swap.spares)]


def unmarks(databases: Collection[int]) -> list[Command]:
    """Return the commands that remove the marks from some databases."""
    return [
        command for db in sorted(databases) for command in (("SELECT", db), ("DEL", MARK, STAGING))
    ]


def flushes(databases: Collection[int]) -> list[Command]:
    """Return the commands that empty some databases."""
    return [
        command for db in sorted(databases) for command in (("SELECT", db), ("FLUSHDB", OWN_FLUSH))
    ]


def _no_room(name: str, why: str, do: str) -> TargetError:
    return TargetError(
        "target.refused",
        f"{name} has no room for the restored keys, so nothing was written",
        why=why,
        do=f"{do}, or restore a single queue with --queue QUEUE",
    )
