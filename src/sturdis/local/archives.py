"""Remembers the archive of each data folder, in the user's state folder.

An empty folder is restored automatically from that archive only. Another may belong to a
server that runs elsewhere, whose jobs would then run twice.
"""

import contextlib
import os
from pathlib import Path
from urllib.parse import quote

import msgspec
from msgspec import Struct

from sturdis import formats
from sturdis.errors import ArchiveError
from sturdis.local import running


class KnownArchive(Struct, frozen=True):
    """The archive of a data folder."""

    store: str
    """The store's address."""
    chain: str
    """The chain that the folder's last server wrote; a later chain is of another server."""
    is_source: bool = False
    """Whether the folder was restored from the archive, and has not written to it yet."""
    format: int = formats.FIRST


def remember(folder: Path, known: KnownArchive) -> None:
    """Remember where the server on `folder` is archived; a failure to write is ignored.

    Raises:
        FormatError: `format.newer`: a newer record is not overwritten.
    """
    recall(folder)
    with contextlib.suppress(OSError):
        path = _path(folder)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.write_bytes(msgspec.json.encode(known))


def recall(folder: Path) -> KnownArchive | None:
    """Return the archive of a folder; None: it is not known to have one.

    Raises:
        FormatError: `format.newer`.
    """
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        path = _path(folder)
        content = path.read_bytes()
        formats.require_readable(str(path), content)
        return msgspec.json.decode(content, type=KnownArchive)
    return None


def of_running_up() -> str:
    """Return the address of the archive that the running `up` has.

    Raises:
        TargetError: `target.none` or `target.ambiguous`.
        ArchiveError: `archive.none`.
    """
    found = running.resolve().running
    if found and found.archive:
        return found.archive
    known = found and recall(Path(found.at.data))
    if known:
        return known.store
    raise ArchiveError(
        "archive.none",
        "no archive is named",
        why="the running server has none that is known",
        do="name its store: a folder, or s3://BUCKET/PREFIX",
    )


def keys_of_running_up() -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the key files and the recipients that the running `up` was given.

    Raises:
        TargetError: `target.none` or `target.ambiguous`.
    """
    found = running.resolve().running
    return (found.key_files, found.recipients) if found else ((), ())


def _path(folder: Path) -> Path:
    """Return the file that names the store; its own name is the folder's path, quoted.

    Raises:
        OSError: There is no folder for it.
    """
    name = quote(os.fsencode(os.path.realpath(folder)), safe="")
    return running.state_folder() / "archives" / name
