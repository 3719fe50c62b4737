"""The append-only file in a data folder, read for damage while a server may write to it.

Nothing is changed, and nothing is locked that a server needs. Of a running server each file is read
up to the size that it had, and its last one may end in the middle of a write.
"""

import os
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from sturdis import servers
from sturdis.aof import forms, guard
from sturdis.aof import scan as scans
from sturdis.aof.forms import FolderSurvey, StoredData
from sturdis.aof.manifest import Manifest
from sturdis.aof.scan import Scan, Tail
from sturdis.doctor.judge import data
from sturdis.doctor.judge.data import DataFiles, LoadRefusal, is_damage
from sturdis.errors import DataError
from sturdis.facts import NotVisible, Unseen
from sturdis.local import aof_guard, data_folder, files
from sturdis.local.data_folder import AOF_FOLDER, is_of_the_system
from sturdis.local.survey import survey

if TYPE_CHECKING:
    from sturdis.rdb.checksum import Verdict

SECONDS = 8.0
"""Longest reading: 300 to 600 MB of increments."""

BYTES_PER_SECOND = 200 << 20
"""How fast a base is read at least: what a plain disk gives; its checksum takes a fifth of that."""

RECORD_BYTES_PER_SECOND = 10 << 20
"""A tenth of how fast the records of a base are read: the increments need most of the time."""

STALE_SECONDS = 300
"""Since when nobody may have written to a file that is called left behind."""

AGAIN_SECONDS = 0.2
"""Until an odd end of a file that is written to is looked at again."""

TRIES = 3
"""Times that the files are looked for again, where a rewrite replaced them meanwhile."""

NOT_HERE = NotVisible("the server's files are not on this machine, or not in that folder")


class _MovedError(Exception):
    """A rewrite replaced the files while they were read."""


@dataclass
class _Reading:
    """How much was read, and how much was left."""

    until: float
    unread: int = 0
    torn: str = ""
    problems: list[LoadRefusal] = field(default_factory=list)
    wrong_bytes: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def add(self, error: DataError) -> None:
        """Add a reason why no server would start."""
        self.problems.append(LoadRefusal(error.code, error.what, error.why))


def look_into(folder: Path) -> DataFiles | NotVisible | Unseen:
    """Read what a person takes for a data folder, in whichever form its data is."""
    try:
        found = survey(folder)
        files = _look_into(folder, found)
    except OSError as error:
        return Unseen(f"{error.filename or folder}: {error.strerror}")
    if isinstance(files, DataFiles) and forms.passed_over(found):
        return replace(files, passed_over=found)
    if found.server is None or found.server.has_file:
        return files
    if not isinstance(files, DataFiles):
        files = DataFiles(str(folder), is_live=True)
    return replace(files, unsaved=found)


def _look_into(folder: Path, found: FolderSurvey) -> DataFiles | NotVisible | Unseen:
    is_live = found.server is not None or data_folder.is_held(folder / data_folder.LOCK)
    manifests = [item.name for item in found.data if item.is_led]
    parts = [name for name in aof_guard.names_in(folder / AOF_FOLDER) if name[:5] != "temp-"]
    if forms.USUAL in manifests or (parts and not manifests):
        files = look(folder, is_live=is_live)
        newer = "" if is_live else forms.newer_beside(found)
        if isinstance(files, DataFiles) and not is_live:
            notes = filter(None, (newer, _damaged_beside(folder / guard.SNAPSHOT)))
            return replace(files, notes=(*files.notes, *notes))
        return files
    if found.newest and not found.newest.is_led and guard.MANIFEST not in found.names:
        return _look_at_other_form(folder, found, found.newest, is_live=is_live)
    names = {name for name in found.names if not is_of_the_system(name)}
    return Unseen(data.no_data_folder(str(folder.absolute()), names, manifests))


def _damaged_beside(snapshot: Path) -> str:
    """Return a note if a snapshot beside the append-only file does not load; else ""."""
    is_readable = snapshot.is_file() and os.access(snapshot, os.R_OK)
    if not is_readable or not 0 < snapshot.stat().st_size < SECONDS * BYTES_PER_SECOND:
        return ""
    if aof_guard.verify_rdb(snapshot).intact:
        return ""
    return (
        f"{snapshot.name} is damaged, and a server without an append-only file fails on it: start "
        f"it with --appendonly yes, which loads {guard.FOLDER} instead"
    )


