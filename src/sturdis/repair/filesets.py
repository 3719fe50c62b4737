"""Which files make up the append-only file: every plausible reading of a folder, the best first.

`appendonly.aof.2.base.rdb`, `appendonly.aof.3.incr.aof`: a rewrite begins a new increment and then
writes a base that holds all before it. So the numbers of both part after a rewrite that failed, and
an increment's is never below that of its base.

A manifest may be damaged, and a folder that was copied while its server rewrote the file has files
and a manifest of different moments. So the manifest is one reading among several:
docs/decisions/repair.md#readings.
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
    """What is known of a file that is there. Times are in seconds since 1970."""

    name: bytes
    size: int = 1
    first: int | None = None
    """When its first write was made; of an RDB, when it was begun. None: it does not say."""
    last: int | None = None
    """When its last write was made."""
    modified: float | None = None
    """When it was changed last by the file system, which a copy may have set to a later time."""
    is_empty: bool = False
    """Whether it is an RDB without a key."""
    is_whole: bool = True
    """Whether an RDB has the right checksum."""


_STAMP = re.compile(rb"#TS:([0-9]{10})\r\n|\r\n([0-9]{10})[0-9]{3}-[0-9]{1,9}\r\n")
"""An annotation, or the id of an event: both are written with the time of the server."""

WINDOW = 1 << 20
"""How many bytes at each end of an increment are searched for them."""


def write_times(name: bytes, text: bytes) -> tuple[int | None, int | None]:
    """Return when the first and the last write of a file were made; None: it does not say.

    A base holds events that are older than itself, and an annotation before them.
    """
    entry = _entry_of(_text(name))
    if entry is not None and entry.kind is FileKind.BASE:
        began = _STAMP.match(text)
        return (int(began[1]), int(began[1])) if began and began[1] else (None, None)
    ends = (text[:WINDOW], text[-WINDOW:])
    head, tail = ([int(one[1] or one[2]) for one in _STAMP.finditer(end)] for end in ends)
    return (head[0], tail[-1]) if head and tail else (None, None)


class Rank(NamedTuple):
    """What speaks against a reading, the weightiest first."""

    unread: int
    """Files with later writes that it does not load."""
    base_lost: bool
    holes: int
    """Places where an increment is missing."""
    base_damaged: bool
    omitted: int
    """Files that it does not load though the base may not hold them."""


_NOTHING_AGAINST = Rank(0, base_lost=False, holes=0, base_damaged=False, omitted=0)


@dataclass(frozen=True)
class FileSet:
    """One reading: the files that are loaded, in order, and what was wrong with what leads them."""

    base: ManifestEntry | None
    increments: tuple[ManifestEntry, ...]
    problem: str
    """What was found wrong with the manifest; empty: nothing, it is followed."""
    base_lost: bool
    """Whether there was a base, or must have been, and it is not there."""
    gap_before: frozenset[bytes]
    """Increments before which another one is missing."""
    undecided: tuple[str, ...] = ()
    """What is loaded though it may not belong to the rest, and why."""
    rank: Rank = _NOTHING_AGAINST

    @property
    def loaded(self) -> tuple[ManifestEntry, ...]:
        """All that are there, in the order in which a server loads them."""
        return (*((self.base,) if self.base else ()), *self.increments)


def is_part(name: str) -> bool:
    """Return whether servers give this name to a file of an append-only file."""
    return _entry_of(name) is not None


def increment_number(name: str) -> int:
    """Return the number in the name of an increment; 0 for any other file."""
    entry = _entry_of(name)
    return entry.sequence if entry and entry.kind is FileKind.INCREMENT else 0


def _entry_of(name: str) -> ManifestEntry | None:
    """Return a file's entry by its name; None: no server gives such a name."""
    encoded = name.encode(errors="surrogateescape")
    if name == guard.SINGLE_FILE:  # Redis 7 makes the one file of older releases the first base
        return ManifestEntry(encoded, 1, FileKind.BASE)
    found = _NAME.fullmatch(name)
    if found is None:
        return None
    kind = FileKind.BASE if found["base"] else FileKind.INCREMENT
    return ManifestEntry(encoded, int(found["number"]), kind)


def find(text: bytes | None, present: Collection[StoredFile]) -> tuple[FileSet, ...]:
    """Return every plausible reading, the best first; none: it is no append-only file.

    Args:
        text: The manifest; None: it is not there.
        present: The files beside it.
    """
    files = {file.name: file for file in present}
    manifest = _read(text, files)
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
        named = _ranked(_by_manifest(manifest, files), bases, increments, files)
        named = replace(named, rank=named.rank._replace(omitted=0))  # it knows what the base holds
        readings.append(named)
        problem = f"{guard.MANIFEST} does not fit the files: {_misfit(named)}"
    beginnings: list[ManifestEntry | None] = [*bases] or [None]
    for base in beginnings:
        for reading in _by_names(base, increments, files, problem):
            if reading.loaded not in [known.loaded for known in readings]:
                readings.append(_ranked(reading, bases, increments, files))
    return tuple(sorted((one for one in readings if one.loaded), key=lambda one: one.rank))


