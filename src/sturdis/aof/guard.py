"""What is done about an append-only file before a server starts on it: mend its end, or refuse.

Only what an interrupted write explains is cut, behind the last complete unit of the last file: at
most `MAX_CUT` bytes, and a command that breaks off. All else is refused with the way out, the data
untouched: docs/decisions/persistence.md#guard.
"""

import re
from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct

from sturdis import units
from sturdis.aof import consistency
from sturdis.aof import manifest as manifests
from sturdis.aof.consistency import FileFacts
from sturdis.aof.manifest import Manifest, ManifestError
from sturdis.aof.scan import Scan, Tail
from sturdis.commands import PLAIN, shell_command
from sturdis.errors import DataError

MAX_CUT = 1 << 20
"""Most bytes of whole commands or zeros that are cut without asking: BullMQ's longest transaction
had 247 KB."""

FOLDER = "appendonlydir"
CUT_FOLDER = "cut"
"""In the data folder: where the servers keep the append-only file, and the guard what it cut."""

KEPT_FOLDER = "kept"
"""In the data folder of one of several servers: copies of data that a master has replaced."""

MOST_KEPT = 3
KEPT_SHARE = 4
"""Older copies are removed beyond this number, or beyond one part in so many of the disk."""

REPAIRED = "repaired.json"
"""The record of a repair, beside the files that it wrote."""

MANIFEST = "appendonly.aof.manifest"
SINGLE_FILE = "appendonly.aof"
SNAPSHOT = "dump.rdb"
"""Redis' own names for the manifest, for the one file it had before 7.0, and for the RDB."""

_STALE = re.compile(r"temp-(rewriteaof-.*\.aof|.*\.rdb|.*\.manifest)")
"""What a rewrite or snapshot writes before it renames it."""


class CutTail(Struct, frozen=True):
    """The end of a file that is taken off."""

    file: str
    offset: int
    """Where the file ends from now on, in bytes."""
    size: int
    """How many bytes go."""
    tail: Tail


class GuardResult(Struct, frozen=True):
    """What was done before a start."""

    cut: CutTail | None
    kept: str
    """Where the bytes that were cut are; empty where none were."""
    removed: tuple[str, ...]
    """Temporary files that an ended server left behind."""


def stale(names: Iterable[str]) -> tuple[str, ...]:
    """Return those names that a server uses only while it runs."""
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
            f"the manifest {path} cannot be read",
            why=f"line {error.line}: {error.problem}",
            do="correct that line: `file NAME seq NUMBER type b` for the base, `type i` for each "
            f"increment, in the order of their numbers; or {_repair(path.rpartition('/')[0])}; "
            "then sturdis up",
        ) from error


def refuse_other_name(folder: str, names: Iterable[str], do: str) -> None:
    """Stop where the server's `appendfilename` is its own: it would not read a new manifest.

    Args:
        folder: With the append-only file.
        names: What is in it.
        do: What helps, with {} for the command that gives the manifest its usual name.

    Raises:
        DataError: `data.manifest`.
    """
    for name in sorted(names):
        if name.endswith(".manifest") and not name.startswith("temp-"):
            raise DataError(
                "data.manifest",
                f"the manifest in {folder} is called {name}",
                why=f"the server that wrote it has another appendfilename than {SINGLE_FILE}",
                do=do.format(shell_command("mv", f"{folder}/{name}", f"{folder}/{MANIFEST}")),
            )


def missing_manifest(folder: str, names: Collection[str]) -> DataError:
    """Say that files of an append-only file are there and no manifest leads them."""
    return DataError(
        "data.manifest",
        f"{folder} holds an append-only file without its manifest",
        why=f"{MANIFEST} is missing beside {', '.join(sorted(names)[:3])}: a server would start "
        "empty and write into them",
        do=f"put {MANIFEST} back, or {_repair(folder)}; or move these files away to start empty; "
        "then sturdis up",
    )


def require_files(folder: str, manifest: Manifest, present: Collection[bytes]) -> None:
    """Stop where a file that is to be loaded is not there.

    Raises:
        DataError: `data.missing_file`.
    """
    missing = [item.name for item in manifest.loaded if item.name not in present]
    if missing:
        shown = ", ".join(name.decode(errors="replace") for name in missing)
        raise DataError(
            "data.missing_file",
            f"{folder} lacks what its manifest names",
            why=f"missing: {shown}; no server loads the rest without it",
            do=f"put it back from a copy of the folder, or {_repair(folder)}; then sturdis up",
        )


