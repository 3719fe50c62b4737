"""Server checks that earlier releases offered, and that Sturdis no longer calls."""

from sturdis.model.servers import OPCODE_EOF


def settings_looked_at() -> tuple[str, ...]:
    """Return the name of every setting that a check reads."""
    from sturdis.health.verify.checks import settings_to_read  # the package imports this module

    return settings_to_read()


def has_rdb_trailer(tail: bytes) -> bool:
    """Return whether an RDB ends with its end mark and eight bytes of checksum.

    The server verifies the checksum when it loads the file.
    """
    return tail[-9:-8] == bytes((OPCODE_EOF,))
