"""Predicts how much of a replication-mode backup this machine could restore and test."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from msgspec import Struct

from sturdis.access.local.memory_guard import MemoryBudget
from sturdis.data.archive.process import restore_memory
from sturdis.data.archive.stream import limits
from sturdis.model import servers
from sturdis.model.rdb import downgrade
from sturdis.model.rdb.records import RecordError
from sturdis.model.servers import ServerVersion
from sturdis.text import units

OWN_PROCESS_BYTES = restore_memory.BACKUP_PROCESS_BYTES + restore_memory.CHILD_PROCESS_BYTES

_COMMON_TYPES = frozenset(("hash", "list", "set", "stream", "string", "zset"))
_NEWER_BUILT_IN_TYPES = frozenset(("array", "vectorset"))


class DatasetFacts(Struct, frozen=True, kw_only=True):
    """What is known about a server's data. The defaults mean that nothing was observed."""

    version: ServerVersion | None = None
    total_bytes: int = 0
    job_bytes: int = 0
    """An estimate from a sample, without the queues' lists and events."""
    types: frozenset[str] = frozenset()
    dumps: Sequence[tuple[str, bytes]] = ()
    """The type and DUMP payload of a few keys, if the version is newer than any known one."""


class RestoreForecast(NamedTuple):
    """What could be restored, why not more, and how to change that."""

    scope: Literal["all", "queues", "nothing"]
    why: str = ""
    fix: str = ""


def predict_restores(
    data: DatasetFacts, installed: Sequence[ServerVersion], budget: MemoryBudget | None
) -> RestoreForecast:
    """Return what could be restored. Only evidence lowers the scope, never a version number."""
    version = data.version
    has_reader = version is None or any(servers.can_read(server, version) for server in installed)
    install = f"install {version or 'the same server'} with its modules next to Sturdis"
    add_memory = "give Sturdis more memory"
    if not has_reader and not limits.find_translation_server(installed):
        return RestoreForecast("nothing", f"no server on this machine can load {version}", install)
    # A record of unknown length hides everything after it, even if it belongs to no queue.
    unreadable = sorted({name for name, payload in data.dumps if not _can_read_dump(payload)})
    if unreadable and not has_reader:
        why = f"Sturdis cannot read how {version} stores the type {unreadable[0]}"
        return RestoreForecast("nothing", why, f"upgrade Sturdis, or {install}")
    if why := restore_memory.describe_shortage(data.job_bytes, budget, OWN_PROCESS_BYTES):
        return RestoreForecast("nothing", f"a copy of the jobs does not fit: {why}", add_memory)
    if why := restore_memory.describe_shortage(data.total_bytes, budget, OWN_PROCESS_BYTES):
        return RestoreForecast("queues", f"a copy of all keys does not fit: {why}", add_memory)
    supported = _COMMON_TYPES | _NEWER_BUILT_IN_TYPES if has_reader else _COMMON_TYPES
    if types := sorted(data.types - supported):
        names = units.format_list(types, limits.MAX_KEYS_SHOWN)
        why = f"no server on this machine is known to store keys of the type {names}"
        return RestoreForecast("queues", why, install)
    return RestoreForecast("all")


def _can_read_dump(payload: bytes) -> bool:
    try:
        reader, record = downgrade.read_dump(payload)
    except RecordError:
        return False
    return record.end == len(reader.data)
