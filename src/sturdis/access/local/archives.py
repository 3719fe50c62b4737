"""Records each data directory's backup location in the user's state directory.

An empty directory is only restored automatically from its recorded backup. Any other backup may
belong to a server running elsewhere, whose jobs would then run twice.
"""

import contextlib
import os
from pathlib import Path

import msgspec
from msgspec import Struct

from sturdis.access.local import files, server_registry
from sturdis.errors import ArchiveError, TargetError
from sturdis.model import formats


class KnownArchive(Struct, frozen=True):
    """The recorded backup of a data directory."""

    store: str
    """The backup location."""
    chain: str
    """The backup chain (a snapshot and later writes) written by the directory's last server.

    A later chain belongs to another server.
    """
    is_source: bool = False
    """Whether the directory was restored from this backup but not yet backed up to it."""
    format: int = formats.FIRST_VERSION


def save_archive_record(folder: Path, known: KnownArchive) -> None:
    """Record the backup location for a data directory, ignoring write errors.

    Raises:
        FormatError: `format.newer` if the existing record uses a newer format.
    """
    if load_archive_record(folder) == known:
        return
    with contextlib.suppress(OSError):
        path = server_registry.record_path("archives", folder)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        files.replace_durably(path, msgspec.json.encode(known), temp_name=f".{os.getpid()}")


def load_archive_record(folder: Path) -> KnownArchive | None:
    """Return the recorded backup for a data directory, or None if there is none.

    Raises:
        FormatError: `format.newer`.
    """
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        path = server_registry.record_path("archives", folder)
        content = path.read_bytes()
        formats.require_readable(str(path), content)
        return msgspec.json.decode(content, type=KnownArchive)
    return None


def detect_backup_location(target: str | None = None) -> str:
    """Return the backup location of the local server at `target`, or of the default one.

    Raises:
        UsageError: `usage.address`.
        TargetError: `target.ambiguous`.
        ArchiveError: `archive.none`.
    """
    try:
        local_server = server_registry.resolve(target).running
    except TargetError as error:
        if error.code != "target.none":
            raise
        raise _missing_location_error(
            "the location can only be detected for a local server, and none is running"
        ) from error
    if local_server is None:
        raise _missing_location_error(
            "the location can only be detected for a server that Sturdis runs locally"
        )
    if local_server.archive:
        return local_server.archive
    if record := load_archive_record(Path(local_server.at.data)):
        return record.store
    raise _missing_location_error("the local server was started without --archive")


def _missing_location_error(why: str) -> ArchiveError:
    advice = "pass the location that `archive run` writes to: a directory, or s3://BUCKET/PREFIX"
    return ArchiveError("archive.none", "no backup location given", why=why, do=advice)


def detect_encryption_keys(target: str | None = None) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the key files and recipients that the local server was started with.

    Raises:
        TargetError: `target.none` or `target.ambiguous`.
    """
    local_server = server_registry.resolve(target).running
    return (local_server.key_files, local_server.recipients) if local_server else ((), ())
