"""The check before a server starts: truncate the AOF's incomplete tail, or refuse to start.

Only the remains of an interrupted write are truncated, after the last complete unit of the last
file: at most `MAX_TRUNCATE_BYTES` bytes, plus one incomplete command. Any other damage is refused
with advice, and the data is left untouched: docs/decisions/persistence.md#guard.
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
"""Subfolders of the data folder: the AOF, and the tails that the guard truncated."""

PRESYNC_BACKUPS_DIRNAME = "kept"
"""Subfolder of a Sentinel member's data folder: copies of data that a full resync replaced."""

MAX_PRESYNC_BACKUPS = 3
PRESYNC_DISK_DIVISOR = 4
"""Older copies are deleted beyond `MAX_PRESYNC_BACKUPS`, or beyond 1/`PRESYNC_DISK_DIVISOR` of the
disk."""

REPAIR_RECORD_FILENAME = "repaired.json"
"""The record of a finished repair, next to the files that it wrote."""

MANIFEST_FILENAME = "appendonly.aof.manifest"
LEGACY_AOF_FILENAME = "appendonly.aof"
SNAPSHOT_FILENAME = "dump.rdb"
"""Redis' default names for the manifest, the single-file AOF before 7.0, and the RDB."""

_TEMP_FILE_PATTERN = re.compile(r"temp-(rewriteaof-.*\.aof|.*\.rdb|.*\.manifest)")
"""Temporary files of a rewrite or snapshot, before they are renamed."""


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
    """Path of the saved tail; empty if nothing was truncated."""
    removed: tuple[str, ...]
    """Temporary files that a killed server left."""


def find_temp_files(names: Iterable[str]) -> tuple[str, ...]:
    """Return the names of temporary files, which only a running server uses."""
    return tuple(sorted(name for name in names if _TEMP_FILE_PATTERN.fullmatch(name)))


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
    """Refuse a custom `appendfilename`: that server would not read a new manifest.

    Args:
        folder: The folder of the AOF.
        names: The files in it.
        do: The advice, with {} for the command that gives the manifest its default name.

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
    """Return the error that AOF files exist without a manifest."""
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
    """Refuse a manifest that lists a missing file.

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
    """Refuse the manifest at `path` if loading it would lose data.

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
"""A bare `up` would start an empty server on the default directory, as if the jobs were gone."""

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
    """Return the tail to truncate from the file at `path`; None if the file is intact.

    Args:
        path: The file's path, for messages.
        scan: The result of scanning it.
        last: Whether it is the last file that is loaded.
        torn: Bytes of one incomplete command at its end. They do not count against
            `MAX_TRUNCATE_BYTES`: a
            value can be large, and that write was never acknowledged.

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
"""Descriptions for errors. The values of `TailKind` are fixed: rendered scripts contain them."""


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
            ("mkdir", backup),  # fails the second time, before the copy would be overwritten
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
