"""Inspects and backs up a data directory, and swaps in repaired files atomically.

The new files are written next to the old ones, and renaming the manifest switches between them, so
a server always finds one complete set. `repair.json` exists from before the first change until
after the last, so that the next run can finish an interrupted repair or roll it back.
"""

import contextlib
import mmap
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, cast

from sturdis.access import system
from sturdis.access.local import data_folder, root_privileges
from sturdis.access.local import files as local_files
from sturdis.access.local.aof_guard import list_names
from sturdis.access.local.folder_scan import inspect_folder
from sturdis.data.repair import copies, filesets, markers, snapshots
from sturdis.data.repair.filesets import FileSet, StoredFile
from sturdis.data.repair.markers import MARKER_FILENAME, REPAIRED_FILENAME, RepairMarker
from sturdis.errors import DataError
from sturdis.model import formats, servers
from sturdis.model.aof import guard, legacy_formats
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.aof.legacy_formats import FolderScan
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.rdb.checksum import RdbCheckResult
from sturdis.model.servers import ServerRecord


def _format_command(path: Path | str, *more: str, undo: bool) -> str:
    options = ("--undo",) if undo else ()
    return DEFAULT_COMMANDS.sturdis("repair", *options, str(path), *more)


def require_folder(path: Path, *, undo: bool = False) -> FolderScan:
    """Check that the path is a directory with an AOF, and that no server is using it.

    Raises:
        DataError: `data.no_folder`, `data.no_aof`, `data.rdb_only`, `data.single_file`,
            `data.manifest` or `data.locked`.
    """
    if not path.is_dir():
        raise DataError(
            "data.no_folder",
            f"{path} {'is not a directory' if path.exists() else 'does not exist'}",
            why="repair needs the data directory, which contains appendonlydir/",
            do="pass the directory from the server's `dir` setting:\n  "
            + _format_command("DIR", undo=undo),
        )
    if data_folder.is_sentinel_dir(path):
        raise _sentinel_folder_error(path, undo=undo)
    directory_scan = inspect_folder(path)
    legacy_formats.ensure_no_running_server(directory_scan, _format_command(path, undo=undo))
    if not (path / guard.AOF_DIRNAME).is_dir():
        legacy_formats.reject_legacy_formats(directory_scan, _format_command(path, undo=undo))
        raise missing_aof_error(path, undo=undo)
    return directory_scan


def _sentinel_folder_error(path: Path, *, undo: bool) -> DataError:
    """Build the error for a Sentinel directory, whose servers must be repaired separately."""
    doctor_command = DEFAULT_COMMANDS.sturdis("doctor", "--data", str(path))
    return DataError(
        "data.no_aof",
        f"{path} is the data directory of a Sentinel deployment",
        why="each of its servers has its own append-only file, in server-1, server-2 and server-3",
        do="check the data of each server:\n"
        f"  {doctor_command}\n"
        "Then repair one server at a time:\n"
        f"  {_format_command(path / 'server-N', undo=undo)}",
    )


def missing_aof_error(path: Path, *, undo: bool = False) -> DataError:
    """Build the error for a directory that has no append-only file."""
    listing = ", ".join(sorted(list_names(path))[: data_folder.MAX_NAMES_SHOWN]) or "nothing"
    is_aof_folder = path.name == guard.AOF_DIRNAME
    return DataError(
        "data.no_aof",
        f"no Redis or Valkey append-only file found in {path}",
        why=f"it has no {guard.AOF_DIRNAME}/ with a base or incremental file. "
        f"It contains {listing}",
        do=f"pass the parent directory:\n  {_format_command(path.parent, undo=undo)}"
        if is_aof_folder
        else "pass the directory from the server's `dir` setting:\n  "
        + _format_command("DIR", undo=undo),
    )


def require_unused_folder(path: Path, *, but: int | None = None, undo: bool = False) -> None:
    """Raise an error if another process has locked the directory or has a file open in it.

    Args:
        path: The data directory.
        but: A PID to ignore, used once this process holds the locks.
        undo: Whether the error should suggest `--undo`.

    Raises:
        DataError: `data.locked`.
    """
    if but is None:
        for name in (data_folder.UP_LOCK_FILENAME, data_folder.LOCK_FILENAME):
            if data_folder.is_locked(path / name):
                raise folder_in_use_error(
                    path, f"another process has locked {path / name}", undo=undo
                )
    user = _find_process_using(path.resolve(), but or os.getpid())
    if user is not None:
        raise folder_in_use_error(path, f"process {user[0]} has {user[1]} open", undo=undo)


