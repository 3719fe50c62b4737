"""Count the keys that expired during a backup gap, so they are not reported as lost."""

import sqlite3
from collections.abc import Sequence
from itertools import pairwise

from sturdis.data.archive.stream.loss.snapshot_keys import SnapshotKey
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, WriteCommand

_SCHEMA = """
PRAGMA journal_mode = OFF;
CREATE TABLE expiring (db INTEGER, key BLOB, PRIMARY KEY (db, key)) WITHOUT ROWID;
"""

_UNIT_MS = {b"EX": 1000, b"EXPIRE": 1000, b"SETEX": 1000, b"PX": 1, b"PEXPIRE": 1, b"PSETEX": 1}
"""Milliseconds per unit for relative expiry commands and SET options.

Redis 6.2 replicates these unchanged."""


class ExpiringKeys:
    """Tracks the keys that expire by the end of a backup gap.

    Methods raise `sqlite3.Error` if the disk is full.

    Args:
        start_ms: The start of the gap. Relative expiries are counted from here,
            the latest time at which they could have been set.
        end_ms: The end of the gap.
    """

    def __init__(self, start_ms: int, end_ms: int) -> None:
        self._start_ms = start_ms
        self._end_ms = end_ms
        self._database = sqlite3.connect("")
        self._database.executescript(_SCHEMA)
        self._run = self._database.execute

    def close(self) -> None:
        """Remove the temporary database."""
        self._database.close()

    def count(self) -> int:
        """Return the number of keys."""
        return int(self._run("SELECT count(*) FROM expiring").fetchone()[0])

    def load(self, db: int, name: bytes, key: SnapshotKey) -> None:
        """Add a key from a snapshot."""
        if (expiry_ms := key.expiry_ms()) is not None:
            self._set(db, name, expiry_ms)

    def apply(self, write: WriteCommand) -> None:
        """Update the tracked expiries from a replicated command."""
        db, name, args = write
        if name in DELETE_COMMANDS or name in (b"PERSIST", b"RENAME"):
            for key in args[1:]:
                self._set(db, key, None)
        elif name == b"PEXPIREAT":
            self._set(db, args[1], int(args[2]))
        elif name in _UNIT_MS:
            self._set(db, args[1], self._start_ms + _UNIT_MS[name] * int(args[2]))
        elif name == b"SET":
            options = [arg.upper() for arg in args[3:]]
            if b"KEEPTTL" not in options:
                self._set(db, args[1], self._parse_expiry(options))
        elif name == b"FLUSHDB":
            self._run("DELETE FROM expiring WHERE db = ?", (db,))
        elif name in (b"FLUSHALL", b"SWAPDB"):
            self._run("DELETE FROM expiring")

    def _parse_expiry(self, options: Sequence[bytes]) -> int | None:
        for option, value in pairwise(options):
            if option in (b"PXAT", b"EXAT"):
                return int(value) * (1000 if option == b"EXAT" else 1)
            if option in _UNIT_MS:
                return self._start_ms + _UNIT_MS[option] * int(value)
        return None

    def _set(self, db: int, key: bytes, expiry_ms: int | None) -> None:
        if expiry_ms is not None and expiry_ms <= self._end_ms:
            self._run("INSERT OR IGNORE INTO expiring VALUES (?, ?)", (db, key))
        else:
            self._run("DELETE FROM expiring WHERE db = ? AND key = ?", (db, key))
