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
from sturdis.model.aof.guard import AOF_DIRNAME

_inspect = functools.cache(binaries.inspect)


def find_startup_problem(data: Path, server: str) -> str:
    """Return why the startup AOF check would reject or truncate the data, or an empty string.

    The check runs on a copy, so it always does a full scan.
    """
    with tempfile.TemporaryDirectory(prefix="rep-", dir="/tmp") as copy:
        if (data / AOF_DIRNAME).exists():
            shutil.copytree(data / AOF_DIRNAME, Path(copy) / AOF_DIRNAME)
        with closing(DataFolder(Path(copy), os.open(os.devnull, os.O_RDONLY))) as folder:
            try:
                result = aof_guard.check_and_repair(folder, _inspect(server))
            except DataError as error:
                return f"{error.code}: {error.what}; {error.why}"
    return f"it cuts {result.cut}" if result and result.cut else ""
