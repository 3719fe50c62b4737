"""Detects whether the server's settings have changed since startup."""

from collections.abc import Mapping

from sturdis.model import replies
from sturdis.model.facts import SettingChanges, Unavailable

CONFIG_SET_STAT, CONFIG_RESETSTAT_STAT = (f"cmdstat_config|{name}" for name in ("set", "resetstat"))
"""`INFO commandstats` fields in Redis 7.0 and later."""

ROLE_CHANGE_STATS = ("cmdstat_replicaof", "cmdstat_slaveof")
"""Command counters that indicate a role change. A server promoted with REPLICAOF may restart as a
replica."""

LEGACY_CONFIG_STAT = "cmdstat_config"
"""The single CONFIG counter before Redis 7.0, which also counts CONFIG GET."""


def infer_changes(stats: Mapping[str, str] | Unavailable) -> SettingChanges:
    """Infer from `INFO commandstats` whether settings or the role were changed at run time.

    Read `stats` before any CONFIG GET, which servers before 7.0 count together with CONFIG SET.
    """
    if isinstance(stats, Unavailable):
        return SettingChanges(made=True, counted=False)
    is_set = LEGACY_CONFIG_STAT in stats or _has_successful_calls(stats, CONFIG_SET_STAT)
    has_new_role = any(_has_successful_calls(stats, name) for name in ROLE_CHANGE_STATS)
    return SettingChanges(
        made=is_set or has_new_role,
        counted=CONFIG_RESETSTAT_STAT not in stats,
        is_certain=LEGACY_CONFIG_STAT not in stats,
        is_role_only=has_new_role and not is_set,
    )


def _has_successful_calls(stats: Mapping[str, str], command: str) -> bool:
    counts = replies.parse_subfields(stats.get(command, ""))
    # `calls` includes the failed calls, but not the rejected ones.
    return replies.get_int_field(counts, "calls") > replies.get_int_field(counts, "failed_calls")
