"""Plan how to stage restored data in spare databases and swap it into a running server.

See docs/decisions/archive.md#replacing-a-running-server.
"""

from collections.abc import Collection, Mapping

from msgspec import Struct

from sturdis.errors import TargetError
from sturdis.model.aof.resp import RESTORE_FLUSH_MARKER
from sturdis.model.replies import Command
from sturdis.text.units import human_bytes

MARKER_KEY = b"sturdis:restore:spare"
"""The key that marks a staging database. Its value contains the database number.

The marker is only valid in the database that its value refers to. Keys in that database are not in
use and are never restored. A single SWAPDB therefore activates one set of keys and retires the
other."""

LEGACY_MARKER_KEY = b"sturdis:restore:staging"
"""The marker key found in backups from version 0.1. It is valid in any database."""

MAX_MEMORY_FRACTION = 0.9
"""The fraction of maxmemory that old and new data may use, leaving space for new writes."""


class DatasetSize(Struct, frozen=True):
    """The key counts and memory usage of a server."""

    keys: Mapping[int, int]
    """Key count for each non-empty database."""
    memory: int
    """Memory used by the keys, in bytes."""
    overhead: int = 0
    """Memory used by buffers and the replication backlog, in bytes."""


class SwapPlan(Struct, frozen=True):
    """A plan for replacing the data on a server."""

    spares: Mapping[int, int]
    """Maps each restored database to the spare database used to stage it."""
    empties_first: bool
    """Whether to delete the old data first because both datasets do not fit in memory."""


def plan_swap(
    live: DatasetSize, restored: DatasetSize, databases: int, maxmemory: int, name: str
) -> SwapPlan:
    """Choose the staging databases for the restored keys.

    Args:
        live: Size of the running server's data.
        restored: Size of the replacement data.
        databases: The server's `databases` setting.
        maxmemory: The server's `maxmemory` in bytes, or 0 for no limit.
        name: The server's name, for error messages.

    Raises:
        TargetError: `target.refused` if the server lacks enough databases or memory.
    """
    needed = sorted(restored.keys)
    free = [db for db in reversed(range(databases)) if db not in {*live.keys, *needed}]
    if len(free) < len(needed) or any(db >= databases for db in needed):
        db_list = ", ".join(map(str, needed))
        why = (
            f"each restored database ({db_list}) needs an unused database for staging, but the "
            f"server has {len(free)} unused out of {databases}"
        )
        raise _capacity_error(name, why, "increase the server's `databases` setting")
    required_bytes = live.overhead + restored.memory
    if maxmemory and required_bytes > maxmemory:
        why = (
            f"the data needs {human_bytes(required_bytes)}, "
            f"but maxmemory is {human_bytes(maxmemory)}"
        )
        raise _capacity_error(name, why, "increase maxmemory")
    both_fit = not maxmemory or required_bytes + live.memory <= MAX_MEMORY_FRACTION * maxmemory
    return SwapPlan(dict(zip(needed, free, strict=False)), bool(live.keys) and not both_fit)


def encode_marker(spare: int, token: bytes) -> bytes:
    """Return the value of `MARKER_KEY`. The token distinguishes concurrent restores."""
    return b"%d %b" % (spare, token)


def is_spare(db: int, value: bytes) -> bool:
    """Return whether a `MARKER_KEY` value refers to the database that contains it."""
    return value.startswith(encode_marker(db, b""))


def build_commands(swap: SwapPlan, in_use: Collection[int]) -> list[Command]:
    """Return commands that activate the staged keys and delete all others.

    Do not run them in a transaction, or a restart would skip any that the `default` user lacks
    permission for. See docs/decisions/persistence.md#transactions-at-a-restart.
    """
    return [*build_swapdb_commands(swap), *build_cleanup_commands(swap, in_use)]


def build_swapdb_commands(swap: SwapPlan) -> list[Command]:
    """Return SWAPDB commands that activate the staged keys. Run them again to swap back."""
    return [("SWAPDB", db, spare) for db, spare in swap.spares.items()]


def build_interim_flush_commands(swap: SwapPlan, in_use: Collection[int]) -> list[Command]:
    """Return commands that delete what clients wrote after the server was emptied, if it was.

    The undo position precedes these writes. Without `RESTORE_FLUSH_MARKER`, the backup lists any
    jobs among them as a loss that can be restored.
    """
    databases = sorted({*in_use, *swap.spares}) if swap.empties_first else ()
    return [command for db in databases for command in (("SELECT", db), ("FLUSHDB", "ASYNC"))]


def build_cleanup_commands(swap: SwapPlan, in_use: Collection[int]) -> list[Command]:
    """Return commands that delete the old keys and markers after the swap."""
    old = {*in_use, *swap.spares.values()} - set(swap.spares)
    return [*build_flush_commands(old), *build_unmark_commands(swap.spares)]


def build_unmark_commands(databases: Collection[int]) -> list[Command]:
    """Return the commands that remove the marker keys from the given databases."""
    return [
        command
        for db in sorted(databases)
        for command in (("SELECT", db), ("DEL", MARKER_KEY, LEGACY_MARKER_KEY))
    ]


def build_flush_commands(databases: Collection[int]) -> list[Command]:
    """Return the commands that flush the given databases."""
    return [
        command
        for db in sorted(databases)
        for command in (("SELECT", db), ("FLUSHDB", RESTORE_FLUSH_MARKER))
    ]


def _capacity_error(name: str, why: str, advice: str) -> TargetError:
    return TargetError(
        "target.refused",
        f"{name} has no room for the restored keys, so nothing was written",
        why=why,
        do=f"{advice}, or restore a single queue with --queue QUEUE",
    )
