"""The storage client uses the parsed variables, and never mixes them with the application's."""

import json
import os

import pytest

from sturdis.data.archive.stores.opening import open_store
from sturdis.errors import ArchiveError
from tests.support import buckets
from tests.support.http_servers import fixed_response_server

NOWHERE = "http://127.0.0.1:1"

APPLICATION = {
    "AWS_ACCESS_KEY_ID": "app",
    "AWS_SECRET_ACCESS_KEY": "app",
    "AWS_SESSION_TOKEN": "app",
    "AWS_PROFILE": "missing",
    "AWS_ENDPOINT_URL_S3": NOWHERE,
    "AZURE_STORAGE_ACCOUNT_NAME": "app",
    "AZURE_STORAGE_ACCOUNT_KEY": "Yg==",
    "AZURE_STORAGE_TOKEN": "app",
    "AZURE_STORAGE_ENDPOINT": NOWHERE,
    "GOOGLE_SERVICE_ACCOUNT_KEY": "{}",
}


def assert_quoted_and_prefixed_variables_work(location, variables):
    os.environ.update({name: f"'{value}' \r" for name, value in variables.items()})
    open_store(location).create("name", b"content")
    os.environ.update(APPLICATION)
    os.environ.update({f"STURDIS_{name}": value for name, value in variables.items()})
    assert b"".join(open_store(location).read("name")) == b"content"


@pytest.mark.tier("s3")
def test_s3_accepts_quoted_and_prefixed_variables(tmp_path):
    with buckets.s3_server(tmp_path) as server:
        assert_quoted_and_prefixed_variables_work("s3://jobs/shop", server.environ())
        os.environ["STURDIS_AWS_ACCESS_KEY_ID"] = "wrong"
        with pytest.raises(ArchiveError) as exc_info:
            open_store("s3://jobs/shop").objects()
    assert "STURDIS_AWS_ACCESS_KEY_ID" in exc_info.value.do


@pytest.mark.slow
@pytest.mark.tier("azurite")
def test_azure_accepts_quoted_and_prefixed_variables(tmp_path):
    with buckets.azurite(tmp_path) as variables:
        assert_quoted_and_prefixed_variables_work("az://jobs/shop", variables)


@pytest.mark.parametrize("name", ["SERVICE_ACCOUNT_KEY", "SERVICE_ACCOUNT"])
def test_prefixed_google_account_replaces_an_invalid_application_account(tmp_path, name):
    fields = dict.fromkeys(("client_email", "private_key", "private_key_id"), "")
    key = json.dumps(fields | {"gcs_base_url": NOWHERE, "disable_oauth": True})
    (tmp_path / "key").write_text(key)
    os.environ[f"GOOGLE_{name}"] = "{}"
    os.environ[f"STURDIS_GOOGLE_{name}"] = f"'{key if name.endswith('KEY') else tmp_path / 'key'}'"
    assert str(open_store("gs://jobs/shop")) == "gs://jobs/shop"


@pytest.mark.parametrize(
    ("scheme", "name", "missing"),
    [
        ("s3", "STURDIS_AWS_ACCESS_KEY_ID", "STURDIS_AWS_SECRET_ACCESS_KEY"),
        ("s3", "STURDIS_AWS_SECRET_ACCESS_KEY", "STURDIS_AWS_ACCESS_KEY_ID"),
        ("gs", "STURDIS_GOOGLE_APPLICATION_CREDENTIALS", "STURDIS_GOOGLE_SERVICE_ACCOUNT_KEY"),
    ],
)
def test_never_falls_back_to_the_application_credentials(scheme, name, missing):
    os.environ.update(APPLICATION | {name: "own"})
    with pytest.raises(ArchiveError) as exc_info:
        open_store(f"{scheme}://jobs/shop")
    assert missing in exc_info.value.do


def write_google_key(path, url):
    fields = dict.fromkeys(("client_email", "private_key", "private_key_id"), "")
    local = {"type": "service_account", "gcs_base_url": url, "disable_oauth": True}
    path.write_text(json.dumps(fields | local))
    return str(path)


@pytest.mark.parametrize("alias", ["GOOGLE_SERVICE_ACCOUNT_PATH", "SERVICE_ACCOUNT"])
def test_prefixed_google_credentials_win_over_the_clients_other_variables(tmp_path, alias):
    own_listing = (
        b"<ListBucketResult><Contents><Key>shop/own</Key><Size>1</Size>"
        b"<LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>"
    )
    with (
        fixed_response_server("text/xml", b"<ListBucketResult/>") as application_url,
        fixed_response_server("text/xml", own_listing) as own_url,
    ):
        os.environ[alias] = write_google_key(tmp_path / "application", application_url)
        own_key = write_google_key(tmp_path / "own", own_url)
        os.environ["STURDIS_GOOGLE_APPLICATION_CREDENTIALS"] = own_key
        os.environ["GOOGLE_ALLOW_HTTP"] = "true"
        objects = open_store("gs://jobs/shop").objects()
    assert objects == [("own", 1)]


@pytest.mark.parametrize("name", ["GOOGLE_BASE_URL", "GOOGLE_BEARER_TOKEN"])
def test_refuses_an_application_variable_that_overrides_prefixed_google_credentials(tmp_path, name):
    key = write_google_key(tmp_path / "key", NOWHERE)
    os.environ.update({"STURDIS_GOOGLE_APPLICATION_CREDENTIALS": key, name: NOWHERE})
    with pytest.raises(ArchiveError) as exc_info:
        open_store("gs://jobs/shop")
    assert f"env -u {name}" in exc_info.value.do


def test_error_names_an_unrelated_variable_that_google_client_reads(tmp_path):
    os.environ["GOOGLE_APPLICATION_CREDENTIALS"] = write_google_key(tmp_path / "key", NOWHERE)
    os.environ["SERVICE_ACCOUNT"] = "shop@example.iam.gserviceaccount.com"
    with pytest.raises(ArchiveError) as exc_info:
        open_store("gs://jobs/shop")
    assert "unset SERVICE_ACCOUNT" in exc_info.value.do
