"""The check before a server starts: truncate the AOF's incomplete tail, or refuse to start.

Only the remains of an interrupted write are truncated, after the last complete unit of the last
file: at most `MAX_CUT` bytes, plus one incomplete command. Any other damage is refused with advice,
and the data is left untouched: docs/decisions/persistence.md#guard.
"""

import re
from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct

from sturdis.errors import DataError
from sturdis.model.aof import consistency
from sturdis.model.aof import manifest as manifests
from sturdis.model.aof.consistency import FileFacts
from sturdis.model.aof.manifest import Manifest, ManifestError
from sturdis.model.aof.scan import Scan, Tail
from sturdis.model.commands import PLAIN, shell_command
from sturdis.text import units

MAX_CUT = 1 << 20
"""The maximum number of bytes truncated automatically. BullMQ's longest MULTI was 247 KB."""

FOLDER = "appendonlydir"
CUT_FOLDER = "cut"
"""Subfolders of the data folder: the AOF, and the tails that the guard truncated."""

KEPT_FOLDER = "kept"
"""Subfolder of a Sentinel member's data folder: copies of data that a full resync replaced."""

MOST_KEPT = 3
KEPT_SHARE = 4
"""Older copies are deleted beyond `MOST_KEPT`, or beyond 1/`KEPT_SHARE` of the disk."""

REPAIRED = "repaired.json"
"""The record of a finished repair, next to the files that it wrote."""

MANIFEST = "appendonly.aof.manifest"
SINGLE_FILE = "appendonly.aof"
SNAPSHOT = "dump.rdb"
"""Redis' default names for the manifest, the single-file AOF before 7.0, and the RDB."""

_STALE = re.compile(r"temp-(rewriteaof-.*\.aof|.*\.rdb|.*\.manifest)")
"""Temporary files of a rewrite or snapshot, before they are renamed."""


class CutTail(Struct, frozen=True):
    """The tail that is truncated from a file."""

    file: str
    offset: int
    """The new size of the file, in bytes."""
    size: int
    """Bytes removed."""
    tail: Tail


class GuardResult(Struct, frozen=True):
    """The changes made by the startup AOF check."""

    cut: CutTail | None
    kept: str
    """Path of the saved tail; empty if nothing was truncated."""
    removed: tuple[str, ...]
    """Temporary files that a killed server left."""


def stale(names: Iterable[str]) -> tuple[str, ...]:
    """Return the names of temporary files, which only a running server uses."""
    return tuple(sorted(name for name in names if _STALE.fullmatch(name)))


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
            + _or_repair(path.rpartition("/")[0]),
        ) from error


def refuse_other_name(folder: str, names: Iterable[str], do: str) -> None:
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
                why=f"it was written by a server whose appendfilename is not {SINGLE_FILE}",
                do=do.replace(
                    "{}", shell_command("mv", f"{folder}/{name}", f"{folder}/{MANIFEST}"), 1
                ),
            )


def missing_manifest(folder: str, names: Collection[str]) -> DataError:
    """Return the error that AOF files exist without a manifest."""
    return DataError(
        "data.manifest",
        f"the append-only file in {folder} has no manifest",
        why=f"without {MANIFEST}, a server would start empty and write to the existing files "
        f"({', '.join(sorted(names)[:3])})",
        do=f"restore {MANIFEST}, or move these files elsewhere to start with no data.\n"
        f"{_or_repair(folder)}",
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
            do=f"restore the missing files from a backup of the directory.\n{_or_repair(folder)}",
        )


def require_consistency(path: str, manifest: Manifest, files: Mapping[bytes, FileFacts]) -> None:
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
            + _or_repair(path.rpartition("/")[0]),
        )


START_AGAIN = "Then start the server again, with the same options as before"
"""A bare `up` would start an empty server on the default directory, as if the jobs were gone."""

NO_RDB = (
    "the file has no RDB header. If it was emptied, a server would load it as if it had no data"
)


def lost_base(path: str, why: str = NO_RDB) -> DataError:
    """Build the error for a corrupt base file. Without an RDB header it would load as empty."""
    return DataError(
        "data.corrupt",
        f"the base file {path} is damaged",
        why=why,
        do="restore the file from a backup of the directory.\n"
        + _or_repair(path.rpartition("/")[0]),
    )


def newer_base(folder: str, why: str) -> DataError:
    """Build the error for a base file that may be intact but uses an unknown format."""
    return DataError(
        "data.newer_server",
        f"the base file in {folder} was written by a newer server",
        why=f"{why}. Nothing was changed",
        do="run the command again with --server PATH, using the server version that wrote the "
        "file. If that also fails, upgrade Sturdis or restore the base file from a backup of "
        "the directory",
    )


def decide(path: str, scan: Scan, *, last: bool, torn: int = 0) -> CutTail | None:
    """Return the tail to truncate from the file at `path`; None if the file is intact.

    Args:
        path: The file's path, for messages.
        scan: The result of scanning it.
        last: Whether it is the last file that is loaded.
        torn: Bytes of one incomplete command at its end. They do not count against `MAX_CUT`: a
            value can be large, and that write was never acknowledged.

    Raises:
        DataError: `data.corrupt`, `data.torn_earlier` or `data.long_tail`.
    """
    if scan.tail is Tail.NONE:
        return None
    if scan.tail is Tail.CORRUPT:
        raise _refuse_truncation(
            "data.corrupt", path, scan, "the damage was not caused by an interrupted write"
        )
    if not last:
        why = f"it ends with {_TAILS[scan.tail]}, so a server would not load the files after it"
        raise _refuse_truncation("data.torn_earlier", path, scan, why)
    if scan.tail_size - torn > MAX_CUT:
        why = (
            f"it ends with {_TAILS[scan.tail]}, but Sturdis never removes more than "
            f"{units.human_bytes(MAX_CUT)} automatically"
        )
        raise _refuse_truncation("data.long_tail", path, scan, why)
    return CutTail(path, scan.safe_end, scan.tail_size, scan.tail)


_TAILS = {
    Tail.TORN_COMMAND: "an incomplete command",
    Tail.OPEN_TRANSACTION: "a transaction without EXEC",
    Tail.NULS: "zero bytes (typical after a power failure)",
}
"""Descriptions for errors. The values of `Tail` are fixed: rendered scripts contain them."""


def _refuse_truncation(code: str, path: str, scan: Scan, why: str) -> DataError:
    fault_note = (
        f". The first invalid byte is at offset {scan.fault}" if scan.fault < scan.size else ""
    )
    aof_directory, _, name = path.rpartition("/")
    cut_directory = f"{_data_folder_of(aof_directory)}/{CUT_FOLDER}"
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
            f"{path} is damaged after byte {scan.safe_end}, with {units.human_bytes(scan.tail_size)} "
            "remaining"
        ),
        why=f"{why}{fault_note}",
        do="see what can be recovered (you are asked before anything is changed):\n"
        f"  {_repair(path.rpartition('/')[0])}\n"
        "Or discard everything after that byte, keeping a copy of the file:\n"
        f"  {truncate}\n" + START_AGAIN,
    )


def _or_repair(aof_directory: str) -> str:
    """Return advice to repair and restart, as an alternative to a manual fix."""
    return f"Or repair the directory:\n  {_repair(aof_directory)}\n{START_AGAIN}"


def _repair(aof_directory: str) -> str:
    """Return the command that repairs the data directory that holds `aof_directory`."""
    return PLAIN.sturdis("repair", _data_folder_of(aof_directory))


def _data_folder_of(aof_directory: str) -> str:
    return aof_directory.removesuffix(FOLDER).rstrip("/") or "."
