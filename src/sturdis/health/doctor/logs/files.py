"""Unpacks log files, detecting the format by content and rejecting unsupported formats."""

import bz2
import gzip
import lzma
import re
import tarfile
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from io import BufferedReader, RawIOBase
from itertools import chain
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

import zstandard

from sturdis.errors import UsageError
from sturdis.health.doctor.logs.text import BLOCK_SIZE
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.text.units import make_printable

if TYPE_CHECKING:
    from _typeshed import SupportsRead, WriteableBuffer

MAX_NESTING = 4
"""Maximum depth of nested compression and archives. Rotated logs in a .tar.gz need three."""

ZSTD_CHUNK_BYTES = 512
"""Compressed input chunk size. This is the only way to bound the library's output size."""

_UNSUPPORTED_FORMATS = {
    rb"7z\xbc\xaf": "a 7-Zip archive",
    rb"Rar!\x1a": "a RAR archive",
    rb"\x04\x22\x4d\x18": "compressed with LZ4",
    rb"%PDF-": "a PDF document",
    rb"\x89PNG|\xff\xd8\xff|GIF8[79]a": "an image",
    rb"LPKSHHRH": "a journal of systemd, which journalctl --file prints",
    rb"SQLite format 3": "an SQLite database",
    rb"REDIS\d{4}|VALKEY\d{3}|\*\d+\r\n\$\d+\r\n": "a data file of Redis",
}
"""Maps magic-number patterns to format descriptions."""

_READ_ERRORS = (
    OSError,
    EOFError,
    zlib.error,
    lzma.LZMAError,
    zstandard.ZstdError,
    zipfile.BadZipFile,
    tarfile.TarError,
    NotImplementedError,
)

UnpackedLogs = Iterator[tuple[str, Iterator[bytes]]]


def unpack(file: "SupportsRead[bytes]", name: str, depth: int = 0) -> UnpackedLogs:
    """Yield the name and content of each log in a file.

    A log cannot be read after advancing to the next.

    Raises:
        UsageError: `usage` if the file is corrupt, encrypted or in an unsupported format.
    """
    rest = _read_chunks(file, name)
    head = next(rest, b"")
    chunks = chain([head], rest)
    for magic, description in _UNSUPPORTED_FORMATS.items():
        if re.match(magic, head):
            raise _unreadable_log_error(name, f"it is {description}")
    if depth > MAX_NESTING:
        raise _unreadable_log_error(name, "it contains too many nested archives")
    with _translate_read_errors(name):
        if (decompressed := _open_decompressor(head, chunks)) is not None:
            yield from unpack(decompressed, name, depth + 1)
        elif head.startswith((b"PK\x03\x04", b"PK\x05\x06")):
            yield from _unpack_zip(chunks, name, depth + 1)
        elif head[257:263] in (b"ustar\0", b"ustar "):
            yield from _unpack_tar(chunks, name, depth + 1)
        else:
            yield name, chunks


def _open_decompressor(head: bytes, chunks: Iterator[bytes]) -> "SupportsRead[bytes] | None":
    if head.startswith(b"\x1f\x8b"):
        return gzip.GzipFile(fileobj=_as_file(chunks), mode="rb")
    if re.match(rb"BZh[1-9]", head):
        return bz2.BZ2File(_as_file(chunks))
    if head.startswith((b"\xfd7zXZ", b"\x5d\0\0")):
        return lzma.LZMAFile(_as_file(chunks))
    if head.startswith(b"\x28\xb5\x2f\xfd"):
        return _as_file(_decompress_zstd(_as_file(chunks)))
    return None


def _decompress_zstd(file: BufferedReader) -> Iterator[bytes]:
    """Decompress all frames. The library's reader silently accepts truncated files."""
    pending = b""
    while pending or file.peek(1):
        frame = zstandard.ZstdDecompressor().decompressobj()
        while not frame.eof:
            compressed = pending or file.read(ZSTD_CHUNK_BYTES)
            pending = b""
            if not compressed:
                raise EOFError("the compressed file is truncated")
            yield frame.decompress(compressed)
        pending = frame.unused_data


def _unpack_zip(chunks: Iterator[bytes], name: str, depth: int) -> UnpackedLogs:
    with TemporaryFile() as copy:  # a zip has its index at the end, and a pipe cannot seek
        copy.writelines(chunks)
        with zipfile.ZipFile(copy) as archive:
            if {"[Content_Types].xml", "mimetype"} & set(archive.namelist()):
                raise _unreadable_log_error(
                    name, "it is a spreadsheet or a document. Save it as CSV or plain text"
                )
            for member in archive.infolist():
                if member.flag_bits & 1:
                    raise _unreadable_log_error(name, "it is encrypted")
                if not member.is_dir() and not _is_macos_metadata(member.filename):
                    with archive.open(member) as file:
                        yield from unpack(file, f"{name}/{make_printable(member.filename)}", depth)


def _unpack_tar(chunks: Iterator[bytes], name: str, depth: int) -> UnpackedLogs:
    with tarfile.open(fileobj=_as_file(chunks), mode="r|") as archive:
        for member in archive:
            is_log = member.isfile() and not _is_macos_metadata(member.name)
            if is_log and (file := archive.extractfile(member)):
                yield from unpack(file, f"{name}/{make_printable(member.name)}", depth)


def _is_macos_metadata(path: str) -> bool:
    return path.rpartition("/")[2].startswith(("._", ".DS_Store"))


def _read_chunks(file: "SupportsRead[bytes]", name: str) -> Iterator[bytes]:
    with _translate_read_errors(name):
        yield from iter(partial(file.read, BLOCK_SIZE), b"")


def _as_file(chunks: Iterator[bytes]) -> BufferedReader:
    return BufferedReader(_ChunkStream(chunks))


class _ChunkStream(RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._pending = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: "WriteableBuffer") -> int:
        target = memoryview(buffer)
        pending = self._pending or memoryview(next(self._chunks, b""))
        size = min(len(target), len(pending))
        target[:size], self._pending = pending[:size], pending[size:]
        return size


@contextmanager
def _translate_read_errors(name: str) -> Iterator[None]:
    try:
        yield
    except _READ_ERRORS as error:
        raise _unreadable_log_error(name, str(error)) from error


def _unreadable_log_error(name: str, why: str) -> UsageError:
    return UsageError(
        "usage",
        f"cannot read {name} as a log",
        why=why,
        do="pass a text file, or pipe the log into "
        f"`{DEFAULT_COMMANDS.sturdis('doctor', '--logs', '-')}`",
    )
