"""Temporary directories for loading backups."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sturdis.errors import DataError


@contextmanager
def temporary_folder(purpose: str) -> Iterator[Path]:
    """Yield a private folder that is removed when the block ends.

    Raises:
        DataError: `data.not_writable`.
    """
    try:
        folder = tempfile.TemporaryDirectory(prefix=f"sturdis-{purpose}-")
    except OSError as error:
        raise DataError(
            "data.not_writable",
            "cannot create a temporary directory to load the backup into",
            why=error.strerror or str(error),
            do="set TMPDIR to a writable directory with enough space for the data. For a "
            "Kubernetes deployment, run the command on your own machine with --context",
        ) from error
    with folder as path:
        yield Path(path)
