"""Reads how far the files of a server in a Sentinel deployment reach. Nothing is changed."""

import contextlib
import mmap
import os
import re
from collections.abc import Sequence
from pathlib import Path

from msgspec import structs

from sturdis import servers
from sturdis.aof import guard, manifest
from sturdis.aof import stamp as stamps
from sturdis.aof.election import Holding, as_damaged
from sturdis.aof.stamp import Stamp
from sturdis.errors import DataError
from sturdis.local import aof_guard, data_folder, files
from sturdis.local.data_folder import AOF_FOLDER
from sturdis.rdb import encoding

IS_REPLICA = re.compile(r"^replicaof \S+ \d+", re.MULTILINE)
"""A line of redis.conf; sentinels have the server rewrite it when they change its role."""

END_BYTES = 64
"""How much of its end identifies a file: the checksum of a base, or the last write."""

_LIBRARY = re.compile(rb"\xf5(?=[\x40\xc3])")
"""The RDB opcode of a function library, before a short or a compressed string."""

_FRAMING = re.compile(
    rb"#TS:\d+\r\n|\*2\r\n\$6\r\nSELECT\r\n\$\d\r\n\d+\r\n|\*1\r\n\$\d\r\n(?:MULTI|EXEC)\r\n"
)
"""Bytes that each server adds to its file by itself, and that are no writes."""


def read(folder: Path) -> Holding:
    """Return what the server with this data folder holds."""
    parts = folder / AOF_FOLDER
    try:
        try:
            found = _position(parts, _verify(folder))
        except DataError as error:
            return as_damaged(claim(parts), error.what)
        record = parts / guard.REPAIRED
        if record.exists() and int(record.stat().st_mtime) >= found.stamped[0]:
            found = structs.replace(found, state="repaired")  # and not master since
    except OSError as error:
        return Holding("unseen", problem=f"{error.filename or folder}: {error.strerror}")
    return structs.replace(found, was_master=not was_replica(folder))


def deleted_file(folder: Path) -> Path | None:
    """Return a part of a running server's append-only file that is missing; None: none is."""
    path = folder / AOF_FOLDER / guard.MANIFEST
    try:
        text = files.read_small(path)
        parts = [path.with_name(os.fsdecode(one.name)) for one in manifest.parse(text).loaded]
        missing = [part for part in parts if not part.exists()]
        # A rewrite deletes the old parts after it has replaced the manifest.
        return missing[0] if missing and files.read_small(path) == text else None
    except FileNotFoundError:
        return path
    except (OSError, ValueError):
        return None


def closed_files(folder: Path) -> dict[str, tuple[int, bytes]]:
    """Return the size and the end of each file that a server loads and never appends to."""
    parts, found = folder / AOF_FOLDER, {}
    with contextlib.suppress(OSError, ValueError):  # what cannot be read is left out
        listed = manifest.parse(files.read_small(parts / guard.MANIFEST))
        for entry in listed.loaded[: -1 if listed.increments else None]:
            name = os.fsdecode(entry.name)
            with (parts / name).open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(max(0, size - END_BYTES))
                found[name] = size, file.read()
    return found


def was_replica(folder: Path) -> bool:
    """Return whether a server's redis.conf shows that it was a replica when it ran last."""
    with contextlib.suppress(OSError):
        return bool(IS_REPLICA.search((folder / data_folder.CONF).read_text(errors="replace")))
    return False


def _verify(folder: Path) -> int | None:
    """Return where the guard would cut the last increment; None: nowhere.

    Raises:
        DataError: No server would load the files.
    """
    parts = folder / AOF_FOLDER
    listed = aof_guard.read_manifest(folder, parts)
    if listed is None:
        return None
    if listed.base is not None and (base := parts / os.fsdecode(listed.base.name)).suffix == ".rdb":
        if servers.format_of(aof_guard.ends(base)[0]) is None:
            raise guard.lost_base(str(base))
        if not (verdict := aof_guard.verify_rdb(base)).intact:
            raise guard.lost_base(str(base), verdict.problem)
    cut = aof_guard.find_cut(parts, listed)
    return None if cut is None else cut.offset


def claim(parts: Path) -> Holding:
    """Return the position that files show, unverified: writes before it may be missing."""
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
    listed = manifest.parse(files.read_small(parts / guard.MANIFEST))
    paths = [parts / os.fsdecode(entry.name) for entry in listed.loaded]
    written = max((int(path.stat().st_mtime) for path in paths), default=0)
    stamp, after = _last_stamp(paths[listed.base is not None :], cut)
    is_exact = True
    if stamp is None and listed.base is not None:
        with paths[0].open("rb") as base:
            head = base.read(stamps.LIBRARY_BYTES)
        stamp, is_exact = _stamp_in_base(head), not head or servers.is_empty(head)
    is_empty = stamp is None and is_exact and not after
    return Holding("empty" if is_empty else "whole", stamp, after, is_exact, written)


def _last_stamp(increments: Sequence[Path], cut: int | None) -> tuple[Stamp | None, int]:
    """Return the last stamp in the increments, and the bytes of writes after it."""
    after = 0
    for path in reversed(increments):
        end = cut if cut is not None and path is increments[-1] else path.stat().st_size
        if not end:
            continue
        with path.open("rb") as file, mmap.mmap(file.fileno(), end, prot=mmap.PROT_READ) as data:
            stamp, start = None, 0
            if (at := data.rfind(f"\n{stamps.PREFIX} ".encode(), 0)) >= 0:
                start = data.find(b"\n", at + 1) + 1
                stamp = stamps.parse(data[at:start])
            framing = sum(len(one[0]) for one in _FRAMING.finditer(data, start))
        after += end - start - framing
        if stamp is not None:
            return stamp, after
    return None, after


def _stamp_in_base(head: bytes) -> Stamp | None:
    for library in _LIBRARY.finditer(head):
        with contextlib.suppress(ValueError, IndexError):  # the byte was no opcode
            if stamp := stamps.parse(encoding.string(head, library.end())[0]):
                return stamp
    return None
