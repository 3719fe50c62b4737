"""Give the server a path to its config file that it takes literally.

Redis expands `*`, `?` and `[` in the absolute path, and silently uses its defaults if nothing
matches. Escaping is not enough, because it rewrites the file at the unexpanded path.
"""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from sturdis.access.local import files, ports, server_registry
from sturdis.errors import DataError


def make_literal_path(conf: Path) -> Path:
    """Return `conf`, or if necessary its path through a private link to its directory.

    Raises:
        DataError: `data.not_writable` if the link cannot be created.
    """
    if _is_literal(conf):
        return conf
    name = f"{hashlib.sha256(os.fsencode(conf)).hexdigest()[:16]}.link"
    for folder in filter(_is_literal, (server_registry.registry_dir(), ports.get_fallback_dir())):
        with suppress(OSError):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            if files.is_private(folder):
                (folder / name).unlink(missing_ok=True)
                (folder / name).symlink_to(conf.parent)
                return folder / name / conf.name
    raise DataError(
        "data.not_writable",
        f"cannot start a server in {conf.parent}",
        why="Redis would misread this path, and a link to it could not be created in "
        f"{ports.get_fallback_dir()}",
        do="move the directory to a path without *, ?, [ or control characters",
    )


def remove_link(conf: Path, literal_path: Path) -> None:
    """Remove the link that `make_literal_path` created for `conf`, if any."""
    if literal_path != conf:
        with suppress(OSError):
            literal_path.parent.unlink()


def _is_literal(path: Path) -> bool:
    # INFO reports the path unescaped, so it must also fit on one line.
    return not set("*?[") & set(str(path)) and len(str(path).splitlines()) == 1
