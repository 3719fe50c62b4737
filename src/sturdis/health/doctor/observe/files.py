"""Checks the append-only file in a data folder for damage, even while a server writes to it.

The check is read-only and takes no locks that the server needs. For a running server, each file is
read up to its size when opened, and the last file may end with a partial write.
"""

import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from sturdis.access.local import aof_guard, clock, data_folder, files
from sturdis.access.local.data_folder import AOF_FOLDER, is_system_file
from sturdis.access.local.folder_scan import inspect_folder
from sturdis.errors import DataError
from sturdis.health.doctor.rules.redis import data
from sturdis.health.doctor.rules.redis.data import AofLoadProblem, DataFiles, is_damaged
from sturdis.model import servers
from sturdis.model.aof import guard, legacy_formats
from sturdis.model.aof import scan as scans
from sturdis.model.aof.legacy_formats import FolderScan, StoredData
from sturdis.model.aof.manifest import Manifest
from sturdis.model.aof.scan import AofScanResult, TailKind
from sturdis.model.facts import NotVisible, Unavailable
from sturdis.text.units import pluralize

if TYPE_CHECKING:
    from sturdis.model.rdb.checksum import RdbCheckResult

READ_TIMEOUT_SECONDS = 8.0
"""Timeout for reading a data directory. Allows for 300 to 600 MB of incremental files."""

BYTES_PER_SECOND = 200 << 20
"""Assumed disk throughput, to decide whether a base file can be checksummed in time."""

RECORD_BYTES_PER_SECOND = 10 << 20
"""Assumed parsing speed for base files. Set to a tenth of the real speed to leave most of the time
for the incremental files."""

STALE_SECONDS = 300
"""Time since the last modification after which a temporary file is considered stale."""

REREAD_DELAY_SECONDS = 0.2
"""Delay before rereading a live file whose tail looks corrupt."""

MAX_READ_ATTEMPTS = 3
"""Maximum number of attempts, since a rewrite may replace the files during the read."""

FILES_NOT_LOCAL = NotVisible("the server's files are not in that directory on this machine")


class _FilesReplacedError(Exception):
    """An AOF rewrite replaced the files while they were being read."""


@dataclass
class _ReadState:
    """Tracks the deadline and results while reading a data directory."""

    until: float
    unread: int = 0
    torn: str = ""
    problems: list[AofLoadProblem] = field(default_factory=list)
    wrong_bytes: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def add(self, error: DataError) -> None:
        """Record a problem that would prevent the server from starting."""
        self.problems.append(AofLoadProblem(error.code, error.what, error.why))


def inspect_data_dir(folder: Path) -> DataFiles | NotVisible | Unavailable:
    """Check a user-specified directory containing an RDB, a single AOF or a multi-part AOF."""
    try:
        contents = inspect_folder(folder)
        files = _inspect_contents(folder, contents)
    except OSError as error:
        return Unavailable(f"{error.filename or folder}: {error.strerror}")
    if isinstance(files, DataFiles) and legacy_formats.find_ignored_snapshot(contents):
        return replace(files, passed_over=contents)
    if contents.server is None or contents.server.has_file:
        return files
    if not isinstance(files, DataFiles):
        files = DataFiles(str(folder), is_live=True)
    return replace(files, unsaved=contents)


def _inspect_contents(folder: Path, contents: FolderScan) -> DataFiles | NotVisible | Unavailable:
    is_live = contents.server is not None or data_folder.is_locked(
        folder / data_folder.LOCK_FILENAME
    )
    manifests = [item.name for item in contents.data if item.is_multi_part]
    part_names = [name for name in aof_guard.list_names(folder / AOF_FOLDER) if name[:5] != "temp-"]
    if legacy_formats.DEFAULT_MANIFEST_PATH in manifests or (part_names and not manifests):
        files = inspect_aof(folder, is_live=is_live)
        newer_file_note = "" if is_live else legacy_formats.describe_conflicting_data(contents)
        if isinstance(files, DataFiles) and not is_live:
            notes = filter(
                None, (newer_file_note, _check_adjacent_snapshot(folder / guard.SNAPSHOT_FILENAME))
            )
            return replace(files, notes=(*files.notes, *notes))
        return files
    if (
        contents.newest
        and not contents.newest.is_multi_part
        and guard.MANIFEST_FILENAME not in contents.names
    ):
        return _inspect_single_file(folder, contents, contents.newest, is_live=is_live)
    names = {name for name in contents.names if not is_system_file(name)}
    return Unavailable(data.explain_invalid_data_dir(str(folder.absolute()), names, manifests))


