"""Decides whether S3 requests have the bucket in the host name or in the path."""

import re
from collections.abc import Mapping
from urllib.parse import urlsplit

from sturdis.data.archive.stores.bucket_settings import SettingsError
from sturdis.text.env_values import BOOLEANS

VIRTUAL_HOSTED_ENV_VAR = "AWS_VIRTUAL_HOSTED_STYLE_REQUEST"

URL_STYLE_ENV_VAR = "AWS_S3_URL_STYLE"
"""Part of Railway's bucket credentials: `virtual`, `virtual-host` or `path`."""

VIRTUAL_HOSTED_SERVICES = (
    "storage.railway.app",
    "t3.storageapi.dev",
    "t3.storage.dev",
    "fly.storage.tigris.dev",
)
"""The endpoints of Railway and Tigris, which expect the bucket in the host name."""


def find_bucket_endpoint(environ: Mapping[str, str], endpoint: str, bucket: str) -> str:
    """Return the bucket's virtual-hosted URL, or "" for path style and for Amazon S3.

    obstore builds this URL only for Amazon S3. It expects any other endpoint to include the bucket.

    Raises:
        SettingsError: The style is invalid, or the bucket cannot be part of the host name.
    """
    url = urlsplit(endpoint.rstrip("/"))
    host = url.hostname or ""
    if not endpoint or not _is_virtual_hosted(environ, host, bucket):
        return ""
    is_in_host = host.startswith(f"{bucket.lower()}.") and host not in VIRTUAL_HOSTED_SERVICES
    if is_in_host or bucket in url.path.split("/"):
        return url.geturl()
    if _is_ip_address(host) or not re.fullmatch(r"[\w.-]+", bucket, re.ASCII):
        raise SettingsError(
            f"virtual-hosted requests are enabled, but {bucket}.{host} is not a valid host name",
            f"set {VIRTUAL_HOSTED_ENV_VAR}=false",
        )
    return url._replace(netloc=f"{bucket}.{url.netloc}").geturl()


def read_virtual_hosted_switch(environ: Mapping[str, str]) -> bool | None:
    """Return `VIRTUAL_HOSTED_ENV_VAR`, or None if it is unset. Raise `SettingsError` if invalid."""
    if (value := environ.get(VIRTUAL_HOSTED_ENV_VAR)) is None:
        return None
    if value.lower() not in BOOLEANS:
        raise SettingsError(
            f"{VIRTUAL_HOSTED_ENV_VAR} is neither true nor false",
            f"set {VIRTUAL_HOSTED_ENV_VAR} to true or false, or unset it",
        )
    return BOOLEANS[value.lower()]


def _is_virtual_hosted(environ: Mapping[str, str], host: str, bucket: str) -> bool:
    if (is_enabled := read_virtual_hosted_switch(environ)) is not None:
        return is_enabled
    # Applications use this variable too, so a value that does not apply is not an error.
    style = environ.get(URL_STYLE_ENV_VAR, "").lower()
    if style.startswith("path") or _is_ip_address(host):
        return False
    # A wildcard certificate does not cover a bucket name that contains a dot.
    return style.startswith("virtual") or (host in VIRTUAL_HOSTED_SERVICES and "." not in bucket)


def _is_ip_address(host: str) -> bool:
    return ":" in host or host.rpartition(".")[2].isdigit()
