"""Read `--notify` and `--heartbeat` URLs from an option, a file or the environment."""

import os
from collections.abc import Sequence
from pathlib import Path

from sturdis.text import decoding
from sturdis.text.env_values import naming_errors, parse_urls, read_variable


def read_heartbeat_url(typed: str | None, variable: str) -> str | None:
    """Return the heartbeat URL, or None if unset. Raises the same errors as `read_urls`."""
    if typed is None:
        return read_variable(os.environ, variable, load_single_url)
    with naming_errors("--heartbeat"):
        return load_single_url(typed)


def read_urls(typed: Sequence[str], variable: str) -> list[str]:
    """Return the URLs from the command line, falling back to an environment variable.

    Raises:
        UsageError: `usage` if a file is unreadable, or a value or file is empty or invalid.
    """
    if not typed:
        return read_variable(os.environ, variable, load_urls) or []
    with naming_errors("--notify"):
        return [url for value in typed for url in load_urls(value)]


def load_urls(value: str) -> list[str]:
    """Return the URLs in a list and in its `@FILE` items, or raise ValueError."""
    urls = []
    for item in _parse_lines(value):
        urls += _parse_lines(_read_file(item[1:])) if item.startswith("@") else [item]
    return urls


def load_single_url(value: str) -> str:
    """Return the only result of `load_urls`, or raise ValueError."""
    url, *others = load_urls(value)
    if others:
        raise ValueError("only one URL is allowed")
    return url


def _parse_lines(text: str) -> list[str]:
    lines = (line for line in text.splitlines() if not line.lstrip().startswith("#"))
    if urls := parse_urls("\n".join(lines)):
        return urls
    raise ValueError(
        "the value or file is empty, which can mean that an environment variable is not set"
    )


def _read_file(path: str) -> str:
    try:
        file = Path(path).open("rb")  # noqa: SIM115
    except OSError as error:  # the path is not shown, because it may be a URL with a token
        raise ValueError(f"cannot read the file after @: {error.strerror}") from error
    try:
        with file:
            return decoding.read_text(file)
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from error
    except decoding.EncodingError as error:
        raise ValueError(f"cannot read {path}: {error}; {decoding.ENCODING_ADVICE}") from error
