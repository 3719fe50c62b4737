"""Finds and reads a project's `.env` file.

The application reads that file with Node's dotenv, so the rules are Node's. Python's dotenv differs
on backticks, on `NAME: value`, and on a `#` in a value without quotes.
"""

import codecs
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

from sturdis.errors import AccessError, UsageError
from sturdis.model import target
from sturdis.model.address import APPLICATION_PASSWORD_VARIABLE, URL_VARIABLE

_ASSIGNMENT = re.compile(
    r"""^[ \t]*(?:export[ \t]+)?(?P<name>[\w.-]+)(?:[ \t]*=|:[ \t])[ \t]*
    (?:(?P<quote>['"`])(?P<quoted>(?:\\.|(?!(?P=quote))[^\\])*)(?P=quote)[ \t]*(?=\#|$)
      |(?P<bare>[^\#\n]*))""",
    re.MULTILINE | re.VERBOSE | re.DOTALL,
)
_REFERENCE = re.compile(r"\$\{(?P<braced>\w+)(?::?-(?P<default>[^}]*))?\}|\$(?P<bare>\w+)")


def find(folder: Path) -> Path | None:
    """Return the nearest `.env` from a folder up to the root of its project, if there is one."""
    folders = [folder, *folder.parents]
    root = folder
    for candidate in folders:
        if (candidate / "package.json").exists() or (candidate / ".git").exists():
            root = candidate
            break
    for candidate in folders[: folders.index(root) + 1]:
        if (candidate / ".env").is_file():  # a folder of that name is a virtual environment
            return candidate / ".env"
    return None


def find_with_server() -> str | None:
    """Return the relative path of this project's `.env`, unless it is known to name no server."""
    try:
        path = find(Path.cwd())
    except OSError:  # the current folder is deleted, or may not be searched
        return None
    with suppress(AccessError):  # reported only if the file is needed
        if path and not any(map(read(path).get, target.APPLICATION_VARIABLES)):
            return None
    return os.path.relpath(path) if path else None


@cache  # a long run must keep its server when the file is edited
def server_variables(path: Path) -> Mapping[str, str]:
    """Return the variables that describe the server; empty if unset. Raises as `read`, `expand`."""
    variables, names = read(path), [URL_VARIABLE, APPLICATION_PASSWORD_VARIABLE]
    if not expand(URL_VARIABLE, variables):
        names += (target.HOST_VARIABLE, target.PORT_VARIABLE)
        names += (target.USER_VARIABLE, target.TLS_VARIABLE, target.DB_VARIABLE)
    return {name: expand(name, variables) for name in names}


def read(path: Path) -> dict[str, str]:
    """Return the variables in a file. The last assignment to a name wins.

    Raises:
        AccessError: `access.unreadable`.
    """
    try:
        content = path.read_bytes()
    except OSError as error:
        raise AccessError(
            "access.unreadable",
            f"{path} cannot be read",
            why=error.strerror or "it cannot be opened",
            do="name the server: redis://HOST:PORT",
        ) from error
    # PowerShell's `>` writes UTF-16.
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace")
    variables = {}
    for match in _ASSIGNMENT.finditer(re.sub(r"\r\n?", "\n", text)):
        variables[match["name"]] = match["quoted"] if match["quote"] else match["bare"].strip()
    return variables


def expand(name: str, variables: Mapping[str, str]) -> str:
    """Return a variable's value with `${OTHER}` filled in from the same file; empty if unset.

    The process's environment is not used, or a file could send its secrets to any host.

    Raises:
        UsageError: `usage.address`: the value refers to a variable that the file does not set.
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
            f"{name} in .env is incomplete",
            why=f"it refers to {other}, which has no value in that file",
            do="name the server: redis://HOST:PORT",
        )

    return _REFERENCE.sub(substitute, variables.get(name, ""))
