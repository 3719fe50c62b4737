"""Validate bucket settings, since obstore panics on an invalid URL or header value."""

import re
from collections.abc import Mapping
from ipaddress import ip_address
from urllib.parse import urlsplit

_ENDPOINT_PATTERN = re.compile(
    r"https?://([\w.-]+|\[[0-9a-f:.]+\])(:\d*)?(/[\w./~%-]*)?", re.ASCII | re.IGNORECASE
)


class SettingsError(Exception):
    """The bucket settings are invalid. The message never includes secrets."""

    def __init__(self, why: str, do: str = "") -> None:
        super().__init__(why)
        self.do = do


def check_variables(environ: Mapping[str, str], *names: str) -> None:
    """Reject environment variables that are empty or contain control characters.

    An empty value is not treated as unset, because the data could then go to the wrong provider or
    account.

    Raises:
        SettingsError: A variable is invalid. The message includes its name.
    """
    for name in names:
        if environ.get(name) == "":
            raise SettingsError(f"{name} is set but empty", f"give {name} a value, or unset it")
        if not environ.get(name, "").isprintable():
            raise SettingsError(
                f"{name} contains a line break or another control character",
                f"set {name} again. A file with Windows line endings or `echo | base64` adds one",
            )


def check_endpoint(name: str, url: str) -> str:
    """Validate and return the endpoint URL from the setting `name`.

    Raises:
        SettingsError: The URL is invalid. It is not quoted, since it may contain a password.
    """
    try:
        parts = urlsplit(url)
        is_valid = _ENDPOINT_PATTERN.fullmatch(url) and parts.port != 0
        # A host that ends in a number is read as an IPv4 address.
        if is_valid and (parts.hostname or "").rpartition(".")[2].isdigit():
            ip_address(parts.hostname or "")
    except ValueError:
        is_valid = False
    if not is_valid:
        raise SettingsError(
            f"{name} is not a URL",
            f"set {name} to https://HOST or http://HOST:PORT, without quotes, spaces or a password",
        )
    return url
