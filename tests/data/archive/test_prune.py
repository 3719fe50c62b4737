"""`archive prune` and `archive snapshot` never destroy the last good copy."""

import json

import pytest

from sturdis.data.archive.notices import InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from tests.support.archives import SETTINGS, archiving, restored, wait_until_stored
from tests.support.running import sturdis
from tests.support.servers import start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

SOON = ("--days", "0.0000001", "--yes", "--json")
"""Nothing older than 9 ms is kept."""


@pytest.fixture
def archive_dir(tmp_path):
    return tmp_path / "archive"


def write_and_archive(server, store, *args, **options):
    """Archive what a command writes."""
    with archiving(server, store, **options) as archiver:
        archiver.next(InSync)
        server.call(*args)
        wait_until_stored(server)


def get_server_time(server):
    """Return the server's time in seconds."""
    return int(server.info("server")["server_time_usec"]) / 1e6


@pytest.mark.slow
def test_keeps_the_data_of_another_server(archive_dir, tmp_path):
    store = open_store(archive_dir.as_uri())
    with start_server(tmp_path / "one", *SETTINGS) as first_server:
        write_and_archive(first_server, store, "SET", "only", "here")
    with start_server(tmp_path / "two", *SETTINGS) as second_server:
        write_and_archive(second_server, store, "SET", "of", "another", claimed=True)
    before = dict(store.objects())
    (first, _second) = segments.load_chains(store)
    assert sturdis("archive", "prune", *SOON, str(store)).returncode == 0
    kept = {name for name in before if name.startswith(first.name)}
    assert kept <= dict(store.objects()).keys()


@pytest.mark.slow
def test_prunes_nothing_if_the_remaining_snapshot_is_damaged(archive_dir, tmp_path):
    store = open_store(archive_dir.as_uri())
    with start_server(tmp_path / "data", *SETTINGS) as server:
        write_and_archive(server, store, "MSET", "a", "1", "b", "2")
    assert json.loads(sturdis("archive", "snapshot", str(store), "--json").stdout)["segments"]
    newest = max(archive_dir.glob("*/*.rdb.zst"))
    newest.write_bytes(newest.read_bytes()[:50])
    before = dict(store.objects())
    result = sturdis("archive", "prune", *SOON, str(store))
    assert json.loads(result.stdout)["error"]["code"] == "archive.damaged"
    assert dict(store.objects()) == before


def test_snapshot_from_the_backup_keeps_keys_that_did_not_expire(archive_dir, tmp_path):
    store = open_store(archive_dir.as_uri())
    with start_server(tmp_path / "data", *SETTINGS) as server:
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            server.call("SET", "lasts", "1", "PX", 2_000)
            wait_until_stored(server)
        server.call("PERSIST", "lasts")
        due = get_server_time(server) + 2
        wait_until(lambda: get_server_time(server) > due, "the time at which it would end")
        assert json.loads(sturdis("archive", "snapshot", str(store), "--json").stdout)["segments"]
        write_and_archive(server, store, "SET", "later", "1")
    with restored(store, "latest", tmp_path / "back") as restored_server:
        assert restored_server.call("GET", "lasts") == b"1"
