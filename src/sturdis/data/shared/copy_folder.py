"""Copy a multi-part AOF into a new data directory that `sturdis up` can use directly."""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

import msgspec

from sturdis.access import system
from sturdis.access.local import binaries, binary_records, data_folder, root_privileges, signals
from sturdis.access.local import files as local_files
from sturdis.access.local.aof_guard import CHUNK_BYTES, iter_chunks, read_head_and_tail, verify_rdb
from sturdis.errors import DataError, ServerError
from sturdis.model import servers
from sturdis.model.aof import copying, guard, scan
from sturdis.model.aof.copying import AofCopyResult, AofLocation, CopyProgress
from sturdis.model.aof.manifest import FileKind, Manifest, ManifestEntry
from sturdis.model.aof.scan import TailKind
from sturdis.model.running_command import suggest

WORK_DIR_NAME = ".copying"
"""Subdirectory for a copy in progress. `sturdis up` refuses to start if it exists."""


class SourceFiles(Protocol):
    """Read access to the source server's files."""

    def size(self, path: Path) -> int:
        """Return a file's size in bytes."""

    def read(self, path: Path) -> Iterator[bytes]:
        """Yield a file's content in chunks, up to its current size."""


class LocalFiles:
    """Reads a server's files from the local file system. Methods may raise `OSError`."""

    def size(self, path: Path) -> int:
        """Return a file's size in bytes."""
        return path.stat().st_size

    def read(self, path: Path) -> Iterator[bytes]:
        """Yield a file's content in chunks, up to its current size."""
        with path.open("rb") as reader:
            remaining = os.fstat(reader.fileno()).st_size
            while remaining and (chunk := reader.read(min(CHUNK_BYTES, remaining))):
                remaining -= len(chunk)
                yield chunk


