"""Determine the `databases` setting needed to load existing data without corruption.

A server skips a SELECT that is out of range, and applies the following commands, such as FLUSHDB,
to the previous database.
"""

import mmap
import re
from pathlib import Path

from sturdis.access.local import files
from sturdis.access.local.data_folder import CONF_FILENAME, DataFolder, translate_os_errors
from sturdis.model import servers
from sturdis.model.aof import guard

_DATABASES_PATTERN = re.compile(rb"^databases ([0-9]+)$", re.MULTILINE)
_SELECT_PATTERN = re.compile(rb"\$6\r\n(?i:SELECT)\r\n\$[0-9]\r\n([0-9]{1,6})\r\n")


def databases_directive(folder: DataFolder) -> str:
    """Return the `databases` line for redis.conf, or an empty string to use the default.

    Raises:
        DataError: `data.not_writable` if the data directory cannot be read.
    """
    return render_directive(count_required_databases(folder.path))


def render_directive(count: int) -> str:
    """Return the `databases` line for `count` databases, or an empty string for the default."""
    return f"databases {count}\n" if count > servers.DEFAULT_DATABASE_COUNT else ""


def count_required_databases(path: Path) -> int:
    """Return how many databases a server needs to load a data directory.

    A rewrite leaves no SELECT in the AOF, so the previous start's setting counts too. RDB files
    need no check: a server refuses to load one with too many databases.

    Raises:
        DataError: `data.not_writable` if the data directory cannot be read.
    """
    with translate_os_errors(path):
        aof_folder = path / guard.AOF_DIRNAME
        if not aof_folder.exists():
            return servers.DEFAULT_DATABASE_COUNT
        conf = path / CONF_FILENAME
        previous = _DATABASES_PATTERN.search(files.read_small(conf)) if conf.exists() else None
        return max(
            int(previous[1]) if previous else 0,
            *map(_count_databases, aof_folder.glob("*.aof")),
            servers.DEFAULT_DATABASE_COUNT,
        )


def _count_databases(path: Path) -> int:
    """Return the database count required by the SELECT commands in a file."""
    if path.is_symlink() or not path.is_file() or not path.stat().st_size:
        return 0  # symlinks and pipes are rejected later
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        return max((int(match[1]) + 1 for match in _SELECT_PATTERN.finditer(data)), default=0)
