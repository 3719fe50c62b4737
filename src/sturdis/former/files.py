"""A wrapper that preserves a parameter name from the old `sturdis.queues.export`."""

from pathlib import Path

from sturdis.access.local import files


def sync_folder(folder: Path) -> None:
    """Flush a directory's entries to disk."""
    files.sync_folder(folder)
