"""Startup AOF check, which verifies that the server will be able to load its data.

A torn tail is truncated from the AOF and saved next to it, and temporary files left by dead servers
are removed. Any other corruption is an error. See docs/decisions/persistence.md#guard.
"""

import contextlib
import mmap
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from sturdis.access.local import binary_records, data_folder
from sturdis.access.local import files as local_files
from sturdis.access.local.data_folder import AOF_FOLDER, CUT_FOLDER, DataFolder
from sturdis.access.local.folder_scan import inspect_folder, read_head
from sturdis.errors import DataError
from sturdis.model import servers
from sturdis.model.aof import guard, legacy_formats, scan
from sturdis.model.aof.consistency import FileMetadata
from sturdis.model.aof.guard import GuardResult, TruncatedTail
from sturdis.model.aof.manifest import Manifest
from sturdis.model.aof.scan import AofScanResult, TailKind
from sturdis.model.servers import ServerBinary

if TYPE_CHECKING:
    from sturdis.model.rdb.checksum import RdbCheckResult

CHUNK_BYTES = 1 << 20
"""Read chunk size in bytes. Smaller chunks scan more slowly and larger ones are no faster."""


def check_and_repair(folder: DataFolder, server: ServerBinary) -> GuardResult | None:
    """Check and repair the AOF in `folder` for `server`. The directory must not be in use.

    Idempotent, and safe to interrupt: the removed bytes are saved and fsynced before truncation.

    Returns:
        The changes made, or None if nothing changed.

    Raises:
        DataError: `data.rdb_only`, `data.single_file`, `data.manifest`,
            `data.missing_file`, `data.newer_server`, `data.corrupt`,
            `data.torn_earlier` or `data.long_tail`, all of which leave the AOF
            unchanged. Also `data.foreign`, `data.not_writable` or `data.locked`.
    """
    folder.lock_for_server()
    aof_folder = folder.path / AOF_FOLDER
    with data_folder.translate_os_errors(folder.path):
        _reject_symlinks(folder.path)
        manifest = read_manifest(folder.path, aof_folder)
        cut = None
        if manifest is not None:
            _require_base(aof_folder, manifest, server)
            if not folder.ephemeral and binary_records.load_last_binary(folder.path) is None:
                _reject_unsafe_commands(aof_folder, manifest)
            cut = find_torn_tail(aof_folder, manifest)
        saved_tail = (
            "" if cut is None else str(_save_tail_and_truncate(cut, folder.path / CUT_FOLDER))
        )
        removed = (*_remove_stale(folder.path), *_remove_stale(aof_folder))
    return GuardResult(cut, saved_tail, removed) if cut or removed else None


def _reject_symlinks(folder: Path) -> None:
    """Refuse symlinks at paths that Sturdis or the server will write to."""
    aof_folder = folder / AOF_FOLDER
    for path in (folder / CUT_FOLDER, *(aof_folder / name for name in list_names(aof_folder))):
        if path.is_symlink():
            raise DataError(
                "data.foreign",
                f"{path} is a symlink",
                why="Redis never creates symlinks here, and job data would be written to the "
                "link's target",
                do="delete the symlink or replace it with its target, then start the server again",
            )


def read_manifest(folder: Path, parts: Path) -> Manifest | None:
    """Read the manifest, or return None if no server has written data yet.

    Raises:
        DataError: `data.rdb_only`, `data.single_file`, `data.manifest` or `data.missing_file`.
    """
    path = parts / guard.MANIFEST_FILENAME
    if path.exists():
        manifest = guard.read_manifest(str(path), local_files.read_small(path))
        files = {os.fsencode(item.name): item for item in parts.iterdir() if item.is_file()}
        guard.require_files(str(parts), manifest, files)
        facts = {
            name: _read_file_facts(item, may_be_first=manifest.base is None)
            for name, item in files.items()
        }
        guard.require_consistency(str(path), manifest, facts)
        return manifest
    names = {name for name in list_names(parts) if not name.startswith("temp-")}
    if not all(_is_from_interrupted_start(parts / name) for name in names):
        advice = (
            "copy the data while the server is stopped, and rename the manifest in the copy:\n"
            f"  {{}}\n"
            f"{guard.RESTART_ADVICE}"
        )
        guard.reject_custom_filename(str(parts), names, advice)
        raise guard.missing_manifest_error(str(parts), names)
    if folder.is_dir():
        legacy_formats.reject_legacy_formats(inspect_folder(folder))
    return None


