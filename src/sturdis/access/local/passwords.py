"""Reads passwords from files."""

import os
import re
import stat
import sys
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import BinaryIO

from sturdis.access import system
from sturdis.errors import AccessError
from sturdis.model.address import RotatingPassword
from sturdis.text import decoding

STDIN_PATH = "-"
"""Path for standard input. On a terminal, the password is prompted for without echo."""

MAX_BYTES = 64 << 10
"""Maximum password file size in bytes. Guards against endless inputs like /dev/zero."""


@dataclass(frozen=True)
class PasswordFile:
    """A password read from a file, and whether that file is world-readable."""

    password: str = field(repr=False)
    """The password. Bytes that are not valid UTF-8 are stored as surrogate escapes."""
    readable_by_all: bool


def read_password(path: str) -> PasswordFile:
    """Read the password in the file `path`, or from standard input for `-`.

    A byte order mark, the line ending and blank lines after the password are dropped. Spaces on
    its line are kept, since a password may have them.

    Raises:
        AccessError: `access.unreadable`.
    """
    try:
        if path != STDIN_PATH:
            with open(path, "rb") as file:  # noqa: PTH123  a Path would take "" for this folder
                return _parse(path, file)
        if sys.stdin.isatty():
            import getpass

            return PasswordFile(getpass.getpass("Password: "), readable_by_all=False)
        return _parse(path, sys.stdin.buffer)
    except decoding.EncodingError as error:
        raise _unreadable_password_error(path, str(error), decoding.ENCODING_ADVICE) from error
    except (OSError, EOFError) as error:
        raise _unreadable_password_error(
            path, getattr(error, "strerror", None) or "no password was entered"
        ) from error


def follow_rotation(path: str, password: str) -> str:
    """Make every login reread the file that `password` came from, unless it is a pipe."""
    if path == STDIN_PATH or not Path(path).is_file():
        return password
    # Symbolic links are not resolved, because Kubernetes rotates a Secret by replacing one.
    return RotatingPassword.create(password, partial(_reread_password, Path(path).absolute()))


@cache  # a long-running command resolves its server repeatedly, also while the file is missing
def load_rotating_password(path: str) -> str:
    """Return the password in a file, as `follow_rotation` does.

    Raises:
        AccessError: `access.unreadable`.
    """
    return follow_rotation(path, read_password(path).password)


def _reread_password(path: Path) -> str | None:
    try:
        return read_password(str(path)).password if path.is_file() else None
    except (AccessError, OSError):
        return None


def read_new_password(path: str) -> str:
    """Read a new server password. It must be printable to be typed or put in redis.conf.

    Raises:
        AccessError: `access.unreadable`.
    """
    password = read_password(path).password
    if not password.isprintable():
        raise _unreadable_password_error(path, "it contains non-printable characters")
    return password


def _parse(path: str, file: BinaryIO) -> PasswordFile:
    password = _strip_trailing_blank_lines(decoding.read_text(file, MAX_BYTES, "surrogateescape"))
    if not password:
        raise _unreadable_password_error(path, "it is empty")
    return PasswordFile(password, readable_by_all=_is_world_readable(file))


def _strip_trailing_blank_lines(text: str) -> str:
    last = len(text.rstrip(" \t\r\n"))
    return text[:last] + re.split("[\r\n]", text[last:], maxsplit=1)[0]


def _is_world_readable(file: BinaryIO) -> bool:
    mode = os.fstat(file.fileno()).st_mode
    return system.IS_POSIX and stat.S_ISREG(mode) and bool(mode & stat.S_IROTH)


def _unreadable_password_error(path: str, why: str, do: str = "") -> AccessError:
    advice = (
        "pipe the password to standard input, or remove --password-file and set REDISCLI_AUTH"
        if path == STDIN_PATH
        else "pass a file that contains only the password, and that only you can read"
    )
    return AccessError(
        "access.unreadable",
        f"cannot read a password from {path!r}",
        why=why,
        do=do or advice,
    )
