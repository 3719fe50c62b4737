"""Reads the replication position of a Sentinel member from its data files, read-only.

The position comes from the stamp: a counter that Sturdis writes to the master, and that is
replicated into each AOF (see `model/aof/stamp.py`). An increment is an incremental AOF file.
"""

import contextlib
import mmap
import os
import re
from collections.abc import Sequence
from pathlib import Path

from msgspec import structs

from sturdis.access.local import aof_guard, data_folder, files
from sturdis.access.local.data_folder import AOF_FOLDER
from sturdis.errors import DataError
from sturdis.model import servers
from sturdis.model.aof import guard, manifest
from sturdis.model.aof import stamp as stamps
from sturdis.model.aof.election import MemberDataState, mark_damaged
from sturdis.model.aof.stamp import PositionStamp
from sturdis.model.rdb import encoding

REPLICAOF_PATTERN = re.compile(r"^replicaof \S+ \d+", re.MULTILINE)
"""Matches `replicaof` in redis.conf, which is rewritten when sentinels change the role."""

FINGERPRINT_BYTES = 64
"""Number of trailing bytes used to fingerprint a file (its checksum or last write)."""

_LIBRARY_OPCODE_PATTERN = re.compile(rb"\xf5(?=[\x40\xc3])")
"""Matches the RDB function library opcode followed by a short or compressed string."""

_AOF_FRAMING_PATTERN = re.compile(
    rb"#TS:\d+\r\n|\*2\r\n\$6\r\nSELECT\r\n\$\d\r\n\d+\r\n|\*1\r\n\$\d\r\n(?:MULTI|EXEC)\r\n"
)
"""Matches AOF framing that varies between servers: timestamps, SELECT, MULTI and EXEC."""


def read(folder: Path) -> MemberDataState:
    """Return the state and position of the data in a server's folder."""
    aof_folder = folder / AOF_FOLDER
    try:
        try:
            data_state = _read_position(aof_folder, _verify(folder))
        except DataError as error:
            return mark_damaged(read_unverified_position(aof_folder), error.what)
        record = aof_folder / guard.REPAIR_RECORD_FILENAME
        if record.exists() and int(record.stat().st_mtime) >= data_state.stamp_position[0]:
            # It has not been master since the repair.
            data_state = structs.replace(data_state, state="repaired")
    except OSError as error:
        return MemberDataState("unseen", problem=f"{error.filename or folder}: {error.strerror}")
    return structs.replace(data_state, was_master=not was_replica(folder))


def find_missing_aof_file(folder: Path) -> Path | None:
    """Return a missing part of a running server's AOF, or None if all parts exist."""
    path = folder / AOF_FOLDER / guard.MANIFEST_FILENAME
    try:
        text = files.read_small(path)
        parts = [
            path.with_name(os.fsdecode(entry.name)) for entry in manifest.parse(text).active_files
        ]
        missing = [part for part in parts if not part.exists()]
        # A rewrite deletes the old parts after it has replaced the manifest.
        return missing[0] if missing and files.read_small(path) == text else None
    except FileNotFoundError:
        return path
    except (OSError, ValueError):
        return None


def fingerprint_closed_files(folder: Path) -> dict[str, tuple[int, bytes]]:
    """Return the size and last bytes of each AOF part that is no longer appended to."""
    aof_folder = folder / AOF_FOLDER
    fingerprints = {}
    with contextlib.suppress(OSError, ValueError):  # skip anything unreadable
        aof_manifest = manifest.parse(files.read_small(aof_folder / guard.MANIFEST_FILENAME))
        for entry in aof_manifest.active_files[: -1 if aof_manifest.increments else None]:
            name = os.fsdecode(entry.name)
            with (aof_folder / name).open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(max(0, size - FINGERPRINT_BYTES))
                fingerprints[name] = size, file.read()
    return fingerprints


def was_replica(folder: Path) -> bool:
    """Check redis.conf to see whether the server last ran as a replica."""
    with contextlib.suppress(OSError):
        return bool(
            REPLICAOF_PATTERN.search(
                (folder / data_folder.CONF_FILENAME).read_text(errors="replace")
            )
        )
    return False


