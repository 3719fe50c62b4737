"""Types and invariants for a consistent copy of a running server's AOF."""

from msgspec import Struct

from sturdis.errors import DataError, TargetError
from sturdis.model.aof.manifest import Manifest
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.servers import ServerBinary


class AofLocation(Struct, frozen=True):
    """The location of a running server's AOF, as the server reports it."""

    address: str
    """The server's address, without the password."""
    folder: str
    """The directory containing the manifest and AOF files."""
    manifest: str
    """The manifest's file name."""
    server: ServerBinary
    """The server's version and the path of its binary."""


class CopyProgress(Struct, frozen=True):
    """Progress of a copy, a repair or a restore."""

    doing: str
    completed: int
    total: int
    """The total amount of work, or 0 if unknown."""
    unit: str = ""
    """The unit of progress, as a plural noun such as "bytes" or "keys"."""


class AofCopyResult(Struct, frozen=True):
    """A finished, verified copy."""

    address: str
    folder: str
    files: tuple[str, ...]
    size: int
    """Total bytes."""
    left_out: int
    """Number of bytes skipped because of a partial write at the end of the last file."""
    server: str | None
    """The server that `sturdis up` would use for the copy, or None if it is not installed."""
    replica_of: str = ""
    """The master's HOST:PORT, if a replica was copied."""


def require_rewritten(origin: AofLocation, before: Manifest, after: Manifest) -> None:
    """Verify that these are the server's files by checking that the manifest changed.

    Raises:
        TargetError: `target.files_elsewhere`.
    """
    if before == after:
        raise inaccessible_files_error(
            origin,
            (
                "the server rewrote its append-only file, but the files in this directory did not "
                "change"
            ),
        )


def inaccessible_files_error(origin: AofLocation, why: str) -> TargetError:
    """Build the error for server files that are not accessible locally."""
    return TargetError(
        "target.files_elsewhere",
        f"cannot access the files of {origin.address} in {origin.folder}",
        why=why,
        do=f"run `{DEFAULT_COMMANDS.sturdis('copy')}` on the server's machine, as a user with "
        "permission to read "
        "its files",
    )


def ensure_no_files_deleted(copied: Manifest, now: Manifest) -> None:
    """Check that no file was deleted during the copy.

    A concurrent rewrite is harmless: the files that it replaces are kept until the copy is done.

    Raises:
        DataError: `data.changed`.
    """
    gone = {item.name for item in copied.active_files} - {entry.name for entry in now.entries}
    if gone:
        raise DataError(
            "data.changed",
            "the append-only file was replaced during the copy",
            why=f"the manifest no longer lists {b', '.join(sorted(gone)).decode(errors='replace')}",
            do="make sure that nothing changes the appendonly or aof-disable-auto-gc settings, "
            "then try again",
        )
