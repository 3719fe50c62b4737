"""Durable drill event log, with one file per process and one event per line.

An append is durable when its future is done. Appends that arrive during an fsync share the next one
(group commit), so latency depends on the disk and not on the number of lines.
"""

import os
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager
from pathlib import Path

from sturdis.access.local import files
from sturdis.drill import events as drill_events
from sturdis.drill.events import Event
from sturdis.errors import DrillError
from sturdis.model import formats

EVENT_LOG_SUFFIX = ".events.jsonl"
"""Suffix appended to the writer's name to form the log filename."""

OPEN_FLAGS = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_EXCL
"""Log file open flags. O_EXCL prevents two writers from interleaving partial lines."""

CHUNK_BYTES = 1 << 20
"""Read buffer size in bytes."""


class LedgerLog(AbstractContextManager["LedgerLog"]):
    """A thread-safe event log that appends to its own file in `folder`.

    Args:
        folder: The directory for all of the drill's logs. Created if missing.
        writer: The base name of the file, which must be unique to this process.

    Raises:
        DrillError: `drill.log_lost` if the file already exists or cannot be created.
    """

    def __init__(self, folder: Path, writer: str) -> None:
        self._path = folder / f"{writer}{EVENT_LOG_SUFFIX}"
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._file = os.open(self._path, OPEN_FLAGS, mode=0o600)
            files.sync_folder(folder)  # A new file is durable only once its directory entry is.
        except OSError as error:
            raise _log_access_error(self._path, error) from error
        self._lines: list[bytes] = []
        self._batch_future: Future[None] = Future()
        self._wakeup = threading.Condition()
        self._closing = False
        self._writer = threading.Thread(target=self._write_batches, daemon=True)
        self._writer.start()

    def append(self, *events: Event) -> "Future[None]":
        """Append events and return a future that completes once they are on disk.

        The future completes immediately if there are no events, and raises `drill.log_lost` if the
        write fails.
        """
        if not events:
            written: Future[None] = Future()
            written.set_result(None)
            return written
        with self._wakeup:
            if self._closing:
                raise ValueError("the log is closed")
            self._lines.extend(map(drill_events.encode, events))
            self._wakeup.notify()
            return self._batch_future

    def close(self) -> None:
        """Flush pending events and close the file. Safe to call more than once."""
        with self._wakeup:
            if self._closing:
                return
            self._closing = True
            self._wakeup.notify()
        self._writer.join()
        os.close(self._file)

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _write_batches(self) -> None:
        while batch := self._next_batch():
            lines, durable = batch
            try:
                _write_all(self._file, b"".join(lines))
                os.fsync(self._file)
            except OSError as error:
                durable.set_exception(_log_access_error(self._path, error))
            else:
                durable.set_result(None)

    def _next_batch(self) -> "tuple[list[bytes], Future[None]] | None":
        """Wait for a batch of events. Return (lines, shared future), or None once closed."""
        with self._wakeup:
            self._wakeup.wait_for(lambda: self._lines or self._closing)
            if not self._lines:
                return None
            batch = self._lines, self._batch_future
            self._lines, self._batch_future = [], Future()
            return batch


def _write_all(file: int, content: bytes) -> None:
    view = memoryview(content)
    while view:
        view = view[os.write(file, view) :]


class LogFollower:
    """Counts the events in the logs of `folder` incrementally, reading only new lines."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._offsets: dict[Path, int] = {}
        self._counts: Counter[type[Event]] = Counter()

    def count(self, kind: type[Event]) -> int:
        """Return the number of events of the given type logged so far."""
        for path in self._folder.glob(f"*{EVENT_LOG_SUFFIX}"):
            with path.open("rb") as file:
                file.seek(self._offsets.get(path, 0))
                new_data = file.read()
            complete_length = new_data.rfind(b"\n") + 1
            self._offsets[path] = self._offsets.get(path, 0) + complete_length
            lines = new_data[:complete_length].splitlines(keepends=True)
            self._counts.update(type(event) for event in map(drill_events.decode, lines) if event)
        return self._counts[kind]


def read_events(folder: Path) -> tuple[Event, ...]:
    """Return the events from all logs in `folder`. Safe to call during writes.

    An incomplete last line is skipped. It was never fsynced, so nothing depends on it.

    Raises:
        DrillError: `drill.log_damaged` if a complete line cannot be parsed, or
            `drill.log_lost` if a file cannot be read.
        FormatError: `format.newer`.
    """
    events: list[Event] = []
    for path in sorted(folder.glob(f"*{EVENT_LOG_SUFFIX}")):
        for number, line in enumerate(_iter_complete_lines(path), start=1):
            event = drill_events.decode(line)
            if event is None:
                require_readable(folder)
                raise _damaged_log_error(path, number)
            events.append(event)
    return tuple(events)


def require_readable(folder: Path) -> None:
    """Raise an error if any log in `folder` contains a line in a newer format.

    Raises:
        FormatError: `format.newer`.
        DrillError: `drill.log_lost`.
    """
    for path in sorted(folder.glob(f"*{EVENT_LOG_SUFFIX}")):
        newest = max(
            map(formats.version_of, _iter_complete_lines(path)), default=formats.FIRST_VERSION
        )
        formats.require_known(f"the job log {path}", newest)


def _iter_complete_lines(path: Path) -> Iterator[bytes]:
    """Yield the newline-terminated lines of a file, reading it in chunks."""
    rest = b""
    try:
        with path.open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                *lines, rest = (rest + chunk).split(b"\n")
                yield from lines
    except OSError as error:
        raise _log_access_error(path, error) from error


def _log_access_error(path: Path, error: OSError) -> DrillError:
    return DrillError(
        "drill.log_lost",
        f"cannot access the job log {path}",
        why=error.strerror or str(error),
        do="run the drill in an empty directory on a disk with free space",
    )


def _damaged_log_error(path: Path, number: int) -> DrillError:
    return DrillError(
        "drill.log_damaged",
        f"line {number} of the job log {path} is not a valid event",
        why="only the last line can be incomplete, so another process must have written to the "
        "file",
        do="run the drill again in an empty directory",
    )