def _look_at_other_form(
    folder: Path, found: FolderSurvey, newest: StoredData, *, is_live: bool
) -> DataFiles:
    reading = _Reading(time.monotonic() + SECONDS)
    _read_base(folder / newest.name, reading, is_live=is_live, is_last=True)
    command = forms.conversion(str(folder), newest)
    note = data.other_form(newest.name, "" if is_live else f"{forms.look_first(found)}\n{command}")
    return DataFiles(
        str(folder), is_live, tuple(reading.problems), reading.torn, reading.unread,
        wrong_bytes=reading.wrong_bytes, conversion=command, notes=(*reading.notes, note),
    )  # fmt: skip


def look(
    folder: Path, *, is_live: bool, parts: str = AOF_FOLDER, seconds: float = SECONDS
) -> DataFiles | NotVisible | Unseen:
    """Read what a server keeps in `folder`.

    Args:
        folder: The data folder.
        is_live: Whether a server runs on it.
        parts: The folder in it with the append-only file.
        seconds: Longest reading.
    """
    try:
        for _ in range(TRIES):
            try:
                return _look(folder, folder / parts, is_live=is_live, seconds=seconds)
            except (_MovedError, FileNotFoundError):
                if not (folder / parts / guard.MANIFEST).exists():
                    return NOT_HERE
    except OSError as error:
        return Unseen(f"the files of the server: {error.filename or folder}: {error.strerror}")
    return Unseen(f"{folder}: rewrites replaced its files while they were read")


def _look(folder: Path, parts: Path, *, is_live: bool, seconds: float) -> DataFiles:
    reading = _Reading(time.monotonic() + seconds)
    stale = [(item, item.stat()) for item in _stale(folder, parts)] if not is_live else _old(parts)
    shown = tuple(str(path) for path, _stat in stale)
    size = sum(stat.st_size for _path, stat in stale)
    before = _manifest_text(parts)
    try:
        manifest = aof_guard.read_manifest(folder, parts)
    except DataError as error:
        if is_live and _manifest_text(parts) != before:
            raise _MovedError from error
        problem = LoadRefusal(error.code, error.what, error.why)
        return DataFiles(str(folder), is_live, (problem,), stale=shown, stale_bytes=size)
    if manifest is not None:
        _read(parts, manifest, reading, is_live=is_live)
        if is_live and aof_guard.read_manifest(folder, parts) != manifest:
            raise _MovedError
    problems = tuple(reading.problems)
    return DataFiles(
        str(folder), is_live, problems, reading.torn, reading.unread, shown, size,
        wrong_bytes=reading.wrong_bytes, notes=reading.notes,
    )  # fmt: skip


def _manifest_text(parts: Path) -> bytes:
    path = parts / guard.MANIFEST
    return files.read_small(path) if path.exists() else b""


def _read(parts: Path, manifest: Manifest, reading: _Reading, *, is_live: bool) -> None:
    """Read all files that a start would load."""
    if manifest.base is not None:
        path = parts / os.fsdecode(manifest.base.name)
        _read_base(path, reading, is_live=is_live, is_last=not manifest.increments)
    reading.notes.append(data.FRAMES_READ)
    for entry in manifest.increments:
        is_last = entry is manifest.increments[-1]
        path = parts / os.fsdecode(entry.name)
        scan = _scan(path, reading)
        if is_live and is_last and scan is not None and scan.tail is Tail.CORRUPT:
            threading.Event().wait(AGAIN_SECONDS)
            again = _scan(path, reading)
            if again is None or again.safe_end > scan.safe_end:
                continue  # it was a write under way, of a value that looks like commands
        _judge(path, scan, reading, is_live=is_live, is_last=is_last)


