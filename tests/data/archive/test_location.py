"""A mistyped location neither starts a new backup nor abandons an existing one."""

import contextlib
import os

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.stores.location import resolve_location
from sturdis.data.archive.stores.opening import open_store
from sturdis.errors import ArchiveError, UsageError
from tests.support import buckets
from tests.support.running import sturdis

NAME = "STURDIS_BACKUP"


@pytest.fixture(autouse=True)
def unreachable_bucket(tmp_path):
    os.environ.update(buckets.S3Server(1, tmp_path).environ())
    with contextlib.chdir(tmp_path):
        yield


def resolve(value):
    return resolve_location(value, NAME, pytest.fail)


@pytest.mark.parametrize(
    "value",
    [
        "s3:/b", "s3//b", "S3:b", "s3;//b", "s3:///b", "gcs://b", "https://a:s3cret@host/b",
        "arn:aws:s3:::b", "b.s3.eu-west-1.amazonaws.com/p", "./${{Bucket.URL}}", "./$env/b",
        "./%BUCKET%", "'./b", './b"', "./b,", "./b # production",
    ],
)  # fmt: skip
def test_rejects_a_mistyped_location(value):
    with pytest.raises(UsageError, match=NAME) as exc_info:
        resolve(value)
    assert "s3cret" not in exc_info.value.why


def test_new_relative_path_is_rejected_only_with_bucket_settings(tmp_path):
    result = sturdis("archive", "status", env=os.environ | {NAME: "shop/jobs"})
    assert result.returncode == 2
    assert "s3://shop/jobs" in result.stderr
    assert "./shop/jobs" in result.stderr
    (tmp_path / "existing").mkdir()
    assert resolve("existing") == "existing"
    for name in buckets.S3Server(1, tmp_path).environ():
        del os.environ[name]
    assert resolve("shop/jobs") == "shop/jobs"


def assert_stays_in_place(value, marker):
    open_store(value).create(marker, b"{}")
    warnings = []
    assert resolve_location(value, NAME, warnings.append) == value
    (warning,) = warnings
    suggested = warning.split()[-1]
    assert open_store(resolve(suggested)).objects() == [(marker, 2)]


@pytest.mark.parametrize("marker", [layout.MARKER_FILENAME, layout.EXPORTS_MARKER])
@pytest.mark.parametrize("value", ["./b ", "b\r", "${{Bucket.URL}}", "s3//b", "'b'", "shop/jobs"])
def test_existing_backup_opens_with_a_warning(value, marker):
    assert_stays_in_place(value, marker)


@pytest.mark.slow
@pytest.mark.tier("s3")
def test_trailing_space_is_kept_only_if_the_prefix_has_a_backup(tmp_path):
    with buckets.s3_server(tmp_path):
        assert resolve("s3://jobs/shop ") == "s3://jobs/shop"
        assert_stays_in_place("s3://jobs/shop ", layout.MARKER_FILENAME)


def test_unreachable_bucket_does_not_count_as_empty():
    with pytest.raises(ArchiveError) as exc_info:
        resolve("s3://jobs/shop ")
    assert NAME in exc_info.value.what


@pytest.mark.parametrize("value", ["s3://jobs/shop", "s3://jobs/shop\r", ' "s3://jobs/shop" '])
def test_unambiguous_bucket_needs_no_request(value):
    assert resolve(value) == "s3://jobs/shop"