def _is_from_interrupted_start(path: Path) -> bool:
    """Return whether the file is from an interrupted first start, which wrote no manifest."""
    return path.stat().st_size == 0 or servers.is_empty_rdb(read_head(path))


def _read_file_facts(path: Path, *, may_be_first: bool) -> FileMetadata:
    """Return a file's size and mtime for the manifest check. An empty first base counts as 0."""
    stat = path.stat()
    is_empty = may_be_first and ".base." in path.name and servers.is_empty_rdb(read_head(path))
    return FileMetadata(0 if is_empty else stat.st_size, stat.st_mtime_ns)


def _require_base(aof_dir: Path, manifest: Manifest, server: ServerBinary) -> None:
    if manifest.base is None:
        return
    path = aof_dir / os.fsdecode(manifest.base.name)
    base = servers.parse_rdb_format(read_head(path))
    if base is None and path.suffix == ".rdb":
        raise guard.corrupt_base_error(str(path))
    if base is not None and not servers.can_read_rdb(server, base):
        verdict = verify_rdb(path)
        if verdict.format != base:  # no server would load it
            raise guard.corrupt_base_error(str(path), verdict.problem)
    servers.require_readable_base(server, base, str(aof_dir))


def _reject_unsafe_commands(aof_dir: Path, manifest: Manifest) -> None:
    """Scan the base file for dangerous commands if the directory is new to this user.

    Such a folder is untrusted, and a server executes any commands that follow the RDB preamble,
    including those in `resp.FORBIDDEN_COMMANDS`.
    """
    if manifest.base is None:
        return
    path = aof_dir / os.fsdecode(manifest.base.name)
    start = 0
    if servers.parse_rdb_format(read_head(path)) is not None:
        verdict = verify_rdb(path, by_records=True)
        if not verdict.intact:
            raise guard.corrupt_base_error(str(path), verdict.problem)
        start = verdict.end
    scan_result = scan.scan(iter_chunks(path, start)).behind(start)
    plan_truncation(path, scan_result, last=not manifest.increments)


def find_torn_tail(parts: Path, manifest: Manifest) -> TruncatedTail | None:
    """Scan the incremental AOFs for a torn tail. Several exist only after a failed rewrite."""
    cut = None
    # A single-file AOF that has not been upgraded yet.
    if manifest.base is not None and not manifest.increments:
        base = parts / os.fsdecode(manifest.base.name)
        cut = plan_truncation(base, scan_base(base), last=True)
    for entry in manifest.increments:
        path = parts / os.fsdecode(entry.name)
        last = entry is manifest.increments[-1]
        cut = plan_truncation(path, scan.scan(iter_chunks(path)), last=last)
    return cut


def plan_truncation(path: Path, found: AofScanResult, *, last: bool) -> TruncatedTail | None:
    """Return the tail to truncate from a scanned file, or None if the file is intact.

    Raises:
        DataError: Same as `guard.plan_truncation`.
    """
    torn = 0
    if found.tail_size > guard.MAX_TRUNCATE_BYTES and found.tail is not TailKind.CORRUPT:
        torn = scan.count_torn_bytes(iter_chunks(path, found.safe_end))
    return guard.plan_truncation(str(path), found, last=last, torn=torn)