def _read_base(path: Path, reading: _Reading, *, is_live: bool, is_last: bool) -> None:
    """Verify an RDB's checksum, and read the commands behind it, or in its place."""
    size = path.stat().st_size
    if size > (reading.until - time.monotonic()) * BYTES_PER_SECOND:
        reading.unread += size
        return
    start = 0
    with path.open("rb") as file:
        is_rdb = servers.format_of(file.read(servers.HEAD_BYTES)) is not None
    if is_rdb:
        verdict = aof_guard.verify_rdb(path)
        if not verdict.intact:
            reading.add(guard.lost_base(str(path), verdict.problem))
            return
        start = verdict.end
        reading.notes.extend(_base_notes(path, verdict, reading))
    elif path.suffix == ".rdb":
        reading.add(guard.lost_base(str(path)))
        return
    _judge(path, _scan(path, reading, start), reading, is_live=is_live, is_last=is_last)


def _base_notes(path: Path, verdict: "Verdict", reading: _Reading) -> Iterator[str]:
    """Yield what was checked of an RDB in which nothing is known to be wrong."""
    if verdict.checksum is verdict.checksum.RIGHT:
        yield data.BASE_READ
    elif not verdict.unchecked:
        yield data.BASE_WITHOUT_CHECKSUM
    has_time = verdict.end < (reading.until - time.monotonic()) * RECORD_BYTES_PER_SECOND
    if (verdict.unchecked or has_time) and (why := aof_guard.find_newer(path, verdict)):
        yield f"{path} was written by a newer server, and its records were not checked: {why}"
    elif verdict.unchecked:
        yield f"{path} has no checksum, and was not checked after {verdict.unchecked}"


def _judge(
    path: Path, scan: Scan | None, reading: _Reading, *, is_live: bool, is_last: bool
) -> None:
    if scan is None or not is_damage(scan, is_live=is_live, is_last=is_last):
        return
    try:
        cut = aof_guard.decide_cut(path, scan, last=is_last)
    except DataError as error:
        reading.add(error)
        return
    if cut is None:
        return
    told = f"{cut.size} bytes behind byte {cut.offset} of {path}: {cut.tail.value}"
    if is_live:  # zero bytes, which no write leaves while it is under way
        reading.problems.append(
            LoadRefusal("data.corrupt", told, "the server writes on behind them")
        )
    else:
        reading.torn = told


def _scan(path: Path, reading: _Reading, start: int = 0) -> Scan | None:
    """Read a file as a server does, and note a wrong byte that no server reads."""
    found = _scan_once(path, reading, start, strict=True)
    if found is None or found.tail is not Tail.CORRUPT:
        return found
    as_read = _scan_once(path, reading, start, strict=False)
    if as_read is None or as_read.fault > found.fault:
        reading.wrong_bytes.append(f"byte {found.fault} of {path}")
    return as_read


def _scan_once(path: Path, reading: _Reading, start: int, *, strict: bool) -> Scan | None:
    """Read a file from `start` up to the size that it has now.

    None: not to its end, and nothing odd before.
    """
    with path.open("rb", buffering=0) as file:
        file.seek(start)
        size = os.fstat(file.fileno()).st_size - start
        read = 0

        def chunks() -> Iterator[bytes]:
            nonlocal read
            while read < size and time.monotonic() < reading.until:
                chunk = file.read(min(aof_guard.CHUNK, size - read))
                if not chunk:
                    return
                read += len(chunk)
                yield chunk

        found = scans.scan(chunks(), strict=strict).behind(start)
    if read < size:
        reading.unread += size - read
        return found if found.tail is Tail.CORRUPT else None
    return found


def _stale(folder: Path, parts: Path) -> list[Path]:
    return [
        item / name for item in (folder, parts) for name in guard.stale(aof_guard.names_in(item))
    ]


def _old(parts: Path) -> list[tuple[Path, os.stat_result]]:
    """Return temporary files of a running server that it no longer writes to.

    The one of a rewrite that is under way is written to all the time, and named for its process;
    that of a server in a container has another number here.
    """
    found = []
    recent = time.time() - STALE_SECONDS
    for path in _stale(parts.parent, parts):
        stat = path.stat()
        pid = path.stem.rpartition("-")[2]
        if stat.st_mtime < recent and not (pid.isdecimal() and Path("/proc", pid).exists()):
            found.append((path, stat))
    return found
