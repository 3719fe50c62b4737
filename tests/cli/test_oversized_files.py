"""A file that is far too large is refused before it is read to its end."""

import os

import pytest

from sturdis.access.bullmq import restore_file
from sturdis.access.local import dotenv, passwords
from sturdis.cli.shared.urls import read_urls
from sturdis.errors import AccessError, UsageError

pytestmark = pytest.mark.pure


@pytest.fixture
def huge(tmp_path):
    """A sparse file that would take minutes to read."""
    path = tmp_path / ".env"
    path.touch()
    os.truncate(path, 1 << 40)
    yield path
    path.unlink()


def test_refuses_a_huge_env_file(huge):
    with pytest.raises(AccessError) as exc_info:
        dotenv.read_server_variables(huge)
    assert exc_info.value.what == f"cannot read {huge}"
    assert exc_info.value.why == "it is larger than 1 MiB"


def test_refuses_a_huge_password_file(huge):
    with pytest.raises(AccessError) as exc_info:
        passwords.read_password(str(huge))
    assert exc_info.value.why == "it is larger than 64 KiB"


def test_refuses_a_huge_file_of_urls(huge):
    with pytest.raises(UsageError) as exc_info:
        read_urls([f"@{huge}"], "UNSET")
    assert exc_info.value.why == f"cannot read {huge}: it is larger than 1 MiB"


def test_does_not_show_a_url_that_was_passed_as_a_file():
    with pytest.raises(UsageError) as exc_info:
        read_urls(["@/hooks/hunter22"], "UNSET")
    assert "hunter22" not in exc_info.value.what + exc_info.value.why


@pytest.mark.parametrize(
    ("start", "why"),
    [
        (b"", "the line at byte 0 is longer than 64 MiB"),
        pytest.param(
            b'{}\n{"id": "', "the line at byte 3 is longer than 8 GiB", marks=pytest.mark.slow
        ),
    ],
)
def test_refuses_an_export_line_without_end(huge, start, why):
    with huge.open("r+b") as file:
        file.write(start)
    with pytest.raises(UsageError) as exc_info:
        restore_file.read_summary(huge)
    assert (exc_info.value.what, exc_info.value.why) == (f"cannot read {huge}", why)
