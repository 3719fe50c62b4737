"""Startup AOF check, which verifies that the server will be able to load its data.

A torn tail of the append-only file is truncated and saved beside it, and temporary files of dead
servers are removed. Any other damage is refused; docs/decisions/persistence.md#guard.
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
from sturdis.access.local.folder_scan import read_head, survey
from sturdis.errors import DataError
from sturdis.model import servers
from sturdis.model.aof import guard, legacy_formats, scan
from sturdis.model.aof.consistency import FileFacts
from sturdis.model.aof.guard import CutTail, GuardResult
from sturdis.model.aof.manifest import Manifest
from sturdis.model.aof.scan import Scan, Tail
from sturdis.model.servers import Server

if TYPE_CHECKING:
    from sturdis.model.rdb.checksum import Verdict

CHUNK = 1 << 20
"""Bytes read at once. Smaller chunks were slower to scan, and larger ones no faster."""


def make_safe(folder: DataFolder, server: Server) -> GuardResult | None:
    """Repair the append-only file in `folder` for `server`. No server may be running on it.

    Idempotent, and safe to interrupt: the removed bytes are saved and fsynced before truncation.

    Returns:
        The changes made; None if there were none.

    Raises:
        DataError: `data.rdb_only`, `data.single_file`, `data.manifest`, `data.missing_file`,
            `data.newer_server`, `data.corrupt`, `data.torn_earlier` or `data.long_tail`, with the
            append-only file unchanged; `data.foreign`; `data.not_writable`; `data.locked`.
    """
    folder.lock_for_server()
    aof_folder = folder.path / AOF_FOLDER
    with data_folder.refusing(folder.path):
        _refuse_links(folder.path)
        manifest = read_manifest(folder.path, aof_folder)
        cut = None
        if manifest is not None:
            _require_base(aof_folder, manifest, server)
            if not folder.ephemeral and binary_records.recall(folder.path) is None:
                _refuse_foreign_commands(aof_folder, manifest)
            cut = find_cut(aof_folder, manifest)
        saved_tail = "" if cut is None else str(_keep_and_cut(cut, folder.path / CUT_FOLDER))
        removed = (*_remove_stale(folder.path), *_remove_stale(aof_folder))
    return GuardResult(cut, saved_tail, removed) if cut or removed else None


def _refuse_links(folder: Path) -> None:
    """Refuse symlinks at paths that Sturdis or the server will write to."""
    aof_folder = folder / AOF_FOLDER
    for path in (folder / CUT_FOLDER, *(aof_folder / name for name in names_in(aof_folder))):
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
    path = parts / guard.MANIFEST
    if path.exists():
        manifest = guard.read_manifest(str(path), local_files.read_small(path))
        files = {os.fsencode(item.name): item for item in parts.iterdir() if item.is_file()}
        guard.require_files(str(parts), manifest, files)
        facts = {
            name: _facts(item, may_be_first=manifest.base is None) for name, item in files.items()
        }
        guard.require_consistency(str(path), manifest, facts)
        return manifest
    names = {name for name in names_in(parts) if not name.startswith("temp-")}
    if not all(_of_an_unfinished_start(parts / name) for name in names):
        advice = (
            "copy the data while the server is stopped, and rename the manifest in the copy:\n"
            f"  {{}}\n"
            f"{guard.START_AGAIN}"
        )
        guard.refuse_other_name(str(parts), names, advice)
        raise guard.missing_manifest(str(parts), names)
    if folder.is_dir():
        legacy_formats.refuse_other_forms(survey(folder))
    return None


def _of_an_unfinished_start(path: Path) -> bool:
    """Return whether the file is from an interrupted first start, which wrote no manifest."""
    return path.stat().st_size == 0 or servers.is_empty(read_head(path))


def _facts(path: Path, *, may_be_first: bool) -> FileFacts:
    """Return a file's size and mtime for the manifest check. An empty first base counts as 0."""
    stat = path.stat()
    is_empty = may_be_first and ".base." in path.name and servers.is_empty(read_head(path))
    return FileFacts(0 if is_empty else stat.st_size, stat.st_mtime_ns)


def _require_base(aof_dir: Path, manifest: Manifest, server: Server) -> None:
    if manifest.base is None:
        return
    path = aof_dir / os.fsdecode(manifest.base.name)
    base = servers.format_of(read_head(path))
    if base is None and path.suffix == ".rdb":
        raise guard.lost_base(str(path))
    if base is not None and not servers.reads(server, base):
        verdict = verify_rdb(path)
        if verdict.format != base:  # no server would load it
            raise guard.lost_base(str(path), verdict.problem)
    servers.refuse_unreadable_base(server, base, str(aof_dir))


def _refuse_foreign_commands(aof_dir: Path, manifest: Manifest) -> None:
    """Scan the base file for dangerous commands, in a folder that this user has not run before.

    Such a folder is untrusted, and a server executes any commands that follow the RDB preamble,
    including those in `resp.NEVER_WRITTEN`.
    """
    if manifest.base is None:
        return
    path = aof_dir / os.fsdecode(manifest.base.name)
    start = 0
    if servers.format_of(read_head(path)) is not None:
        verdict = verify_rdb(path, by_records=True)
        if not verdict.intact:
            raise guard.lost_base(str(path), verdict.problem)
        start = verdict.end
    scan_result = scan.scan(chunks(path, start)).behind(start)
    decide_cut(path, scan_result, last=not manifest.increments)


