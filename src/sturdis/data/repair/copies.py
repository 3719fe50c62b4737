"""Back up a data directory, syncing and verifying every file."""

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

from sturdis.access.local import data_folder, root_privileges
from sturdis.access.local import files as local_files
from sturdis.access.local.aof_guard import CHUNK_BYTES
from sturdis.errors import DataError
from sturdis.model.aof import guard
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.running_command import suggest_again
from sturdis.text import units


def is_file(path: Path) -> bool:
    """Like `Path.is_file`, but without hiding permission errors as Python 3.14 does.

    Raises:
        PermissionError: The file may exist, so it must not be treated as missing.
    """
    with suppress(FileNotFoundError, NotADirectoryError):
        return stat.S_ISREG(path.stat().st_mode)
    return False


def backup_exists_error(keep: Path) -> DataError:
    """Build the error for a backup path that already exists."""
    return DataError(
        "data.not_empty",
        f"{keep} already exists",
        why="the backup needs its own directory",
        do="pass a path that does not exist yet:\n"
        f"  {suggest_again('repair', 'DIR', '--keep', 'BACKUP')}",
    )


def require_disk_space(destination: Path, wanted: int) -> None:
    """Raise an error if the disk does not have enough free space.

    Raises:
        DataError: `data.no_room`.
    """
    free = shutil.disk_usage(destination).free
    if free < wanted:
        raise DataError(
            "data.no_room",
            f"not enough disk space in {destination} for the backup and the repaired files",
            why=f"the repair needs {units.human_bytes(wanted)}, but only "
            f"{units.human_bytes(free)} is free",
            do="free some disk space, or put the backup on another disk:\n"
            f"  {suggest_again('repair', 'DIR', '--keep', 'BACKUP')}",
        )


def copy_mismatch_error(path: Path) -> DataError:
    """Build the error for a copy that does not match its source."""
    return DataError(
        "data.changed",
        f"{path} does not match the original file",
        why="its checksum was different when it was read back. The disk may be failing, or "
        "another process wrote to the file",
        do="put the backup on another disk:\n"
        f"  {suggest_again('repair', 'DIR', '--keep', 'BACKUP')}",
    )


MIN_FREE_BYTES = 16 << 20
"""Bytes to leave free on the disk."""


def choose_backup_path(path: Path, before: str = "repair") -> Path:
    """Return an unused sibling path for a backup, named after the operation and time."""
    if path.name == "..":  # `with_name` would give a path inside the directory
        path = path.resolve()
    timestamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
    base_path = path.with_name(f"{path.name}.before-{before}-{timestamp}")
    numbered_paths = (
        base_path.with_name(f"{base_path.name}-{number}") for number in itertools.count(2)
    )
    return next(
        name for name in itertools.chain((base_path,), numbered_paths) if not os.path.lexists(name)
    )


def require_backup_space(path: Path, keep: Path, more: int) -> None:
    """Check that there is enough disk space for the backup and the new files.

    Raises:
        DataError: `data.no_room`.
    """
    size = sum(entry.stat().st_size for entry in _iter_paths_to_copy(path, keep) if entry.is_file())
    backup_parent = next(parent for parent in keep.parents if parent.exists())
    is_same_disk = backup_parent.stat().st_dev == path.stat().st_dev
    require_disk_space(backup_parent, size + (more if is_same_disk else 0) + MIN_FREE_BYTES)
    if not is_same_disk:
        require_disk_space(path, more + MIN_FREE_BYTES)


def create_backup(
    path: Path,
    keep: Path,
    on_progress: Callable[[CopyProgress], None],
    require_same: Callable[[], None],
) -> None:
    """Copy and verify the folder under a temporary name, then rename the copy to `keep`.

    Args:
        path: The directory to back up.
        keep: The backup path.
        on_progress: Progress callback.
        require_same: Raises `data.changed` if the directory has changed.

    Raises:
        DataError: `data.not_writable`, `data.not_empty` or `data.changed`. The partial
            copy is removed.
    """
    partial_dir = keep.with_name(f"{keep.name}.partial")
    error_context = data_folder.translate_os_errors(
        keep.parent,
        what="cannot write to the directory {}",
        do="choose a different location for the backup with --keep",
    )
    with error_context:
        if os.path.lexists(keep):
            raise backup_exists_error(keep)
        for leftover in keep.parent.glob(f"{path.name}.before-*.partial"):
            shutil.rmtree(leftover, ignore_errors=True)  # left by a killed repair
        shutil.rmtree(partial_dir, ignore_errors=True)
        try:
            _copy_all(path, keep, partial_dir, on_progress)
            require_same()
        except (DataError, OSError):  # free the space in case the disk is full
            shutil.rmtree(partial_dir, ignore_errors=True)
            raise
        partial_dir.rename(keep)
        local_files.sync_folder(keep.parent)


