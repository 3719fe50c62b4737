"""Unused server checks, kept for backward compatibility."""

from collections.abc import Mapping

from sturdis.access.redis.client import RedisConnection, info
from sturdis.access.redis.dragonfly import add_persistence_info
from sturdis.health.verify.setting_changes import infer_changes
from sturdis.model.facts import SettingChanges, Unavailable
from sturdis.model.servers import OPCODE_EOF


def settings_looked_at() -> tuple[str, ...]:
    """Return the names of all settings used by the checks."""
    from sturdis.health.verify.checks import settings_to_read  # the package imports this module

    return settings_to_read()


def read_changes(connection: RedisConnection) -> SettingChanges:
    """Infer whether settings or the role were changed at run time."""
    return infer_changes(info(connection, "commandstats"))


def read_full_info(link: RedisConnection) -> Mapping[str, str] | Unavailable:
    """Return INFO including the persistence section."""
    return add_persistence_info(link, info(link))


def has_rdb_trailer(tail: bytes) -> bool:
    """Return whether an RDB ends with an EOF marker and an 8-byte checksum.

    The server verifies the checksum when it loads the file.
    """
    return tail[-9:-8] == bytes((OPCODE_EOF,))
