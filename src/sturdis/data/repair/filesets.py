"""Finds and ranks the sets of files that could make up a data directory's AOF.

Files have names like `appendonly.aof.2.base.rdb` and `appendonly.aof.3.incr.aof`. A rewrite opens a
new incremental file, then writes all earlier data to a new base file. The two sequence numbers
diverge after a failed rewrite, but an incremental file's number is never lower than its base
file's.

The manifest is treated as just one candidate, because it may be damaged, or out of sync if the
directory was copied during a rewrite. See docs/decisions/repair.md#readings.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from sturdis.model.aof import consistency, guard
from sturdis.model.aof import manifest as manifests
from sturdis.model.aof.consistency import FileMetadata
from sturdis.model.aof.manifest import FileKind, Manifest, ManifestEntry, ManifestError
from sturdis.model.bullmq.text import to_text

_FILENAME_PATTERN = re.compile(
    r"(?P<stem>.+)\.(?P<number>[1-9][0-9]{0,17})\.(?:(?P<base>base)\.(?:rdb|aof)|incr\.aof)"
)


@dataclass(frozen=True)
class StoredFile:
    """Metadata for an AOF file on disk. Times are Unix timestamps in seconds."""

    name: bytes
    size: int = 1
    first: int | None = None
    """Time of the first write or RDB creation, or None if unknown."""
    last: int | None = None
    """Time of the last write, or None if unknown."""
    modified: float | None = None
    """The file's mtime, which may have been updated by copying."""
    is_empty: bool = False
    """Whether the file is an RDB with no keys."""
    is_whole: bool = True
    """Whether the RDB checksum is valid."""


_TIMESTAMP_PATTERN = re.compile(rb"#TS:([0-9]{10})\r\n|\r\n([0-9]{10})[0-9]{3}-[0-9]{1,9}\r\n")
"""Matches a timestamp annotation or stream entry ID, both of which contain the server time."""

TIMESTAMP_WINDOW_BYTES = 1 << 20
"""Number of bytes to search for timestamps at each end of an incremental file."""


def find_write_time_range(name: bytes, text: bytes) -> tuple[int | None, int | None]:
    """Return the times of a file's first and last writes, each None if unknown.

    For a base file, only the leading annotation is used, since its events predate the file.
    """
    entry = _parse_filename(to_text(name))
    if entry is not None and entry.kind is FileKind.BASE:
        annotation = _TIMESTAMP_PATTERN.match(text)
        return (
            (int(annotation[1]), int(annotation[1]))
            if annotation and annotation[1]
            else (None, None)
        )
    ends = (text[:TIMESTAMP_WINDOW_BYTES], text[-TIMESTAMP_WINDOW_BYTES:])
    head, tail = (
        [int(match[1] or match[2]) for match in _TIMESTAMP_PATTERN.finditer(end)] for end in ends
    )
    return (head[0], tail[-1]) if head and tail else (None, None)


class FileSetRank(NamedTuple):
    """Sort key for candidate file sets, with the most serious penalty first."""

    unread: int
    """The number of skipped incremental files whose writes are missing from this set."""
    base_lost: bool
    holes: int
    """The number of gaps in the sequence of incremental files."""
    base_damaged: bool
    omitted: int
    """The number of skipped incremental files that may already be in the base file."""


_NO_PENALTY = FileSetRank(0, base_lost=False, holes=0, base_damaged=False, omitted=0)


@dataclass(frozen=True)
class FileSet:
    """A candidate AOF: the files to load, in order, and any problem with the manifest."""

    base: ManifestEntry | None
    increments: tuple[ManifestEntry, ...]
    problem: str
    """Description of the manifest problem, or an empty string if the manifest is used as is."""
    base_lost: bool
    """Whether an expected base file is missing."""
    gap_before: frozenset[bytes]
    """Names of incremental files whose predecessor is missing."""
    undecided: tuple[str, ...] = ()
    """Notes about loaded files that might not belong to this set."""
    rank: FileSetRank = _NO_PENALTY
    max_listed: int = 0
    """The highest sequence number in the manifest's filenames, even if that file is missing."""

    @property
    def loaded(self) -> tuple[ManifestEntry, ...]:
        """The existing files, in load order."""
        return (*((self.base,) if self.base else ()), *self.increments)


