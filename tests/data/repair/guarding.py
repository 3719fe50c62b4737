"""Check that a repaired directory passes the startup AOF check without truncation."""

import functools
import os
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

from sturdis.access.local import aof_guard, binaries
from sturdis.access.local.data_folder import DataFolder
from sturdis.errors import DataError
from sturdis.model.aof.guard import FOLDER

_inspect = functools.cache(binaries.inspect)


def objection(data: Path, server: str) -> str:
    """Return why the startup AOF check would reject or truncate the data, or an empty string.

    The check runs on a copy, so it always does a full scan.
    """
    with tempfile.TemporaryDirectory(prefix="rep-", dir="/tmp") as copy:
        if (data / FOLDER).exists():
            shutil.copytree(data / FOLDER, Path(copy) / FOLDER)
        with closing(DataFolder(Path(copy), os.open(os.devnull, os.O_RDONLY))) as folder:
            try:
                result = aof_guard.make_safe(folder, _inspect(server))
            except DataError as error:
                return f"{error.code}: {error.what}; {error.why}"
    return f"it cuts {result.cut}" if result and result.cut else ""
