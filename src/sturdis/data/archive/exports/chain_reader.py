"""Rebuild exports from a whole export and its deltas, in a temporary file."""

import os
import tempfile
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import chain
from typing import IO

from sturdis.data.archive import layout
from sturdis.data.archive.exports import deltas
from sturdis.data.archive.records import segments
from sturdis.data.archive.records.segments import CHUNK_SIZE, DOWNLOAD_CONCURRENCY
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError


class ChainReader:
    """Reads exports. If they are read oldest first, each object is downloaded once."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._file: IO[bytes] | None = None
        self._names: list[str] = []
        """The objects in the file, which `_ranges` combines."""
        self._ranges = deltas.RangeList()
        self._damage: dict[str, ArchiveError] = {}

    def close(self) -> None:
        """Delete the temporary file."""
        if self._file is not None:
            with suppress(OSError):  # the disk is full, which was already reported
                self._file.close()
        self._file = None
        self._names = []

    def read(self, names: Sequence[str]) -> Iterator[bytes]:
        """Yield the export that these objects make up. Empty chunks let the caller cancel.

        Raises:
            ArchiveError: `archive.damaged` or `archive.store`.
            OSError: The temporary file cannot be written.
        """
        for name in self._damage.keys() & names:
            raise self._damage[name].with_traceback(None)
        if self._file is None or not self._names or self._names != [*names[: len(self._names)]]:
            self.close()
            self._file = tempfile.TemporaryFile()  # noqa: SIM115  see `close`
        try:
            yield from self._load(self._file, names[len(self._names) :])
        except ArchiveError as error:
            if error.code == "archive.damaged":
                self._damage = {error.object_name: error}
            raise
        yield from _join(deltas.normalize(self._read_ranges(self._file), reverse=True))

    def _load(self, file: IO[bytes], names: Sequence[str]) -> Iterator[bytes]:
        if not self._names:
            base, *names = names
            for chunk in _join(deltas.normalize(segments.decompress(base, self._store.read(base)))):
                file.write(chunk)
                yield b""
            self._ranges = deltas.RangeList(file.tell())
            self._names.append(base)
        with closing(_prefetch(self._store, names)) as downloads:
            for name, content in zip(names, downloads, strict=True):
                start = file.seek(0, os.SEEK_END)
                file.writelines(segments.decompress(name, content))
                try:
                    self._ranges = self._ranges.compose(deltas.decode(file, start, file.tell()))
                except ValueError as error:
                    raise layout.corruption_error(name, str(error)) from error
                self._names.append(name)
                yield b""

    def _read_ranges(self, file: IO[bytes]) -> Iterator[bytes]:
        for start, size in self._ranges:
            file.seek(start)
            for offset in range(0, size, CHUNK_SIZE):
                yield file.read(min(CHUNK_SIZE, size - offset))


def _prefetch(store: Store, names: Iterable[str]) -> Generator[Iterator[bytes], None, None]:
    """Yield each object's chunks. Only the first chunk is fetched ahead, to bound memory use."""

    def start_download(name: str) -> Iterator[bytes]:
        chunks = iter(store.read(name))
        return chain([next(chunks, b"")], chunks)

    pool = ThreadPoolExecutor(DOWNLOAD_CONCURRENCY)
    pending: deque[Future[Iterator[bytes]]] = deque()
    try:
        for name in names:
            pending.append(pool.submit(start_download, name))
            if len(pending) >= DOWNLOAD_CONCURRENCY:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def _join(lines: Iterable[bytes]) -> Iterator[bytes]:
    chunk = bytearray()
    for line in lines:
        chunk += line
        if len(chunk) >= CHUNK_SIZE:
            yield bytes(chunk)
            chunk.clear()
    yield bytes(chunk)
