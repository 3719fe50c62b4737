"""A temporary folder, for the data that a backup is loaded into."""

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
            "no temporary folder can be written, and the archive is loaded in one",
            why=error.strerror or str(error),
            do="set TMPDIR to a writable folder with room for the data; for a deployment in "
            "Kubernetes, run the command with --context on your own machine",
        ) from error
    with folder as path:
        yield Path(path)
