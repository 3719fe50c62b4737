"""The startup AOF check, which truncates an incomplete tail or aborts startup.

Only data from an interrupted write is truncated, starting after the last complete unit in the last
file. This is limited to `MAX_TRUNCATE_BYTES` plus one incomplete command. Any other damage raises
an error with recovery advice and leaves the data untouched. See
docs/decisions/persistence.md#guard.
"""

import re
from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct

from sturdis.errors import DataError
from sturdis.model.aof import consistency
from sturdis.model.aof import manifest as manifests
from sturdis.model.aof.consistency import FileMetadata
from sturdis.model.aof.manifest import Manifest, ManifestError
from sturdis.model.aof.scan import AofScanResult, TailKind
from sturdis.model.commands import DEFAULT_COMMANDS, shell_command
from sturdis.text import units

MAX_TRUNCATE_BYTES = 1 << 20
"""The maximum number of bytes truncated automatically. BullMQ's longest MULTI was 247 KB."""

AOF_DIRNAME = "appendonlydir"
TRUNCATED_TAILS_DIRNAME = "cut"
"""Subdirectories of the data directory for the AOF and for tails truncated at startup."""

PRESYNC_BACKUPS_DIRNAME = "kept"
"""Subdirectory where a Sentinel member backs up its data before a full resync."""

MAX_PRESYNC_BACKUPS = 3
PRESYNC_DISK_DIVISOR = 4
"""Retention limits. Old backups are deleted once they exceed `MAX_PRESYNC_BACKUPS` or use more than
1/`PRESYNC_DISK_DIVISOR` of the disk."""

REPAIR_RECORD_FILENAME = "repaired.json"
"""Name of the file that records a completed repair, stored next to the repaired files."""

MANIFEST_FILENAME = "appendonly.aof.manifest"
LEGACY_AOF_FILENAME = "appendonly.aof"
SNAPSHOT_FILENAME = "dump.rdb"
"""Redis' default names for the manifest, the single-file AOF before 7.0, and the RDB."""

TEMP_FILE_PATTERN = r"temp-(rewriteaof-.*\.aof|(([0-9]{10}\.)?[0-9]{1,7}|dump)\.rdb|.*\.manifest)"
"""Matches the temporary files of a rewrite, snapshot or repair, in Python and in `grep -E`.

A snapshot is named after its process ID, which a replica prefixes with the Unix time. Any other
`temp-*.rdb` may be a user's copy."""


class TruncatedTail(Struct, frozen=True):
    """The tail that is truncated from a file."""

    file: str
    offset: int
    """The new size of the file, in bytes."""
    size: int
    """Bytes removed."""
    tail: TailKind


class GuardResult(Struct, frozen=True):
    """The changes made by the startup AOF check."""

    cut: TruncatedTail | None
    kept: str
    """Path of the saved tail, or an empty string if nothing was truncated."""
    removed: tuple[str, ...]
    """Temporary files left behind by a killed server."""


def find_temp_files(names: Iterable[str]) -> tuple[str, ...]:
    """Return the names of temporary files, which only a running server uses."""
    return tuple(sorted(name for name in names if re.fullmatch(TEMP_FILE_PATTERN, name)))


def read_manifest(path: str, text: bytes) -> Manifest:
    """Read the manifest at `path`.

    Raises:
        DataError: `data.manifest`.
    """
    try:
        return manifests.parse(text)
    except ManifestError as error:
        raise DataError(
            "data.manifest",
            f"cannot parse the manifest {path}",
            why=f"line {error.line}: {error.problem}",
            do="correct that line. The format is `file NAME seq NUMBER type b` for the base file, "
            "and `type i` for each incremental file, in ascending order.\n"
            + _build_repair_advice(path.rpartition("/")[0]),
        ) from error


def reject_custom_filename(folder: str, names: Iterable[str], do: str) -> None:
    """Reject a custom `appendfilename`, since the server would ignore a new manifest.

    Args:
        folder: The AOF directory.
        names: The file names in the directory.
        do: Advice template. {} is replaced with the command that renames the manifest
            to its default name.

    Raises:
        DataError: `data.manifest`.
    """
    for name in sorted(names):
        if name.endswith(".manifest") and not name.startswith("temp-"):
            raise DataError(
                "data.manifest",
                f"the manifest in {folder} has a custom name: {name}",
                why=f"it was written by a server whose appendfilename is not {LEGACY_AOF_FILENAME}",
                do=do.replace(
                    "{}",
                    shell_command("mv", f"{folder}/{name}", f"{folder}/{MANIFEST_FILENAME}"),
                    1,
                ),
            )


def missing_manifest_error(folder: str, names: Collection[str]) -> DataError:
    """Build the error for AOF files that have no manifest."""
    return DataError(
        "data.manifest",
        f"the append-only file in {folder} has no manifest",
        why=f"without {MANIFEST_FILENAME}, "
        "a server would start empty and write to the existing files "
        f"({', '.join(sorted(names)[:3])})",
        do=f"restore {MANIFEST_FILENAME}, or move these files elsewhere to start with no data.\n"
        f"{_build_repair_advice(folder)}",
    )


def require_files(folder: str, manifest: Manifest, present: Collection[bytes]) -> None:
    """Ensure that every active file in the manifest exists.

    Raises:
        DataError: `data.missing_file`.
    """
    missing = [item.name for item in manifest.active_files if item.name not in present]
    if missing:
        missing_names = ", ".join(name.decode(errors="replace") for name in missing)
        raise DataError(
            "data.missing_file",
            f"the manifest in {folder} lists files that do not exist",
            why=f"a server cannot load the data without {missing_names}",
            do="restore the missing files from a backup of the "
            f"directory.\n{_build_repair_advice(folder)}",
        )


