"""Records the last server binary for each data directory in the user's state directory.

A data directory is untrusted, so its contents must never determine which binary is executed.
"""

import contextlib
import os
from pathlib import Path
from urllib.parse import quote, unquote

import msgspec

from sturdis.access import system
from sturdis.access.local import files, server_registry
from sturdis.model import formats


class _Entry(msgspec.Struct, frozen=True):
    program: str
    """The binary's path, percent-encoded because paths need not be valid UTF-8."""
    format: int = formats.FIRST_VERSION


def save_last_binary(folder: Path, program: str) -> None:
    """Record the binary used for a data directory, ignoring write errors.

    Raises:
        FormatError: `format.newer` if the existing entry uses a newer format.
    """
    load_last_binary(folder)
    with contextlib.suppress(OSError):
        path = server_registry.record_path("servers", folder)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        entry = _Entry(quote(os.fsencode(program)))
        files.replace_durably(
            path, msgspec.json.encode(entry), private=True, temp_name=f".{os.getpid()}"
        )


def load_last_binary(folder: Path) -> str | None:
    """Return the path of the binary last run on a data directory, or None if unknown.

    Raises:
        FormatError: `format.newer`.
    """
    with contextlib.suppress(OSError, msgspec.DecodeError):
        path = server_registry.record_path("servers", folder)
        if path.lstat().st_uid != system.user_id():  # sudo may preserve HOME
            return None
        if path.is_symlink():  # the format used by older versions
            return str(path.readlink())
        content = files.read_small(path, follow=False)
        formats.require_readable(str(path), content)
        return unquote(msgspec.json.decode(content, type=_Entry).program, errors="surrogateescape")
    return None