def _find_process_using(path: Path, own_pid: int) -> tuple[str, str] | None:
    """Search /proc for an open file under `path`, and return the PID and filename."""
    prefix = f"{path}/"
    processes = list_names(Path("/proc"))
    for process in processes:
        if not process.isdecimal() or process == str(own_pid):
            continue
        with contextlib.suppress(OSError):
            folder = f"/proc/{process}/fd"
            for descriptor in os.listdir(folder):  # noqa: PTH208  Path is too slow here
                with contextlib.suppress(OSError):
                    name = os.readlink(f"{folder}/{descriptor}")  # noqa: PTH115  as above
                    if name.startswith(prefix):
                        return process, name
    return None


def folder_in_use_error(path: Path, why: str, *, undo: bool = False) -> DataError:
    """Build the error for a directory that is in use by a server or another repair."""
    return DataError(
        "data.locked",
        f"{path} is in use",
        why=why,
        do="stop the server that uses it (on Kubernetes, scale the StatefulSet to 0), then try "
        "again:\n"
        "  " + _format_command(path, undo=undo),
    )


@contextlib.contextmanager
def translate_read_errors(path: Path) -> Iterator[None]:
    """Convert an OSError inside the block into `data.not_readable`."""
    try:
        yield
    except OSError as error:
        filename = error.filename if isinstance(error.filename, str) else str(path)
        raise DataError(
            "data.not_readable",
            f"cannot read the directory {path}",
            why=f"{error.strerror}: {filename}",
            do="run the command again as a user with permission to read these files",
        ) from error


@contextlib.contextmanager
def translate_write_errors(
    path: Path, do: str = "free some disk space, or check the directory's permissions"
) -> Iterator[None]:
    """Convert an OSError inside the block into `data.not_writable`."""
    with data_folder.translate_os_errors(path, what="cannot write to the directory {}", do=do):
        yield


def read_only_folder_error(path: Path, *, undo: bool = False) -> DataError:
    """Build the error for a directory that is not writable."""
    return DataError(
        "data.not_writable",
        f"cannot write to the directory {path}",
        why="it is read-only, or belongs to another user",
        do="check its permissions, or repair a copy. To see the plan without changing "
        "anything:\n"
        f"  {_format_command(path, '--dry-run', undo=undo)}",
    )


def files_changed_error(path: Path, *, undo: bool = False) -> DataError:
    """Build the error for files that changed after the repair was planned."""
    return DataError(
        "data.changed",
        f"{path} changed after the repair was planned",
        why="a file's size or modification time is different. A server may have used the "
        "directory in the meantime",
        do=f"run the repair again to get a new plan:\n  {_format_command(path, undo=undo)}",
    )


TEMP_MANIFEST_NAME = "temp-repair.manifest"
"""The new manifest's temporary name. The startup AOF check deletes leftover `temp-` files."""

ProgressCallback = Callable[[CopyProgress], None]


@dataclass(frozen=True)
class FolderContents:
    """The AOF files found in a data directory."""

    readings: tuple[FileSet, ...]
    """Candidate file sets, best first."""
    texts: Mapping[bytes, bytes]
    """The content of each file by name, mapped copy-on-write."""
    verdicts: Mapping[bytes, RdbCheckResult]
    """Checksum result for each file that starts with an RDB."""
    record: ServerRecord | None
    """The server that last used the folder."""

    @property
    def format(self) -> servers.RdbFormat | None:
        """The base file's RDB format, or None if it is missing or not an RDB."""
        base = self.readings[0].base
        return self.verdicts[base.name].format if base and base.name in self.verdicts else None


