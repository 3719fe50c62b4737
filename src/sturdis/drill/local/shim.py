"""Compile and control the LD_PRELOAD shim that injects disk and clock faults.

This module and `shim.c` both map the control file, and must agree on its layout.
"""

import hashlib
import mmap
import os
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

import platformdirs

from sturdis.errors import DrillError
from sturdis.model.commands import DEFAULT_COMMANDS

SOURCE_PATH = Path(__file__).with_name("shim.c")

HEADER_WORDS = 16
SLOT_COUNT = 4096
SLOT_STRUCT = struct.Struct("=QQqqqq")
MAX_CHANGES = 512
CHANGE_STRUCT = struct.Struct("=qqq64s64s")
WORD_STRUCT = struct.Struct("=q")
CONTROL_FILE_BYTES = (
    HEADER_WORDS * WORD_STRUCT.size
    + SLOT_COUNT * SLOT_STRUCT.size
    + MAX_CHANGES * CHANGE_STRUCT.size
)
"""Size of the control file. Must match `struct control` in shim.c."""

NS_PER_SECOND = 10**9
COMPILE_TIMEOUT_SECONDS = 60.0


class ControlField(IntEnum):
    """Indexes of the 64-bit header fields in the control file."""

    DICE = 0
    LEAST_DELAY = 1
    MOST_DELAY = 2
    FAILURES = 3
    OFFSET = 4
    BEGUN = 5
    COMPLETED = 6
    FAILED = 7
    LONGEST = 8
    CHANGES = 9
    DURABLE = 10
    LOADED = 11


class DirectoryChangeKind(IntEnum):
    """Types of directory entry changes."""

    MADE = 1
    RENAMED = 2
    REMOVED = 3


@dataclass(frozen=True)
class FsyncRecord:
    """The fsync state of one file."""

    synced: int
    """File size at the start of the last completed fsync, or 0 if there was none."""
    began: float | None
    """Start time of the last completed fsync in epoch seconds, or None if none completed."""
    under_way: float | None
    """Start time of the fsync in progress, or None if there is none."""
    increment: bool
    """Whether the file is an incremental AOF."""


@dataclass(frozen=True)
class DirectoryChange:
    """A file creation, rename or deletion since the last fsync of its directory."""

    kind: DirectoryChangeKind
    before: str
    after: str
    kept: Path | None
    """A hard link to the file that previously had the name, if any."""


