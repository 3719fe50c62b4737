"""Detects whether the server's settings have changed since startup."""

from collections.abc import Mapping

from sturdis.access.redis import client
from sturdis.access.redis.client import Link
from sturdis.model import replies
from sturdis.model.facts import SettingChanges, Unseen

SET, RESET = (f"cmdstat_config|{name}" for name in ("set", "resetstat"))
"""Fields of `INFO commandstats` from Redis 7.0 on."""

PROMOTED = ("cmdstat_replicaof", "cmdstat_slaveof")
"""Counters of role changes. A server promoted by REPLICAOF may be a replica after a restart."""

ALL = "cmdstat_config"
"""The single CONFIG counter before Redis 7.0, which also counts CONFIG GET."""


def read_changes(connection: Link) -> SettingChanges:
    """Infer from `INFO commandstats` whether settings or the role were changed at run time.

    Call this before any CONFIG GET, which servers before 7.0 count together with CONFIG SET.
    """
    stats = client.info(connection, "commandstats")
    if isinstance(stats, Unseen):
        return SettingChanges(made=True, counted=False)
    is_set = ALL in stats or _succeeded(stats, SET)
    has_new_role = any(_succeeded(stats, name) for name in PROMOTED)
    return SettingChanges(
        made=is_set or has_new_role,
        counted=RESET not in stats,
        is_certain=ALL not in stats,
        is_role_only=has_new_role and not is_set,
    )


def _succeeded(stats: Mapping[str, str], command: str) -> bool:
    counts = replies.parts(stats.get(command, ""))
    failed = replies.number(counts, "rejected_calls") + replies.number(counts, "failed_calls")
    return replies.number(counts, "calls") > failed
