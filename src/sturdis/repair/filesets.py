"""Finds and ranks the candidate sets of files ("readings") that may make up a folder's AOF.

`appendonly.aof.2.base.rdb`, `appendonly.aof.3.incr.aof`: a rewrite opens a new increment, then
writes a base with everything before it. So the two sequence numbers diverge after a failed rewrite,
and an increment's is never below that of its base.

The manifest may be damaged, and in a folder copied during a rewrite it may be older or newer than
the files. So it is only one reading among several: docs/decisions/repair.md#readings.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from sturdis.aof import consistency, guard
from sturdis.aof import manifest as manifests
from sturdis.aof.consistency import FileFacts
from sturdis.aof.manifest import FileKind, Manifest, ManifestEntry, ManifestError

_NAME = re.compile(
    r"(?P<stem>.+)\.(?P<number>[1-9][0-9]{0,17})\.(?:(?P<base>base)\.(?:rdb|aof)|incr\.aof)"
)


@dataclass(frozen=True)
class StoredFile:
    """Facts about an existing file. Times are Unix seconds."""

    name: bytes
    size: int = 1
    first: int | None = None
    """Time of the first write, or the start of an RDB; None if unknown."""
    last: int | None = None
    """Time of the last write."""
    modified: float | None = None
    """The file's mtime, which a copy may have moved forward."""
    is_empty: bool = False
    """Whether it is an RDB without a key."""
    is_whole: bool = True
    """Whether an RDB has the right checksum."""


_TIMESTAMP = re.compile(rb"#TS:([0-9]{10})\r\n|\r\n([0-9]{10})[0-9]{3}-[0-9]{1,9}\r\n")
"""A timestamp annotation or a stream entry ID: both carry the server's time."""

WINDOW = 1 << 20
"""Bytes at each end of an increment that are searched for timestamps."""


def write_times(name: bytes, text: bytes) -> tuple[int | None, int | None]:
    """Return the times of a file's first and last write; None if unknown.

    For a base only the leading annotation counts: its events are older than the file.
    """
    entry = _entry_of(_text(name))
    if entry is not None and entry.kind is FileKind.BASE:
        began = _TIMESTAMP.match(text)
        return (int(began[1]), int(began[1])) if began and began[1] else (None, None)
    ends = (text[:WINDOW], text[-WINDOW:])
    head, tail = ([int(one[1] or one[2]) for one in _TIMESTAMP.finditer(end)] for end in ends)
    return (head[0], tail[-1]) if head and tail else (None, None)


class Rank(NamedTuple):
    """The penalties of a reading, the most serious first."""

    unread: int
    """Files with later writes that it does not load."""
    base_lost: bool
    holes: int
    """Places where an increment is missing."""
    base_damaged: bool
    omitted: int
    """Skipped files that the base may not contain."""


_NO_PENALTY = Rank(0, base_lost=False, holes=0, base_damaged=False, omitted=0)


@dataclass(frozen=True)
class FileSet:
    """One reading: the files to load, in order, and any problem with the manifest."""

    base: ManifestEntry | None
    increments: tuple[ManifestEntry, ...]
    problem: str
    """The problem with the manifest; empty if the manifest is followed."""
    base_lost: bool
    """Whether a base is missing that must have existed."""
    gap_before: frozenset[bytes]
    """The increments that follow a missing one."""
    undecided: tuple[str, ...] = ()
    """Notes on files that are loaded although they may not belong to the set."""
    rank: Rank = _NO_PENALTY

    @property
    def loaded(self) -> tuple[ManifestEntry, ...]:
        """The existing files, in load order."""
        return (*((self.base,) if self.base else ()), *self.increments)


def is_part(name: str) -> bool:
    """Return whether this is the name of a base or incremental file."""
    return _entry_of(name) is not None


def increment_number(name: str) -> int:
    """Return the number in the name of an increment; 0 for any other file."""
    entry = _entry_of(name)
    return entry.sequence if entry and entry.kind is FileKind.INCREMENT else 0


def _entry_of(name: str) -> ManifestEntry | None:
    """Return the manifest entry that a file name implies; None if it is no AOF file's name."""
    encoded = name.encode(errors="surrogateescape")
    if name == guard.SINGLE_FILE:  # Redis 7 makes the one file of older releases the first base
        return ManifestEntry(encoded, 1, FileKind.BASE)
    found = _NAME.fullmatch(name)
    if found is None:
        return None
    kind = FileKind.BASE if found["base"] else FileKind.INCREMENT
    return ManifestEntry(encoded, int(found["number"]), kind)