class CopyDestination:
    """The destination directory. The AOF is moved into place only when it is complete.

    Work files stay inside it, because it may be a volume's mount point.
    """

    def __init__(
        self,
        path: Path,
        again: str = "",
        source: SourceFiles | None = None,
        *,
        is_temporary: bool = False,
    ) -> None:
        self._is_temporary = is_temporary
        self._source = source or LocalFiles()
        self._path = path.absolute()
        self._retry_command = again or suggest("copy", "DIR")
        """The command to suggest after a failure, with DIR as the placeholder for a directory."""
        self.work = self._path / WORK_DIR_NAME
        self.parts = self.work / data_folder.AOF_FOLDER

    @contextlib.contextmanager
    def open_work_dir(self) -> Iterator[None]:
        """Create and lock the work directory, and remove it when the block ends.

        Files left behind by a killed copy are also removed.

        Raises:
            DataError: `data.not_empty`, `data.locked` or `data.not_writable`.
            FormatError: `format.newer` if a newer Sturdis saved state for this path.
        """
        binary_records.load_last_binary(self._path)
        with self.translate_write_errors():
            is_new = not os.path.lexists(self._path)
            if not is_new:
                self._require_empty()
                if root_privileges.is_owned_by_other_user(self._path):
                    raise self._wrong_owner_error()
            self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.work.mkdir(mode=0o700, exist_ok=True)
            # Lock a file: network file systems cannot lock a directory.
            flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
            lock = os.open(self.work / "lock", flags, 0o600)
        try:
            self._acquire_lock(lock)
            try:
                with self.translate_write_errors():
                    self._require_empty()  # another copy may have ended before the lock was taken
                    shutil.rmtree(self.parts, ignore_errors=True)
                    self.parts.mkdir(mode=0o700)
                yield
            finally:
                with signals.suppress_signals():
                    shutil.rmtree(self.work, ignore_errors=True)
                    if is_new:
                        with contextlib.suppress(OSError):  # not empty if the copy finished
                            self._path.rmdir()
        finally:
            os.close(lock)

    def read_manifest(self, origin: AofLocation) -> Manifest:
        """Read the source server's current manifest.

        Raises:
            TargetError: `target.files_elsewhere`.
            DataError: `data.manifest`.
        """
        path = Path(origin.folder) / origin.manifest
        try:
            is_local = isinstance(self._source, LocalFiles)
            text = local_files.read_small(path) if is_local else b"".join(self._source.read(path))
        except OSError as error:
            raise copying.inaccessible_files_error(origin, f"{path}: {error.strerror}") from error
        return guard.read_manifest(str(path), text)

    def copy(
        self, origin: AofLocation, manifest: Manifest, on_progress: Callable[[CopyProgress], None]
    ) -> int:
        """Copy and verify the files that a server loads, and truncate the last one safely.

        Returns:
            The number of bytes truncated, from a write that was in progress.

        Raises:
            DataError: `data.corrupt`, `data.torn_earlier` or `data.not_writable`.
        """
        with self.translate_write_errors():
            sources = [
                Path(origin.folder) / os.fsdecode(item.name) for item in manifest.active_files
            ]
            total = sum(map(self._source.size, sources))
            completed = 0
            for path in sources:
                for size in _write_file(self._source.read(path), self.parts / path.name):
                    completed += size
                    on_progress(CopyProgress("copying", completed, max(completed, total), "bytes"))
            truncated_bytes = [
                self._verify_and_truncate(item, last=item is manifest.active_files[-1])
                for item in manifest.active_files
            ]
        return sum(truncated_bytes)

    def finish(self, origin: AofLocation, manifest: Manifest, left_out: int) -> AofCopyResult:
        """Write the manifest and the server version, and move the copy into place.

        Raises:
            DataError: `data.not_writable`.
        """
        record = binaries.build_server_record(origin.server)
        program = binary_records.load_last_binary(Path(origin.folder).parent)
        with self.translate_write_errors():
            local_files.write_durably(
                self.parts / guard.MANIFEST_FILENAME, Manifest(manifest.active_files).write()
            )
            content = msgspec.json.format(msgspec.json.encode(record))
            local_files.write_durably(self.work / data_folder.RECORD_FILENAME, content)
            for folder in (self.parts, self.work):
                local_files.sync_folder(folder)
            with signals.suppress_signals():
                self.parts.rename(self._path / data_folder.AOF_FOLDER)
                (self.work / data_folder.RECORD_FILENAME).rename(
                    self._path / data_folder.RECORD_FILENAME
                )
            for folder in (self._path, self._path.parent):
                local_files.sync_folder(folder)
            names = sorted(path.name for path in (self._path / data_folder.AOF_FOLDER).iterdir())
            files = [self._path / data_folder.AOF_FOLDER / name for name in names]
        size = sum(path.stat().st_size for path in files)
        if program:
            binary_records.save_last_binary(self._path, program)
        server = str(record.server)
        return AofCopyResult(
            address=origin.address,
            folder=str(self._path),
            files=tuple(names),
            size=size,
            left_out=left_out,
            server=server,
        )

    def _verify_and_truncate(self, entry: ManifestEntry, *, last: bool) -> int:
        path = self.parts / os.fsdecode(entry.name)
        if entry.kind is FileKind.BASE:
            is_rdb = servers.parse_rdb_format(read_head_and_tail(path)[0]) is not None
            if is_rdb and (verdict := verify_rdb(path)).problem:
                raise guard.corrupt_base_error(str(path), verdict.problem)
            if is_rdb:
                return 0
            if path.suffix == ".rdb":
                raise guard.corrupt_base_error(str(path))
        result = scan.scan(iter_chunks(path))
        if not last or result.tail is TailKind.CORRUPT:
            guard.plan_truncation(str(path), result, last=last)
        os.truncate(path, result.safe_end)
        local_files.sync_folder(path)
        return result.tail_size

    def _require_empty(self) -> None:
        names = {item.name for item in self._path.iterdir()} if self._path.is_dir() else {"a file"}
        user_files = {name for name in names if not data_folder.is_system_file(name)}
        if user_files - {WORK_DIR_NAME}:
            raise DataError(
                "data.not_empty",
                f"{self._path} already exists and is not an empty directory",
                why="the copy must not be mixed with other files",
                do=f"use an empty or new directory:\n  {self._retry_command}",
            )

    def _acquire_lock(self, lock: int) -> None:
        try:
            system.lock(lock)
        except OSError as error:
            raise DataError(
                "data.locked",
                f"another copy to {self._path} is in progress",
                why=f"another process has locked {self.work}",
                do="wait for it to finish, or copy to a different directory",
            ) from error

    def _wrong_owner_error(self) -> DataError:
        return DataError(
            "data.not_writable",
            f"{self._path} belongs to another user",
            why=f"the user with ID {self._path.stat().st_uid} would be able to read every job in "
            "the copy",
            do=f"use a directory that you own, or a new one:\n  {self._retry_command}",
        )

    def translate_write_errors(self) -> AbstractContextManager[None]:
        """Return a context manager that converts write failures to `data.not_writable`."""
        advice = f"free some disk space, or use a different directory:\n  {self._retry_command}"
        if self._is_temporary:
            advice = "set TMPDIR to a directory with enough space for the data, and try again"
        return data_folder.translate_os_errors(
            self._path, what="cannot write the copy to {}", do=advice
        )


def find_installed_server(folder: Path) -> str | None:
    """Return an installed server binary that matches the copied server's version, or None.

    The executable path that the copied server reports is never used.
    """
    record = data_folder.read_record(folder)
    with contextlib.suppress(ServerError):
        return (
            None
            if record is None
            else str(next(binaries.iter_candidates(None, record, folder)).server)
        )
    return None


def _write_file(content: Iterator[bytes], destination: Path) -> Iterator[int]:
    """Write and fsync a new file, yielding the size of each chunk."""
    with destination.open("xb") as writer:
        for chunk in content:
            writer.write(chunk)
            yield len(chunk)
        writer.flush()
        os.fsync(writer.fileno())
