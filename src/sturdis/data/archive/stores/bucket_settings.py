"""Read and validate bucket settings, since obstore panics on an invalid URL or header value."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from ipaddress import ip_address
from urllib.parse import urlsplit

from sturdis.errors import UsageError
from sturdis.text.env_values import is_set, parse_text, read_variable, unwrap

OWN_PREFIX = "STURDIS_"

AWS_KEY_ENV_VARS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
AWS_ENDPOINT_ENV_VARS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
AZURE_CONNECTION_ENV_VAR = "AZURE_STORAGE_CONNECTION_STRING"

_ACCESS_GROUPS: Mapping[str, tuple[tuple[str, ...], ...]] = {
    "s3": (
        (*AWS_KEY_ENV_VARS, "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_PROFILE", "AWS_DEFAULT_PROFILE"),
        AWS_ENDPOINT_ENV_VARS,
    ),
    "az": (
        (AZURE_CONNECTION_ENV_VAR, "AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY",
         "AZURE_STORAGE_SAS_TOKEN", "AZURE_STORAGE_SAS_KEY"),
        (AZURE_CONNECTION_ENV_VAR, "AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"),
        (AZURE_CONNECTION_ENV_VAR, "AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
    ),
    "gs": (
        ("GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_KEY"),
    ),
}  # fmt: skip
"""The variables for credentials and endpoints, by scheme. Each group makes up one setting."""

_OPTION_GROUPS: Mapping[str, tuple[tuple[str, ...], ...]] = {
    "s3": (
        ("AWS_REGION", "AWS_DEFAULT_REGION"),
        ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "AWS_S3_URL_STYLE"),
        ("AWS_CONFIG_FILE",),
        ("AWS_SHARED_CREDENTIALS_FILE",),
        ("AWS_CA_BUNDLE",),
        ("AWS_REQUEST_CHECKSUM_CALCULATION",),
    ),
    "gs": (("GOOGLE_ALLOW_HTTP",),),
}

_ENDPOINT_PATTERN = re.compile(
    r"https?://([\w.-]+|\[[0-9a-f:.]+\])(:\d*)?(/[\w./~%-]*)?", re.ASCII | re.IGNORECASE
)


class SettingsError(Exception):
    """The bucket settings are invalid. The message never includes secrets."""

    def __init__(self, why: str, do: str = "") -> None:
        super().__init__(why)
        self.do = do


def find_bucket_scheme(environ: Mapping[str, str]) -> str | None:
    """Return the scheme of a provider whose credentials or endpoint are set."""
    for prefix in (OWN_PREFIX, ""):
        for scheme, groups in _ACCESS_GROUPS.items():
            if any(is_set(environ, prefix + name) for group in groups for name in group):
                return scheme
    return None


@contextmanager
def reading_variables(environ: Mapping[str, str], scheme: str) -> Iterator[dict[str, str]]:
    """Yield a provider's variables under their standard names. A blank value becomes empty.

    Raises:
        SettingsError: A value is invalid. Errors from the block also get the names that are in use.
    """
    sources = _select_sources(environ, scheme)
    try:
        yield _parse_variables(
            {name: environ[source] for name, source in sources.items() if source in environ}
        )
    except (SettingsError, UsageError) as error:
        why = f"{error.what}: {error.why}" if isinstance(error, UsageError) else str(error)
        raise SettingsError(
            rename_variables(why, environ, scheme), rename_variables(error.do, environ, scheme)
        ) from None


def rename_variables(message: str, environ: Mapping[str, str], scheme: str) -> str:
    """Add the prefix to each variable in a message that is read with the prefix."""
    sources = _select_sources(environ, scheme)
    return re.sub(r"\w+", lambda word: sources.get(word[0], word[0]), message)


def _select_sources(environ: Mapping[str, str], scheme: str) -> dict[str, str]:
    """Map each standard name to the variable to read. One prefixed name hides its whole group."""
    groups = (*_ACCESS_GROUPS[scheme], *_OPTION_GROUPS.get(scheme, ()))
    sources = {name: name for group in groups for name in group}
    for group in groups:
        own_names = environ.keys() & {OWN_PREFIX + name for name in group}
        # A missing secret must not send the backup to the application's account.
        is_access = group in _ACCESS_GROUPS[scheme]
        if any(is_access or is_set(environ, name) for name in own_names):
            sources |= {name: OWN_PREFIX + name for name in group}
    return sources


def _parse_variables(values: Mapping[str, str]) -> dict[str, str]:
    key_id = values.get("AWS_ACCESS_KEY_ID", "")
    # A secret key can be any password, so it loses spaces and quotes only if its ID has them too.
    parse_secret = str if unwrap(key_id) == key_id else unwrap
    return {
        name: read_variable(
            values, name, parse_secret if name == "AWS_SECRET_ACCESS_KEY" else parse_text
        )
        or ""
        for name in values
    }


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
            f"set {name} to https://HOST or http://HOST:PORT, without spaces or a password",
        )
    return url
