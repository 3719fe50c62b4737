"""Backups of a server's data, made before it syncs from a master that may lack some of it.

Each is a data folder below `kept/` in the server's own.
In pods, model/render/scripts/kept.sh does this.
"""

import contextlib
import os
import shutil
import time
from pathlib import Path

from sturdis.access.local import data_folder, files
from sturdis.access.local.data_folder import AOF_FOLDER, POSITION
from sturdis.access.local.survey import free_copy
from sturdis.model.aof import guard
from sturdis.model.aof.election import Holding

DATA = (AOF_FOLDER, guard.SNAPSHOT, guard.SINGLE_FILE)
"""The files and folders that can hold a server's data."""

EARLIER = ("former-master",)
"""Backup directories used by older versions. They are listed but never removed."""


def copies(folder: Path) -> list[Path]:
    """Return the backups in a server's data directory, oldest first."""
    candidates = [folder / name for name in EARLIER] + sorted(
        (folder / guard.KEPT_FOLDER).glob("[0-9]*")
    )
    return [path for path in candidates if any(os.path.lexists(path / name) for name in DATA)]


def keep(folder: Path, holding: Holding) -> tuple[str, tuple[str, ...]] | None:
    """Back up the data of a stopped server.

    Intact data is copied, so that the server can still be elected. Other data is moved.

    Returns:
        The backup's path, and the older backups pruned for it; None if there is nothing new to
            save.

    Raises:
        DataError: `data.not_writable`.
    """
    aof_folder, position = folder / AOF_FOLDER, " ".join(map(str, holding.position))
    stays = holding.state == "whole"
    with data_folder.refusing(folder):
        # Move dump.rdb too: a full sync leaves one, and the guard refuses a folder with only that.
        moved = [] if stays else [name for name in DATA if (folder / name).exists()]
        if stays and any(_is_same(aof_folder, backup) for backup in copies(folder)):
            return None
        if not stays and not moved:
            return None
        top = folder / guard.KEPT_FOLDER
        top.mkdir(mode=0o700, exist_ok=True)
        name = top / time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        path = Path(free_copy(str(name))) if name.exists() else name
        unfinished = top / "unfinished"
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir(mode=0o700)
        files.write_durably(unfinished / POSITION, f"{position}\n".encode(), private=True)
        if (folder / data_folder.RECORD).exists():
            shutil.copy2(folder / data_folder.RECORD, unfinished)
        if stays:
            copy_data(folder, unfinished)
        unfinished.rename(path)
        for data in moved:
            (folder / data).rename(path / data)
        for changed in (path, top, folder):
            files.sync_folder(changed)
        return str(path), _prune(top, path)


def copy_data(source: Path, target: Path) -> None:
    """Copy the append-only file of one data folder to another, durably and all at once."""
    unfinished = target / f"{AOF_FOLDER}.new"
    shutil.rmtree(unfinished, ignore_errors=True)
    shutil.copytree(source / AOF_FOLDER, unfinished)
    for path in unfinished.iterdir():
        with path.open("rb") as file:
            os.fsync(file.fileno())
    files.sync_folder(unfinished)
    shutil.rmtree(target / AOF_FOLDER, ignore_errors=True)
    unfinished.rename(target / AOF_FOLDER)


def _is_same(parts: Path, copy: Path) -> bool:
    def listing(folder: Path) -> set[tuple[str, int, int]]:
        stats = ((path.name, path.stat()) for path in folder.iterdir())
        return {(name, stat.st_size, stat.st_mtime_ns) for name, stat in stats}

    return (copy / AOF_FOLDER).is_dir() and listing(parts) == listing(copy / AOF_FOLDER)


def _prune(top: Path, newest: Path) -> tuple[str, ...]:
    """Delete the older backups with the lowest positions, until count and size are in bounds."""
    older = sorted((path for path in top.glob("[0-9]*") if path != newest), key=_position)
    room = shutil.disk_usage(top).total // guard.KEPT_SHARE
    removed = []
    while older and (len(older) >= guard.MOST_KEPT or _size(top) > room):
        shutil.rmtree(older[0])
        removed.append(str(older.pop(0)))
    return tuple(removed)


def _position(copy: Path) -> tuple[list[int], str]:
    """Return a backup's sort key: its replication position, then its name.

    The position's sequence number outranks its election term, because a promoted backup has a later
    term but less history.
    """
    with contextlib.suppress(OSError, ValueError):
        term, sequence, after = map(int, (copy / POSITION).read_text().split())
        return [sequence, term, after], copy.name
    return [], copy.name


def _size(folder: Path) -> int:
    return sum(path.lstat().st_size for path in folder.rglob("*"))
