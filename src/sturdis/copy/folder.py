"""Copying the files of an append-only file into a new data folder that `up` runs on at once."""

import contextlib
import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

import msgspec

from sturdis import servers
from sturdis.aof import copying, guard, scan
from sturdis.aof.copying import AofLocation, Copied, CopyProgress
from sturdis.aof.manifest import FileKind, Manifest, ManifestEntry
from sturdis.aof.scan import Tail
from sturdis.errors import DataError, ServerError
from sturdis.invocation import sturdis
from sturdis.local import binaries, data_folder, programs, rights, signals
from sturdis.local import files as local_files
from sturdis.local.aof_guard import CHUNK, chunks, ends, verify_rdb

UNFINISHED = ".copying"
"""Where in the new folder a copy is written; `up` refuses a folder that has it."""


class Files(Protocol):
    """The files of the server that is copied."""

    def size(self, path: Path) -> int:
        """Return a file's size in bytes."""

    def read(self, path: Path) -> Iterator[bytes]:
        """Yield as many bytes as the file has now."""


class LocalFiles:
    """The `Files` of a server on this machine; its methods raise `OSError`."""

    def size(self, path: Path) -> int:
        """Return a file's size in bytes."""
        return path.stat().st_size

    def read(self, path: Path) -> Iterator[bytes]:
        """Yield as many bytes as the file has now."""
        with path.open("rb") as reader:
            left = os.fstat(reader.fileno()).st_size
            while left and (chunk := reader.read(min(CHUNK, left))):
                left -= len(chunk)
                yield chunk


