"""Decompresses a gzipped export into a temporary file, because a restore seeks in it."""

import gzip
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO

from sturdis.errors import OutputError, UsageError
from sturdis.model.commands import shell_command

MAGIC = b"\x1f\x8b"

CHUNK_BYTES = 1 << 20


@contextmanager
def open_decompressed(file: BinaryIO, path: Path) -> Iterator[BinaryIO]:
    """Yield a decompressed copy of a seekable file, or the file itself if not gzipped.

    The temporary file has no name, so no jobs are left behind, even after a crash.

    Raises:
        UsageError: `usage` if the compressed data is corrupt.
        OutputError: `output.file` if the temporary file cannot be written.
    """
    is_gzipped = file.read(len(MAGIC)) == MAGIC
    file.seek(0)
    if not is_gzipped:
        yield file
        return
    with ExitStack() as stack:
        try:
            plain = stack.enter_context(tempfile.TemporaryFile())
            for chunk in _iter_chunks(file, path):
                plain.write(chunk)
            plain.seek(0)
        except OSError as error:
            raise OutputError(
                "output.file",
                f"cannot decompress {path} into a temporary file",
                why=error.strerror or str(error),
                do="set TMPDIR to a directory with enough free space, and try again",
            ) from error
        yield plain


def _iter_chunks(file: BinaryIO, path: Path) -> Iterator[bytes]:
    # A checksum mismatch means that any job could be corrupt, so reject the whole file.
    try:
        with gzip.GzipFile(fileobj=file) as archive:
            while chunk := archive.read(CHUNK_BYTES):
                yield chunk
    except (OSError, EOFError, zlib.error) as error:
        raise UsageError(
            "usage",
            f"cannot decompress {path}",
            why=f"the file is truncated or corrupt ({error})",
            do="use another copy of the file. If there is none, save the readable part to a new "
            "file, check it, and restore that:\n"
            f"  {shell_command('gzip', '-dc', '--', str(path))} > NEW_FILE",
        ) from error
