"""Unused server checks, kept for backward compatibility."""

from sturdis.model.servers import OPCODE_EOF


def settings_looked_at() -> tuple[str, ...]:
    """Return the names of all settings used by the checks."""
    from sturdis.health.verify.checks import settings_to_read  # the package imports this module

    return settings_to_read()


def has_rdb_trailer(tail: bytes) -> bool:
    """Return whether an RDB ends with an EOF marker and an 8-byte checksum.

    The server verifies the checksum when it loads the file.
    """
    return tail[-9:-8] == bytes((OPCODE_EOF,))