def _read(text: bytes | None, files: Mapping[bytes, StoredFile]) -> Manifest | str:
    """Return the manifest, or what is wrong with it."""
    if text is None:
        return f"{guard.MANIFEST} is missing"
    try:
        manifest = manifests.parse(text)
    except ManifestError as error:
        return f"{guard.MANIFEST} cannot be read: {error}"
    for entry in manifest.entries:
        if odd := _odd(entry, files):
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


def _odd(entry: ManifestEntry, files: Collection[bytes]) -> str:
    """Return what in an entry does not fit the name that servers give a file."""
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


def _misfit(named: FileSet) -> str:
    """Return why another reading than that of the manifest may be better."""
    if named.problem:
        return named.problem
    is_lost = "missing" if named.base_lost else "damaged, and older files are whole"
    return f"the base that it names is {is_lost}"


def _by_names(
    base: ManifestEntry | None,
    increments: Sequence[ManifestEntry],
    files: Mapping[bytes, StoredFile],
    problem: str,
) -> Iterator[FileSet]:
    """Yield the readings that begin with a base, None for those without one."""
    if base is None:
        yield _chain(None, increments, problem, ())
        return
    held = [_holds(files[base.name], base, files[one.name], one) for one in increments]
    if increments and increments[-1].sequence >= base.sequence:
        held[-1] = False  # the newest is behind every base
    certain = max((number + 1 for number, one in enumerate(held) if one), default=0)
    after = certain
    while after < len(held) and held[after] is None:
        after += 1
    doubtful = increments[certain:after]
    skipped = ", ".join(_text(one.name) for one in increments[:certain])
    told = f"{problem}; left out, as the base is newer: {skipped}" if skipped else problem
    notes = tuple(
        f"{_text(one.name)}: whether the base holds it already is not known; it is kept"
        for one in doubtful
    )
    yield _chain(base, increments[certain:], told, notes)
    if doubtful:
        yield _chain(base, increments[certain + len(doubtful) :], told, ())


APART = 1
"""Seconds by which two times have to differ: both are known to the second."""


def _holds(
    base: StoredFile, base_entry: ManifestEntry, file: StoredFile, entry: ManifestEntry
) -> bool | None:
    """Return whether a base holds all of an increment already; None: it is not known.

    A rewrite begins an increment and then the base: those before it end there, the others begin.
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


def _chain(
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


def _ranked(
    found: FileSet,
    bases: Sequence[ManifestEntry],
    increments: Sequence[ManifestEntry],
    files: Mapping[bytes, StoredFile],
) -> FileSet:
    """Return a reading with what speaks against it."""
    base = files[found.base.name] if found.base else None
    loaded = {entry.name for entry in found.loaded}
    latest = max((files[name].last or 0 for name in loaded), default=0)
    highest = max(map(_number, found.increments), default=0)
    unread = omitted = 0
    for entry in increments:
        file = files[entry.name]
        if entry.name in loaded or not file.size:
            continue
        held = _holds(base, found.base, file, entry) if base and found.base else False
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

    From the first increment that changes on, all get names that nothing has yet: the old set stays
    as it is until the new manifest takes the place of the old one.

    Args:
        found: The files.
        changed: Names of those whose content changes.
        present: Names that are taken.
        snapshots: Names of those that begin with an RDB.
    """
    highest = highest_number(found, present)
    entries: dict[bytes, ManifestEntry] = {}
    if found.base is not None:
        entries[found.base.name] = found.base
        if found.base.name in changed:
            kind = "base.rdb" if found.base.name in snapshots else "base.aof"
            entries[found.base.name] = _renamed(found.base, highest + 1, kind)
    is_new = False
    for entry in found.increments:
        is_new = is_new or entry.name in changed
        if is_new:
            highest += 1
        entries[entry.name] = _renamed(entry, highest, "incr.aof") if is_new else entry
    return entries


def highest_number(found: FileSet, present: Collection[bytes]) -> int:
    """Return the highest number that a file has; those above it are free."""
    numbers = [int(one["number"]) for name in present if (one := _NAME.fullmatch(_text(name)))]
    return max([*numbers, *map(_number, found.loaded)], default=0)


def written_anew(found: FileSet, present: Collection[bytes]) -> tuple[ManifestEntry, ManifestEntry]:
    """Return the entries of a base and an increment that take the place of all files."""
    number = highest_number(found, present) + 1
    stem = f"{guard.SINGLE_FILE}.{number}".encode()
    return (
        ManifestEntry(stem + b".base.rdb", number, FileKind.BASE),
        ManifestEntry(stem + b".incr.aof", number, FileKind.INCREMENT),
    )


def _renamed(old: ManifestEntry, number: int, kind: str) -> ManifestEntry:
    found = _NAME.fullmatch(_text(old.name))
    stem = found["stem"] if found else guard.SINGLE_FILE
    name = f"{stem}.{number}.{kind}".encode(errors="surrogateescape")
    return ManifestEntry(name, number, old.kind)


def _number(entry: ManifestEntry) -> int:
    return entry.sequence


def _text(name: bytes) -> str:
    return name.decode(errors="surrogateescape")
