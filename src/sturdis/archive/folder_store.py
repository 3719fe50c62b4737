"""An archive in a folder: each object a file, on the disk before it has its name."""

import contextlib
import os
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from sturdis.archive import store
from sturdis.archive.store import ExistsError

CHUNK = 1 << 20
UNFINISHED = ".part-"
"""Begins the names of files that are being written; a killed writer leaves one."""


class FolderStore:
    """A `Store` in a folder, which is made when something is stored."""

    def __init__(self, path: str) -> None:
        self._top = Path(path)
        self._was_there = False

    def __str__(self) -> str:
        return self._top.as_uri()

    def create(self, name: str, content: bytes) -> None:
        """As `Store` says."""
        path = self._top / name
        with self._translated(name), self._written(path, (content,)) as unfinished:
            try:
                os.link(unfinished, path)
            except FileExistsError:
                if path.read_bytes() != content:
                    raise ExistsError(name) from None
            _sync(path.parent)

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """As `Store` says."""
        path = self._top / name
        with self._translated(name), self._written(path, chunks) as unfinished:
            unfinished.replace(path)
            _sync(path.parent)

    def read(self, name: str) -> Iterator[bytes]:
        """As `Store` says."""
        with self._translated(name), (self._top / name).open("rb") as file:
            while chunk := file.read(CHUNK):
                yield chunk

    def objects(self, below: str = "") -> list[tuple[str, int]]:
        """As `Store` says."""
        found: list[tuple[str, int]] = []
        with self._translated(below):
            if self._top.exists():
                next(self._top.iterdir(), None)  # walk() passes over what may not be read
            for folder, _folders, files in os.walk(self._top):
                for file in files:
                    path = Path(folder, file)
                    name = path.relative_to(self._top).as_posix()
                    if name.startswith(below) and not file.startswith(UNFINISHED):
                        with contextlib.suppress(FileNotFoundError):  # removed meanwhile
                            found.append((name, path.stat().st_size))
        return sorted(found)

    def remove(self, name: str) -> None:
        """As `Store` says."""
        path = self._top / name
        with self._translated(name):
            path.unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # others are in it
                path.parent.rmdir()

    @contextlib.contextmanager
    def _written(self, path: Path, chunks: Iterable[bytes]) -> Iterator[Path]:
        """Write a file beside `path`, to the disk; it goes when the block ends."""
        self._require_top()
        if not path.parent.is_dir():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            _sync(path.parent.parent)
        opened, unfinished = tempfile.mkstemp(prefix=UNFINISHED, dir=path.parent)  # mode 0600
        try:
            with os.fdopen(opened, "wb") as file:
                file.writelines(chunks)
                file.flush()
                os.fsync(file.fileno())
            self._was_there = True
            yield Path(unfinished)
        finally:
            Path(unfinished).unlink(missing_ok=True)

    def _require_top(self) -> None:
        if self._was_there and not self._top.is_dir():  # its disk was unmounted, or it was removed
            raise store.unavailable(str(self), f"{self._top} is gone")

    @contextlib.contextmanager
    def _translated(self, name: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError as error:
            self._require_top()
            raise store.lacking(str(self), name) from error
        except OSError as error:
            raise store.unavailable(str(self), f"{error.strerror}: {error.filename}") from error


def _sync(folder: Path) -> None:
    opened = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(opened)
    finally:
        os.close(opened)
