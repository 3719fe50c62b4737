"""Undo the last repair by restoring the original files.

The data directory is backed up first, including everything written since the repair.
"""

import filecmp
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from sturdis.access.local import signals
from sturdis.data.repair import copies, markers, original
from sturdis.data.repair.folder import RepairFolder, translate_read_errors
from sturdis.data.repair.legacy import find_legacy_backup
from sturdis.data.repair.markers import REPAIRED_FILENAME
from sturdis.errors import DataError
from sturdis.model.aof import guard
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.commands import DEFAULT_COMMANDS, shell_command


@dataclass(frozen=True)
class UndoResult:
    """The plan or result of an undo."""

    folder: str
    source: str
    """Path of the pre-repair backup, or an empty string if there is nothing to undo."""
    keep: str
    """Where the current data directory is backed up."""
    is_applied: bool = False


def undo(
    data: Path,
    *,
    confirm: Callable[[UndoResult], bool],
    keep: Path | None = None,
    on_progress: Callable[[CopyProgress], None] = lambda _step: None,
) -> UndoResult:
    """Restore the backup taken before the last repair. Idempotent.

    Args:
        data: The repaired data directory.
        confirm: Called before making any changes. Returns whether to continue.
        keep: Where to back up the directory. Defaults to `<data>.before-undo-<time>`.
        on_progress: Progress callback.

    Raises:
        DataError: The directory cannot be modified, or the backup is missing, incomplete or
            cannot be trusted. No changes are made.
        FormatError: `format.newer`.
    """
    keep = keep or copies.choose_backup_path(data.absolute(), "undo")
    with signals.interrupt_on_signal(), RepairFolder(data, keep, undo=True) as folder:
        folder.record_file_stats()
        folder.require_writable()
        if folder.has_interrupted_repair():
            folder.acquire_locks()
            folder.finish_or_roll_back()
        last_repair = _find_last_repair(folder)
        if last_repair is None:
            return UndoResult(str(folder.path), "", str(keep))
        backup, replaced = last_repair
        with translate_read_errors(backup):
            source = _locate_backup_aof(folder, backup)
            files = {path.name: path for path in sorted(source.iterdir()) if copies.is_file(path)}
            if missing := sorted({*replaced} - files.keys()):
                raise _missing_backup_error(folder, source / missing[0])
            files.pop(REPAIRED_FILENAME, None)
            manifest = files.pop(guard.MANIFEST_FILENAME, None)
            content = manifest.read_bytes() if manifest else None
            new = {name: path for name, path in files.items() if _is_missing(folder, name, path)}
        plan = UndoResult(str(folder.path), str(source.parent), str(keep))
        if not confirm(plan):
            return plan
        folder.require_disk_space(sum(path.stat().st_size for path in new.values()))
        folder.acquire_locks()
        folder.create_backup(on_progress)
        original.restore_from_backup(source.parent, folder.path)
        sources = {os.fsencode(name): path for name, path in new.items()}
        folder.swap_files(content, set(files), sources, on_progress, undoes=True)
        return UndoResult(plan.folder, plan.source, plan.keep, is_applied=True)


def _find_last_repair(folder: RepairFolder) -> tuple[Path, Sequence[str]] | None:
    """Return the last repair's backup and the files it replaced, or None if there is none to undo.

    Raises:
        DataError: `data.no_copy`.
    """
    record = folder.parts / REPAIRED_FILENAME
    if not os.path.lexists(record):
        if backup := find_legacy_backup(folder.path):
            return backup, ()
        if backup := find_legacy_backup(folder.path, any_owner=True):
            raise _untrusted_error(folder, backup)
        return None
    if marker := folder.read_last_repair():
        return Path(marker.keep), marker.old
    if not markers.is_trusted(record):
        raise _untrusted_error(folder, record)
    raise DataError(
        "data.no_copy",
        f"cannot find the backup from the repair of {folder.path}",
        why=f"{record}, which records its location, is damaged or unreadable",
        do=_suggest_manual_undo(folder, "BACKUP"),
    )


def _untrusted_error(folder: RepairFolder, path: Path) -> DataError:
    return DataError(
        "data.no_copy",
        f"cannot verify which backup belongs to the repair of {folder.path}",
        why=f"{path} belongs to another user, who could have changed it",
        do=_suggest_manual_undo(folder, "BACKUP"),
    )


def _suggest_manual_undo(folder: RepairFolder, backup: str) -> str:
    move_command = shell_command("mv", str(folder.path), f"{folder.path}.repaired")
    copy_command = shell_command("cp", "-a", backup, str(folder.path))
    return (
        "move the repaired directory aside, and copy the backup that the repair made into its "
        f"place:\n  {move_command} && {copy_command}"
    )


def _locate_backup_aof(folder: RepairFolder, backup: Path) -> Path:
    """Return the AOF folder in the backup, which may have been moved along with the data."""
    for copy in (backup, folder.path.with_name(backup.name)):
        if (copy / guard.AOF_DIRNAME).is_dir():
            return copy / guard.AOF_DIRNAME
    raise _missing_backup_error(folder, backup)


def _missing_backup_error(folder: RepairFolder, path: Path) -> DataError:
    return DataError(
        "data.no_copy",
        f"cannot find the backup from the repair of {folder.path}",
        why=f"{path} was moved or deleted",
        do="move the backup back to that path, then try again:\n"
        f"  {DEFAULT_COMMANDS.sturdis('repair', '--undo', str(folder.path))}",
    )


def _is_missing(folder: RepairFolder, name: str, path: Path) -> bool:
    """Return whether a file is missing from the data directory.

    Raises:
        DataError: `data.changed` if a different file with that name exists.
    """
    existing = folder.parts / name
    if not existing.exists():
        return True
    if filecmp.cmp(existing, path, shallow=False):
        return False
    raise DataError(
        "data.changed",
        f"{existing} is not the same file as before the repair",
        why="a server has created a new file with the same name as an old one",
        do=_suggest_manual_undo(folder, str(path.parent.parent)),
    )
