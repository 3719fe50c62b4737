"""Finds the region of an S3 bucket. S3 sends it in a header, which obstore does not expose."""

import http.client
import re
import urllib.request
from contextlib import suppress
from urllib.parse import quote, urlsplit

from sturdis.access import certificates, deadline
from sturdis.data.archive.stores.aws import AwsSettings
from sturdis.model.address import LOOPBACK_HOSTS

_GLOBAL_ENDPOINT = "https://s3.amazonaws.com"


def find_region(bucket: str, settings: AwsSettings, timeout: float) -> str:
    """Return a bucket's region, or an empty string if the service does not report it.

    No credentials are needed, because S3 also includes the region in redirect and error responses.
    """
    service = (settings.endpoint or _GLOBAL_ENDPOINT).rstrip("/")
    url = settings.bucket_endpoint or f"{service}/{quote(bucket)}"
    request = urllib.request.Request(url, method="HEAD")  # noqa: S310  the endpoint is http(s)

    def request_region() -> str:
        with (
            suppress(ValueError, http.client.HTTPException),
            _build_opener(url, settings.ca).open(request, timeout=timeout) as response,
        ):
            return str(response.headers.get("x-amz-bucket-region", ""))
        return ""

    try:
        region = deadline.call_within(2 * timeout, request_region)
    except OSError:
        return ""
    return region if re.fullmatch(r"[a-z0-9-]{1,40}", region) else ""


def _build_opener(url: str, ca: bytes | None) -> urllib.request.OpenerDirector:
    """Build a URL opener that returns raw responses and does not follow redirects."""
    opener = urllib.request.OpenerDirector()
    is_local = urlsplit(url).hostname in LOOPBACK_HOSTS
    opener.add_handler(urllib.request.ProxyHandler({} if is_local else None))
    opener.add_handler(urllib.request.HTTPHandler())
    context = certificates.create_client_context(has_own_ca=ca is not None)
    if ca is not None:  # comments in a bundle may have other characters, which `cadata` rejects
        context.load_verify_locations(cadata=ca.decode("ascii", errors="ignore"))
    opener.add_handler(urllib.request.HTTPSHandler(context=context))
    return opener