def _check_adjacent_snapshot(snapshot: Path) -> str:
    """Return a note if the snapshot next to the AOF is damaged, or an empty string."""
    is_readable = snapshot.is_file() and os.access(snapshot, os.R_OK)
    if not is_readable or not 0 < snapshot.stat().st_size < READ_TIMEOUT_SECONDS * BYTES_PER_SECOND:
        return ""
    if aof_guard.verify_rdb(snapshot).intact:
        return ""
    return (
        f"{snapshot.name} is damaged, so a server with the append-only file disabled cannot "
        f"start. Start the server with `--appendonly yes`, which loads {guard.AOF_DIRNAME} instead"
    )


def _inspect_single_file(
    folder: Path, contents: FolderScan, newest: StoredData, *, is_live: bool
) -> DataFiles:
    state = _ReadState(time.monotonic() + READ_TIMEOUT_SECONDS)
    _read_base(folder / newest.name, state, is_live=is_live, is_last=True)
    command = legacy_formats.build_conversion_command(str(folder), newest)
    note = data.format_conversion_note(
        newest.name,
        "" if is_live else f"{legacy_formats.build_server_check_advice(contents)}\n  {command}",
    )
    return DataFiles(
        folder=str(folder),
        is_live=is_live,
        problems=tuple(state.problems),
        torn=state.torn,
        unread=state.unread,
        wrong_bytes=state.wrong_bytes,
        conversion=command,
        notes=(*state.notes, note),
    )


def inspect_aof(
    folder: Path, *, is_live: bool, parts: str = AOF_FOLDER, seconds: float = READ_TIMEOUT_SECONDS
) -> DataFiles | NotVisible | Unavailable:
    """Check the multi-part append-only file in `folder`.

    Args:
        folder: The data directory.
        is_live: Whether a running server is using the directory.
        parts: The subdirectory that contains the append-only file.
        seconds: The time limit.
    """
    try:
        for _ in range(MAX_READ_ATTEMPTS):
            try:
                return _inspect_aof_once(folder, folder / parts, is_live=is_live, seconds=seconds)
            except (_FilesReplacedError, FileNotFoundError):
                if not (folder / parts / guard.MANIFEST_FILENAME).exists():
                    return FILES_NOT_LOCAL
    except OSError as error:
        return Unavailable(
            f"cannot read the server's files: {error.filename or folder}: {error.strerror}"
        )
    return Unavailable(
        f"AOF rewrites kept replacing the files in {folder} while they were being read"
    )


def _inspect_aof_once(folder: Path, aof_dir: Path, *, is_live: bool, seconds: float) -> DataFiles:
    state = _ReadState(time.monotonic() + seconds)
    stale = (
        [(item, item.stat()) for item in _find_temp_files(folder, aof_dir)]
        if not is_live
        else _find_abandoned_temp_files(aof_dir)
    )
    stale_paths = tuple(str(path) for path, _stat in stale)
    size = sum(stat.st_size for _path, stat in stale)
    before = _read_manifest_bytes(aof_dir)
    try:
        manifest = aof_guard.read_manifest(folder, aof_dir)
    except DataError as error:
        if is_live and _read_manifest_bytes(aof_dir) != before:
            raise _FilesReplacedError from error
        problem = AofLoadProblem(error.code, error.what, error.why)
        return DataFiles(str(folder), is_live, (problem,), stale=stale_paths, stale_bytes=size)
    if manifest is not None:
        _read_aof_files(aof_dir, manifest, state, is_live=is_live)
        if is_live and aof_guard.read_manifest(folder, aof_dir) != manifest:
            raise _FilesReplacedError
    problems = tuple(state.problems)
    return DataFiles(
        folder=str(folder),
        is_live=is_live,
        problems=problems,
        torn=state.torn,
        unread=state.unread,
        stale=stale_paths,
        stale_bytes=size,
        wrong_bytes=state.wrong_bytes,
        notes=state.notes,
    )


def _read_manifest_bytes(aof_dir: Path) -> bytes:
    path = aof_dir / guard.MANIFEST_FILENAME
    return files.read_small(path) if path.exists() else b""


def _read_aof_files(aof_dir: Path, manifest: Manifest, state: _ReadState, *, is_live: bool) -> None:
    """Read all files that the server would load at startup."""
    if manifest.base is not None:
        path = aof_dir / os.fsdecode(manifest.base.name)
        _read_base(path, state, is_live=is_live, is_last=not manifest.increments)
    state.notes.append(data.AOF_PARSED_NOTE)
    for entry in manifest.increments:
        is_last = entry is manifest.increments[-1]
        path = aof_dir / os.fsdecode(entry.name)
        scan = _scan(path, state)
        if is_live and is_last and scan is not None and scan.tail is TailKind.CORRUPT:
            clock.sleep(REREAD_DELAY_SECONDS)
            rescan = _scan(path, state)
            if rescan is None or rescan.safe_end > scan.safe_end:
                continue  # a partially written value that happened to look like commands
        _evaluate_scan(path, scan, state, is_live=is_live, is_last=is_last)


