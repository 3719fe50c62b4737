"""Read `--notify` and `--heartbeat` URLs from an option, a file or the environment."""

import os
from collections.abc import Sequence
from pathlib import Path

import click

from sturdis.errors import UsageError


def read_heartbeat_url(typed: str | None, variable: str) -> str | None:
    """Return the heartbeat URL, or None if unset. Raises the same errors as `read_urls`."""
    url_list = read_urls([typed] if typed is not None else [], variable)
    if url_list[1:]:
        raise click.BadParameter("only one URL is allowed.", param_hint="'--heartbeat'")
    return next(iter(url_list), None)


def read_urls(typed: Sequence[str], variable: str) -> list[str]:
    """Return the URLs from the command line, falling back to an environment variable.

    A value of the form `@FILE` is read as a file with one URL per line.

    Raises:
        UsageError: `usage` if a file is unreadable, or a value or file is empty.
    """
    url_list = []
    for value in typed or os.environ.get(variable, "").split():
        try:
            text = Path(value[1:]).read_text("utf-8-sig") if value.startswith("@") else value
        except (OSError, ValueError) as error:
            raise _unreadable_url_error(
                getattr(error, "strerror", None) or "the file is not a text file"
            ) from error
        lines = [line for line in map(str.strip, text.splitlines()) if line and line[0] != "#"]
        if not lines:
            raise _unreadable_url_error(
                "the value or file is empty, which can mean that an environment variable is not set"
            )
        url_list += lines
    return url_list


def _unreadable_url_error(why: str) -> UsageError:
    return UsageError(
        "usage",
        "cannot read a URL for --notify or --heartbeat",
        why=why,
        do="pass a URL, or @FILE for a file with one URL per line",
    )
