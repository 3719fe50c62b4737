"""Decides whether a restore test fits in this container's memory."""

from collections.abc import Mapping

from sturdis.access.local import memory_guard
from sturdis.access.local.memory_guard import MemoryBudget
from sturdis.errors import ServerError
from sturdis.model import replies
from sturdis.text import units

MEMORY_MARGIN = 1.25
"""Free memory needed for a temporary server, as a multiple of the data's size."""

EMPTY_SERVER_BYTES = 8 << 20

CHILD_PROCESS_BYTES = 48 << 20
"""The memory of the process that runs a restore test in replication mode."""

BACKUP_PROCESS_BYTES = 48 << 20

_BUFFER_FIELDS = ("mem_replication_backlog", "mem_clients_slaves", "mem_clients_normal")


def get_data_size(info: Mapping[str, str]) -> int:
    """Return a server's memory usage, without the buffers that a restored copy lacks."""
    buffers = sum(replies.get_int_field(info, field) for field in _BUFFER_FIELDS)
    return max(0, replies.get_int_field(info, "used_memory") - buffers)


def describe_shortage(data_bytes: int, budget: MemoryBudget | None, extra_bytes: int = 0) -> str:
    """Return why a restore test must not start, or "" if it fits or the budget is unknown."""
    needed = round(MEMORY_MARGIN * data_bytes) + EMPTY_SERVER_BYTES + extra_bytes
    if budget is None or needed <= budget.available:
        return ""
    amount = f"{'about' if data_bytes else 'at least'} {units.human_bytes(needed)}"
    return f"it needs {amount}, but only {budget}"


def build_memory_error(why: str) -> ServerError:
    """Build the error for a restore test that does not fit."""
    return ServerError(
        "server.no_memory",
        "there is not enough memory for a restore test",
        why=why,
        do="add memory, or run `archive test` and `archive prune` on a larger machine",
    )


def build_restore_memory_error(why: str) -> ServerError:
    """Build the error for a restore that does not fit."""
    return ServerError(
        "server.no_memory",
        "there is not enough memory to load the backup",
        why=why,
        do="raise the container's memory limit, or run this command on a larger machine. "
        f"To try it regardless, set {memory_guard.LIMIT_ENV_VAR}=0",
    )


def require_memory(data_bytes: int, extra_bytes: int = 0) -> None:
    """Check that a restore test fits in the memory that is available now.

    Raises:
        ServerError: `server.no_memory`.
        UsageError: The configured memory limit is invalid.
    """
    memory_guard.parse_configured_limit()
    if why := describe_shortage(data_bytes, memory_guard.make_budget_reader()(), extra_bytes):
        raise build_memory_error(why)
