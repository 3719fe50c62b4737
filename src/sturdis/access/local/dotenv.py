"""Finds and reads a project's `.env` and `.env.local`.

As in Next.js and Vite, both files are read, and `.env.local` overrides `.env`. The application
reads them with Node's dotenv, so the rules are Node's. Python's dotenv differs on backticks, on
`NAME: value`, and on a `#` in a value without quotes.
"""

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from sturdis.errors import AccessError, UsageError
from sturdis.model import target
from sturdis.model.address import APP_PASSWORD_ENV_VAR, URL_ENV_VAR
from sturdis.text import decoding

ENV_FILENAMES = (".env", ".env.local")
"""Env file names in load order. Later files override earlier ones in the same directory."""

_ASSIGNMENT_PATTERN = re.compile(
    r"""^[ \t]*(?:export[ \t]+)?(?P<name>[\w.-]+)(?:[ \t]*=|:[ \t])[ \t]*
    (?:(?P<quote>['"`])(?P<quoted>(?:\\.|(?!(?P=quote))[^\\])*)(?P=quote)[ \t]*(?=\#|$)
      |(?P<bare>[^\#\n]*))""",
    re.MULTILINE | re.VERBOSE | re.DOTALL,
)
_VARIABLE_REF_PATTERN = re.compile(
    r"\$\{(?P<braced>\w+)(?::?-(?P<default>[^}]*))?\}|\$(?P<bare>\w+)"
)


def find(folder: Path) -> Path | None:
    """Find the nearest env file, searching upward from `folder` to the project root.

    If a directory has both files, prefer the file that sets the server address.
    """
    folders = [folder, *folder.parents]
    root = folder
    for candidate in folders:
        if (candidate / "package.json").exists() or (candidate / ".git").exists():
            root = candidate
            break
    for candidate in folders[: folders.index(root) + 1]:
        files = _list_env_files(candidate)
        try:
            source = _find_address_file(files)
        except AccessError:  # reported only if the file is needed
            return files[-1]
        if source:
            return source
        # An unrelated `.env.local` must not shadow a `.env` in a parent directory.
        if candidate / ENV_FILENAMES[0] in files:
            return files[0]
    return None


def _list_env_files(folder: Path) -> list[Path]:
    # A directory called .env is a virtual environment.
    return [folder / name for name in ENV_FILENAMES if (folder / name).is_file()]


def _find_address_file(files: Sequence[Path]) -> Path | None:
    """Return the file that sets the server address. Raises the same errors as `read`."""
    contents = [(file, read(file)) for file in reversed(files)]
    for name in target.APPLICATION_ENV_VARS:
        setters = ((file, variables[name]) for file, variables in contents if name in variables)
        file, value = next(setters, (None, ""))
        if value:
            return file
    return None


def find_server_env_file() -> str | None:
    """Return the relative path of the project's env file, or None if it sets no server."""
    try:
        path = find(Path.cwd())
    except OSError:  # the working directory was deleted or is not searchable
        return None
    with suppress(AccessError):  # reported only if the file is needed
        if path and not _find_address_file(_list_env_files(path.parent)):
            return None
    return os.path.relpath(path) if path else None


@cache  # editing the file must not redirect a long-running command
def read_server_variables(path: Path) -> Mapping[str, str]:
    """Return the server connection variables, with empty values for those that are unset.

    Raises the same errors as `read` and `expand`.
    """
    variables: dict[str, str] = {}
    for file in _list_env_files(path.parent) if path.name in ENV_FILENAMES else [path]:
        variables |= read(file)
    names = [URL_ENV_VAR, APP_PASSWORD_ENV_VAR]
    if not expand(URL_ENV_VAR, variables):
        names += (target.HOST_ENV_VAR, target.PORT_ENV_VAR)
        names += (target.USER_ENV_VAR, target.TLS_ENV_VAR, target.DB_ENV_VAR)
    return {name: expand(name, variables) for name in names}


def read_all(folder: Path) -> dict[str, str]:
    """Return the variables of all readable `.env*` files in `folder`, and of the project's file.

    Raises:
        AccessError: `access.unreadable` if `.env` or `.env.local` has unreadable content. The
            application may still find a server's address in it.
    """
    variables: dict[str, str] = {}
    with suppress(OSError):
        for path in filter(None, (find(folder.absolute()), *sorted(folder.glob(".env*")))):
            try:
                variables |= read(path) if path.is_file() else {}
            except AccessError:
                # Other names include editors' swap files and encrypted copies.
                if path.name in ENV_FILENAMES and os.access(path, os.R_OK):
                    raise
    return variables


def read(path: Path) -> dict[str, str]:
    """Return the variables in a file. The last assignment to a name wins.

    Raises:
        AccessError: `access.unreadable`.
    """
    try:
        with path.open("rb") as file:
            # Like Node, accept invalid bytes, which are usually in a comment.
            text = decoding.read_text(file, errors="replace")
    except (OSError, decoding.EncodingError) as error:
        advice = "fix the file, or pass the server's address, such as redis://localhost:6379"
        raise AccessError(
            "access.unreadable",
            f"cannot read {path}",
            why=getattr(error, "strerror", None) or str(error),
            do=advice if isinstance(error, OSError) else decoding.ENCODING_ADVICE,
        ) from error
    variables = {}
    for match in _ASSIGNMENT_PATTERN.finditer(re.sub(r"\r\n?", "\n", text)):
        variables[match["name"]] = match["quoted"] if match["quote"] else match["bare"].strip()
    return variables


def expand(name: str, variables: Mapping[str, str]) -> str:
    """Return a variable's value with `${OTHER}` expanded, or an empty string if unset.

    References are resolved only from `variables`. Using the process environment would let a file
    leak its secrets to any host.

    Raises:
        UsageError: `usage.address` if the value refers to a variable that the file
            does not define.
    """
    others = {other: value for other, value in variables.items() if other != name}

    def substitute(match: re.Match[str]) -> str:
        other = match["braced"] or match["bare"]
        if other in others or match["default"] is not None:
            return expand(other, others) or match["default"] or ""
        if match["bare"]:  # probably a dollar sign in a password
            return match[0]
        raise UsageError(
            "usage.address",
            f"cannot expand {name} from the env file",
            why=f"it refers to {other}, which is not set in .env or .env.local",
            do="pass the server's address, such as redis://localhost:6379",
        )

    return _VARIABLE_REF_PATTERN.sub(substitute, variables.get(name, ""))