def is_aof_filename(name: str) -> bool:
    """Return whether this is the name of a base or incremental file."""
    return _parse_filename(name) is not None


def parse_increment_number(name: str) -> int:
    """Return the sequence number of an incremental file, or 0 for any other file."""
    entry = _parse_filename(name)
    return entry.sequence if entry and entry.kind is FileKind.INCREMENT else 0


def _parse_filename(name: str) -> ManifestEntry | None:
    """Parse an AOF filename into a manifest entry, or return None if it is invalid."""
    encoded = name.encode(errors="surrogateescape")
    if (
        name == guard.LEGACY_AOF_FILENAME
    ):  # Redis 7 adopts a legacy single-file AOF as its first base
        return ManifestEntry(encoded, 1, FileKind.BASE)
    match = _FILENAME_PATTERN.fullmatch(name)
    if match is None:
        return None
    kind = FileKind.BASE if match["base"] else FileKind.INCREMENT
    return ManifestEntry(encoded, int(match["number"]), kind)


def find_file_sets(text: bytes | None, present: Collection[StoredFile]) -> tuple[FileSet, ...]:
    """Return all plausible file sets, best first, or an empty tuple if there is no AOF.

    Args:
        text: The manifest contents, or None if it is missing.
        present: The files in the AOF directory.
    """
    files = {file.name: file for file in present}
    manifest = _read_manifest(text, files)
    entries = [entry for entry in map(_parse_filename, map(to_text, files)) if entry]
    bases = sorted(
        (entry for entry in entries if entry.kind is FileKind.BASE), key=_get_sequence, reverse=True
    )
    increments = sorted(
        (entry for entry in entries if entry.kind is FileKind.INCREMENT), key=_get_sequence
    )
    file_sets: list[FileSet] = []
    problem = manifest if isinstance(manifest, str) else ""
    if isinstance(manifest, Manifest):
        manifest_set = _rank_file_set(
            _build_set_from_manifest(manifest, files), bases, increments, files
        )
        # Trust the manifest about which incremental files the base includes.
        manifest_set = replace(manifest_set, rank=manifest_set.rank._replace(omitted=0))
        file_sets.append(manifest_set)
        problem = (
            f"{guard.MANIFEST_FILENAME} does not match the files: "
            f"{_describe_manifest_mismatch(manifest_set)}"
        )
    possible_bases: list[ManifestEntry | None] = [*bases] or [None]
    for base in possible_bases:
        for file_set in _infer_sets_from_names(base, increments, files, problem):
            if file_set.loaded not in [existing.loaded for existing in file_sets]:
                file_sets.append(_rank_file_set(file_set, bases, increments, files))
    listed = filter(None, map(_parse_filename, to_text(text or b"").split()))
    max_listed = max(map(_get_sequence, listed), default=0)
    return tuple(
        sorted(
            (replace(found, max_listed=max_listed) for found in file_sets if found.loaded),
            key=lambda candidate: candidate.rank,
        )
    )


def _read_manifest(text: bytes | None, files: Mapping[bytes, StoredFile]) -> Manifest | str:
    """Return the parsed manifest, or an error message."""
    if text is None:
        return f"{guard.MANIFEST_FILENAME} is missing"
    try:
        manifest = manifests.parse(text)
    except ManifestError as error:
        return f"{guard.MANIFEST_FILENAME} is invalid: {error}"
    for entry in manifest.entries:
        if entry_problem := _check_entry(entry, files):
            return f"{guard.MANIFEST_FILENAME} is damaged: {entry_problem}"
    if not manifest.increments:
        return f"{guard.MANIFEST_FILENAME} does not list any incremental file"
    if all(entry.name in files for entry in manifest.active_files):
        may_be_first = manifest.base is None
        facts = {
            name: FileMetadata(
                0 if may_be_first and file.is_empty else file.size,
                int((file.modified or 0) * 1e9),
            )
            for name, file in files.items()
        }
        if problem := consistency.find_problem(manifest, facts):
            return f"{guard.MANIFEST_FILENAME} does not match the files: {problem}"
    return manifest


