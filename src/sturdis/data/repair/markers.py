"""Reads the marker files left by repairs."""

import contextlib
import os
from pathlib import Path

import msgspec

from sturdis.access.local import files as local_files
from sturdis.model import formats
from sturdis.model.aof import guard

MARKER_FILENAME = "repair.json"
"""Marker file that exists in the data directory while a repair is in progress."""

REPAIRED_FILENAME = guard.REPAIR_RECORD_FILENAME
"""Name of the marker that a completed repair leaves next to its files, used by `--undo`."""


class RepairMarker(msgspec.Struct, frozen=True):
    """Records which files a repair replaces, for crash recovery and undo."""

    keep: str
    """The path of the backup."""
    manifest: str | None
    """The new manifest's bytes with surrogate escapes, or None if there is no manifest."""
    new: list[str]
    """Filenames unique to the new set."""
    old: list[str]
    """Filenames unique to the old set."""
    undoes: bool = False
    """Whether the change undoes an earlier repair."""
    format: int = formats.FIRST_VERSION


def read_marker(path: Path) -> RepairMarker | None:
    """Read a marker. Return None if it is missing, damaged, a symlink or unreadable.

    Raises:
        FormatError: `format.newer`.
    """
    with contextlib.suppress(OSError, ValueError):
        content = local_files.read_small(path, follow=False)
        formats.require_readable(str(path), content)
        return formats.decode(content, RepairMarker)
    return None


def require_readable(folder: Path) -> None:
    """Reject a data directory that has repair markers from a newer version of Sturdis.

    Raises:
        FormatError: `format.newer`.
    """
    read_marker(folder / MARKER_FILENAME)
    read_marker(folder / guard.AOF_DIRNAME / REPAIRED_FILENAME)


def is_trusted(path: Path) -> bool:
    """Return whether this user or root owns a marker or backup. Others could have forged it."""
    with contextlib.suppress(OSError):
        return path.lstat().st_uid in (0, os.geteuid())
    return False
