"""Paths for Unix sockets. macOS allows 104 bytes, and `tmp_path` is longer than that there."""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def socket_path(name: str) -> Iterator[Path]:
    """Yield the path of `name` in a short temporary directory. Its parent exists."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        path = Path(directory, name)
        path.parent.mkdir(exist_ok=True)
        yield path