def _iter_paths_to_copy(path: Path, backup_dir: Path) -> Iterator[Path]:
    """Yield the paths to copy, parents first; `appendonlydir` may be a symlink."""
    aof_folder = path / guard.AOF_DIRNAME
    linked_paths = aof_folder.rglob("*") if aof_folder.is_symlink() else ()
    for entry in sorted({*path.rglob("*"), *linked_paths}):
        if not _is_excluded(entry, path, backup_dir):
            yield entry


def _copy_all(
    path: Path, backup_dir: Path, partial_dir: Path, on_progress: Callable[[CopyProgress], None]
) -> None:
    with root_privileges.run_as_owner(path):
        paths = list(_iter_paths_to_copy(path, backup_dir))
    total = sum(entry.stat().st_size for entry in paths if entry.is_file())
    copied_bytes = 0
    partial_dir.mkdir(mode=0o700, parents=True)
    for entry in paths:
        relative = entry.relative_to(path)
        # Follow symlinks here, because the repair modifies their targets.
        source = entry.resolve() if relative.parts[0] == guard.AOF_DIRNAME else entry
        copied_bytes += _copy_entry(source, partial_dir / relative, path)
        on_progress(CopyProgress("copying", copied_bytes, total, "bytes"))
    for folder in (partial_dir, *(entry for entry in partial_dir.rglob("*") if entry.is_dir())):
        local_files.sync_folder(folder)


def _is_excluded(entry: Path, path: Path, backup_dir: Path) -> bool:
    """Return whether a path is a lock file or nested backup, which should be skipped."""
    top_name = entry.relative_to(path).parts[0]
    if top_name in (data_folder.LOCK_FILENAME, data_folder.UP_LOCK_FILENAME):
        return True
    is_this_backup = path / top_name.removesuffix(".partial") == backup_dir
    return is_this_backup or top_name.startswith(("before-repair", "before-undo"))


def _copy_entry(source: Path, destination: Path, path: Path) -> int:
    """Copy one entry from the data directory `path`, and return the bytes copied.

    Sockets and other special files are skipped.
    """
    if source.is_symlink():
        destination.symlink_to(source.readlink())
        return 0
    if source.is_dir():
        destination.mkdir(mode=0o700)
        return 0
    if not is_file(source):
        return 0
    with root_privileges.run_as_owner(path):
        reader = source.open("rb")
    with reader:
        return copy_verified(reader, destination)


def copy_verified(reader: BinaryIO, to: Path) -> int:
    """Copy an open file, sync it, verify it, and return its size.

    Raises:
        DataError: `data.changed`.
    """
    checksum = read_back_checksum = 0
    with to.open("x+b") as file:
        while chunk := reader.read(CHUNK_BYTES):
            file.write(chunk)
            checksum = zlib.crc32(chunk, checksum)
        file.flush()
        os.fsync(file.fileno())
        file.seek(0)
        while chunk := file.read(CHUNK_BYTES):
            read_back_checksum = zlib.crc32(chunk, read_back_checksum)
        if read_back_checksum != checksum:
            raise copy_mismatch_error(to)
        source_stat = os.fstat(reader.fileno())
        os.fchmod(file.fileno(), stat.S_IMODE(source_stat.st_mode))
        os.utime(file.fileno(), ns=(source_stat.st_atime_ns, source_stat.st_mtime_ns))
        return os.fstat(file.fileno()).st_size


def copy_ownership(like: Path, *paths: Path) -> None:
    """Change the files' owner to match `like`, since a repair may run as root."""
    owner = like.stat()
    for path in paths:
        current = path.lstat()
        if current.st_uid != owner.st_uid:
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
        elif current.st_gid != owner.st_gid:
            with suppress(PermissionError):  # the owner might not be in the directory's group
                os.chown(path, -1, owner.st_gid, follow_symlinks=False)
