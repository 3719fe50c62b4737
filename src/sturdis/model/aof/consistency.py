"""Checks that a manifest matches the files on disk and can be loaded without data loss.

Redis ignores files that are not in the manifest and deletes files marked as history. It numbers new
files based on the manifest, overwriting any existing file with the same name. A corrupt byte, a
missing line or an outdated manifest can therefore cause an entire file to be lost.
"""

import re
from collections.abc import Iterator, Mapping

from msgspec import Struct

from sturdis.model.aof.manifest import FileKind, Manifest, ManifestEntry

_AOF_FILENAME_PATTERN = re.compile(
    rb"appendonly\.aof\.(?P<number>[1-9][0-9]{0,17})\.(?P<kind>base|incr)\.(?:rdb|aof)"
)
_REDIS_6_BASE = b"appendonly.aof"
"""Name of the first base file in a folder upgraded from Redis 6."""


class FileMetadata(Struct, frozen=True):
    """Size and modification time of a file."""

    size: int
    """The size in bytes. A base file with no keys counts as 0."""
    modified: int
    """Modification time in nanoseconds."""


class _NumberedFile(Struct, frozen=True):
    """A file's kind and sequence number, taken from its name."""

    name: bytes
    is_base: bool
    number: int


def find_problem(manifest: Manifest, files: Mapping[bytes, FileMetadata]) -> str:
    """Explain why loading the manifest would lose data, or return an empty string if safe.

    Args:
        manifest: The manifest to check.
        files: All files in the AOF directory by name, including the active files.
    """
    return next(_iter_problems(manifest, files), "")


def _iter_problems(manifest: Manifest, files: Mapping[bytes, FileMetadata]) -> Iterator[str]:
    names = [entry.name for entry in manifest.active_files]
    for name in sorted(set(names)):
        if names.count(name) > 1:
            yield f"it lists {_decode_name(name)} twice"
    state = _ServerView(manifest, files)
    for name in sorted(files):
        file = _parse_name(name, manifest)
        if file is None:
            continue
        if name in names:
            if file.number > state.get_last_sequence(is_base=file.is_base):
                yield (
                    f"its sequence number for {_decode_name(name)} is too low, so a server would "
                    "overwrite the file"
                )
        elif state.is_misnamed(file):
            yield f"it lists a different file in place of {_decode_name(name)}"
        elif files[name].size and not state.is_superseded(file):
            why = "which contains data that a server would ignore or delete"
            yield f"it does not list {_decode_name(name)}, {why}"


class _ServerView:
    """The manifest as a server interprets it."""

    def __init__(self, manifest: Manifest, files: Mapping[bytes, FileMetadata]) -> None:
        self._files = files
        self._base = manifest.base
        self._increments = manifest.increments
        self._history = {entry.name for entry in manifest.entries if entry.kind is FileKind.HISTORY}

    def get_last_sequence(self, *, is_base: bool) -> int:
        """Return the sequence number of the latest base or incremental file, or 0 if none."""
        if is_base:
            return self._base.sequence if self._base else 0
        return self._increments[-1].sequence if self._increments else 0

    def is_misnamed(self, file: _NumberedFile) -> bool:
        """Return whether the manifest lists this sequence number under another file's name."""
        entries = [self._base] if file.is_base else self._increments
        return any(
            entry and entry.sequence == file.number != _get_file_sequence(entry)
            for entry in entries
        )

    def is_superseded(self, file: _NumberedFile) -> bool:
        """Return whether the loaded files already contain this file's data."""
        if self._base is None or file.number > self.get_last_sequence(is_base=file.is_base):
            return self._is_from_unfinished_rewrite(file)
        base_sequence = _get_file_sequence(self._base)
        if file.is_base:
            return file.number < base_sequence
        first = self._increments[0].sequence
        if file.number < base_sequence <= first:
            return True
        # after failed rewrites, the successful one replaced more than one increment
        file_mtime = self._files[file.name].modified
        base_mtime = self._files[self._base.name].modified
        return file.number < first and file_mtime <= base_mtime

    def _is_from_unfinished_rewrite(self, file: _NumberedFile) -> bool:
        """Return whether a rewrite renamed this file but died before updating the manifest.

        In that case the manifest already lists the increment that the rewrite opened.
        """
        is_history = file.name in self._history
        return (
            file.is_base and self._base is not None and not is_history and len(self._increments) > 1
        )


def _parse_name(name: bytes, manifest: Manifest) -> _NumberedFile | None:
    """Parse a file's sequence number and kind, or return None if Redis would ignore it."""
    if match := _AOF_FILENAME_PATTERN.fullmatch(name):
        return _NumberedFile(name, match["kind"] == b"base", int(match["number"]))
    if name == _REDIS_6_BASE:
        return _NumberedFile(name, is_base=True, number=1)
    entry = next((item for item in manifest.entries if item.name == name), None)
    if entry is None or entry.kind is not FileKind.HISTORY:
        return None
    return _NumberedFile(name, is_base=False, number=entry.sequence)


def _get_file_sequence(entry: ManifestEntry) -> int:
    match = _AOF_FILENAME_PATTERN.fullmatch(entry.name)
    return int(match["number"]) if match else entry.sequence


def _decode_name(name: bytes) -> str:
    return name.decode(errors="backslashreplace")
