"""Unused Sentinel functions, kept for backward compatibility."""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from msgspec import Struct

from sturdis.access.local import data_folder
from sturdis.access.local.data_folder import AOF_FOLDER
from sturdis.access.local.folder_scan import read_head
from sturdis.deploy.up.sentinel.layout import REPLICAOF_PATTERN, move_data_aside
from sturdis.model import servers
from sturdis.model.aof import guard, manifest


class Evidence(Struct, frozen=True):
    """The state of a stopped server's data files."""

    written: float = 0.0
    """The last modification time of the files, as a Unix timestamp."""
    is_empty: bool = True
    """Whether the files contain no keys."""


def choose(found: Sequence[Evidence], known: int | None) -> int:
    """Return the index of the server that should become master.

    An empty server is never chosen if another has data. Modification times are only a last resort,
    because a replica may rewrite old data.

    Args:
        found: The state of each server's data.
        known: The last master recorded by Sentinel, or None if unknown.
    """
    non_empty = [index for index, evidence in enumerate(found) if not evidence.is_empty]
    if known in non_empty or not non_empty:
        return known or 0
    return max(non_empty, key=lambda index: found[index].written)


def evidence(folder: Path) -> Evidence:
    """Return when a stopped server's AOF was last written, and whether it is empty.

    Damaged data is treated as non-empty, so the damage is reported when the server starts.
    """
    aof_dir = folder / AOF_FOLDER
    try:
        parsed = manifest.parse((aof_dir / guard.MANIFEST_FILENAME).read_bytes())
        increments = [aof_dir / os.fsdecode(entry.name) for entry in parsed.increments]
        base = None if parsed.base is None else aof_dir / os.fsdecode(parsed.base.name)
        aof_files = increments if base is None else [*increments, base]
        modified_at = max((file.stat().st_mtime for file in aof_files), default=0.0)
        has_writes = any(file.stat().st_size for file in increments)
        is_empty = not has_writes and (base is None or servers.count_keys(read_head(base)) == 0)
        return Evidence(modified_at, is_empty=is_empty)
    except FileNotFoundError:
        return Evidence(is_empty=not aof_dir.exists() or not any(aof_dir.iterdir()))
    except (OSError, ValueError):
        return Evidence(is_empty=False)


def last_role(folder: Path) -> Literal["master", "replica"] | None:
    """Return a server's last role, or None if its redis.conf is unreadable."""
    try:
        conf = (folder / data_folder.CONF_FILENAME).read_text(errors="replace")
    except OSError:
        return None
    return "replica" if REPLICAOF_PATTERN.search(conf) else "master"


def hand_over(giver: Path, taker: Path) -> None:
    """Move one server's data to another server, setting the recipient's data aside first.

    Raises:
        DataError: `data.not_writable`.
    """
    move_data_aside(taker)
    with data_folder.translate_os_errors(taker):
        if (giver / data_folder.RECORD_FILENAME).exists():
            shutil.copy2(giver / data_folder.RECORD_FILENAME, taker)
        (giver / AOF_FOLDER).rename(taker / AOF_FOLDER)
