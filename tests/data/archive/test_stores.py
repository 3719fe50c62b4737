"""Behavior shared by all backup stores: a directory, an S3 bucket and Azurite."""

import contextlib
import json
import os
import subprocess
import sys
import threading

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.notices import BackupInterrupted, BackupRecovered, InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import contract
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.keys import using_keys
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import (
    ExistsError,
    exists,
    list_after,
    supports_atomic_create,
)
from sturdis.errors import ArchiveError, UsageError
from tests import tiers
from tests.support import buckets
from tests.support.archives import SETTINGS, archiving, digest, restored, wait_until_stored
from tests.support.http_servers import fixed_response_server
from tests.support.keys import Key
from tests.support.servers import start_server

ADDRESSES = (
    pytest.param("folder", id="folder"),
    pytest.param("bucket", id="s3", marks=pytest.mark.tier("s3")),
    pytest.param("container", id="azure", marks=pytest.mark.tier("azurite")),
)


@pytest.fixture(scope="module")
def bucket(tmp_path_factory):
    with buckets.s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture(scope="module")
def container(tmp_path_factory):
    with buckets.azurite(tmp_path_factory.mktemp("azurite")) as environ:
        yield environ


@pytest.fixture(params=ADDRESSES)
def store(request, tmp_path):
    if request.param == "folder":
        return open_store(f"{tmp_path.as_uri()}/a%20b")
    if request.param == "container":
        os.environ.update(request.getfixturevalue("container"))
        return open_store(f"az://{buckets.BUCKET}/{tmp_path.name}/prefix")
    server = request.getfixturevalue("bucket")
    os.environ.update(server.environ())  # each test has an environment of its own
    return open_store(f"s3://{buckets.BUCKET}/{tmp_path.name}/prefix")


def read_content(store, name: str) -> bytes:
    return b"".join(store.read(name))


@pytest.mark.slow
def test_create_is_exclusive_and_idempotent(store):
    store.create("chain/one", b"first")
    store.create("chain/one", b"first")
    with pytest.raises(ExistsError):
        store.create("chain/one", b"second")
    assert read_content(store, "chain/one") == b"first"


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_restores_encrypted_multipart_snapshot(store, tmp_path):
    with using_keys(Key(tmp_path / "key")), start_server(tmp_path / "live", *SETTINGS) as server:
        server.call("SET", "large", os.urandom(9 << 20))
        with archiving(server, open_store(str(store))) as archiver:
            archiver.next(InSync)
            server.call("SET", "key", 1)
            wait_until_stored(server)
        with restored(store, "latest", tmp_path / "latest") as restored_server:
            assert digest(restored_server) == digest(server)
    plain = [
        name for name, size in store.objects() if size and read_content(store, name)[:4] != b"age-"
    ]
    assert plain == [layout.MARKER_FILENAME]


def test_lists_objects_after_given_name(store):
    names = ["1/01-a", "1/02-a", "1/accepted", "1/accepted-f", "2/01-a", "a.json", "b/c/d", "b/e"]
    for name in names:
        store.create(name, b"x")
    for after in ("", "1/02", "1/02-a", "1/z", "b", "z"):
        for below in ("", "1/", "1/accepted", "a", "b/c/", "b/e"):
            expected = [(name, 1) for name in names if name > after and name.startswith(below)]
            assert list_after(store, after, below) == expected, (after, below)


