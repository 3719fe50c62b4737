"""Errors of a provider or a disk are explained, and keep the provider's code."""

import errno
import os

import pytest

from sturdis.data.archive.stores import failures
from sturdis.data.archive.stores.s3_store import S3Store

pytestmark = pytest.mark.pure


def reply(status, code):
    return (
        "Generic S3 error: Error performing GET http://s3.test/jobs?list-type=2 in 3ms - Server "
        f"returned non-2xx status code: {status}: <Error><Code>{code}</Code><Message>No.</Message>"
    )


def no_reply(url, cause):
    return (
        f"Generic S3 error: Error performing PUT {url} in 2s - HTTP error: error sending request"
        f"\n\nDebug source:\n{cause}"
    )


@pytest.mark.parametrize(
    ("message", "why", "do"),
    [
        (
            reply(403, "InvalidAccessKeyId"),
            "as invalid (InvalidAccessKeyId",
            "AWS_ACCESS_KEY_ID",
        ),
        (reply(400, "ExpiredToken"), "have expired (ExpiredToken", "log in again"),
        (reply(403, "AccessDenied"), "access is denied (AccessDenied", "list permissions"),
        (reply(403, "RequestTimeTooSkewed"), "clock is wrong (RequestTime", "correct the clock"),
        (reply(404, "NoSuchBucket"), "bucket jobs does not exist (NoSuchBucket", "create the"),
        (reply(507, "XMinioStorageFull"), "is full (XMinioStorageFull", "archive prune"),
        (reply(503, "SlowDown"), "overloaded (SlowDown", "try again later"),
        (
            no_reply("http://role.test/latest/api/token", "TimedOut"),
            "no credentials",
            "AWS_PROFILE",
        ),
        (no_reply("http://s3.test/jobs", "dns error"), "cannot reach s3.test", "AWS_ENDPOINT_URL"),
        (no_reply("https://s3.test/jobs", "InvalidCertificate"), "not trusted", "AWS_CA_BUNDLE"),
        (no_reply("https://s3.test/jobs", "InvalidContentType"), "TLS handshake", "http or https"),
    ],
)
def test_explains_a_failed_request(message, why, do):
    reason, fix = failures.of_request(message, S3Store.provider, "jobs")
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
    reason, fix = failures.of_disk(OSError(number, os.strerror(number)), "/backup")
    assert why in reason
    assert f"{os.strerror(number)}: /backup" in reason
    assert do in fix