class CopyFolder:
    """A folder that gets its append-only file when that is whole, and not before.

    All is written inside it, as it may be the top of a volume: there is nothing beside that.
    """

    def __init__(self, path: Path, again: str = "", source: Files | None = None) -> None:
        self._source = source or LocalFiles()
        self._path = path.absolute()
        self._again = again or f"{sturdis()} copy DIR"
        """What to type, with another folder for DIR."""
        self.work = self._path / UNFINISHED
        self.parts = self.work / data_folder.AOF_FOLDER

    @contextlib.contextmanager
    def unfinished(self) -> Iterator[None]:
        """Make room in the folder; what is not finished when the block ends is removed.

        What a copy that was killed left there is removed as well.

        Raises:
            DataError: `data.not_empty`, `data.locked` or `data.not_writable`.
            FormatError: `format.newer`, for what the state folder has on an earlier folder here.
        """
        programs.recall(self._path)
        with self.writing():
            is_new = not os.path.lexists(self._path)
            if not is_new:
                self._require_empty()
                if rights.is_exposed(self._path):
                    raise self._of_another()
            self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.work.mkdir(mode=0o700, exist_ok=True)
            # a file: network file systems lock no folder
            flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
            lock = os.open(self.work / "lock", flags, 0o600)
        try:
            self._take(lock)
            try:
                with self.writing():
                    self._require_empty()  # another copy may have ended before the lock was taken
                    shutil.rmtree(self.parts, ignore_errors=True)
                    self.parts.mkdir(mode=0o700)
                yield
            finally:
                with signals.ignored():
                    shutil.rmtree(self.work, ignore_errors=True)
                    if is_new:
                        with contextlib.suppress(OSError):  # it is finished
                            self._path.rmdir()
        finally:
            os.close(lock)

    def manifest(self, origin: AofLocation) -> Manifest:
        """Read the manifest that leads the server's files now.

        Raises:
            TargetError: `target.files_elsewhere`.
            DataError: `data.manifest`.
        """
        path = Path(origin.folder) / origin.manifest
        try:
            is_here = isinstance(self._source, LocalFiles)
            text = local_files.read_small(path) if is_here else b"".join(self._source.read(path))
        except OSError as error:
            raise copying.files_elsewhere(origin, f"{path}: {error.strerror}") from error
        return guard.read_manifest(str(path), text)

    def copy(
        self, origin: AofLocation, manifest: Manifest, tell: Callable[[CopyProgress], None]
    ) -> int:
        """Copy what a server loads, cut the last file at its safe end, and check what was written.

        Returns:
            How many bytes were cut off: a write that was under way.

        Raises:
            DataError: `data.corrupt`, `data.torn_earlier` or `data.not_writable`.
        """
        with self.writing():
            sources = [Path(origin.folder) / os.fsdecode(item.name) for item in manifest.loaded]
            total = sum(map(self._source.size, sources))
            done = 0
            for path in sources:
                for size in _written(self._source.read(path), self.parts / path.name):
                    done += size
                    tell(CopyProgress("copying", done, max(done, total)))
            checked = [
                self._check(item, last=item is manifest.loaded[-1]) for item in manifest.loaded
            ]
        return sum(checked)

    def finish(self, origin: AofLocation, manifest: Manifest, left_out: int) -> Copied:
        """Lead the copied files by a manifest, say which server wrote them, and name the folder.

        Raises:
            DataError: `data.not_writable`.
        """
        record = binaries.record(origin.server)
        program = programs.recall(Path(origin.folder).parent)
        with self.writing():
            local_files.write_durably(
                self.parts / guard.MANIFEST, Manifest(manifest.loaded).write()
            )
            content = msgspec.json.format(msgspec.json.encode(record))
            local_files.write_durably(self.work / data_folder.RECORD, content)
            for folder in (self.parts, self.work):
                local_files.sync_folder(folder)
            with signals.ignored():
                self.parts.rename(self._path / data_folder.AOF_FOLDER)
                (self.work / data_folder.RECORD).rename(self._path / data_folder.RECORD)
            for folder in (self._path, self._path.parent):
                local_files.sync_folder(folder)
            names = sorted(path.name for path in (self._path / data_folder.AOF_FOLDER).iterdir())
            files = [self._path / data_folder.AOF_FOLDER / name for name in names]
        size = sum(path.stat().st_size for path in files)
        if program:
            programs.remember(self._path, program)
        server = str(record.server)
        return Copied(origin.address, str(self._path), tuple(names), size, left_out, server)

    def _check(self, entry: ManifestEntry, *, last: bool) -> int:
        path = self.parts / os.fsdecode(entry.name)
        if entry.kind is FileKind.BASE:
            is_rdb = servers.format_of(ends(path)[0]) is not None
            if is_rdb and (verdict := verify_rdb(path)).problem:
                raise guard.lost_base(str(path), verdict.problem)
            if is_rdb:
                return 0
            if path.suffix == ".rdb":
                raise guard.lost_base(str(path))
        seen = scan.scan(chunks(path))
        if not last or seen.tail is Tail.CORRUPT:
            guard.decide(str(path), seen, last=last)
        os.truncate(path, seen.safe_end)
        local_files.sync_folder(path)
        return seen.excess

    def _require_empty(self) -> None:
        names = {item.name for item in self._path.iterdir()} if self._path.is_dir() else {"a file"}
        strange = {name for name in names if not data_folder.is_of_the_system(name)}
        if strange - {UNFINISHED}:
            raise self._not_empty()

    def _take(self, lock: int) -> None:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise DataError(
                "data.locked",
                f"another copy to {self._path} is under way",
                why=f"another process holds {self.work}",
                do="wait for it, or copy to another folder",
            ) from error

    def _not_empty(self) -> DataError:
        return DataError(
            "data.not_empty",
            f"{self._path} exists and is no empty folder",
            why="a copy is never mixed with other files",
            do=f"{self._again}, with a folder that is empty or not there",
        )

    def _of_another(self) -> DataError:
        return DataError(
            "data.not_writable",
            f"{self._path} belongs to another user",
            why=f"user {self._path.stat().st_uid} could read every job in the copy",
            do=f"{self._again}, with a folder of your own or one that is not there",
        )

    def writing(self) -> AbstractContextManager[None]:
        """Raise `data.not_writable` if the folder cannot be written in the block."""
        return data_folder.refusing(
            self._path,
            what="the copy {} cannot be made",
            do=f"make room, or name another folder: {self._again}",
        )


def installed_server(folder: Path) -> str | None:
    """Return the installed server of the release that wrote a copy; None: there is none.

    It is never the program that the copied server names itself.
    """
    record = data_folder.read_record(folder)
    with contextlib.suppress(ServerError):
        return None if record is None else str(next(binaries.offers(None, record, folder)).server)
    return None


def _written(content: Iterator[bytes], to: Path) -> Iterator[int]:
    """Write a new file to the disk; yield the size of each chunk."""
    with to.open("xb") as writer:
        for chunk in content:
            writer.write(chunk)
            yield len(chunk)
        writer.flush()
        os.fsync(writer.fileno())