def scan_base(path: Path) -> AofScanResult:
    """Scan the commands in an AOF base file, including those after a Redis 6 RDB preamble.

    An RDB without commands is assumed intact, since the server verifies its checksum on load.
    """
    start = 0
    if servers.parse_rdb_format(read_head(path)) is not None:
        start = path.stat().st_size if path.suffix == ".rdb" else verify_rdb(path).end
    return scan.scan(iter_chunks(path, start)).behind(start)


def verify_rdb(path: Path, *, by_records: bool = False) -> "RdbCheckResult":
    """Run `checksum.verify` on a file that starts with an RDB header."""
    from sturdis.model.rdb import checksum

    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        return checksum.verify(data, by_records=by_records)


def find_newer_rdb_feature(path: Path, verdict: "RdbCheckResult") -> str:
    """Identify the newer-format feature in an RDB using `checksum.detect_newer_format`."""
    from sturdis.model.rdb import checksum

    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        return checksum.detect_newer_format(data, verdict)


def find_unreadable_rdb_feature(path: Path, verdict: "RdbCheckResult") -> str:
    """Like `find_newer_rdb_feature`, but ignore an RDB if only its version number is newer."""
    from sturdis.model.rdb import checksum, layouts, records

    reason = find_newer_rdb_feature(path, verdict)
    if not layouts.is_newer(verdict.format) or verdict.unchecked:
        return reason
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        try:
            checksum.find_end(data)
        except records.RecordError as error:
            return f"{reason} ({error})"
    return ""


def newer_base_error(folder: Path) -> DataError | None:
    """Return a `data.newer_server` error if a newer format caused the load failure."""
    aof_folder = folder / AOF_FOLDER
    with contextlib.suppress(OSError, DataError):
        manifest = read_manifest(folder, aof_folder)
        if manifest is not None and manifest.base is not None:
            path = aof_folder / os.fsdecode(manifest.base.name)
            if servers.parse_rdb_format(read_head(path)) and (
                why := find_newer_rdb_feature(path, verify_rdb(path))
            ):
                return guard.newer_base_error(str(folder), why)
    return None


def iter_chunks(path: Path, start: int = 0) -> Iterator[bytes]:
    """Read a file from offset `start` in chunks sized for scanning."""
    with path.open("rb", buffering=0) as file:
        file.seek(start)
        while chunk := file.read(CHUNK_BYTES):
            yield chunk


def _save_tail_and_truncate(cut: TruncatedTail, cut_folder: Path) -> Path:
    path = Path(cut.file)
    with path.open("r+b") as file:
        file.seek(cut.offset)
        saved = _save_tail(file.read(), cut_folder, f"{path.name}.{cut.offset}")
        file.truncate(cut.offset)
        os.fsync(file.fileno())
    return saved


def _save_tail(content: bytes, cut_folder: Path, name: str) -> Path:
    """Save `content` durably in `cut_folder`, without overwriting earlier files there."""
    cut_folder.mkdir(mode=0o700, exist_ok=True)
    number = 1
    path = cut_folder / name
    while path.exists():
        if path.read_bytes() == content:  # An interrupted run has already saved it.
            return path
        number += 1
        path = cut_folder / f"{name}-{number}"
    local_files.replace_durably(path, content, private=True)
    for folder in (cut_folder, cut_folder.parent):
        local_files.sync_folder(folder)
    return path


def _remove_stale(folder: Path) -> tuple[str, ...]:
    names = guard.find_temp_files(list_names(folder))
    for name in names:
        (folder / name).unlink()
    return tuple(str(folder / name) for name in names)


def list_names(folder: Path) -> list[str]:
    """List a directory's entry names, or return an empty list if it does not exist."""
    return [path.name for path in folder.iterdir()] if folder.is_dir() else []


def read_head_and_tail(path: Path) -> tuple[bytes, bytes]:
    """Return the first and the last `RDB_HEADER_BYTES` of a file."""
    with path.open("rb") as file:
        head = file.read(servers.RDB_HEADER_BYTES)
        file.seek(max(0, path.stat().st_size - servers.RDB_HEADER_BYTES))
        return head, file.read()
