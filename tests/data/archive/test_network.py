"""S3 backups over a connection that is slow, drops or stalls."""

import os

import pytest

from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.bucket_store import PART_SIZE
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.s3_store import S3Store
from sturdis.data.archive.stores.store import ExistsError
from sturdis.data.archive.stream.inventory import verify
from sturdis.data.restore.restore_testing import run_restore_test
from sturdis.errors import ArchiveError
from sturdis.model.target import TargetRequest
from tests.support import buckets
from tests.support.archives import SETTINGS, archiving, digest, restored, wait_until_stored
from tests.support.bad_links import FAULTS, FaultyProxy
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("s3")

SILENCE = 2
LARGE = os.urandom(3_000_000)


@pytest.fixture(scope="module")
def bucket(tmp_path_factory):
    with buckets.s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def conn(bucket):
    with FaultyProxy(bucket.port) as proxy:
        os.environ.update(bucket.environ(AWS_ENDPOINT_URL=f"http://{LOOPBACK}:{proxy.port}"))
        yield proxy


@pytest.fixture
def store(conn, tmp_path):
    return S3Store(buckets.BUCKET, tmp_path.name, silence=SILENCE)


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_slow_download_continues_past_timeout_and_resumes(fault, conn, store):
    store.create("large", LARGE)
    conn.fault, conn.after, conn.times = fault, len(LARGE) // 3, 2
    assert b"".join(store.read("large")) == LARGE
    assert conn.hits == (0 if fault == "slow" else 2)
    assert conn.answered < 1.3 * len(LARGE), "nothing large came twice"


@pytest.mark.slow
def test_download_that_makes_progress_survives_any_number_of_drops(conn, store):
    store.create("large", LARGE)
    conn.fault = "dropping"
    conn.after = 200_000
    conn.times = 1000
    assert b"".join(store.read("large")) == LARGE
    assert conn.hits > 10


def test_download_does_not_mix_two_versions_of_an_object(conn, store):
    store.create("large", LARGE)
    conn.fault, conn.after = "silent", len(LARGE) // 3
    chunks = store.read("large")
    next(chunks)
    with FaultyProxy(conn.target) as other:
        os.environ["AWS_ENDPOINT_URL"] = f"http://{LOOPBACK}:{other.port}"
        open_store(str(store)).upload("large", [LARGE[::-1]])
    with pytest.raises(ArchiveError, match="cannot access the backup"):
        b"".join(chunks)


@pytest.mark.parametrize("fault", ["dropping", "silent"])
def test_each_request_survives_a_broken_connection(fault, conn, store):
    def call_with_fault(request, *arguments):
        conn.fault, conn.times = fault, conn.hits + 1
        result = request(*arguments)
        assert conn.hits == conn.times
        return result

    call_with_fault(store.create, "one", b"first")
    with pytest.raises(ExistsError):
        store.create("one", b"second")
    assert call_with_fault(store.objects) == [("one", 5)]
    call_with_fault(store.remove, "one")
    assert store.objects() == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "size"), [*((fault, len(LARGE)) for fault in FAULTS), ("dropping", PART_SIZE + 1)]
)
def test_upload_is_complete_despite_network_faults(fault, size, conn, store):
    content = (LARGE * 3)[:size]
    conn.fault = fault
    conn.after = 1_000_000
    store.upload("large", [content[:100], content[100:]])
    conn.fault = ""
    assert b"".join(store.read("large")) == content


def test_slow_upload_gets_more_time(conn, tmp_path):
    conn.fault = "slow"
    conn.rate = 100_000
    impatient = S3Store(buckets.BUCKET, tmp_path.name, silence=0.5)
    impatient.upload("slow", [LARGE[:200_000]])
    conn.fault = ""
    assert b"".join(open_store(str(impatient)).read("slow")) == LARGE[:200_000]


def test_unresponsive_storage_times_out(conn, tmp_path):
    conn.fault = "silent"
    conn.times = 1000
    with pytest.raises(ArchiveError) as exc_info:
        S3Store(buckets.BUCKET, tmp_path.name, silence=0.1).objects()
    assert "the request timed out" in exc_info.value.why


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_backup_test_and_restore_survive_dropped_connections(conn, store, tmp_path):
    conn.fault = "dropping"
    conn.after = 1_000_000
    with start_server(tmp_path / "live", *SETTINGS) as server:
        server.call("SET", "large", LARGE)
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            server.call("SET", "later", 1)
            wait_until_stored(server)
            conn.times = 1000
            target = TargetRequest(f"redis://{LOOPBACK}:{server.port}")
            assert run_restore_test(target, str(store), None).differences == ()
            expected = digest(server)
    assert not any(report.damage for report in verify(str(store), lambda *_: None))
    with restored(store, "latest", tmp_path / "back") as restored_server:
        assert digest(restored_server) == expected
    assert conn.hits >= 7