def find_cut(parts: Path, manifest: Manifest) -> CutTail | None:
    """Scan the incremental AOFs for a torn tail. Several exist only after a failed rewrite."""
    cut = None
    # A single-file AOF that has not been upgraded yet.
    if manifest.base is not None and not manifest.increments:
        base = parts / os.fsdecode(manifest.base.name)
        cut = decide_cut(base, scan_base(base), last=True)
    for entry in manifest.increments:
        path = parts / os.fsdecode(entry.name)
        last = entry is manifest.increments[-1]
        cut = decide_cut(path, scan.scan(chunks(path)), last=last)
    return cut


def decide_cut(path: Path, found: Scan, *, last: bool) -> CutTail | None:
    """Return the tail to truncate from a scanned file; None if the file is intact.

    Raises:
        DataError: As `guard.decide`.
    """
    torn = 0
    if found.tail_size > guard.MAX_CUT and found.tail is not Tail.CORRUPT:
        torn = scan.torn_bytes(chunks(path, found.safe_end))
    return guard.decide(str(path), found, last=last, torn=torn)


def scan_base(path: Path) -> Scan:
    """Scan the commands in an AOF base file, including those after a Redis 6 RDB preamble.

    An RDB without commands is assumed intact, since the server verifies its checksum on load.
    """
    start = 0
    if servers.format_of(read_head(path)) is not None:
        start = path.stat().st_size if path.suffix == ".rdb" else verify_rdb(path).end
    return scan.scan(chunks(path, start)).behind(start)


def verify_rdb(path: Path, *, by_records: bool = False) -> "Verdict":
    """Verify a file that begins as an RDB, as `checksum.verify` does."""
    from sturdis.model.rdb import checksum

    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        return checksum.verify(data, by_records=by_records)


def find_newer(path: Path, verdict: "Verdict") -> str:
    """Return which part of an RDB a newer server wrote, as `checksum.find_newer` does."""
    from sturdis.model.rdb import checksum

    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        return checksum.find_newer(data, verdict)


def find_unreadable(path: Path, verdict: "Verdict") -> str:
    """Like `find_newer`, but ignore an RDB in which only the version number is newer."""
    from sturdis.model.rdb import checksum, layouts, records

    reason = find_newer(path, verdict)
    if not layouts.is_newer(verdict.format) or verdict.unchecked:
        return reason
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        try:
            checksum.find_end(data)
        except records.RecordError as error:
            return f"{reason} ({error})"
    return ""


def newer_base_error(folder: Path) -> DataError | None:
    """Return `data.newer_server` if that explains why a server did not load a data folder."""
    aof_folder = folder / AOF_FOLDER
    with contextlib.suppress(OSError, DataError):
        manifest = read_manifest(folder, aof_folder)
        if manifest is not None and manifest.base is not None:
            path = aof_folder / os.fsdecode(manifest.base.name)
            if servers.format_of(read_head(path)) and (why := find_newer(path, verify_rdb(path))):
                return guard.newer_base(str(folder), why)
    return None


def chunks(path: Path, start: int = 0) -> Iterator[bytes]:
    """Read a file from offset `start` in chunks sized for scanning."""
    with path.open("rb", buffering=0) as file:
        file.seek(start)
        while chunk := file.read(CHUNK):
            yield chunk


def _keep_and_cut(cut: CutTail, cut_folder: Path) -> Path:
    path = Path(cut.file)
    with path.open("r+b") as file:
        file.seek(cut.offset)
        saved = _keep(file.read(), cut_folder, f"{path.name}.{cut.offset}")
        file.truncate(cut.offset)
        os.fsync(file.fileno())
    return saved


def _keep(content: bytes, cut_folder: Path, name: str) -> Path:
    """Save `content` durably in `cut_folder`, without overwriting earlier files there."""
    cut_folder.mkdir(mode=0o700, exist_ok=True)
    number, path = 1, cut_folder / name
    while path.exists():
        if path.read_bytes() == content:  # An interrupted run has already saved it.
            return path
        number += 1
        path = cut_folder / f"{name}-{number}"
    temp_path = cut_folder / f"{name}.new"
    local_files.write_durably(temp_path, content, private=True)
    temp_path.replace(path)
    for folder in (cut_folder, cut_folder.parent):
        local_files.sync_folder(folder)
    return path


def _remove_stale(folder: Path) -> tuple[str, ...]:
    names = guard.stale(names_in(folder))
    for name in names:
        (folder / name).unlink()
    return tuple(str(folder / name) for name in names)


def names_in(folder: Path) -> list[str]:
    """Return the names of a folder's entries; empty if the folder does not exist."""
    return [path.name for path in folder.iterdir()] if folder.is_dir() else []


def ends(path: Path) -> tuple[bytes, bytes]:
    """Return the first and the last `HEAD_BYTES` of a file."""
    with path.open("rb") as file:
        head = file.read(servers.HEAD_BYTES)
        file.seek(max(0, path.stat().st_size - servers.HEAD_BYTES))
        return head, file.read()
