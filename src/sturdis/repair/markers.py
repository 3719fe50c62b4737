"""The records that a repair leaves in a data folder, and finding the repair to undo."""

import contextlib
import os
from pathlib import Path

import msgspec

from sturdis import formats
from sturdis.aof import guard
from sturdis.local import files as local_files
from sturdis.local.aof_guard import names_in
from sturdis.repair import filesets

MARKER = "repair.json"
"""In the data folder, from before the first change of a repair until after its last."""

REPAIRED = guard.REPAIRED
"""The marker of a repair that is done, beside the files that it wrote: what `--undo` goes by."""


class Marker(msgspec.Struct, frozen=True):
    """A change of the folder that has begun."""

    keep: str
    """Where the whole folder was copied to."""
    manifest: str | None
    """What leads the new set; None: nothing does."""
    new: list[str]
    old: list[str]
    """Names of files that only the one or the other set has."""
    undoes: bool = False
    """Whether it takes back an earlier repair."""
    format: int = formats.FIRST


def read(path: Path) -> Marker | None:
    """Read a marker; None: it is missing, damaged, a link or unreadable.

    Raises:
        FormatError: `format.newer`.
    """
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        content = local_files.read_small(path, follow=False)
        formats.require_readable(str(path), content)
        return msgspec.json.decode(content, type=Marker)
    return None


def require_readable(folder: Path) -> None:
    """Refuse a data folder that a newer Sturdis has repaired, or begun to.

    Raises:
        FormatError: `format.newer`.
    """
    read(folder / MARKER)
    read(folder / guard.FOLDER / REPAIRED)


def is_trusted(path: Path) -> bool:
    """Return whether this user or root made a marker or a copy; others could plant any data."""
    with contextlib.suppress(OSError):
        return path.lstat().st_uid in (0, os.geteuid())
    return False


def unrecorded_copy(folder: Path) -> Path | None:
    """Return the copy that the last repair made, if it left no `REPAIRED` and was not undone.

    The first release left nothing but the copy, whose name ends in the time of the repair. Every
    repair gives the last increment a higher number, so one that was interrupted before its change,
    or was undone, shows by the numbers of the files.
    """
    copies, undone = _copies(folder, "before-repair"), _copies(folder, "before-undo")
    if not copies or (undone and max(undone) >= max(copies)):
        return None
    copy = copies[max(copies)]
    return copy if 0 <= _highest_number(copy) < _highest_number(folder) else None


def _copies(folder: Path, label: str) -> dict[str, Path]:
    """Return the copies beside a folder or in it, by the time that their names end in."""
    found = {}
    for place, prefix in ((folder, label), (folder.parent, f"{folder.name}.{label}")):
        with contextlib.suppress(OSError):
            for path in place.iterdir():
                is_copy = path.name.startswith(prefix) and path.suffix != ".partial"
                if is_copy and is_trusted(path) and not path.is_symlink():
                    found[path.name.removeprefix(prefix)] = path
    return found


def _highest_number(folder: Path) -> int:
    """Return the highest number of an increment in a data folder; -1: it has no such files."""
    parts = folder / guard.FOLDER
    return max(map(filesets.increment_number, names_in(parts)), default=-1)