def require_consistency(path: str, manifest: Manifest, files: Mapping[bytes, FileFacts]) -> None:
    """Stop where a server that follows the manifest at `path` would lose data.

    Raises:
        DataError: `data.manifest`.
    """
    if problem := consistency.find_problem(manifest, files):
        raise DataError(
            "data.manifest",
            f"the manifest {path} does not fit the files beside it",
            why=problem,
            do=f"{_repair(path.rpartition('/')[0])}, or put it back from a copy of the folder; "
            "then sturdis up",
        )


NO_RDB = "it does not begin as an RDB does; emptied, it would load as if it held nothing"


def lost_base(path: str, why: str = NO_RDB) -> DataError:
    """Say that a base is damaged; one that is no RDB would load as if it held nothing."""
    return DataError(
        "data.corrupt",
        f"the base {path} is damaged",
        why=why,
        do="put it back from a copy of the folder, or "
        f"{_repair(path.rpartition('/')[0])}; then sturdis up",
    )


def newer_base(folder: str, why: str) -> DataError:
    """Say that the base in a data folder holds what is not known here; it may well be intact."""
    return DataError(
        "data.newer_server",
        f"the base in {folder} was written by a newer server",
        why=f"{why}; nothing was changed",
        do="run the command again with --server PATH, naming the release that wrote it; if that "
        "does not load it either, upgrade Sturdis, or put the base back from a copy of the folder",
    )


def decide(path: str, scan: Scan, *, last: bool, torn: int = 0) -> CutTail | None:
    """Decide what is cut off the file at `path`; None: nothing, it is whole.

    Args:
        path: The file, as told to people.
        scan: What it was found to be.
        last: Whether nothing is loaded after it.
        torn: How many bytes at its end are of one command that breaks off. They may be many, as a
            value is, and hold no write that was acknowledged.

    Raises:
        DataError: `data.corrupt`, `data.torn_earlier` or `data.long_tail`.
    """
    if scan.tail is Tail.NONE:
        return None
    if scan.tail is Tail.CORRUPT:
        raise _uncuttable("data.corrupt", path, scan, "no interrupted write explains what follows")
    if not last:
        why = f"it ends with {scan.tail.value}, and no server loads the files after it"
        raise _uncuttable("data.torn_earlier", path, scan, why)
    if scan.excess - torn > MAX_CUT:
        why = f"more than {units.human_bytes(MAX_CUT)} is not cut unasked: {scan.tail.value}"
        raise _uncuttable("data.long_tail", path, scan, why)
    return CutTail(path, scan.safe_end, scan.excess, scan.tail)


def _uncuttable(code: str, path: str, scan: Scan, why: str) -> DataError:
    odd = f"; the first byte that does not fit is {scan.fault}" if scan.fault < scan.size else ""
    parts, _, name = path.rpartition("/")
    beside = f"{_folder_of(parts)}/{CUT_FOLDER}"
    kept = f"{beside}/{name}.{scan.size}"
    truncate = " && ".join(
        shell_command(*words)
        for words in (
            ("mkdir", "-p", beside),
            ("mkdir", kept),  # fails the second time, before the copy would be overwritten
            ("cp", path, kept),
            ("truncate", "-c", "-s", str(scan.safe_end), path),
        )
    )
    return DataError(
        code,
        f"{path} is whole up to byte {scan.safe_end}, and {units.human_bytes(scan.excess)} follow",
        why=f"{why}{odd}",
        do=f"{_repair(path.rpartition('/')[0])} shows what of it can be kept, and asks; or lose "
        f"what follows with `{truncate}`, which keeps a copy; then sturdis up",
    )


def _repair(parts: str) -> str:
    """Return the command that repairs the data folder with the append-only file in `parts`."""
    return PLAIN.sturdis("repair", _folder_of(parts))


def _folder_of(parts: str) -> str:
    return parts.removesuffix(FOLDER).rstrip("/") or "."
