"""The secret URLs of `--notify` and `--heartbeat`, from an option, a file or a variable."""

import os
from collections.abc import Sequence
from pathlib import Path

import click

from sturdis.errors import UsageError


def heartbeat_url(typed: str | None, variable: str) -> str | None:
    """Return the one URL of a heartbeat, or None; errors as for `urls`."""
    given = urls([typed] if typed is not None else [], variable)
    if given[1:]:
        raise click.BadParameter("there is more than one URL.", param_hint="'--heartbeat'")
    return next(iter(given), None)


def urls(typed: Sequence[str], variable: str) -> list[str]:
    """Return the URLs that were typed, else those of a variable; `@FILE` has one in each line.

    Raises:
        UsageError: `usage`: a file cannot be read, or a value or file is empty.
    """
    given = []
    for word in typed or os.environ.get(variable, "").split():
        try:
            text = Path(word[1:]).read_text("utf-8-sig") if word.startswith("@") else word
        except (OSError, ValueError) as error:
            raise _no_url(getattr(error, "strerror", None) or "it is not text") from error
        lines = [line for line in map(str.strip, text.splitlines()) if line and line[0] != "#"]
        if not lines:
            raise _no_url("it is empty; perhaps it came from a variable that is not set")
        given += lines
    return given


def _no_url(why: str) -> UsageError:
    return UsageError(
        "usage",
        "a value or file of --notify or --heartbeat has no URL",
        why=why,
        do="give a URL, or @FILE with one URL in each line",
    )