def find(text: bytes | None, present: Collection[StoredFile]) -> tuple[FileSet, ...]:
    """Return every plausible reading, best first; none if the folder has no AOF.

    Args:
        text: The manifest's content; None if it is missing.
        present: The files in its folder.
    """
    files = {file.name: file for file in present}
    manifest = _read_manifest(text, files)
    entries = [entry for entry in map(_entry_of, map(_text, files)) if entry]
    bases = sorted(
        (entry for entry in entries if entry.kind is FileKind.BASE), key=_number, reverse=True
    )
    increments = sorted(
        (entry for entry in entries if entry.kind is FileKind.INCREMENT), key=_number
    )
    readings: list[FileSet] = []
    problem = manifest if isinstance(manifest, str) else ""
    if isinstance(manifest, Manifest):
        named = _with_rank(_by_manifest(manifest, files), bases, increments, files)
        named = replace(named, rank=named.rank._replace(omitted=0))  # it knows what the base holds
        readings.append(named)
        problem = f"{guard.MANIFEST} does not fit the files: {_manifest_doubt(named)}"
    beginnings: list[ManifestEntry | None] = [*bases] or [None]
    for base in beginnings:
        for reading in _by_names(base, increments, files, problem):
            if reading.loaded not in [known.loaded for known in readings]:
                readings.append(_with_rank(reading, bases, increments, files))
    return tuple(sorted((one for one in readings if one.loaded), key=lambda one: one.rank))


def _read_manifest(text: bytes | None, files: Mapping[bytes, StoredFile]) -> Manifest | str:
    """Return the manifest, or what is wrong with it."""
    if text is None:
        return f"{guard.MANIFEST} is missing"
    try:
        manifest = manifests.parse(text)
    except ManifestError as error:
        return f"{guard.MANIFEST} cannot be read: {error}"
    for entry in manifest.entries:
        if odd := _entry_problem(entry, files):
            return f"{guard.MANIFEST} is damaged: {odd}"
    if not manifest.increments:
        return f"{guard.MANIFEST} names no increment"
    if all(entry.name in files for entry in manifest.loaded):
        may_be_first = manifest.base is None
        facts = {
            name: FileFacts(
                0 if may_be_first and file.is_empty else file.size,
                int((file.modified or 0) * 1e9),
            )
            for name, file in files.items()
        }
        if problem := consistency.find_problem(manifest, facts):
            return f"{guard.MANIFEST} does not fit the files: {problem}"
    return manifest


def _entry_problem(entry: ManifestEntry, files: Collection[bytes]) -> str:
    """Return how an entry contradicts its file name; empty if it does not."""
    name = _text(entry.name)
    usual = _entry_of(name)
    if usual is None:
        return "" if entry.name in files else f"it names {name}, which no server writes"
    if usual.sequence != entry.sequence:
        return f"{name} has the number {entry.sequence} in it"
    if entry.kind not in (FileKind.HISTORY, usual.kind):
        return f"{name} is no {'base' if entry.kind is FileKind.BASE else 'increment'} by its name"
    return ""


def _by_manifest(manifest: Manifest, files: Collection[bytes]) -> FileSet:
    base = manifest.base
    base_lost = base is not None and base.name not in files
    there = [entry for entry in manifest.increments if entry.name in files]
    missing = [entry for entry in manifest.increments if entry.name not in files]
    gaps = frozenset(
        next((entry.name for entry in there if entry.sequence > gone.sequence), b"")
        for gone in missing
    )
    names = [_text(entry.name) for entry in missing]
    return FileSet(
        None if base_lost else base,
        tuple(there),
        f"missing: {', '.join(names)}" if names else "",
        base_lost,
        gaps - {b""},
    )


def _manifest_doubt(named: FileSet) -> str:
    """Return why the manifest may list the wrong files."""
    if named.problem:
        return named.problem
    is_lost = "missing" if named.base_lost else "damaged, and older files are intact"
    return f"the base that it names is {is_lost}"


def _by_names(
    base: ManifestEntry | None,
    increments: Sequence[ManifestEntry],
    files: Mapping[bytes, StoredFile],
    problem: str,
) -> Iterator[FileSet]:
    """Yield the readings that start with `base`, or without a base if that is None."""
    if base is None:
        yield _file_set(None, increments, problem, ())
        return
    held = [_base_contains(files[base.name], base, files[one.name], one) for one in increments]
    if increments and increments[-1].sequence >= base.sequence:
        held[-1] = False  # the newest increment follows every base
    certain = max((number + 1 for number, one in enumerate(held) if one), default=0)
    after = certain
    while after < len(held) and held[after] is None:
        after += 1
    doubtful = increments[certain:after]
    skipped = ", ".join(_text(one.name) for one in increments[:certain])
    told = f"{problem}; left out, as the base is newer: {skipped}" if skipped else problem
    notes = tuple(
        f"{_text(one.name)}: kept, although the base may already contain it" for one in doubtful
    )
    yield _file_set(base, increments[certain:], told, notes)
    if doubtful:
        yield _file_set(base, increments[certain + len(doubtful) :], told, ())


