"""The library that is preloaded into a server: compiled when it is needed, and its switches.

Both sides map a file with its records and switches; `shim.c` has the same layout.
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
from sturdis.invocation import sturdis

SOURCE = Path(__file__).with_name("shim.c")

HEADER = 16
SLOTS, SLOT = 4096, struct.Struct("=QQqqqq")
CHANGES, CHANGE = 512, struct.Struct("=qqq64s64s")
WORD = struct.Struct("=q")
SIZE = HEADER * WORD.size + SLOTS * SLOT.size + CHANGES * CHANGE.size
"""The layout of `struct control` in shim.c."""

SECOND = 10**9
COMPILE_SECONDS = 60.0


class SwitchWord(IntEnum):
    """The words at the start of the file, by their position."""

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


class NameChangeKind(IntEnum):
    """How a name changed."""

    MADE = 1
    RENAMED = 2
    REMOVED = 3


@dataclass(frozen=True)
class FsyncRecord:
    """What fsyncs have covered of one file."""

    synced: int
    """Its size when the last completed one began; 0: none completed."""
    began: float | None
    """When that one began, in seconds since 1970; None: none completed."""
    under_way: float | None
    """When an fsync that has not completed began; None: there is none."""
    increment: bool
    """Whether it is an increment of the append-only file."""


@dataclass(frozen=True)
class NameChange:
    """A name that was made, changed or removed since the last fsync of its folder."""

    kind: NameChangeKind
    before: str
    after: str
    kept: Path | None
    """The file that had the name before, if any."""


class Shim:
    """The switches and records of one server, over all its starts.

    Args:
        folder: For its own files; on the file system of the data.
        data: The server's data folder.

    Raises:
        DrillError: `drill.lacking`: it cannot be compiled.
    """

    def __init__(self, folder: Path, data: Path) -> None:
        self._library = library()
        self._data = data.resolve()
        folder.mkdir(parents=True, exist_ok=True)
        self._path = folder.resolve() / "shim"
        self._path.write_bytes(bytes(SIZE))
        with self._path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), SIZE)

    def environ(self) -> Mapping[str, str]:
        """Return the variables that preload it into a server."""
        return {
            "LD_PRELOAD": str(self._library),
            "STURDIS_SHIM": str(self._path),
            "STURDIS_SHIM_FOLDER": str(self._data),
        }

    def slow_down(self, least: float, most: float, seed: int) -> None:
        """Delay each fsync by a random time, in seconds; 0 and 0: not at all."""
        self._put(SwitchWord.DICE, seed & (1 << 62) - 1)
        self._put(SwitchWord.LEAST_DELAY, round(least * SECOND))
        self._put(SwitchWord.MOST_DELAY, round(most * SECOND))

    def fail(self, count: int) -> None:
        """Make so many of the next fsyncs of increments fail with EIO."""
        self._put(SwitchWord.FAILURES, count)

    def set_clock(self, ahead: float) -> None:
        """Set the server's clock so many seconds ahead of the machine's."""
        self._put(SwitchWord.OFFSET, round(ahead * SECOND))

    def count(self, word: SwitchWord) -> int:
        """Return a counter, such as that of completed fsyncs, or a switch."""
        value: int = WORD.unpack_from(self._map, word * WORD.size)[0]
        return value

    @property
    def loaded(self) -> bool:
        """Whether it was ever in a process."""
        return bool(self.count(SwitchWord.LOADED))

    def longest_fsync(self) -> float:
        """Return the duration of the longest fsync in seconds, one under way included."""
        waits = [record.under_way for record in self.covered().values() if record.under_way]
        now = time.time()
        return max([self.count(SwitchWord.LONGEST) / SECOND, *(now - began for began in waits)])

    def under_way(self) -> bool:
        """Return whether an fsync of an increment is under way."""
        return any(record.under_way and record.increment for record in self.covered().values())

    def covered(self) -> Mapping[tuple[int, int], FsyncRecord]:
        """Return what fsyncs have covered of each file, by device and inode."""
        found = {}
        for at in self._slots():
            device, inode, synced, began, under_way, increment = SLOT.unpack_from(self._map, at)
            if inode:
                found[device, inode] = FsyncRecord(
                    max(0, synced),
                    began / SECOND if began else None,
                    under_way / SECOND if under_way else None,
                    bool(increment),
                )
        return found

    def changes(self) -> list[NameChange]:
        """Return the changes of names that are not durable, in their order."""
        last, durable = self.count(SwitchWord.CHANGES), self.count(SwitchWord.DURABLE)
        first = HEADER * WORD.size + SLOTS * SLOT.size
        found = []
        for number in range(max(durable, last - CHANGES), last):
            at = first + number % CHANGES * CHANGE.size
            _when, kind, kept, before, after = CHANGE.unpack_from(self._map, at)
            if kind:
                link = self._path.with_name(f"{self._path.name}.kept.{kept}") if kept else None
                found.append(NameChange(NameChangeKind(kind), _text(before), _text(after), link))
        return found

    def settle(self, *, durable: bool) -> None:
        """Update the records while no server runs: the guard may have cut a file.

        Args:
            durable: Whether everything that exists now is on disk, as after a power cut.
        """
        sizes = {}
        for path in self._data.rglob("*"):
            if path.is_file():
                stat = path.stat()
                sizes[stat.st_dev, stat.st_ino] = stat.st_size
        for at in self._slots():
            device, inode, synced, began, _under_way, increment = SLOT.unpack_from(self._map, at)
            if (size := sizes.get((device, inode))) is None:  # gone, and its inode free for another
                synced, began, size = -1, 0, 0
            now = size if durable else min(synced, size)
            if inode:
                SLOT.pack_into(self._map, at, device, inode, now, began, 0, increment)
        if durable:
            self._put(SwitchWord.DURABLE, self.count(SwitchWord.CHANGES))
            for kept in self._path.parent.glob(f"{self._path.name}.kept.*"):
                kept.unlink()

    def close(self) -> None:
        """Unmap the file."""
        self._map.close()

    def _slots(self) -> Iterator[int]:
        first = HEADER * WORD.size
        return iter(range(first, first + SLOTS * SLOT.size, SLOT.size))

    def _put(self, word: SwitchWord, value: int) -> None:
        WORD.pack_into(self._map, word * WORD.size, value)


def library() -> Path:
    """Return the library, compiled at its first use and kept in the user's cache.

    Raises:
        DrillError: `drill.lacking`.
    """
    source = SOURCE.read_bytes()
    cache = platformdirs.user_cache_path("sturdis") / "shim"
    compiled = cache / f"{hashlib.sha256(source).hexdigest()[:16]}.so"
    if not compiled.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as folder:
            new = Path(folder) / compiled.name
            _compile(new)
            new.replace(compiled)
    return compiled


def _compile(output: Path) -> None:
    compiler = shutil.which("cc")
    if compiler is None:
        raise _lacking("no cc on PATH (Debian: apt install gcc libc6-dev)")
    command = [compiler, "-O2", "-shared", "-fPIC", "-o", str(output), str(SOURCE), "-ldl"]
    ended = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=COMPILE_SECONDS
    )
    if ended.returncode:
        raise _lacking(f"cc failed: {ended.stderr.strip().splitlines()[-1:] or ended.returncode}")


def missing(server: str) -> str:
    """Return why the shim does not work with the program `server`; empty: it does.

    It is tried with `--version`: a statically linked program does not load it.
    """
    if sys.platform != "linux":
        return "the shim is for Linux"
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
    return "" if loaded else f"{server} is linked statically, or with another C library"


def _text(name: bytes) -> str:
    return os.fsdecode(name.partition(b"\0")[0])


def _lacking(why: str) -> DrillError:
    return DrillError(
        "drill.lacking",
        "the library between the server and the system cannot be compiled",
        why=why,
        do=f"install a C compiler; {sturdis()} drill list    shows which drills need it",
    )