def _check_entry(entry: ManifestEntry, files: Collection[bytes]) -> str:
    """Describe any mismatch between a manifest entry and its filename, or return ""."""
    name = to_text(entry.name)
    parsed_entry = _parse_filename(name)
    if parsed_entry is None:
        return "" if entry.name in files else f"it lists {name}, which is not a valid AOF file name"
    if parsed_entry.sequence != entry.sequence:
        return f"it lists {name} with the sequence number {entry.sequence}"
    if entry.kind not in (FileKind.HISTORY, parsed_entry.kind):
        return (
            f"it lists {name} as {'a base' if entry.kind is FileKind.BASE else 'an incremental'} "
            "file, which contradicts its name"
        )
    return ""


def _build_set_from_manifest(manifest: Manifest, files: Collection[bytes]) -> FileSet:
    """Return the file set listed in the manifest, excluding missing files."""
    base = manifest.base
    base_lost = base is not None and base.name not in files
    present = [entry for entry in manifest.increments if entry.name in files]
    missing = [entry for entry in manifest.increments if entry.name not in files]
    gaps = frozenset(
        next((entry.name for entry in present if entry.sequence > missing_entry.sequence), b"")
        for missing_entry in missing
    )
    names = [to_text(entry.name) for entry in missing]
    return FileSet(
        base=None if base_lost else base,
        increments=tuple(present),
        problem=f"missing: {', '.join(names)}" if names else "",
        base_lost=base_lost,
        gap_before=gaps - {b""},
    )


def _describe_manifest_mismatch(manifest_set: FileSet) -> str:
    """Explain why the manifest might list the wrong files."""
    if manifest_set.problem:
        return manifest_set.problem
    condition = "missing" if manifest_set.base_lost else "damaged, but older files are intact"
    return f"the base file that it lists is {condition}"


def _infer_sets_from_names(
    base: ManifestEntry | None,
    increments: Sequence[ManifestEntry],
    files: Mapping[bytes, StoredFile],
    problem: str,
) -> Iterator[FileSet]:
    """Yield the file sets implied by the filenames, starting from an optional base file."""
    if base is None:
        yield _build_file_set(None, increments, problem, ())
        return
    in_base = [
        _base_contains(files[base.name], base, files[entry.name], entry) for entry in increments
    ]
    if increments and increments[-1].sequence >= base.sequence:
        in_base[-1] = False  # the newest incremental file is never in a base file
    first_kept = max((number + 1 for number, is_in in enumerate(in_base) if is_in), default=0)
    ambiguous_end = first_kept
    while ambiguous_end < len(in_base) and in_base[ambiguous_end] is None:
        ambiguous_end += 1
    ambiguous = increments[first_kept:ambiguous_end]
    skipped = ", ".join(to_text(entry.name) for entry in increments[:first_kept])
    description = (
        f"{problem} (skipping {skipped}, because the base file is newer)" if skipped else problem
    )
    notes = tuple(
        f"{to_text(entry.name)} is kept, although the base file may already contain its writes"
        for entry in ambiguous
    )
    yield _build_file_set(base, increments[first_kept:], description, notes)
    if ambiguous:
        yield _build_file_set(base, increments[first_kept + len(ambiguous) :], description, ())


TIME_TOLERANCE_SECONDS = 1
"""Tolerance in seconds when comparing write times, which are rounded to seconds."""


def _base_contains(
    base: StoredFile, base_entry: ManifestEntry, file: StoredFile, entry: ManifestEntry
) -> bool | None:
    """Return whether a base file includes an incremental file's writes, or None if unknown.

    Incremental files included in the base end before the base was started. All others start at or
    after that time.
    """
    if entry.sequence < base_entry.sequence:
        return True
    if base.first is not None:
        times = [time for time in (file.first, file.last, file.modified) if time is not None]
        is_before = bool(times) and min(times) < base.first - TIME_TOLERANCE_SECONDS
        is_after = file.last is not None and file.last > base.first + TIME_TOLERANCE_SECONDS
        if is_before != is_after:
            return is_before
    return False if base_entry.sequence == 1 else None


def _build_file_set(
    base: ManifestEntry | None,
    increments: Sequence[ManifestEntry],
    problem: str,
    undecided: tuple[str, ...],
) -> FileSet:
    numbers = [1 if base and base.sequence == 1 else None, *map(_get_sequence, increments)]
    gaps = frozenset(
        entry.name
        for entry, previous in zip(increments, numbers, strict=False)
        if previous is not None and entry.sequence > previous + (entry is not increments[0])
    )
    return FileSet(
        base=base,
        increments=tuple(increments),
        problem=problem,
        base_lost=base is None,
        gap_before=gaps,
        undecided=undecided,
    )


