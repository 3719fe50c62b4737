"""Errors of a provider or a disk are explained, and keep the provider's code."""

import errno
import os

import pytest

from sturdis.data.archive.stores import failures
from sturdis.data.archive.stores.s3_store import S3Store

pytestmark = pytest.mark.pure


def format_http_error(status, code):
    return (
        "Generic S3 error: Error performing GET http://s3.test/jobs?list-type=2 in 3ms - Server "
        f"returned non-2xx status code: {status}: <Error><Code>{code}</Code><Message>No.</Message>"
    )


def format_network_error(url, cause):
    return (
        f"Generic S3 error: Error performing PUT {url} in 2s - HTTP error: error sending request"
        f"\n\nDebug source:\n{cause}"
    )


@pytest.mark.parametrize(
    ("message", "why", "do"),
    [
        (
            format_http_error(403, "InvalidAccessKeyId"),
            "as invalid (InvalidAccessKeyId",
            "AWS_ACCESS_KEY_ID",
        ),
        (format_http_error(400, "ExpiredToken"), "have expired (ExpiredToken", "log in again"),
        (
            format_http_error(403, "AccessDenied"),
            "access is denied (AccessDenied",
            "list permissions",
        ),
        (
            format_http_error(403, "RequestTimeTooSkewed"),
            "clock is wrong (RequestTime",
            "correct the clock",
        ),
        (
            format_http_error(404, "NoSuchBucket"),
            "bucket jobs does not exist (NoSuchBucket",
            "create the",
        ),
        (
            format_http_error(507, "XMinioStorageFull"),
            "is full (XMinioStorageFull",
            "archive prune",
        ),
        (format_http_error(503, "SlowDown"), "overloaded (SlowDown", "try again later"),
        (
            format_network_error("http://role.test/latest/api/token", "TimedOut"),
            "no credentials",
            "AWS_PROFILE",
        ),
        (
            format_network_error("http://s3.test/jobs", "dns error"),
            "cannot reach s3.test",
            "AWS_ENDPOINT_URL",
        ),
        (
            format_network_error("https://s3.test/jobs", "InvalidCertificate"),
            "not trusted",
            "AWS_CA_BUNDLE",
        ),
        (
            format_network_error("https://s3.test/jobs", "InvalidContentType"),
            "TLS handshake",
            "http or https",
        ),
    ],
)
def test_explains_a_failed_request(message, why, do):
    reason, fix = failures.explain_request_error(message, S3Store.provider, "jobs")
    assert why in reason
    assert do in fix
    assert "Generic" not in reason


@pytest.mark.parametrize(
    ("number", "why", "do"),
    [
        (errno.ENOSPC, "the disk is full", "free some disk space"),
        (errno.EROFS, "the file system is read-only", "mount it"),
        (errno.EACCES, "may not read or write", "access to /backup"),
    ],
)
def test_explains_a_disk_error(number, why, do):
    reason, fix = failures.explain_disk_error(OSError(number, os.strerror(number)), "/backup")
    assert why in reason
    assert f"{os.strerror(number)}: /backup" in reason
    assert do in fix
