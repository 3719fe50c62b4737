"""A function of the former `sturdis.queues.export` whose parameter has another name today."""

from pathlib import Path

from sturdis.access.local import files


def sync_folder(folder: Path) -> None:
    """Make the names in a folder durable."""
    files.sync_folder(folder)
