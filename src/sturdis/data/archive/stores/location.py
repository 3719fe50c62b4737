"""Reads a configured backup location, so that a typo cannot start a backup somewhere else.

An existing backup always stays where it is, even if a typo chose its location.
"""

import os
import re
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import quote

from sturdis.data.archive import layout
from sturdis.data.archive.stores.bucket_settings import find_bucket_scheme
from sturdis.data.archive.stores.opening import (
    ADDRESS_FORMATS_HELP,
    is_bucket,
    open_unencrypted_store,
)
from sturdis.data.archive.stores.store import Store, exists
from sturdis.errors import ArchiveError, UsageError
from sturdis.text import env_values

_BUCKET_HOSTS = (
    r"amazonaws\.com|backblazeb2\.com|cloudflarestorage\.com|digitaloceanspaces\.com|"
    r"googleapis\.com|railway\.app|storage(?:api)?\.dev|tigris\.dev|wasabisys\.com|windows\.net"
)

_MISTAKES = {
    r"\$[a-z_({]|\{\{|%[a-z_]{3,}%": env_values.UNEXPANDED_REASON,
    r"^arn:": "it is an ARN. Write s3://BUCKET/PREFIX",
    rf"^https?:?//|^(?:\w+://)?[\w.-]+\.(?:{_BUCKET_HOSTS})(?:[:/]|$)": (
        "it is a web address. Write s3://BUCKET/PREFIX, and put the host of an S3-compatible "
        "service in AWS_ENDPOINT_URL"
    ),
    r"^(?:s3|az|gs)(?!://[^/])(?:[:;]|//|\\)|^file//": (
        f"its scheme is mistyped. Use {ADDRESS_FORMATS_HELP}"
    ),
    r"""^["'`]|["'`,;]$""": "it has a stray quote, comma or semicolon",
    r"\s#|[\r\n]|/.*://": "the location is followed by a comment or another value",
}


def has_backup(store: Store) -> bool:
    """Return whether a location contains a backup in either mode."""
    return exists(store, layout.MARKER_FILENAME) or exists(store, layout.EXPORTS_MARKER)


def resolve_location(
    value: str,
    name: str,
    warn: Callable[[str], None],
    is_in_use: Callable[[Store], bool] = has_backup,
) -> str:
    """Return the location that a setting means. Only a suspicious value causes a request.

    Args:
        value: The literal value.
        name: The variable or option that supplied it.
        warn: Receives a warning if a suspicious location is used.
        is_in_use: Returns whether a location already contains data.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.store`, if a suspicious location cannot be read.
    """
    # Line endings are never part of a URL.
    literal = value.rstrip("\r\n\t") if is_bucket(value) else value
    location = env_values.unwrap(literal)
    mistake = _find_mistake(location)
    ambiguity = "" if mistake else _describe_ambiguity(location)
    padding = "" if location == literal else "it has spaces or quotes around it"
    if cause := mistake or ambiguity or padding:
        try:
            url = _find_used_url(literal, is_in_use)
        except ArchiveError as error:
            error.what = f"{name} looks mistyped, and its location cannot be checked for a backup"
            error.why = f"{cause}. The check failed: {error.why}"
            error.do = f"correct {name} if it has no backup yet. Otherwise, {error.do}"
            raise
        if url:
            warn(
                f"{name} looks mistyped: {cause}. It is used as written, because that location "
                f"already contains data. To confirm the location, set {name} to {url}"
            )
            return literal
    with env_values.naming_errors(name, "usage.store"):
        if mistake or (ambiguity and not os.path.lexists(location)):
            raise ValueError(cause)
    return location


def _find_mistake(location: str) -> str:
    for pattern, mistake in _MISTAKES.items():
        if re.search(pattern, location, re.IGNORECASE):
            return mistake
    try:
        # The command that uses the bucket reports problems with its credentials.
        with suppress(ArchiveError):
            open_unencrypted_store(env_values.parse_text(location))
    except UsageError as error:
        return f"{error.why}. Use {ADDRESS_FORMATS_HELP}"
    except ValueError as error:
        return str(error)
    return ""


def _describe_ambiguity(location: str) -> str:
    is_explicit = re.match(r"[./~]|\w+:", location)
    if not is_explicit and (scheme := find_bucket_scheme(os.environ)):
        return (
            "it has no scheme, but credentials or an endpoint for a bucket are set. Write "
            f"{scheme}://{location} for a bucket, or ./{location} for a local directory"
        )
    return ""


def _find_used_url(literal: str, is_in_use: Callable[[Store], bool]) -> str | None:
    """Return an unambiguous URL for a location, or None if it contains no data."""
    try:
        store = open_unencrypted_store(literal)
    except UsageError:
        return None
    if not is_in_use(store):
        return None
    return quote(str(store), safe=":/") if is_bucket(literal) else str(store)