def _rank_file_set(
    file_set: FileSet,
    bases: Sequence[ManifestEntry],
    increments: Sequence[ManifestEntry],
    files: Mapping[bytes, StoredFile],
) -> FileSet:
    """Return the file set with its `rank` filled in."""
    base = files[file_set.base.name] if file_set.base else None
    loaded = {entry.name for entry in file_set.loaded}
    latest = max((files[name].last or 0 for name in loaded), default=0)
    max_sequence = max(map(_get_sequence, file_set.increments), default=0)
    unread = omitted = 0
    for entry in increments:
        file = files[entry.name]
        if entry.name in loaded or not file.size:
            continue
        is_in_base = (
            _base_contains(base, file_set.base, file, entry) if base and file_set.base else False
        )
        if entry.sequence < max_sequence:
            unread += is_in_base is False
            omitted += is_in_base is None
        elif not is_in_base:
            unread += (
                not latest or file.last is None or file.last >= latest - TIME_TOLERANCE_SECONDS
            )
    base_lost = file_set.base_lost or (file_set.base is None and bool(bases))
    base_damaged = base is not None and not base.is_whole
    rank = FileSetRank(
        unread=unread,
        base_lost=base_lost,
        holes=len(file_set.gap_before),
        base_damaged=base_damaged,
        omitted=omitted,
    )
    return replace(file_set, base_lost=base_lost, rank=rank)


def plan_renames(
    found: FileSet,
    changed: Collection[bytes],
    present: Collection[bytes],
    snapshots: Collection[bytes] = (),
) -> dict[bytes, ManifestEntry]:
    """Map each current filename to its manifest entry after the repair.

    The first changed increment and all after it get unused names, so the old set stays intact until
    the manifest is replaced.

    Args:
        found: The file set being repaired.
        changed: Names of the modified files.
        present: Filenames already in use.
        snapshots: Names of the files that start with an RDB.
    """
    max_sequence = get_max_sequence(found, present)
    entries: dict[bytes, ManifestEntry] = {}
    if found.base is not None:
        entries[found.base.name] = found.base
        if found.base.name in changed:
            kind = "base.rdb" if found.base.name in snapshots else "base.aof"
            entries[found.base.name] = _renumber(found.base, max_sequence + 1, kind)
    is_new = False
    for entry in found.increments:
        is_new = is_new or entry.name in changed
        if is_new:
            max_sequence += 1
        entries[entry.name] = _renumber(entry, max_sequence, "incr.aof") if is_new else entry
    return entries


def get_max_sequence(found: FileSet, present: Collection[bytes]) -> int:
    """Return the highest sequence number in use.

    This includes the missing files that the old manifest lists. If a new file took such a name,
    that manifest would load it in addition to the original, after an interruption or an undo.
    """
    matches = (_FILENAME_PATTERN.fullmatch(to_text(name)) for name in present)
    numbers = [int(match["number"]) for match in matches if match]
    return max([found.max_listed, *numbers, *map(_get_sequence, found.loaded)])


def build_rewrite_entries(
    found: FileSet, present: Collection[bytes]
) -> tuple[ManifestEntry, ManifestEntry]:
    """Return manifest entries for a new base and incremental file that replace all others."""
    number = get_max_sequence(found, present) + 1
    stem = f"{guard.LEGACY_AOF_FILENAME}.{number}".encode()
    return (
        ManifestEntry(stem + b".base.rdb", number, FileKind.BASE),
        ManifestEntry(stem + b".incr.aof", number, FileKind.INCREMENT),
    )


def _renumber(old: ManifestEntry, number: int, kind: str) -> ManifestEntry:
    match = _FILENAME_PATTERN.fullmatch(to_text(old.name))
    stem = match["stem"] if match else guard.LEGACY_AOF_FILENAME
    name = f"{stem}.{number}.{kind}".encode(errors="surrogateescape")
    return ManifestEntry(name, number, old.kind)


def _get_sequence(entry: ManifestEntry) -> int:
    return entry.sequence