def _read_base(path: Path, state: _ReadState, *, is_live: bool, is_last: bool) -> None:
    """Check a base file: the checksum of its RDB part, if any, and then its commands."""
    size = path.stat().st_size
    if size > (state.until - time.monotonic()) * BYTES_PER_SECOND:
        state.unread += size
        return
    start = 0
    with path.open("rb") as file:
        is_rdb = servers.parse_rdb_format(file.read(servers.RDB_HEADER_BYTES)) is not None
    if is_rdb:
        verdict = aof_guard.verify_rdb(path)
        if not verdict.intact:
            state.add(guard.corrupt_base_error(str(path), verdict.problem))
            return
        start = verdict.end
        state.notes.extend(_describe_base_check(path, verdict, state))
    elif path.suffix == ".rdb":
        state.add(guard.corrupt_base_error(str(path)))
        return
    _evaluate_scan(path, _scan(path, state, start), state, is_live=is_live, is_last=is_last)


def _describe_base_check(path: Path, verdict: "RdbCheckResult", state: _ReadState) -> Iterator[str]:
    """Yield notes on how thoroughly an apparently intact RDB was checked."""
    if verdict.checksum is verdict.checksum.RIGHT:
        yield data.CHECKSUM_OK_NOTE
    elif not verdict.unchecked:
        yield data.NO_CHECKSUM_NOTE
    has_time = verdict.end < (state.until - time.monotonic()) * RECORD_BYTES_PER_SECOND
    if (verdict.unchecked or has_time) and (
        why := aof_guard.find_unreadable_rdb_feature(path, verdict)
    ):
        yield f"{path} was written by a newer version, so its records were not checked: {why}"
    elif verdict.unchecked:
        yield f"{path} has no checksum, and was not checked after {verdict.unchecked}"


def _evaluate_scan(
    path: Path, scan: AofScanResult | None, state: _ReadState, *, is_live: bool, is_last: bool
) -> None:
    if scan is None or not is_damaged(scan, is_live=is_live, is_last=is_last):
        return
    try:
        cut = aof_guard.plan_truncation(path, scan, last=is_last)
    except DataError as error:
        state.add(error)
        return
    if cut is None:
        return
    size = pluralize(cut.size, "byte")
    description = f"{size} after offset {cut.offset} of {path}: {cut.tail.value}"
    if is_live:  # zero bytes cannot come from an in-progress write
        state.problems.append(
            AofLoadProblem(
                "data.corrupt", description, "the server is appending new writes after these bytes"
            )
        )
    else:
        state.torn = description


def _scan(path: Path, state: _ReadState, start: int = 0) -> AofScanResult | None:
    """Parse a file as Redis would, and record a corrupt byte that Redis would skip."""
    scan = _scan_once(path, state, start, strict=True)
    if scan is None or scan.tail is not TailKind.CORRUPT:
        return scan
    lenient_scan = _scan_once(path, state, start, strict=False)
    if lenient_scan is None or lenient_scan.fault > scan.fault:
        state.wrong_bytes.append(f"offset {scan.fault} of {path}")
    return lenient_scan


def _scan_once(path: Path, state: _ReadState, start: int, *, strict: bool) -> AofScanResult | None:
    """Scan a file from `start` up to its current size.

    Return None if time ran out before the end and no corruption was found.
    """
    with path.open("rb", buffering=0) as file:
        file.seek(start)
        size = os.fstat(file.fileno()).st_size - start
        bytes_read = 0

        def chunks() -> Iterator[bytes]:
            nonlocal bytes_read
            while bytes_read < size and time.monotonic() < state.until:
                chunk = file.read(min(aof_guard.CHUNK_BYTES, size - bytes_read))
                if not chunk:
                    return
                bytes_read += len(chunk)
                yield chunk

        scan = scans.scan(chunks(), strict=strict).behind(start)
    if bytes_read < size:
        state.unread += size - bytes_read
        return scan if scan.tail is TailKind.CORRUPT else None
    return scan


def _find_temp_files(folder: Path, aof_dir: Path) -> list[Path]:
    return [
        item / name
        for item in (folder, aof_dir)
        for name in guard.find_temp_files(aof_guard.list_names(item))
    ]


def _find_abandoned_temp_files(aof_dir: Path) -> list[tuple[Path, os.stat_result]]:
    """Return the temporary files that a running server has abandoned.

    A running rewrite's file is named after its pid and modified constantly. Both are checked,
    because a server in a container has a different pid on the host.
    """
    stale = []
    cutoff = time.time() - STALE_SECONDS
    for path in _find_temp_files(aof_dir.parent, aof_dir):
        stat = path.stat()
        pid = path.stem.rpartition("-")[2]
        if stat.st_mtime < cutoff and not (pid.isdecimal() and Path("/proc", pid).exists()):
            stale.append((path, stat))
    return stale