def test_one_concurrent_create_wins(store):
    barrier = threading.Barrier(8)
    winners = []

    def create(number: int) -> None:
        barrier.wait()
        try:
            store.create("raced", b"%d" % number)
            winners.append(b"%d" % number)
        except ExistsError:
            pass

    threads = [threading.Thread(target=create, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert winners == [read_content(store, "raced")]


@pytest.mark.slow
def test_detects_store_that_overwrites_on_create(store, tmp_path):
    class Replacing(FolderStore):
        def create(self, name: str, content: bytes) -> None:
            self.upload(name, (content,))

    assert supports_atomic_create(store)
    assert not supports_atomic_create(Replacing(str(tmp_path / "replacing")))
    assert contract.find_violation(store) == ""
    assert "it replaced" in contract.find_violation(Replacing(str(tmp_path / "replacing")))
    assert store.objects() == []


@pytest.mark.slow
def test_large_object_round_trips(store):
    parts = [bytes([number]) * 3_000_001 for number in range(10)]
    store.upload("chain/large", iter(parts))
    assert read_content(store, "chain/large") == b"".join(parts)
    store.upload("chain/large", iter([b"replaced"]))
    assert read_content(store, "chain/large") == b"replaced"


@pytest.mark.slow
def test_upload_that_fails_leaves_nothing(store):
    def broken():
        yield b"x" * 20_000_000
        raise ConnectionResetError("the server is gone")

    with pytest.raises((ArchiveError, ConnectionResetError)):
        store.upload("chain/broken", broken())
    assert store.objects() == []


def test_lists_objects_in_order_under_any_prefix(store):
    assert store.objects() == []
    for name in ("b/2", "b/1", "ba/1", "a", "b/10"):
        store.create(name, b"abc")
    assert store.objects() == [("a", 3), ("b/1", 3), ("b/10", 3), ("b/2", 3), ("ba/1", 3)]
    assert store.objects("b/1") == [("b/1", 3), ("b/10", 3)]
    assert store.objects("c") == []


@pytest.mark.tier("s3")
def test_backup_can_start_in_a_directory_created_in_the_s3_console(bucket):
    bucket.request(tiers.program("curl"), "PUT", f"{buckets.BUCKET}/folder/", "--data", "")
    os.environ.update(bucket.environ())
    assert segments.open_for_writing(open_store(f"s3://{buckets.BUCKET}/folder")) == ()


def test_removal_also_deletes_the_files_that_killed_writers_left_long_ago(tmp_path):
    store = FolderStore(str(tmp_path))
    store.create("chain/expired", b"x")
    for name in (".part-abandoned", ".part-in-progress", "kept"):
        (tmp_path / "chain" / name).write_bytes(b"x")
    for name in (".part-abandoned", "kept"):
        os.utime(tmp_path / "chain" / name, (0, 0))
    store.remove("chain/expired")
    assert {path.name for path in (tmp_path / "chain").iterdir()} == {".part-in-progress", "kept"}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder to somebody else")
@pytest.mark.parametrize("is_backup_of_user", [False, True])
def test_root_keeps_the_backup_of_another_user_readable(tmp_path, is_backup_of_user):
    store = open_store(str(tmp_path))
    store.create("marker", b"")
    os.chown(tmp_path, 1234, 1234)
    if is_backup_of_user:
        os.chown(tmp_path / "marker", 1234, 1234)
    store.upload("restores/receipt", [b""])
    owners = {(tmp_path / name).stat().st_uid for name in ("restores", "restores/receipt")}
    assert owners == {1234 if is_backup_of_user else 0}


def test_missing_object_is_reported_and_can_be_deleted(store):
    with pytest.raises(ArchiveError) as exc_info:
        read_content(store, "gone")
    assert exc_info.value.code == "archive.damaged"
    store.create("a/b", b"")
    assert exists(store, "a/b") is True
    assert exists(store, "a/c") is False
    assert read_content(store, "a/b") == b""
    store.remove("a/b")
    store.remove("a/b")
    assert store.objects() == []


@pytest.mark.parametrize(
    "address",
    ["", "/", "key:secret@bucket/a", "s3:/bucket", "redis://host",
     "file:relative", "file://host/a", "file:///", "s3://", "gs://", "s3://a b/c", "az://a:1/b",
     "s3://key:secret@bucket/a", "file:///a?b", "http://[::1"],
)  # fmt: skip
def test_rejects_invalid_store_address(address):
    with pytest.raises(UsageError) as exc_info:
        open_store(address)
    assert exc_info.value.code == "usage.store"
    assert "secret" not in str(exc_info.value.why)


@pytest.mark.tier("s3")
@pytest.mark.parametrize(
    ("place", "environ", "why"),
    [
        ("s3://missing/a", {}, "NoSuchBucket"),
        ("s3://jobs/a", {"AWS_SECRET_ACCESS_KEY": "wrong"}, "the credentials are refused"),
        ("s3://jobs/a", {"AWS_ACCESS_KEY_ID": "nobody"}, "the credentials are refused"),
    ],
)
def test_explains_unusable_bucket(place, environ, why, bucket):
    os.environ.update(bucket.environ(**environ))
    with pytest.raises(ArchiveError) as exc_info:
        open_store(place).create("a", b"")
    assert exc_info.value.code == "archive.store"
    assert why in exc_info.value.why


@pytest.mark.tier("azurite")
@pytest.mark.parametrize(
    ("place", "key", "why"),
    [("az://missing/a", None, "ContainerNotFound"), ("az://jobs/a", "d3Jvbmc=", "are refused")],
)
def test_explains_unusable_container(place, key, why, container):
    (connection,) = container.values()
    fields = dict(field.split("=", 1) for field in connection.split(";") if field)
    os.environ["AZURE_STORAGE_ACCOUNT"] = fields["AccountName"]
    os.environ["AZURE_STORAGE_KEY"] = key or fields["AccountKey"]
    os.environ["AZURE_STORAGE_ENDPOINT"] = fields["BlobEndpoint"]
    store = open_store(place)
    for use in (lambda: store.create("a", b""), lambda: read_content(store, "a"), store.objects):
        with pytest.raises(ArchiveError) as exc_info:
            use()
        assert exc_info.value.code == "archive.store"
        assert why in exc_info.value.why


@pytest.mark.tier("s3")
def test_writes_nothing_to_gcs_bucket_that_fails_self_test(bucket):
    # MinIO stands in for it: it speaks the same XML, but ignores x-goog-if-generation-match.
    curl = tiers.program("curl")
    everybody = {
        "Effect": "Allow",
        "Principal": "*",
        "Action": "s3:*",
        "Resource": ["arn:aws:s3:::open", "arn:aws:s3:::open/*"],
    }
    policy = json.dumps({"Version": "2012-10-17", "Statement": [everybody]})
    bucket.request(curl, "PUT", "open")
    bucket.request(curl, "PUT", "open?policy=", "--data-binary", policy)
    account = {
        "gcs_base_url": bucket.environ()["AWS_ENDPOINT_URL"],
        "disable_oauth": True,
        "client_email": "",
        "private_key": "",
        "private_key_id": "",
    }
    os.environ.update(GOOGLE_SERVICE_ACCOUNT_KEY=json.dumps(account), GOOGLE_ALLOW_HTTP="true")
    os.environ.update(GCE_METADATA_HOST="127.0.0.1:1", GCE_METADATA_IP="127.0.0.1:1")
    store = open_store("gs://open/prefix")
    with pytest.raises(ArchiveError) as exc_info:
        store.create("data", b"jobs")
    assert "in a test, it replaced an object" in exc_info.value.why
    assert store.objects() == []


@pytest.mark.slow
@pytest.mark.tier("s3")
@pytest.mark.tier("embedded")
def test_object_lock_bucket_works_and_retains_deleted_objects(bucket, tmp_path):
    curl = tiers.program("curl")
    rule = (
        "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
        "<DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention>"
        "</Rule></ObjectLockConfiguration>"
    )
    bucket.request(curl, "PUT", "locked", "--header", "x-amz-bucket-object-lock-enabled: true")
    bucket.request(curl, "PUT", "locked?object-lock=", "--data-binary", rule)
    os.environ.update(bucket.environ())
    store = open_store("s3://locked/prefix")
    assert contract.find_violation(store) == ""
    assert [supports_atomic_create(store), supports_atomic_create(store)] == [True, True]
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("SET", "key", 1)
        wait_until_stored(server)
        expected = digest(server)
    with restored(store, "latest", tmp_path / "latest") as restored_server:
        assert digest(restored_server) == expected
    names = [name for name, _size in store.objects()]
    checksums = ("--head", "--header", "x-amz-checksum-mode: ENABLED")
    for name in names:
        headers = bucket.request(curl, "HEAD", f"locked/prefix/{name}", *checksums).lower()
        assert "x-amz-checksum-sha256" in headers
        assert "x-amz-object-lock-mode: compliance" in headers
        store.remove(name)
    assert store.objects() == []
    versions = bucket.request(curl, "GET", "locked?versions=")
    assert all(f"<Version><Key>prefix/{name}</Key>" in versions for name in names)


def test_plain_path_is_a_directory(tmp_path):
    with contextlib.chdir(tmp_path):
        for path in ("a #b", "./a #b/", str(tmp_path / "a #b")):
            assert str(open_store(path)) == (tmp_path / "a #b").as_uri()


def test_explains_unusable_directory(tmp_path):
    (tmp_path / "file").write_text("")
    store = open_store((tmp_path / "file").as_uri())
    for use in (lambda: store.create("a", b""), store.objects):
        with pytest.raises(ArchiveError) as exc_info:
            use()
        assert exc_info.value.code == "archive.store"


def _lose_the_first(names):
    """As a rule of the bucket does, which removes what is old."""
    return [
        name
        for name in names
        if name == layout.MARKER_FILENAME or name.endswith(layout.CHAIN_START_MARKER)
    ]


def _lose_all_but_one(names):
    return names[:-1]


def _lose_the_snapshot(names):
    return [name for name in names if ".rdb" in name]


def _lose_a_segment(names):
    return [name for name in names if name.endswith(layout.SEGMENT_SUFFIX)][:1]


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize(
    "lose", [_lose_the_first, _lose_all_but_one, _lose_the_snapshot, _lose_a_segment]
)
def test_missing_required_object_triggers_a_new_snapshot(lose, store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store, watch=0.1) as archiver:
        archiver.next(InSync)
        for number in range(3):
            server.call("SET", "key", number)
            wait_until_stored(server)
        for name in lose([name for name, _size in store.objects()]):
            store.remove(name)
        assert "is missing" in archiver.next(BackupInterrupted).what
        assert archiver.next(InSync).anew
        archiver.next(BackupRecovered)
        server.call("SET", "last", 1)
        wait_until_stored(server)
        expected = digest(server)
    with restored(store, "latest", tmp_path / "latest") as restored_server:
        assert digest(restored_server) == expected


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize("left", [None, b"", b'{"format'])
def test_restores_everything_without_the_first_object(left, tmp_path):
    store = open_store((tmp_path / "archive").as_uri())
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("SET", "key", 1)
        wait_until_stored(server)
        expected = digest(server)
    store.remove(layout.MARKER_FILENAME)
    if left is not None:
        store.create(layout.MARKER_FILENAME, left)
    with restored(store, "latest", tmp_path / "latest") as restored_server:
        assert digest(restored_server) == expected


def run_python(code, *prefix, **environ):
    imports = "from sturdis.data.archive.stores.opening import open_store"
    command = [*prefix, sys.executable, "-c", f"{imports}; {code}"]
    return subprocess.run(
        command, env=os.environ | environ, capture_output=True, text=True, check=False
    )


@pytest.mark.slow
def test_upload_rejected_with_404_is_an_outage_and_not_damage():
    with fixed_response_server("text/plain", b"404 page not found", 404) as url:
        result = run_python(
            "open_store('s3://bucket').create('name', b'')",
            AWS_ENDPOINT_URL=url,
            AWS_ACCESS_KEY_ID=buckets.KEY,
            AWS_SECRET_ACCESS_KEY=buckets.SECRET,
        )
    assert "cannot access the backup" in result.stderr
    assert "404" in result.stderr


@pytest.mark.slow
@pytest.mark.tier("setpriv")
def test_listing_fails_only_if_an_unreadable_directory_hides_the_newest_chain(tmp_path):
    old, new = (layout.chain_name("a" * 40, time_ms) for time_ms in (1000, 2000))
    for folder in (old, new, "lost+found"):
        FolderStore(str(tmp_path)).create(f"{folder}/name", b"")
    as_user = () if os.geteuid() else ("setpriv", "--bounding-set=-dac_override,-dac_read_search")
    for folders, is_refused in (((old, "lost+found"), False), ((new,), True)):
        for folder in folders:
            (tmp_path / folder).chmod(0)
        result = run_python(f"open_store({str(tmp_path)!r}).objects()", *as_user)
        for folder in folders:
            (tmp_path / folder).chmod(0o700)
        assert result.returncode == is_refused, result.stderr
        assert ("cannot access the backup" in result.stderr) == is_refused
