"""Parses a server's config file and its includes."""

import glob
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

UNITS = {"k": 10**3, "kb": 2**10, "m": 10**6, "mb": 2**20, "g": 10**9, "gb": 2**30, "b": 1, "": 1}
"""The multiplier of each size suffix in redis.conf."""

SIZE_PATTERN = re.compile(r"(\d+)([kmg]?b?)", re.IGNORECASE)

MAX_INCLUDE_DEPTH = 5
"""Maximum depth of `include`, which stops include cycles."""


def read(path: Path) -> Mapping[str, str]:
    """Return the settings in a config file. If a setting is repeated, the last value wins.

    Raises:
        OSError: The file, or a file that it includes, cannot be read.
    """
    settings = {}
    for _file, name, value in _iter_directives(path, MAX_INCLUDE_DEPTH):
        if name == "include":  # a file that was not read, and could override any setting
            Path(value).stat()  # raises the reason
            continue
        size = SIZE_PATTERN.fullmatch(value) if name == "maxmemory" else None
        settings[name] = str(int(size[1]) * UNITS[size[2].lower()]) if size else value
    return settings


def includes_file(path: Path, file: Path) -> bool:
    """Return whether the config file at `path` is or includes `file`."""
    try:
        return path.samefile(file) or any(
            used.samefile(file) for used, _, _ in _iter_directives(path, MAX_INCLUDE_DEPTH)
        )
    except OSError:
        return False


def _iter_directives(path: Path, depth: int) -> Iterator[tuple[Path, str, str]]:
    for line in path.read_text(errors="replace").splitlines():
        name, *rest = line.split(None, 1) or [""]
        value = "".join(rest).strip().strip("\"'")
        if name.lower() == "include":
            matches = glob.glob(value) if depth else ()  # noqa: PTH207  a path with a pattern
            if not glob.has_magic(value) and not matches:
                yield path, "include", value
            for included in sorted(matches):
                yield from _iter_directives(Path(included), depth - 1)
        elif name and not name.startswith("#"):
            yield path, name.lower(), value
