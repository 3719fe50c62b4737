"""Backups of a server's data, made before it syncs from a master that may lack some of it.

Each backup is a data directory under `kept/` in the server's data directory. In pods,
model/render/scripts/kept.sh does the same job.
"""

import contextlib
import os
import shutil
import time
from pathlib import Path

from sturdis.access.local import data_folder, files
from sturdis.access.local.data_folder import AOF_FOLDER, POSITION_FILENAME
from sturdis.access.local.folder_scan import find_unused_backup_path
from sturdis.model.aof import guard
from sturdis.model.aof.election import MemberDataState

DATA_FILENAMES = (AOF_FOLDER, guard.SNAPSHOT_FILENAME, guard.LEGACY_AOF_FILENAME)
"""The files and folders that can hold a server's data."""

LEGACY_BACKUP_DIRS = ("former-master",)
"""Backup directories used by older versions. They are listed but never removed."""


def list_backups(folder: Path) -> list[Path]:
    """Return the backups in a server's data directory, oldest first."""
    candidates = [folder / name for name in LEGACY_BACKUP_DIRS] + sorted(
        (folder / guard.PRESYNC_BACKUPS_DIRNAME).glob("[0-9]*")
    )
    return [
        path for path in candidates if any(os.path.lexists(path / name) for name in DATA_FILENAMES)
    ]


def create_backup(folder: Path, holding: MemberDataState) -> tuple[str, tuple[str, ...]] | None:
    """Back up the data of a stopped server.

    Intact data is copied, so that the server can still be elected. Other data is moved.

    Returns:
        The backup path and the older backups that were pruned, or None if there is
        nothing new to save.

    Raises:
        DataError: `data.not_writable`.
    """
    aof_folder = folder / AOF_FOLDER
    position = " ".join(map(str, holding.position))
    is_intact = holding.state == "whole"
    with data_folder.translate_os_errors(folder):
        # Move dump.rdb too. A full sync leaves one behind, and the startup AOF check rejects a
        # directory that contains only an RDB.
        moved = [] if is_intact else [name for name in DATA_FILENAMES if (folder / name).exists()]
        if is_intact and any(_is_same(aof_folder, backup) for backup in list_backups(folder)):
            return None
        if not is_intact and not moved:
            return None
        backups_dir = folder / guard.PRESYNC_BACKUPS_DIRNAME
        backups_dir.mkdir(mode=0o700, exist_ok=True)
        name = backups_dir / time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        path = Path(find_unused_backup_path(str(name))) if name.exists() else name
        temp_dir = backups_dir / "unfinished"
        shutil.rmtree(temp_dir, ignore_errors=True)
        temp_dir.mkdir(mode=0o700)
        files.write_durably(temp_dir / POSITION_FILENAME, f"{position}\n".encode(), private=True)
        if (folder / data_folder.RECORD_FILENAME).exists():
            shutil.copy2(folder / data_folder.RECORD_FILENAME, temp_dir)
        if is_intact:
            copy_data(folder, temp_dir)
        temp_dir.rename(path)
        for data in moved:
            (folder / data).rename(path / data)
        for changed in (path, backups_dir, folder):
            files.sync_folder(changed)
        return str(path), _prune(backups_dir, path)


def copy_data(source: Path, target: Path) -> None:
    """Copy the AOF from one data directory to another, atomically and durably."""
    temp_dir = target / f"{AOF_FOLDER}.new"
    shutil.rmtree(temp_dir, ignore_errors=True)
    shutil.copytree(source / AOF_FOLDER, temp_dir)
    for path in temp_dir.iterdir():
        with path.open("rb") as file:
            os.fsync(file.fileno())
    files.sync_folder(temp_dir)
    shutil.rmtree(target / AOF_FOLDER, ignore_errors=True)
    temp_dir.rename(target / AOF_FOLDER)


def _is_same(parts: Path, copy: Path) -> bool:
    def listing(folder: Path) -> set[tuple[str, int, int]]:
        stats = ((path.name, path.stat()) for path in folder.iterdir())
        return {(name, stat.st_size, stat.st_mtime_ns) for name, stat in stats}

    return (copy / AOF_FOLDER).is_dir() and listing(parts) == listing(copy / AOF_FOLDER)


def _prune(backups_dir: Path, newest: Path) -> tuple[str, ...]:
    """Delete older backups, lowest position first, until within the count and size limits."""
    older = sorted(
        (path for path in backups_dir.glob("[0-9]*") if path != newest), key=_backup_sort_key
    )
    max_bytes = shutil.disk_usage(backups_dir).total // guard.PRESYNC_DISK_DIVISOR
    removed = []
    while older and (
        len(older) >= guard.MAX_PRESYNC_BACKUPS or _directory_size(backups_dir) > max_bytes
    ):
        shutil.rmtree(older[0])
        removed.append(str(older.pop(0)))
    return tuple(removed)


def _backup_sort_key(copy: Path) -> tuple[list[int], str]:
    """Return a backup's sort key: its replication position, then its name.

    The position's sequence number outranks its election term, because a promoted backup has a later
    term but less history.
    """
    with contextlib.suppress(OSError, ValueError):
        term, sequence, after = map(int, (copy / POSITION_FILENAME).read_text().split())
        return [sequence, term, after], copy.name
    return [], copy.name


def _directory_size(folder: Path) -> int:
    return sum(path.lstat().st_size for path in folder.rglob("*"))
