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
from sturdis.model.aof.election import Holding, as_damaged
from sturdis.model.aof.stamp import Stamp
from sturdis.model.rdb import encoding

IS_REPLICA = re.compile(r"^replicaof \S+ \d+", re.MULTILINE)
"""Matches `replicaof` in redis.conf, which is rewritten when sentinels change the role."""

END_BYTES = 64
"""Bytes at a file's end that identify it: a base's checksum, or the last write."""

_LIBRARY = re.compile(rb"\xf5(?=[\x40\xc3])")
"""The RDB opcode of a function library, before a short or a compressed string."""

_FRAMING = re.compile(
    rb"#TS:\d+\r\n|\*2\r\n\$6\r\nSELECT\r\n\$\d\r\n\d+\r\n|\*1\r\n\$\d\r\n(?:MULTI|EXEC)\r\n"
)
"""Timestamps, SELECT, MULTI and EXEC: AOF bytes that differ between servers and are not data."""


def read(folder: Path) -> Holding:
    """Return the state and position of the data in a server's folder."""
    aof_folder = folder / AOF_FOLDER
    try:
        try:
            data_state = _position(aof_folder, _verify(folder))
        except DataError as error:
            return as_damaged(claim(aof_folder), error.what)
        record = aof_folder / guard.REPAIRED
        if record.exists() and int(record.stat().st_mtime) >= data_state.stamp_position[0]:
            # It has not been master since the repair.
            data_state = structs.replace(data_state, state="repaired")
    except OSError as error:
        return Holding("unseen", problem=f"{error.filename or folder}: {error.strerror}")
    return structs.replace(data_state, was_master=not was_replica(folder))


def deleted_file(folder: Path) -> Path | None:
    """Return a missing part of a running server's AOF, or None if all parts exist."""
    path = folder / AOF_FOLDER / guard.MANIFEST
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


def closed_files(folder: Path) -> dict[str, tuple[int, bytes]]:
    """Return the size and last bytes of each AOF part that is no longer appended to."""
    aof_folder, fingerprints = folder / AOF_FOLDER, {}
    with contextlib.suppress(OSError, ValueError):  # what cannot be read is left out
        aof_manifest = manifest.parse(files.read_small(aof_folder / guard.MANIFEST))
        for entry in aof_manifest.active_files[: -1 if aof_manifest.increments else None]:
            name = os.fsdecode(entry.name)
            with (aof_folder / name).open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(max(0, size - END_BYTES))
                fingerprints[name] = size, file.read()
    return fingerprints


def was_replica(folder: Path) -> bool:
    """Return whether a server's redis.conf shows that it was a replica when it ran last."""
    with contextlib.suppress(OSError):
        return bool(IS_REPLICA.search((folder / data_folder.CONF).read_text(errors="replace")))
    return False


def _verify(folder: Path) -> int | None:
    """Return the offset where the startup check would truncate the AOF, or None if intact.

    Raises:
        DataError: No server would load the files.
    """
    aof_folder = folder / AOF_FOLDER
    aof_manifest = aof_guard.read_manifest(folder, aof_folder)
    if aof_manifest is None:
        return None
    if (
        aof_manifest.base is not None
        and (base := aof_folder / os.fsdecode(aof_manifest.base.name)).suffix == ".rdb"
    ):
        if servers.format_of(aof_guard.ends(base)[0]) is None:
            raise guard.lost_base(str(base))
        if not (verdict := aof_guard.verify_rdb(base)).intact:
            raise guard.lost_base(str(base), verdict.problem)
    cut = aof_guard.find_cut(aof_folder, aof_manifest)
    return None if cut is None else cut.offset


def claim(parts: Path) -> Holding:
    """Read the position without verifying the files, so earlier writes may be missing."""
    with contextlib.suppress(OSError, ValueError):
        if parts.exists():
            return _position(parts, None)
        with parts.with_name(guard.SNAPSHOT).open("rb") as snapshot:
            stamp = _stamp_in_base(snapshot.read(stamps.LIBRARY_BYTES))
        return Holding("damaged", stamp, is_exact=False)
    return Holding("damaged")


def _position(parts: Path, cut: int | None) -> Holding:
    if not (parts / guard.MANIFEST).exists():
        return Holding("empty")
    aof_manifest = manifest.parse(files.read_small(parts / guard.MANIFEST))
    paths = [parts / os.fsdecode(entry.name) for entry in aof_manifest.active_files]
    modified_at = max((int(path.stat().st_mtime) for path in paths), default=0)
    stamp, trailing_bytes = _last_stamp(paths[aof_manifest.base is not None :], cut)
    is_exact = True
    if stamp is None and aof_manifest.base is not None:
        with paths[0].open("rb") as base:
            head = base.read(stamps.LIBRARY_BYTES)
        stamp, is_exact = _stamp_in_base(head), not head or servers.is_empty(head)
    is_empty = stamp is None and is_exact and not trailing_bytes
    return Holding(
        state="empty" if is_empty else "whole",
        stamp=stamp,
        after=trailing_bytes,
        is_exact=is_exact,
        written=modified_at,
    )


def _last_stamp(increments: Sequence[Path], cut: int | None) -> tuple[Stamp | None, int]:
    """Return the last stamp in the increments, and the bytes of writes after it."""
    trailing_bytes = 0
    for path in reversed(increments):
        end = cut if cut is not None and path is increments[-1] else path.stat().st_size
        if not end:
            continue
        with path.open("rb") as file, mmap.mmap(file.fileno(), end, prot=mmap.PROT_READ) as data:
            stamp, start = None, 0
            if (offset := data.rfind(f"\n{stamps.PREFIX} ".encode(), 0)) >= 0:
                start = data.find(b"\n", offset + 1) + 1
                stamp = stamps.parse(data[offset:start])
            framing = sum(len(match[0]) for match in _FRAMING.finditer(data, start))
        trailing_bytes += end - start - framing
        if stamp is not None:
            return stamp, trailing_bytes
    return None, trailing_bytes


def _stamp_in_base(head: bytes) -> Stamp | None:
    for library in _LIBRARY.finditer(head):
        with contextlib.suppress(ValueError, IndexError):  # the byte was not an opcode
            if stamp := stamps.parse(encoding.string(head, library.end())[0]):
                return stamp
    return None