APART = 1
"""Seconds by which two times must differ, since both are rounded to seconds."""


def _base_contains(
    base: StoredFile, base_entry: ManifestEntry, file: StoredFile, entry: ManifestEntry
) -> bool | None:
    """Return whether a base already contains an increment; None if unknown.

    Increments in the base end before the base was started; all others begin then or later.
    """
    if entry.sequence < base_entry.sequence:
        return True
    if base.first is not None:
        early = [at for at in (file.first, file.last, file.modified) if at is not None]
        is_before = bool(early) and min(early) < base.first - APART
        is_after = file.last is not None and file.last > base.first + APART
        if is_before != is_after:
            return is_before
    return False if base_entry.sequence == 1 else None


def _file_set(
    base: ManifestEntry | None,
    increments: Sequence[ManifestEntry],
    problem: str,
    undecided: tuple[str, ...],
) -> FileSet:
    numbers = [1 if base and base.sequence == 1 else None, *map(_number, increments)]
    gaps = frozenset(
        entry.name
        for entry, before in zip(increments, numbers, strict=False)
        if before is not None and entry.sequence > before + (entry is not increments[0])
    )
    return FileSet(base, tuple(increments), problem, base is None, gaps, undecided)


def _with_rank(
    found: FileSet,
    bases: Sequence[ManifestEntry],
    increments: Sequence[ManifestEntry],
    files: Mapping[bytes, StoredFile],
) -> FileSet:
    """Return the reading with its penalties."""
    base = files[found.base.name] if found.base else None
    loaded = {entry.name for entry in found.loaded}
    latest = max((files[name].last or 0 for name in loaded), default=0)
    highest = max(map(_number, found.increments), default=0)
    unread = omitted = 0
    for entry in increments:
        file = files[entry.name]
        if entry.name in loaded or not file.size:
            continue
        held = _base_contains(base, found.base, file, entry) if base and found.base else False
        if entry.sequence < highest:
            unread += held is False
            omitted += held is None
        elif not held:
            unread += not latest or file.last is None or file.last >= latest - APART
    lost = found.base_lost or (found.base is None and bool(bases))
    damaged = base is not None and not base.is_whole
    rank = Rank(unread, lost, len(found.gap_before), damaged, omitted)
    return replace(found, base_lost=lost, rank=rank)


def renamed(
    found: FileSet,
    changed: Collection[bytes],
    present: Collection[bytes],
    snapshots: Collection[bytes] = (),
) -> dict[bytes, ManifestEntry]:
    """Return the new entry of each file that is loaded.

    The first changed increment and all after it get unused names, so the old set stays intact until
    the manifest is replaced.

    Args:
        found: The files.
        changed: Names of the files whose content changes.
        present: Names that are taken.
        snapshots: Names of the files that begin with an RDB.
    """
    highest = highest_number(found, present)
    entries: dict[bytes, ManifestEntry] = {}
    if found.base is not None:
        entries[found.base.name] = found.base
        if found.base.name in changed:
            kind = "base.rdb" if found.base.name in snapshots else "base.aof"
            entries[found.base.name] = _renumber(found.base, highest + 1, kind)
    is_new = False
    for entry in found.increments:
        is_new = is_new or entry.name in changed
        if is_new:
            highest += 1
        entries[entry.name] = _renumber(entry, highest, "incr.aof") if is_new else entry
    return entries


def highest_number(found: FileSet, present: Collection[bytes]) -> int:
    """Return the highest sequence number in use."""
    numbers = [int(one["number"]) for name in present if (one := _NAME.fullmatch(_text(name)))]
    return max([*numbers, *map(_number, found.loaded)], default=0)


def written_anew(found: FileSet, present: Collection[bytes]) -> tuple[ManifestEntry, ManifestEntry]:
    """Return the entries of a new base and increment that replace all files."""
    number = highest_number(found, present) + 1
    stem = f"{guard.SINGLE_FILE}.{number}".encode()
    return (
        ManifestEntry(stem + b".base.rdb", number, FileKind.BASE),
        ManifestEntry(stem + b".incr.aof", number, FileKind.INCREMENT),
    )


def _renumber(old: ManifestEntry, number: int, kind: str) -> ManifestEntry:
    found = _NAME.fullmatch(_text(old.name))
    stem = found["stem"] if found else guard.SINGLE_FILE
    name = f"{stem}.{number}.{kind}".encode(errors="surrogateescape")
    return ManifestEntry(name, number, old.kind)


def _number(entry: ManifestEntry) -> int:
    return entry.sequence


def _text(name: bytes) -> str:
    return name.decode(errors="surrogateescape")
