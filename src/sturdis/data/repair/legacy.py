"""Finds the backup of a repair by the first release, which left no marker."""

import contextlib
from pathlib import Path

from sturdis.access.local.aof_guard import list_names
from sturdis.data.repair import filesets
from sturdis.data.repair.markers import is_trusted
from sturdis.model.aof import guard


def find_legacy_backup(folder: Path, *, any_owner: bool = False) -> Path | None:
    """Find the last repair's backup, if the repair left no marker and was not undone.

    The first release left only the backup, whose name ends in the time of the repair. Every repair
    gives the last increment a higher sequence number, so the numbers show whether a repair was
    interrupted before its change, or undone.
    """
    repair_backups = _list_backups(folder, "before-repair", any_owner=any_owner)
    undo_backups = _list_backups(folder, "before-undo", any_owner=any_owner)
    if not repair_backups or (undo_backups and max(undo_backups) >= max(repair_backups)):
        return None
    backup = repair_backups[max(repair_backups)]
    return backup if 0 <= _get_max_sequence(backup) < _get_max_sequence(folder) else None


def _list_backups(folder: Path, label: str, *, any_owner: bool) -> dict[str, Path]:
    """Return the backups in or next to a directory, keyed by the timestamp in their names."""
    backups = {}
    for parent, prefix in ((folder, label), (folder.parent, f"{folder.name}.{label}")):
        with contextlib.suppress(OSError):
            for path in parent.iterdir():
                is_copy = path.name.startswith(prefix) and path.suffix != ".partial"
                if is_copy and (any_owner or is_trusted(path)) and not path.is_symlink():
                    backups[path.name.removeprefix(prefix)] = path
    return backups


def _get_max_sequence(folder: Path) -> int:
    """Return the highest incremental file number, or -1 if there are no files."""
    parts = folder / guard.AOF_DIRNAME
    return max(map(filesets.parse_increment_number, list_names(parts)), default=-1)
