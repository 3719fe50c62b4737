"""Whether the bucket goes into the host name or into the path."""

import os

import pytest

from sturdis.data.archive.stores.bucket_settings import SettingsError
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.s3_addressing import find_bucket_endpoint
from tests.support import buckets

ON = {"AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "true"}
OFF = {"AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "false"}
VIRTUAL = {"AWS_S3_URL_STYLE": "virtual-host"}


@pytest.mark.pure
@pytest.mark.parametrize(
    ("environ", "host", "bucket", "expected"),
    [
        ({}, "s3.test", "jobs", ""),
        (ON, "s3.test:9000/", "jobs", "jobs.s3.test:9000"),
        (ON, "jobs.s3.test", "jobs", "jobs.s3.test"),
        (ON, "jobs2.test", "jobs", "jobs.jobs2.test"),
        (ON, "127.0.0.1/jobs", "jobs", "127.0.0.1/jobs"),
        (VIRTUAL, "s3.test", "jobs", "jobs.s3.test"),
        (VIRTUAL, "127.0.0.1", "jobs", ""),
        (VIRTUAL | OFF, "t3.storage.dev", "jobs", ""),
        ({}, "t3.storageapi.dev", "jobs", "jobs.t3.storageapi.dev"),
        ({}, "fly.storage.tigris.dev", "fly", "fly.fly.storage.tigris.dev"),
        ({}, "t3.storage.dev", "my.jobs", ""),
        ({"AWS_S3_URL_STYLE": "path"}, "storage.railway.app", "jobs", ""),
    ],
)
def test_addressing_style_comes_from_variables_then_provider(environ, host, bucket, expected):
    endpoint = find_bucket_endpoint(environ, f"https://{host}", bucket)
    assert endpoint == (expected and f"https://{expected}")


@pytest.mark.pure
@pytest.mark.parametrize("value", ["true", "maybe", ""])
def test_rejects_invalid_addressing_style(value):
    with pytest.raises(SettingsError):
        find_bucket_endpoint(dict.fromkeys(ON, value), "http://127.0.0.1:9000", "jobs")


@pytest.mark.slow
@pytest.mark.tier("s3")
def test_virtual_hosted_requests_reach_the_same_objects(tmp_path):
    os.environ["MINIO_DOMAIN"] = "s3.test"
    with buckets.s3_server(tmp_path) as server:
        by_path = open_store("s3://jobs/backup")
        # As its own proxy, MinIO receives the requests for these hosts without DNS.
        os.environ["HTTP_PROXY"] = server.environ()["AWS_ENDPOINT_URL"]
        settings = {
            "railway": VIRTUAL | {"AWS_ENDPOINT_URL": "http://s3.test"},
            "plain": ON,
            "included": {"AWS_ENDPOINT_URL": "http://jobs.s3.test"},
            "fly": {"AWS_ENDPOINT_URL_S3": "http://s3.test"},
        }
        for name, variables in settings.items():
            os.environ.update(variables)
            by_host = open_store("s3://jobs/backup")
            by_host.create(name, b"content")
            assert b"".join(by_path.read(name)) == b"content"
            assert by_host.objects() == by_path.objects()