def _verify(folder: Path) -> int | None:
    """Return the offset where the startup check would truncate the AOF, or None if intact.

    Raises:
        DataError: The files cannot be loaded by any server.
    """
    aof_folder = folder / AOF_FOLDER
    aof_manifest = aof_guard.read_manifest(folder, aof_folder)
    if aof_manifest is None:
        return None
    if (
        aof_manifest.base is not None
        and (base := aof_folder / os.fsdecode(aof_manifest.base.name)).suffix == ".rdb"
    ):
        if servers.parse_rdb_format(aof_guard.read_head_and_tail(base)[0]) is None:
            raise guard.corrupt_base_error(str(base))
        if not (verdict := aof_guard.verify_rdb(base)).intact:
            raise guard.corrupt_base_error(str(base), verdict.problem)
    cut = aof_guard.find_torn_tail(aof_folder, aof_manifest)
    return None if cut is None else cut.offset


def read_unverified_position(parts: Path) -> MemberDataState:
    """Read the position without verifying the files, so earlier writes may be missing."""
    with contextlib.suppress(OSError, ValueError):
        if parts.exists():
            return _read_position(parts, None)
        with parts.with_name(guard.SNAPSHOT_FILENAME).open("rb") as snapshot:
            stamp = _find_base_stamp(snapshot.read(stamps.MAX_STAMP_SEARCH_BYTES))
        return MemberDataState("damaged", stamp, is_exact=False)
    return MemberDataState("damaged")


def _read_position(parts: Path, cut: int | None) -> MemberDataState:
    if not (parts / guard.MANIFEST_FILENAME).exists():
        return MemberDataState("empty")
    aof_manifest = manifest.parse(files.read_small(parts / guard.MANIFEST_FILENAME))
    paths = [parts / os.fsdecode(entry.name) for entry in aof_manifest.active_files]
    modified_at = max((int(path.stat().st_mtime) for path in paths), default=0)
    stamp, trailing_bytes = _find_last_stamp(paths[aof_manifest.base is not None :], cut)
    is_exact = True
    if stamp is None and aof_manifest.base is not None:
        with paths[0].open("rb") as base:
            head = base.read(stamps.MAX_STAMP_SEARCH_BYTES)
        stamp = _find_base_stamp(head)
        is_exact = not head or servers.is_empty_rdb(head)
    is_empty = stamp is None and is_exact and not trailing_bytes
    return MemberDataState(
        state="empty" if is_empty else "whole",
        stamp=stamp,
        after=trailing_bytes,
        is_exact=is_exact,
        written=modified_at,
    )


def _find_last_stamp(
    increments: Sequence[Path], cut: int | None
) -> tuple[PositionStamp | None, int]:
    """Return the last stamp in the incremental AOFs and the number of data bytes after it."""
    trailing_bytes = 0
    for path in reversed(increments):
        end = cut if cut is not None and path is increments[-1] else path.stat().st_size
        if not end:
            continue
        with path.open("rb") as file, mmap.mmap(file.fileno(), end, prot=mmap.PROT_READ) as data:
            stamp = None
            start = 0
            if (offset := data.rfind(f"\n{stamps.STAMP_PREFIX} ".encode(), 0)) >= 0:
                start = data.find(b"\n", offset + 1) + 1
                stamp = stamps.parse(data[offset:start])
            framing = sum(len(match[0]) for match in _AOF_FRAMING_PATTERN.finditer(data, start))
        trailing_bytes += end - start - framing
        if stamp is not None:
            return stamp, trailing_bytes
    return None, trailing_bytes


def _find_base_stamp(head: bytes) -> PositionStamp | None:
    for library in _LIBRARY_OPCODE_PATTERN.finditer(head):
        with contextlib.suppress(ValueError, IndexError):  # the byte was not an opcode
            if stamp := stamps.parse(encoding.read_string(head, library.end())[0]):
                return stamp
    return None