class Shim:
    """Controls a server's LD_PRELOAD shim across restarts.

    Args:
        folder: The control file's directory. Must be on the same file system as `data`.
        data: The server's data directory.

    Raises:
        DrillError: `drill.lacking` if the shim cannot be compiled.
    """

    def __init__(self, folder: Path, data: Path) -> None:
        self._library = ensure_library()
        self._data = data.resolve()
        folder.mkdir(parents=True, exist_ok=True)
        self._path = folder.resolve() / "shim"
        self._path.write_bytes(bytes(CONTROL_FILE_BYTES))
        with self._path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), CONTROL_FILE_BYTES)

    def environ(self) -> Mapping[str, str]:
        """Return the environment variables that preload the shim into a server."""
        return {
            "LD_PRELOAD": str(self._library),
            "STURDIS_SHIM": str(self._path),
            "STURDIS_SHIM_FOLDER": str(self._data),
        }

    def set_fsync_delay(self, min_seconds: float, max_seconds: float, seed: int) -> None:
        """Randomly delay each fsync by `min_seconds` to `max_seconds`. Zero disables the delay."""
        self._write_field(ControlField.DICE, seed & (1 << 62) - 1)
        self._write_field(ControlField.LEAST_DELAY, round(min_seconds * NS_PER_SECOND))
        self._write_field(ControlField.MOST_DELAY, round(max_seconds * NS_PER_SECOND))

    def fail_next_fsyncs(self, count: int) -> None:
        """Make the next `count` fsyncs of incremental AOFs fail with EIO."""
        self._write_field(ControlField.FAILURES, count)

    def set_clock(self, ahead: float) -> None:
        """Offset the server's clock from the system clock by `ahead` seconds."""
        self._write_field(ControlField.OFFSET, round(ahead * NS_PER_SECOND))

    def count(self, word: ControlField) -> int:
        """Return a header field of the control file, such as the number of completed fsyncs."""
        value: int = WORD_STRUCT.unpack_from(self._map, word * WORD_STRUCT.size)[0]
        return value

    @property
    def loaded(self) -> bool:
        """Whether any process has ever loaded the shim."""
        return bool(self.count(ControlField.LOADED))

    def longest_fsync(self) -> float:
        """Return the longest fsync duration in seconds, including any fsync in progress."""
        start_times = [
            record.under_way for record in self.read_fsync_records().values() if record.under_way
        ]
        now = time.time()
        return max(
            [
                self.count(ControlField.LONGEST) / NS_PER_SECOND,
                *(now - started_at for started_at in start_times),
            ]
        )

    def is_fsync_in_progress(self) -> bool:
        """Return whether an fsync of an incremental AOF is in progress."""
        return any(
            record.under_way and record.increment for record in self.read_fsync_records().values()
        )

    def read_fsync_records(self) -> Mapping[tuple[int, int], FsyncRecord]:
        """Return the fsync state of each file, by device and inode."""
        records = {}
        for offset in self._iter_slot_offsets():
            device, inode, synced, started_at, pending_since, increment = SLOT_STRUCT.unpack_from(
                self._map, offset
            )
            if inode:
                records[device, inode] = FsyncRecord(
                    max(0, synced),
                    started_at / NS_PER_SECOND if started_at else None,
                    pending_since / NS_PER_SECOND if pending_since else None,
                    bool(increment),
                )
        return records

    def read_unsynced_changes(self) -> list[DirectoryChange]:
        """Return the directory changes that are not yet fsynced, in order."""
        last = self.count(ControlField.CHANGES)
        durable = self.count(ControlField.DURABLE)
        first = HEADER_WORDS * WORD_STRUCT.size + SLOT_COUNT * SLOT_STRUCT.size
        changes = []
        for number in range(max(durable, last - MAX_CHANGES), last):
            offset = first + number % MAX_CHANGES * CHANGE_STRUCT.size
            _when, kind, link_number, before, after = CHANGE_STRUCT.unpack_from(self._map, offset)
            if kind:
                link = (
                    self._path.with_name(f"{self._path.name}.kept.{link_number}")
                    if link_number
                    else None
                )
                changes.append(
                    DirectoryChange(
                        DirectoryChangeKind(kind),
                        _decode_c_string(before),
                        _decode_c_string(after),
                        link,
                    )
                )
        return changes

    def refresh_records(self, *, durable: bool) -> None:
        """Update the fsync records after files were truncated or deleted.

        The server must not be running.

        Args:
            durable: Treat all existing data as synced, as it is after a power failure.
        """
        sizes = {}
        for path in self._data.rglob("*"):
            if path.is_file():
                stat = path.stat()
                sizes[stat.st_dev, stat.st_ino] = stat.st_size
        for offset in self._iter_slot_offsets():
            device, inode, synced, started_at, _under_way, increment = SLOT_STRUCT.unpack_from(
                self._map, offset
            )
            if (size := sizes.get((device, inode))) is None:  # Deleted, so the inode may be reused.
                synced = -1
                started_at = 0
                size = 0
            synced_now = size if durable else min(synced, size)
            if inode:
                SLOT_STRUCT.pack_into(
                    self._map, offset, device, inode, synced_now, started_at, 0, increment
                )
        if durable:
            self._write_field(ControlField.DURABLE, self.count(ControlField.CHANGES))
            for link in self._path.parent.glob(f"{self._path.name}.kept.*"):
                link.unlink()

    def close(self) -> None:
        """Unmap the file."""
        self._map.close()

    def _iter_slot_offsets(self) -> Iterator[int]:
        first = HEADER_WORDS * WORD_STRUCT.size
        return iter(range(first, first + SLOT_COUNT * SLOT_STRUCT.size, SLOT_STRUCT.size))

    def _write_field(self, word: ControlField, value: int) -> None:
        WORD_STRUCT.pack_into(self._map, word * WORD_STRUCT.size, value)


def ensure_library() -> Path:
    """Return the path of the shim library, compiling and caching it on first use.

    Raises:
        DrillError: `drill.lacking`.
    """
    source = SOURCE_PATH.read_bytes()
    cache = platformdirs.user_cache_path("sturdis") / "shim"
    library_path = cache / f"{hashlib.sha256(source).hexdigest()[:16]}.so"
    if not library_path.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as folder:
            temp_path = Path(folder) / library_path.name
            _compile(temp_path)
            temp_path.replace(library_path)
    return library_path


def _compile(output: Path) -> None:
    compiler = shutil.which("cc")
    if compiler is None:
        raise _compile_error("cc is not on the PATH (on Debian: apt install gcc libc6-dev)")
    command = [compiler, "-O2", "-shared", "-fPIC", "-o", str(output), str(SOURCE_PATH), "-ldl"]
    result = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=COMPILE_TIMEOUT_SECONDS
    )
    if result.returncode:
        raise _compile_error(
            f"cc failed: {result.stderr.strip().splitlines()[-1:] or result.returncode}"
        )


def check_preload_support(server: str) -> str:
    """Return why the shim cannot be used with `server`, or an empty string if it can.

    This runs the binary with `--version`. A statically linked binary does not load the shim.
    """
    if sys.platform != "linux":
        return "requires Linux"
    try:
        with tempfile.TemporaryDirectory() as folder:
            shim = Shim(Path(folder) / "shim", Path(folder))
            environ = {**os.environ, **shim.environ()}
            subprocess.run(
                [server, "--version"], env=environ, capture_output=True, check=False, timeout=10
            )
            loaded = shim.loaded
            shim.close()
    except (OSError, subprocess.SubprocessError) as error:
        return str(error)
    except DrillError as error:
        return error.why
    return "" if loaded else f"{server} is statically linked, or uses a different C library"


def _decode_c_string(name: bytes) -> str:
    return os.fsdecode(name.partition(b"\0")[0])


def _compile_error(why: str) -> DrillError:
    return DrillError(
        "drill.lacking",
        "cannot compile the LD_PRELOAD library that injects disk and clock faults",
        why=why,
        do="install a C compiler. To see which drills need one:\n"
        f"  {DEFAULT_COMMANDS.sturdis('drill list')}",
    )