class RepairFolder(contextlib.AbstractContextManager["RepairFolder"]):
    """A stopped server's data directory, opened for repair.

    Args:
        path: The directory that contains `appendonlydir/`.
        keep: The backup path. Defaults to a sibling of the directory.
        undo: Whether a repair is being undone, so that errors suggest `--undo`.
    """

    def __init__(self, path: Path, keep: Path | None = None, *, undo: bool = False) -> None:
        self.path = path.absolute()
        self.parts = self.path / guard.AOF_DIRNAME
        self.keep = keep.absolute() if keep else copies.choose_backup_path(self.path)
        self._undo = undo
        self.newer = ""
        """Warning about newer data found next to the AOF, or an empty string."""
        self._mapped: list[mmap.mmap] = []
        self._file_stats: dict[Path, tuple[int, int]] = {}
        """Each file's size in bytes and mtime in nanoseconds at inspection time."""
        self._locks: list[int] = []

    def __exit__(self, *_error: object) -> None:
        for mapped in self._mapped:
            mapped.close()
        for lock in self._locks:
            os.close(lock)

    def record_file_stats(self) -> None:
        """Record each file's size and mtime to detect external changes later.

        Raises:
            DataError: The folder has no AOF, is in use, or cannot be read.
            FormatError: `format.newer`.
        """
        with translate_read_errors(self.path):
            markers.require_readable(self.path)
            self.newer = legacy_formats.describe_conflicting_data(
                require_folder(self.path, undo=self._undo)
            )
            require_unused_folder(self.path, undo=self._undo)
            self._file_stats = self._stat_files()

    def inspect(self) -> FolderContents:
        """Read the data directory without modifying it.

        Raises:
            DataError: The folder has no AOF, is in use, or cannot be read.
        """
        self.record_file_stats()
        with translate_read_errors(self.path), root_privileges.run_as_owner(self.path):
            text = self.read_manifest()
            if text is None:
                advice = (
                    "make a copy of the directory, and rename the manifest in that copy:\n"
                    f"  {{}}\n"
                    f"Then run `{DEFAULT_COMMANDS.sturdis('repair')}` on the copy, and change the "
                    "manifest's name "
                    "back"
                )
                guard.reject_custom_filename(str(self.parts), list_names(self.parts), advice)
            marker = self.read_pending_marker()
            leftovers = _find_superseded_files(marker, text) if marker else set()
            files = [path for path in self.parts.iterdir() if copies.is_file(path)]
            texts = {
                os.fsencode(path.name): self._map_file(path)
                for path in files
                if path.name not in leftovers
                and (filesets.is_aof_filename(path.name) or os.fsencode(path.name) in (text or b""))
            }
            return self._analyze_files(text, texts)

    def _analyze_files(
        self, manifest: bytes | None, texts: Mapping[bytes, bytes]
    ) -> FolderContents:
        verdicts = {
            name: snapshots.verify(text)
            for name, text in texts.items()
            if snapshots.is_snapshot(os.fsdecode(name), text[: servers.RDB_HEADER_BYTES])
        }
        stored_files = [
            self._read_file_metadata(name, text, verdicts.get(name)) for name, text in texts.items()
        ]
        file_sets = filesets.find_file_sets(manifest, stored_files)
        if not file_sets:
            raise missing_aof_error(self.path)
        record = data_folder.read_record(self.path)
        return FolderContents(file_sets, texts, verdicts, record)

    def _read_file_metadata(
        self, name: bytes, text: bytes, verdict: RdbCheckResult | None
    ) -> StoredFile:
        modified = self.get_file_path(name).stat().st_mtime
        if verdict is None:
            return StoredFile(
                name, len(text), *filesets.find_write_time_range(name, text), modified
            )
        created_at = servers.parse_rdb_creation_time(text[: servers.RDB_HEADER_BYTES])
        is_empty = servers.is_empty_rdb(text[: servers.RDB_HEADER_BYTES])
        return StoredFile(
            name=name,
            size=len(text),
            first=created_at,
            last=created_at,
            modified=modified,
            is_empty=is_empty,
            is_whole=verdict.intact,
        )

    def _stat_files(self) -> dict[Path, tuple[int, int]]:
        stats = ((path, path.stat()) for path in self.parts.iterdir())
        return {path: (info.st_size, info.st_mtime_ns) for path, info in stats}

    def get_file_path(self, name: bytes) -> Path:
        """Return the path of a file in `appendonlydir`."""
        return self.parts / os.fsdecode(name)

    def _map_file(self, path: Path) -> bytes:
        """Map a file copy-on-write, so that corrupt bytes can be fixed in memory."""
        with path.open("rb") as file:
            if os.fstat(file.fileno()).st_size == 0:
                return b""
            mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        self._mapped.append(mapped)
        return cast("bytes", mapped)

    def read_manifest(self) -> bytes | None:
        """Return the manifest contents, or None if it is missing."""
        path = self.parts / guard.MANIFEST_FILENAME
        with contextlib.suppress(FileNotFoundError):
            return local_files.read_small(path)
        return None

    def read_pending_marker(self) -> RepairMarker | None:
        """Return the marker left by an interrupted repair, if any."""
        return markers.read_marker(self.path / MARKER_FILENAME)

    def read_last_repair(self) -> RepairMarker | None:
        """Return the last repair's marker, or None if it is missing, damaged or untrusted."""
        record = self.parts / REPAIRED_FILENAME
        return markers.read_marker(record) if markers.is_trusted(record) else None

    def require_writable(self) -> None:
        """Check that the directory is writable and the backup path is unused before planning.

        Raises:
            DataError: `data.not_writable` or `data.not_empty`.
        """
        if os.path.lexists(self.keep):
            raise copies.backup_exists_error(self.keep)
        for path in (self.path, self.parts):
            if not os.access(path, os.W_OK | os.X_OK) or os.statvfs(path).f_flag & os.ST_RDONLY:
                raise read_only_folder_error(path, undo=self._undo)

    def has_interrupted_repair(self) -> bool:
        """Return whether an earlier repair was interrupted."""
        return (self.path / MARKER_FILENAME).exists()

    def acquire_locks(self) -> None:
        """Lock out servers and other repairs until the context exits. Idempotent.

        Raises:
            DataError: `data.locked` or `data.not_writable`.
        """
        if self._locks:
            return
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
        with translate_write_errors(self.path), root_privileges.run_as_owner(self.path):
            for name in (data_folder.UP_LOCK_FILENAME, data_folder.LOCK_FILENAME):
                lock = os.open(self.path / name, flags, 0o600)
                self._locks.append(lock)
                try:
                    system.lock(lock)
                except BlockingIOError as error:
                    raise folder_in_use_error(
                        self.path, f"another process has locked {name}", undo=self._undo
                    ) from error
            locks = (
                self.path / data_folder.UP_LOCK_FILENAME,
                self.path / data_folder.LOCK_FILENAME,
            )
            copies.copy_ownership(self.path, *locks)
            self._require_unchanged()
        require_unused_folder(self.path, undo=self._undo, but=os.getpid())

    def _require_unchanged(self) -> None:
        if self._stat_files() != self._file_stats:
            raise files_changed_error(self.path, undo=self._undo)

    def finish_or_roll_back(self) -> bool:
        """Finish an interrupted repair, or roll it back.

        Returns:
            True if the repair was completed and its new files are in place.
        """
        marker = self.read_pending_marker()
        return marker is not None and self._finish(marker)

    def _finish(self, marker: RepairMarker) -> bool:
        is_ours = markers.is_trusted(self.path / MARKER_FILENAME)
        with translate_write_errors(self.path):
            with root_privileges.run_as_owner(self.path):
                text = self.read_manifest()
                for name in (*_find_superseded_files(marker, text), TEMP_MANIFEST_NAME):
                    (self.parts / name).unlink(missing_ok=True)
                    self._file_stats.pop(self.parts / name, None)
                local_files.sync_folder(self.parts)
            is_new = _is_in_place(marker, text)
            self._retire_marker(marker if is_new and is_ours else None)
            local_files.sync_folder(self.parts)
            local_files.sync_folder(self.path)
        return is_new

    def _retire_marker(self, finished_marker: RepairMarker | None) -> None:
        """Remove the in-progress marker, saving it for `--undo` if the repair finished."""
        record = self.parts / REPAIRED_FILENAME
        if finished_marker is not None and not finished_marker.undoes:
            record.unlink(missing_ok=True)  # another user may own it, and could change it
            local_files.write_durably(record, formats.encode(finished_marker))
            info = record.stat()
            self._file_stats[record] = info.st_size, info.st_mtime_ns
        elif finished_marker is not None:
            record.unlink(missing_ok=True)
            self._file_stats.pop(record, None)
        (self.path / MARKER_FILENAME).unlink()

    def require_disk_space(self, more: int) -> None:
        """Check that there is enough disk space for the backup and the new files.

        Raises:
            DataError: `data.no_room`.
        """
        copies.require_backup_space(self.path, self.keep, more)

    def create_backup(self, on_progress: ProgressCallback) -> None:
        """Back up the whole folder.

        Raises:
            DataError: `data.not_writable`, `data.not_empty` or `data.changed`.
        """
        copies.create_backup(self.path, self.keep, on_progress, self._require_unchanged)

    def swap_files(
        self,
        manifest: bytes | None,
        stay: Collection[str],
        new: Mapping[bytes, Path],
        on_progress: ProgressCallback,
        *,
        undoes: bool = False,
    ) -> None:
        """Install new files atomically, so a crash leaves either the old or the new set.

        Args:
            manifest: The new manifest contents, or None for no manifest.
            stay: Names of existing files that belong to the new set.
            new: Maps each new filename to the path of its verified contents.
            on_progress: Progress callback.
            undoes: Whether this undoes an earlier repair.

        Raises:
            DataError: `data.not_writable` or `data.changed`.
        """
        names = sorted(path.name for path in self.parts.iterdir())
        old = [name for name in names if name not in stay and filesets.is_aof_filename(name)]
        text = None if manifest is None else manifest.decode(errors="surrogateescape")
        marker = RepairMarker(str(self.keep), text, [*map(os.fsdecode, new)], old, undoes)
        with translate_write_errors(self.path):
            self._write_marker(marker)
            for number, (name, source) in enumerate(new.items()):
                with self._open_source(source) as content, root_privileges.run_as_owner(self.path):
                    copies.copy_verified(content, self.get_file_path(name))
                    copies.copy_ownership(self.path, self.get_file_path(name))
                on_progress(CopyProgress("writing the new files", number + 1, len(new), "files"))
            with root_privileges.run_as_owner(self.path):
                self._commit_manifest(manifest)
        self._finish(marker)

    def _open_source(self, source: Path) -> BinaryIO:
        """Open the source of a new file. Unchanged files are symlinks into this directory."""
        resolved = source.resolve()
        is_in_folder = resolved.is_relative_to(self.parts.resolve())
        with root_privileges.run_as_owner(self.path if is_in_folder else resolved.parent):
            return resolved.open("rb")

    def _commit_manifest(self, manifest: bytes | None) -> None:
        """Commit the repair by atomically replacing the manifest."""
        local_files.sync_folder(self.parts)
        if manifest is None:
            (self.parts / guard.MANIFEST_FILENAME).unlink(missing_ok=True)
        else:
            local_files.write_durably(self.parts / TEMP_MANIFEST_NAME, manifest)
            copies.copy_ownership(self.path, self.parts / TEMP_MANIFEST_NAME)
            local_files.sync_folder(self.parts)
            (self.parts / TEMP_MANIFEST_NAME).rename(self.parts / guard.MANIFEST_FILENAME)
        local_files.sync_folder(self.parts)

    def _write_marker(self, marker: RepairMarker) -> None:
        # Another user may own a leftover temporary file, and could change it.
        (self.path / f"{MARKER_FILENAME}.new").unlink(missing_ok=True)
        local_files.replace_durably(self.path / MARKER_FILENAME, formats.encode(marker))
        local_files.sync_folder(self.path)


def _is_in_place(marker: RepairMarker, manifest: bytes | None) -> bool:
    """Return whether a repair's new files are active, even if a server has run on them since.

    Servers rewrite the manifest, so it only needs to list one file that is unique to the new set.
    """
    if marker.manifest is None or manifest is None:
        return marker.manifest is None and manifest is None
    is_identical = manifest == marker.manifest.encode(errors="surrogateescape")
    return is_identical or any(os.fsencode(name) in manifest for name in marker.new)


def _find_superseded_files(marker: RepairMarker, manifest: bytes | None) -> set[str]:
    """Return the files of an interrupted repair that the manifest no longer lists."""
    names = marker.old if _is_in_place(marker, manifest) else marker.new
    manifest_text = manifest or b""
    return {name for name in names if "/" not in name and os.fsencode(name) not in manifest_text}
