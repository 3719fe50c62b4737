"""Every request to a bucket ends, and a stop signal makes one last attempt to store writes."""

import os
import subprocess

import pytest

from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import fail_fast
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.s3_store import S3Store
from sturdis.errors import ArchiveError
from tests import tiers
from tests.support import SUPPORT
from tests.support.archives import SETTINGS
from tests.support.buckets import BUCKET, s3_server
from tests.support.faults import url_of
from tests.support.faulty_bucket import FaultyService
from tests.support.running import STURDIS
from tests.support.servers import start_server, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("s3")]


@pytest.fixture(scope="module")
def bucket(tmp_path_factory):
    with s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def service(bucket):
    with FaultyService(bucket.port) as proxy:
        os.environ.update(bucket.environ(AWS_ENDPOINT_URL=proxy.url))
        yield proxy


@pytest.mark.parametrize("fault", ["hanging", "trickling", "throttling"])
def test_every_request_has_a_deadline(service, fault):
    store = S3Store(BUCKET, "deadlines", silence=0.05)
    service.fault = fault
    requests = (
        lambda: store.create("name", b"content"),
        lambda: b"".join(store.read("name")),
        lambda: store.exists("name"),
        lambda: store.remove("name"),
        store.objects,
    )
    for request in requests:
        with pytest.raises(ArchiveError, match="cannot access the backup"):
            request()


@pytest.mark.parametrize("fault", ["hanging", "trickling"])
def test_routine_check_sends_no_request_after_a_timeout(service, fault):
    service.fault = fault
    with fail_fast.give_up_after_first_timeout():
        with pytest.raises(ArchiveError):
            S3Store(BUCKET, "check", silence=0.1).objects()
        service.fault = ""
        with pytest.raises(ArchiveError):
            S3Store(BUCKET, "check").objects()
    assert S3Store(BUCKET, "check").objects() == []


@pytest.mark.tier("node")
@pytest.mark.parametrize("options", [(), ("--exports",)])
@pytest.mark.parametrize(
    ("fault", "recovers"), [("refusing", True), ("hanging", True), ("hanging", False)]
)
@pytest.mark.each_value
def test_stop_stores_buffered_writes_or_fails(tmp_path, service, options, fault, recovers):
    location = f"s3://{BUCKET}/{tmp_path.name}"
    with start_server(tmp_path / "live", *SETTINGS) as server:
        application = [tiers.program("node"), SUPPORT / "tokens.mjs"]
        subprocess.run(application, input=b"%d add first-job" % server.port, check=True)
        command = [*STURDIS, "archive", "run", "--no-snapshots", *options, url_of(server), location]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
            assert any("is stored" in line for line in process.stderr)
            service.fault = fault
            subprocess.run(application, input=b"%d add last-job" % server.port, check=True)
            suffix = b"/journal/" if options else b".aof.zst"
            wait_until(lambda: service.has_failed_upload(suffix), "an upload has failed")
            if recovers:
                service.fault = ""
            process.terminate()
            log = process.stderr.read()
    service.fault = ""
    store = open_store(location)
    names = [name for name, _size in store.objects() if name.endswith(".zst")]
    content = b"".join(b"".join(segments.decompress(name, store.read(name))) for name in names)
    assert (b"last-job" in content) == recovers, log
    assert (process.returncode == 0) == recovers, log
    assert "Traceback" not in log
