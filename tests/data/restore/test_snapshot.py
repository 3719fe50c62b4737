"""A new snapshot replaces the writes before it, so it must contain all of them."""

import pytest

from sturdis.data.archive import segments
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from tests import matrix
from tests.support.archives import archiving, wait_until_stored
from tests.support.running import error_code, sturdis
from tests.support.servers import start_server


@pytest.mark.slow
@pytest.mark.tier(matrix.REDIS_60.tier)
def test_no_snapshot_is_stored_if_a_write_cannot_be_replayed(tmp_path):
    store = open_store((tmp_path / "archive").as_uri())
    settings = ("--lua-replicate-commands", "no", "--repl-diskless-sync-delay", "0")
    with (
        start_server(tmp_path / "live", *settings, server=matrix.REDIS_60.server) as server,
        archiving(server, store) as archiver,
    ):
        archiver.next(InSync)
        sha = server.call("SCRIPT", "LOAD", "return redis.call('RPUSH', KEYS[1], 'job')")
        server.call("EVALSHA", sha, 1, "jobs")
        wait_until_stored(server)
        assert sturdis("archive", "snapshot", str(store)).returncode == 0
        # The new snapshot has no scripts, and the server does not send this one again.
        server.call("EVALSHA", sha, 1, "jobs")
        wait_until_stored(server)
    assert error_code(sturdis("archive", "snapshot", str(store))) == "data.not_proven"
    assert len(segments.load_chains(store)[-1].snapshots) == 2
