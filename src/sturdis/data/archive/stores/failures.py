"""Explains storage provider and disk errors and suggests fixes."""

import errno
import re
from dataclasses import dataclass

_ERROR_CODE_PATTERN = re.compile(r"<Code>(\w+)</Code>")
_MESSAGE_PATTERN = re.compile(r"<Message>([^<]+)</Message>")
_STATUS_PATTERN = re.compile(r"status code: (\d{3})")
_URL_PATTERN = re.compile(
    r"Error performing \w+ https?://(?:[^/@\s]*@)?(?P<host>[^/\s?]+)(?P<path>[^\s?]*)"
)

_METADATA_PATHS = (
    "/latest/api/token",
    "/latest/meta-data/",
    "/metadata/identity/",
    "/computeMetadata/",
)
"""Instance metadata paths, which the client only queries when it has no credentials."""

_INVALID_KEY_CODES = (
    "AuthenticationFailed",
    "InvalidAccessKeyId",
    "InvalidAuthenticationInfo",
    "InvalidSecurity",
    "InvalidToken",
    "SignatureDoesNotMatch",
)
_EXPIRED_TOKEN_CODES = ("ExpiredToken", "TokenRefreshRequired")
_ACCESS_DENIED_CODES = (
    "AccessDenied",
    "AllAccessDisabled",
    "AuthorizationPermissionMismatch",
)
_MISSING_BUCKET_CODES = ("NoSuchBucket", "ContainerNotFound", "InvalidBucketName")
_QUOTA_EXCEEDED_CODES = ("QuotaExceeded", "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded")

_NETWORK_ERRORS = {
    "dns error": "its host name cannot be resolved",
    "ConnectionRefused": "connection refused",
    "NetworkUnreachable": "the network is unreachable",
    "HostUnreachable": "the host is unreachable",
    "TimedOut": "the request timed out",
}
"""Maps substrings of client errors to readable descriptions."""


@dataclass(frozen=True)
class StorageProvider:
    """A provider's URL scheme, and the names of its settings for error messages."""

    scheme: str
    credentials: str
    settings: str
    right_to_delete: str
    private_ca: str = "SSL_CERT_FILE"
    endpoint: str = "the endpoint"
    """The name of the endpoint setting, for error messages."""
    bucket: str = "bucket"


def parse_error_code(message: str) -> str:
    """Extract the provider's error code, or return an empty string if there is none."""
    match = _ERROR_CODE_PATTERN.search(message)
    return match[1] if match else ""


def parse_http_status(message: str) -> str:
    """Return an error's HTTP status, or an empty string if there was no response."""
    match = _STATUS_PATTERN.search(message)
    return match[1] if match else ""


def summarize_error(message: str) -> str:
    """Return the server's error message, or the client's message without debug output."""
    code = parse_error_code(message)
    text = _MESSAGE_PATTERN.search(message)
    if not code:
        return message.partition("\n\nDebug source:")[0].strip()[:500]
    return f"{code}: {text[1].splitlines()[0]}" if text else code


def explain_access_error(message: str, provider: StorageProvider) -> tuple[str, str]:
    """Return the reason and suggested fix for an HTTP 401 or 403 error."""
    code = parse_error_code(message)
    status = parse_http_status(message)
    detail = f" ({summarize_error(message)})" if code else f" (HTTP {status})" if status else ""
    if code in _INVALID_KEY_CODES:
        return f"the credentials are refused as invalid{detail}", f"check {provider.credentials}"
    if code in _EXPIRED_TOKEN_CODES:
        return f"the credentials have expired{detail}", "log in again, or renew the session token"
    if code == "RequestTimeTooSkewed":
        return f"this machine's clock is wrong{detail}", "correct the clock, then try again"
    why = "access is denied" if code in _ACCESS_DENIED_CODES else "the credentials are refused"
    advice = f"check {provider.credentials}, and that they have read, write and list permissions"
    return why + detail, advice


def explain_request_error(message: str, provider: StorageProvider, bucket: str) -> tuple[str, str]:
    """Return the reason and the fix for any failed request. The fix is empty if it is unknown."""
    code = parse_error_code(message)
    status = parse_http_status(message)
    url = _URL_PATTERN.search(message)
    if url and url["path"].startswith(_METADATA_PATHS):
        why = "no credentials were found, and this machine's metadata service did not provide any"
        return why, f"provide credentials through {provider.credentials}"
    if code in _MISSING_BUCKET_CODES:
        why = f"the {provider.bucket} {bucket} does not exist ({summarize_error(message)})"
        return why, f"check its name and {provider.endpoint}, or create the {provider.bucket}"
    if status in ("401", "403") or code in (*_INVALID_KEY_CODES, *_EXPIRED_TOKEN_CODES):
        return explain_access_error(message, provider)
    if code in _QUOTA_EXCEEDED_CODES or status == "507":
        why = f"the {provider.bucket} is full ({summarize_error(message)})"
        return why, "raise its quota, or delete old restore points with `archive prune`"
    if status in ("429", "500", "502", "503", "504"):
        detail = summarize_error(message) if code else f"HTTP {status}"
        return f"the storage service is failing or overloaded ({detail})", "try again later"
    if status or code:
        return summarize_error(message), ""
    return _explain_connection_error(
        message, provider, url["host"] if url else "the storage service"
    )


def _explain_connection_error(
    message: str, provider: StorageProvider, host: str
) -> tuple[str, str]:
    if "InvalidCertificate" in message:
        variable = provider.private_ca
        advice = f"check the endpoint's host name. For a private CA, set {variable} to its PEM file"
        return "the endpoint's TLS certificate is not trusted", advice
    if "InvalidContentType" in message:
        why = f"the TLS handshake with {host} failed, because it does not use TLS"
        return why, f"check the scheme (http or https) and the port of {provider.endpoint}"
    advice = f"check {provider.endpoint}, your network and any proxy, then try again"
    for pattern, cause in _NETWORK_ERRORS.items():
        if pattern in message:
            return f"cannot reach {host}: {cause}", advice
    return summarize_error(message), ""


def explain_disk_error(error: OSError, root: str) -> tuple[str, str]:
    """Return the reason and suggested fix for a file system error."""
    detail = f"{error.strerror}: {error.filename or root}"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        advice = "free some disk space, or delete old restore points with `archive prune`"
        return f"the disk is full ({detail})", advice
    if error.errno == errno.EROFS:
        advice = "mount it with write access, or use another backup location"
        return f"the file system is read-only ({detail})", advice
    if error.errno in (errno.EACCES, errno.EPERM):
        advice = f"give this user access to {root}, or run the command as the directory's owner"
        return f"this user may not read or write the directory ({detail})", advice
    if error.errno in (errno.ENOTDIR, errno.EEXIST):
        return f"a file is in the place of a directory ({detail})", "pass the path of a directory"
    return detail, ""
