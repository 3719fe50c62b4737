"""Writes export files. A file gets its final name only once it is complete."""

import errno
import os
import secrets
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from io import FileIO
from pathlib import Path
from typing import Protocol

from sturdis.access.bullmq.export_format import (
    ExportFooter,
    ExportHeader,
    ExportSource,
    QueueRecord,
    encode,
)
from sturdis.access.local.files import sync_folder
from sturdis.errors import OutputError

OUTPUT_FILE_ADVICE = "choose a different file with --output FILE"
TMPDIR_ADVICE = "set TMPDIR to a directory with free space, then run the command again"

_WRITE_BUFFER_BYTES = 1 << 16


class LineFile(FileIO):
    """A new, unbuffered file that only its owner can read."""

    def __init__(self, path: Path) -> None:
        super().__init__(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")

    def append(self, lines: Iterable[bytes]) -> int:
        """Write encoded lines and return the number written."""
        pending = bytearray()
        number = 0
        for line in lines:
            pending += line
            number += 1
            if len(pending) >= _WRITE_BUFFER_BYTES:
                self._drain(pending)
        self._drain(pending)
        return number

    def _drain(self, pending: bytearray) -> None:
        while pending:
            del pending[: self.write(pending)]


@contextmanager
def translate_write_errors(path: Path, effect: str, advice: str) -> Iterator[None]:
    """Convert an OSError into an `output.file` error. `effect` describes the impact."""
    try:
        yield
    except OSError as error:
        headline, why = f"cannot write {path}, so {effect}", error.strerror or str(error)
        raise OutputError("output.file", headline, why=why, do=advice) from error


class LineSink(Protocol):
    """Where an export writes its lines."""

    name: str
    """The file ID for these lines."""

    def write(self, lines: Iterable[QueueRecord]) -> None:
        """Append records."""


class ExportFile(AbstractContextManager["ExportFile"]):
    """A new export file that only its owner can read. It is deleted unless `finish` is called.

    Args:
        path: The file's final path.
        source: The server being exported.
        name: The file ID, which a restore records on the server. Random if empty.
        advice: Advice to show if the file cannot be written.

    Raises:
        OutputError: `output.file` if the file already exists or cannot be written.
            Any method can also raise this error.
    """

    def __init__(
        self, path: Path, source: ExportSource, name: str = "", advice: str = OUTPUT_FILE_ADVICE
    ) -> None:
        self.path = path
        self.name = name or secrets.token_hex(6)
        self._advice = advice
        self._lines = 0
        with self._translate_errors(), ExitStack() as on_failure:
            self._require_unused_path()
            self._partial = path.with_name(f"{path.name[:48]}.{secrets.token_hex(6)}.partial")
            self._file = LineFile(self._partial)
            on_failure.push(self)
            started = datetime.now(UTC).isoformat(timespec="seconds")
            self._file.append(
                [encode(ExportHeader(file=self.name, source=source, started=started))]
            )
            on_failure.pop_all()

    def write(self, lines: Iterable[QueueRecord]) -> None:
        """Append records to the file."""
        with self._translate_errors():
            self._lines += self._file.append(map(encode, lines))

    def finish(self, gaps: Sequence[str] = ()) -> int:
        """Write the footer, durably move the file into place, and return its size."""
        with self._translate_errors():
            self._file.append([encode(ExportFooter(file=self.name, lines=self._lines, gaps=gaps))])
            os.fsync(self._file.fileno())
            size = self._file.tell()
            self._file.close()  # Windows cannot rename an open file
            try:
                os.link(self._partial, self.path)  # unlike a rename, it never replaces a file
            except OSError:  # the file already exists, or hard links are not supported
                self._require_unused_path()
                self._partial.rename(self.path)
            sync_folder(self.path.absolute().parent)
            return size

    def __exit__(self, *_error: object) -> None:
        with suppress(OSError):  # the disk is full, which was already reported
            self._file.close()
        self._partial.unlink(missing_ok=True)

    def _require_unused_path(self) -> None:
        if os.path.lexists(self.path):
            raise FileExistsError(
                errno.EEXIST, "the file already exists, and exports never overwrite files"
            )

    def _translate_errors(self) -> AbstractContextManager[None]:
        return translate_write_errors(self.path, "nothing was exported", self._advice)