def require_consistency(path: str, manifest: Manifest, files: Mapping[bytes, FileMetadata]) -> None:
    """Ensure that the manifest at `path` can be loaded without data loss.

    Raises:
        DataError: `data.manifest`.
    """
    if problem := consistency.find_problem(manifest, files):
        raise DataError(
            "data.manifest",
            f"the manifest {path} does not match the files in its directory",
            why=problem,
            do="restore the manifest from a backup of the directory.\n"
            + _build_repair_advice(path.rpartition("/")[0]),
        )


RESTART_ADVICE = "Then start the server again, with the same options as before"
"""Advice on restarting with the original options. Without them, `sturdis up` would start an empty
server in the default directory and the jobs would appear lost."""

NO_RDB_HEADER_MESSAGE = (
    "the file has no RDB header. If it was emptied, a server would load it as if it had no data"
)


def corrupt_base_error(path: str, why: str = NO_RDB_HEADER_MESSAGE) -> DataError:
    """Build the error for a corrupt base file. Without an RDB header it would load as empty."""
    return DataError(
        "data.corrupt",
        f"the base file {path} is damaged",
        why=why,
        do="restore the file from a backup of the directory.\n"
        + _build_repair_advice(path.rpartition("/")[0]),
    )


def newer_base_error(folder: str, why: str) -> DataError:
    """Build the error for a base file that may be intact but uses an unknown format."""
    return DataError(
        "data.newer_server",
        f"the base file in {folder} was written by a newer server",
        why=f"{why}. Nothing was changed",
        do="run the command again with --server PATH, using the server version that wrote the "
        "file. If that also fails, upgrade Sturdis or restore the base file from a backup of "
        "the directory",
    )


def plan_truncation(
    path: str, scan: AofScanResult, *, last: bool, torn: int = 0
) -> TruncatedTail | None:
    """Return the tail to truncate from the file, or None if the file is intact.

    Args:
        path: The file path, used in messages.
        scan: The scan result for the file.
        last: Whether this is the last file to be loaded.
        torn: Size in bytes of the incomplete final command. This does not count
            toward `MAX_TRUNCATE_BYTES`, since values can be large and the write was
            never acknowledged.

    Raises:
        DataError: `data.corrupt`, `data.torn_earlier` or `data.long_tail`.
    """
    if scan.tail is TailKind.NONE:
        return None
    if scan.tail is TailKind.CORRUPT:
        raise _unsafe_truncation_error(
            "data.corrupt", path, scan, "the damage was not caused by an interrupted write"
        )
    if not last:
        why = (
            f"it ends with {_TAIL_DESCRIPTIONS[scan.tail]}, "
            "so a server would not load the files after it"
        )
        raise _unsafe_truncation_error("data.torn_earlier", path, scan, why)
    if scan.tail_size - torn > MAX_TRUNCATE_BYTES:
        why = (
            f"it ends with {_TAIL_DESCRIPTIONS[scan.tail]}, but Sturdis never removes more than "
            f"{units.human_bytes(MAX_TRUNCATE_BYTES)} automatically"
        )
        raise _unsafe_truncation_error("data.long_tail", path, scan, why)
    return TruncatedTail(path, scan.safe_end, scan.tail_size, scan.tail)


_TAIL_DESCRIPTIONS = {
    TailKind.TORN_COMMAND: "an incomplete command",
    TailKind.OPEN_TRANSACTION: "a transaction without EXEC",
    TailKind.NULS: "zero bytes (typical after a power failure)",
}
"""Tail descriptions for error messages. The `TailKind` values cannot change because rendered
scripts use them."""


def _unsafe_truncation_error(code: str, path: str, scan: AofScanResult, why: str) -> DataError:
    fault_note = (
        f". The first invalid byte is at offset {scan.fault}" if scan.fault < scan.size else ""
    )
    aof_directory, _, name = path.rpartition("/")
    cut_directory = f"{_get_data_dir(aof_directory)}/{TRUNCATED_TAILS_DIRNAME}"
    backup = f"{cut_directory}/{name}.{scan.size}"
    truncate = " && ".join(
        shell_command(*argv)
        for argv in (
            ("mkdir", "-p", cut_directory),
            ("mkdir", backup),  # fails on a rerun, which protects the existing copy
            ("cp", path, backup),
            ("truncate", "-c", "-s", str(scan.safe_end), path),
        )
    )
    return DataError(
        code,
        (
            f"{path} is damaged after byte {scan.safe_end}, "
            f"with {units.human_bytes(scan.tail_size)} "
            "remaining"
        ),
        why=f"{why}{fault_note}",
        do="see what can be recovered (you are asked before anything is changed):\n"
        f"  {_build_repair_command(path.rpartition('/')[0])}\n"
        "Or discard everything after that byte, keeping a copy of the file:\n"
        f"  {truncate}\n" + RESTART_ADVICE,
    )


def _build_repair_advice(aof_directory: str) -> str:
    """Return advice to repair and restart, as an alternative to a manual fix."""
    return f"Or repair the directory:\n  {_build_repair_command(aof_directory)}\n{RESTART_ADVICE}"


def _build_repair_command(aof_directory: str) -> str:
    """Return the command that repairs the data directory that holds `aof_directory`."""
    return DEFAULT_COMMANDS.sturdis("repair", _get_data_dir(aof_directory))


def _get_data_dir(aof_directory: str) -> str:
    return aof_directory.removesuffix(AOF_DIRNAME).rstrip("/") or "."
