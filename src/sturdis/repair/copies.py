"""Backs up a data folder: every file is synced to disk, read back and compared."""

import itertools
import os
import shutil
import stat
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

from sturdis import units
from sturdis.aof import guard
from sturdis.aof.copying import CopyProgress
from sturdis.errors import DataError
from sturdis.invocation import sturdis
from sturdis.local import data_folder, rights
from sturdis.local import files as local_files
from sturdis.local.aof_guard import CHUNK


def is_file(path: Path) -> bool:
    """Like `Path.is_file`, which hides permission errors from Python 3.14 on.

    Raises:
        PermissionError: The file may exist, so it must not be treated as missing.
    """
    with suppress(FileNotFoundError, NotADirectoryError):
        return stat.S_ISREG(path.stat().st_mode)
    return False


def copy_place_taken(keep: Path) -> DataError:
    """Return the error that the backup's path already exists."""
    return DataError(
        "data.not_empty",
        f"{keep} already exists",
        why="the backup needs a folder of its own",
        do=f"{sturdis()} repair DIR --keep BACKUP, with a path that does not exist",
    )


def require_disk_room(place: Path, wanted: int) -> None:
    """Refuse if the disk has fewer than `wanted` bytes free.

    Raises:
        DataError: `data.no_room`.
    """
    free = shutil.disk_usage(place).free
    if free < wanted:
        raise DataError(
            "data.no_room",
            f"{place} has too little space for the backup and the new files",
            why=f"{units.human_bytes(wanted)} are needed, {units.human_bytes(free)} are free",
            do=f"make room, or {sturdis()} repair DIR --keep BACKUP, on another disk",
        )


def copy_differs(path: Path) -> DataError:
    """Return the error that a copy differs from its source."""
    return DataError(
        "data.changed",
        f"{path} differs from its source",
        why="its checksum changed when read back: a failing disk, or a concurrent write",
        do=f"{sturdis()} repair DIR --keep BACKUP, on another disk",
    )


ROOM = 16 << 20
"""Bytes to leave free on the disk."""


def free_copy_path(path: Path, before: str = "repair") -> Path:
    """Return an unused backup path next to a folder, named for the operation and the time."""
    at = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
    first = path.with_name(f"{path.name}.before-{before}-{at}")
    others = (first.with_name(f"{first.name}-{number}") for number in itertools.count(2))
    return next(item for item in itertools.chain((first,), others) if not os.path.lexists(item))


def require_copy_room(path: Path, keep: Path, more: int) -> None:
    """Check that there is space for the backup, and for `more` bytes in the folder.

    Raises:
        DataError: `data.no_room`.
    """
    size = sum(item.stat().st_size for item in _paths_to_copy(path, keep) if item.is_file())
    place = next(parent for parent in keep.parents if parent.exists())
    same = place.stat().st_dev == path.stat().st_dev
    require_disk_room(place, size + (more if same else 0) + ROOM)
    if not same:
        require_disk_room(path, more + ROOM)


def make_copy(
    path: Path, keep: Path, tell: Callable[[CopyProgress], None], require_same: Callable[[], None]
) -> None:
    """Copy and verify the folder under a temporary name, then rename the copy to `keep`.

    Args:
        path: The folder.
        keep: The path of the backup.
        tell: Progress callback.
        require_same: Raises `data.changed` if the folder has changed.

    Raises:
        DataError: `data.not_writable`, `data.not_empty` or `data.changed`; no copy is left then.
    """
    partial = keep.with_name(f"{keep.name}.partial")
    refusing = data_folder.refusing(
        keep.parent, what="the folder {} cannot be written", do="name another place: --keep BACKUP"
    )
    with refusing:
        if os.path.lexists(keep):
            raise copy_place_taken(keep)
        for left in keep.parent.glob(f"{path.name}.before-*.partial"):
            shutil.rmtree(left, ignore_errors=True)  # left by a killed repair
        shutil.rmtree(partial, ignore_errors=True)
        try:
            _copy_all(path, keep, partial, tell)
            require_same()
        except DataError:
            shutil.rmtree(partial, ignore_errors=True)
            raise
        partial.rename(keep)
        local_files.sync_folder(keep.parent)


def _paths_to_copy(path: Path, keep: Path) -> Iterator[Path]:
    """Yield the paths to copy, parents first; `appendonlydir` may be a symlink."""
    parts = path / guard.FOLDER
    linked = parts.rglob("*") if parts.is_symlink() else ()
    for item in sorted({*path.rglob("*"), *linked}):
        if not _is_excluded(item, path, keep):
            yield item


def _copy_all(path: Path, keep: Path, partial: Path, tell: Callable[[CopyProgress], None]) -> None:
    with rights.of_owner(path):
        paths = list(_paths_to_copy(path, keep))
    total = sum(item.stat().st_size for item in paths if item.is_file())
    done = 0
    partial.mkdir(mode=0o700, parents=True)
    for item in paths:
        inside = item.relative_to(path)
        # a symlink to files that the repair changes would be no backup
        source = item.resolve() if inside.parts[0] == guard.FOLDER else item
        done += _copy_one(source, partial / inside, path)
        tell(CopyProgress("copying", done, total))
    for folder in (partial, *(item for item in partial.rglob("*") if item.is_dir())):
        local_files.sync_folder(folder)


def _is_excluded(one: Path, path: Path, keep: Path) -> bool:
    """Return whether to skip a path: a lock, or a backup inside the folder."""
    inside = one.relative_to(path).parts[0]
    if inside in (data_folder.LOCK, data_folder.UP_LOCK):
        return True
    in_it = keep.parent == path and inside.startswith(keep.name)
    return in_it or inside.startswith(("before-repair", "before-undo"))


def _copy_one(source: Path, to: Path, path: Path) -> int:
    """Copy a file or folder of the data folder `path`; sockets and the like are left out."""
    if source.is_symlink():
        to.symlink_to(source.readlink())
        return 0
    if source.is_dir():
        to.mkdir(mode=0o700)
        return 0
    if not is_file(source):
        return 0
    with rights.of_owner(path):
        reader = source.open("rb")
    with reader:
        return copy_verified(reader, to)


def copy_verified(reader: BinaryIO, to: Path) -> int:
    """Copy an open file, sync it, verify it, and return its size.

    Raises:
        DataError: `data.changed`.
    """
    checksum = again = 0
    with to.open("x+b") as file:
        while chunk := reader.read(CHUNK):
            file.write(chunk)
            checksum = zlib.crc32(chunk, checksum)
        file.flush()
        os.fsync(file.fileno())
        file.seek(0)
        while chunk := file.read(CHUNK):
            again = zlib.crc32(chunk, again)
        if again != checksum:
            raise copy_differs(to)
        was = os.fstat(reader.fileno())
        os.fchmod(file.fileno(), stat.S_IMODE(was.st_mode))
        os.utime(file.fileno(), ns=(was.st_atime_ns, was.st_mtime_ns))
        return os.fstat(file.fileno()).st_size


def give_to_owner(like: Path, *paths: Path) -> None:
    """Give files to the owner of `like`: a repair may run as root, but the server does not."""
    owner = like.stat()
    for path in paths:
        now = path.lstat()
        if now.st_uid != owner.st_uid:
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
        elif now.st_gid != owner.st_gid:
            with suppress(PermissionError):  # the owner may not be in the folder's group
                os.chown(path, -1, owner.st_gid, follow_symlinks=False)
