"""A new snapshot replaces the writes before it, so later restores must not need those."""

import pytest

from sturdis.data.archive.notices import InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from tests import matrix
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.running import error_code, sturdis
from tests.support.servers import start_server

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]


@pytest.fixture
def store(tmp_path):
    return open_store((tmp_path / "archive").as_uri())


def count_snapshots(store):
    return len(segments.load_chains(store)[-1].snapshots)


def test_no_snapshot_is_stored_if_a_write_cannot_be_replayed(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("DEBUG", "POPULATE", 1)  # not replicated
        server.call("RENAME", "key:0", "renamed")
        wait_until_stored(server)

    assert error_code(sturdis("archive", "snapshot", str(store))) == "data.not_proven"
    assert count_snapshots(store) == 1


@pytest.mark.tier(matrix.REDIS_60.tier)
@pytest.mark.parametrize(("replicates_writes", "snapshots"), [("yes", 2), ("no", 1)])
def test_scripts_stay_restorable_after_a_snapshot(replicates_writes, snapshots, store, tmp_path):
    settings = ("--lua-replicate-commands", replicates_writes, "--repl-diskless-sync-delay", "0")
    with (
        start_server(tmp_path / "live", *settings, server=matrix.REDIS_60.server) as server,
        archiving(server, store) as archiver,
    ):
        archiver.next(InSync)
        sha = server.call("SCRIPT", "LOAD", "return redis.call('RPUSH', KEYS[1], 'eval')")
        server.call("EVALSHA", sha, 1, "jobs")
        wait_until_stored(server)
        sturdis("archive", "snapshot", str(store))
        server.call("EVALSHA", sha, 1, "jobs")  # the server does not send the script again
        wait_until_stored(server)

    assert count_snapshots(store) == snapshots
    assert sturdis("restore", str(store), "--dry-run").returncode == 0
