"""`sturdis archive test`: a restore is compared with what the live server had."""

import json

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.drill.events import AddAcknowledged
from tests.support import loads
from tests.support.archives import SETTINGS, archiving, digest, restored, wait_until_stored
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def store(tmp_path):
    return open_store((tmp_path / "archive").as_uri())


def test_restore_test_compares_at_same_offset_under_load(store, tmp_path):
    log = tmp_path / "log"
    with start_server(tmp_path / "live", *SETTINGS) as server:
        command = ("archive", "test", f"redis://{LOOPBACK}:{server.port}", str(store), "--json")
        assert error_code(sturdis(*command[:-1])) == "archive.behind"
        with loads.load(server, log, "python"), archiving(server, store) as archiver:
            archiver.next(InSync)
            loads.wait_for_events(log, AddAcknowledged, 50)
            proof = json.loads(sturdis(*command).stdout)
    assert proof["differences"] == []
    assert proof["queues"] == len(loads.QUEUES)
    assert proof["jobs"]
    status = json.loads(sturdis("archive", "status", str(store), "--json").stdout)
    assert status["proof"] == proof
    assert status["problems"] == []


def test_incomplete_backup_is_unhealthy(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("SET", "a", "1")
        wait_until_stored(server)
        *_others, last = (
            name for name, _size in store.objects() if name.endswith(layout.SEGMENT_SUFFIX)
        )
        store.remove(last)
        target = f"redis://{LOOPBACK}:{server.port}"
        result = sturdis("archive", "test", target, str(store))
        assert result.returncode == 1
        assert "db0: 1 keys on the server, 0 restored" in result.stdout
    result = sturdis("archive", "status", str(store))
    assert result.returncode == 1
    assert "the last restore test did not match the server" in result.stdout


def test_snapshot_from_the_backup_allows_pruning(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        for number in range(5):
            server.call("SET", f"key:{number}", number)
            wait_until_stored(server)
        before = len(store.objects())
        snapshot_info = json.loads(sturdis("archive", "snapshot", str(store), "--json").stdout)
        assert snapshot_info["segments"] == 5
        server.call("SET", "later", "1")
        wait_until_stored(server)
        result = sturdis("archive", "prune", "--days", "0.0000001", str(store), "--json")
        assert json.loads(result.stdout)["error"]["code"] == "usage.not_agreed"
        assert len(store.objects()) > before
        assert sturdis("archive", "prune", "--days", "1", str(store)).stdout.startswith(
            "Nothing to remove"
        )
        plan = sturdis("archive", "prune", "--keep", "0.01s", str(store), "--dry-run", "--json")
        assert json.loads(plan.stdout)["removed"] == 8
        pruned = sturdis("archive", "prune", "--days", "0.0000001", str(store), "--yes", "--json")
        # five segments, four of them merged too, a snapshot and its record
        assert json.loads(pruned.stdout)["removed"] == 8
        server.call("SET", "last", "1")
        wait_until_stored(server)
        expected = digest(server)
    assert sturdis("archive", "verify", str(store)).returncode == 0
    with restored(store, "latest", tmp_path / "back") as restored_server:
        assert digest(restored_server) == expected
