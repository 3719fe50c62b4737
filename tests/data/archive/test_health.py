"""`archive status` and `archive test` pass only while the archive is restorable and current."""

import json
import shutil
import threading

import pytest

from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive import layout
from sturdis.data.archive.notices import (
    BackupInterrupted,
    BackupRecovered,
    DataLossDetected,
    InSync,
    SegmentStored,
)
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import run
from sturdis.data.archive.stream.key_count import is_large_drop
from sturdis.data.archive.stream.prune import prune
from sturdis.data.archive.stream.status import status
from sturdis.data.archive.stream.wire import MAX_NON_WRITE_BYTES
from sturdis.data.archive.stream.writer.max_loss import require_max_loss_settings
from sturdis.data.restore.restore_testing import run_restore_test
from sturdis.errors import ArchiveError, SturdisError, UsageError
from sturdis.model.address import Address
from sturdis.model.target import TargetRequest
from tests.support.archives import SETTINGS, archiving, digest, restored, wait_until_stored
from tests.support.backup_calls import list_chains
from tests.support.bad_links import FaultyProxy
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

FILL = "for i = 1, ARGV[1] do redis.call('set', 'key:' .. i, i) end"


@pytest.fixture
def store(tmp_path):
    return open_store(str(tmp_path / "archive"))


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as started:
        yield started


def make_target(server):
    return TargetRequest(f"redis://{LOOPBACK}:{server.port}")


def get_problems(store, server):
    return "\n".join(status(str(store), make_target(server)).problems)


def write(server, *args):
    server.call(*args)
    wait_until_stored(server)


@pytest.mark.slow
def test_stale_store_fails_despite_matching_counts(server, store, tmp_path):
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        write(server, "SET", "key", "old")
        copy = shutil.copytree(tmp_path / "archive", tmp_path / "copy")
        write(server, "PUBLISH", "channel", "changes no data")
        assert get_problems(copy, server) == ""
        write(server, "SET", "key", "new")
        write(server, "PUBLISH", "channel", "changes no data")
        assert "It is an old copy" in get_problems(copy, server)
        assert (
            "It is an old copy"
            in run_restore_test(make_target(server), str(copy), None).differences[0]
        )
        assert get_problems(store, server) == ""
    assert server.info("stats")["sync_full"] == "1", "no check made the server fork"


def test_pubsub_messages_do_not_accumulate_in_backup_buffer(server, store):
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("PUBLISH", "channel", "x" * MAX_NON_WRITE_BYTES)
        assert archiver.next(SegmentStored).position.offset > MAX_NON_WRITE_BYTES


def test_replica_is_backed_up_in_its_database_and_fails_without_its_master(server, store, tmp_path):
    replica_args = ("--replicaof", f"{LOOPBACK} {server.port}")
    with (
        start_server(tmp_path / "replica", *SETTINGS, *replica_args) as replica,
        RedisConnection(Address(LOOPBACK, server.port, db=3), reply_seconds=None) as conn,
    ):
        wait_until(lambda: replica.info("replication")["master_link_status"] == "up", "it follows")
        conn.call("SET", "before", 1)
        assert conn.call("WAIT", 1, 0) == 1
        with archiving(replica, store, quiet=0.5) as archiver:
            archiver.next(InSync)
            conn.call("SET", "after", 1)  # without another SELECT
            archiver.next(SegmentStored)
            assert get_problems(store, replica) == get_problems(store, server) == ""
            expected = digest(server)
            server.kill()
            assert "its link to the master" in archiver.next(BackupInterrupted).why
            assert "its link to the master" in get_problems(store, replica)
            with pytest.raises(ArchiveError) as exc_info:
                run_restore_test(make_target(replica), str(store), None)
            assert "its link to the master" in exc_info.value.why
    with restored(store, "latest", tmp_path / "back") as restored_server:
        assert digest(restored_server) == expected


@pytest.mark.slow
def test_reconnects_dead_link_but_keeps_idle_link(server, store):
    with FaultyProxy(server.port) as conn, archiving(conn.port, store, quiet=0.2) as archiver:
        archiver.next(InSync)
        wait_until(lambda: conn.connections > 3, "the idle link was checked twice")
        assert server.info("stats")["sync_partial_ok"] == "0"
        conn.fault = "silent"
        conn.after = 20_000
        server.call("SET", "key", "x" * 30_000)
        assert "the replication link was silent" in archiver.next(BackupInterrupted).why
        assert not archiver.next(InSync).anew
        archiver.next(BackupRecovered)
        wait_until_stored(server)


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["", layout.SNAPSHOT_SUFFIX, layout.RECORD_SUFFIX])
def test_write_is_acknowledged_only_when_it_can_be_restored(lost, server, store, tmp_path):
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        write(server, "SET", "first", 1)
        for name, _size in store.objects():
            if name.endswith(lost):
                store.remove(name)
        with RedisConnection(Address(LOOPBACK, server.port), reply_seconds=None) as conn:
            conn.call("SET", "durable", 1)
            assert conn.call("WAIT", 1, 0) == 1
        with restored(store, "latest", tmp_path / "back") as restored_server:
            assert restored_server.call("MGET", "first", "durable") == (b"1", b"1")


def test_detects_lost_last_segment_while_idle(server, store):
    with archiving(server, store, watch=0.1) as archiver:
        archiver.next(InSync)
        write(server, "SET", "key", 1)
        store.remove(max(name for name, _size in store.objects() if layout.SEGMENT_SUFFIX in name))
        assert "segment 1 of" in archiver.next(BackupInterrupted).what
        assert archiver.next(InSync).anew


def simulate_restart(server, store, keys):
    """Archive 500 keys from an empty start, and then a restart with `keys` of them."""
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        write(server, "EVAL", FILL, 0, 500)
        wait_until(
            lambda: write(server, "INCR", "key:1") or read_last_key_count(store) == 500, "a count"
        )
    server.call("FLUSHALL")
    server.call("EVAL", FILL, 0, keys)
    server.call("DEBUG", "CHANGE-REPL-ID")


def read_last_key_count(store):
    return segments.read_chain_end(store, segments.load_chains(store)[-1])[0].keys


@pytest.mark.slow
def test_nearly_empty_restart_fails_until_accepted(server, store):
    simulate_restart(server, store, 3)
    for _restart in range(2):
        server.call("DEBUG", "CHANGE-REPL-ID")
        with archiving(server, store, known=True) as archiver:
            assert (
                "came back with 3 keys, but the backup has 500"
                in archiver.next(DataLossDetected).what
            )
    with archiving(server, store, known=True) as archiver:
        archiver.next(InSync)
        first = list_chains(str(store))[0]
        assert f"--to {first.positions[1]}" in get_problems(store, server)
        assert (
            "came back with 3"
            in run_restore_test(make_target(server), str(store), None).differences[0]
        )
        assert prune(str(store), 1e-9, print).held_by
        assert list_chains(str(store))[0] == first
        accepted = json.loads(sturdis("archive", "accept", str(store), "--json").stdout)
        assert accepted["accepted"]["keys_before"] == 500
        assert get_problems(store, server) == ""
    prune(str(store), 1e-9, print)
    assert len(list_chains(str(store))) == 1
    assert not any(name.endswith(layout.ACCEPTED_MARKER) for name, _size in store.objects())


@pytest.mark.slow
@pytest.mark.parametrize("has_expired", [True, False])
def test_keys_that_expire_in_a_gap_are_not_lost(server, store, has_expired):
    cache = "for i = 1, 200 do redis.call('set', ARGV[1] .. i, i, 'px', ARGV[2]) end"
    ttl_ms = 50 if has_expired else 3_600_000
    server.call("DEBUG", "SET-ACTIVE-EXPIRE", 0)  # so that they stay until the gap
    server.call("EVAL", cache, 0, "in the snapshot:", ttl_ms)
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        write(server, "EVAL", cache, 0, "in the stream:", ttl_ms)
        written_ms = clock.now_ms()
        wait_until(
            lambda: write(server, "INCR", "lasting") or read_last_key_count(store) == 401, "a count"
        )
    wait_until(lambda: clock.now_ms() > written_ms + 50, "the short expiries have passed")
    server.call("FLUSHALL")
    server.call("SET", "lasting", 1)
    server.call("DEBUG", "CHANGE-REPL-ID")
    with archiving(server, store, known=True) as archiver:
        archiver.next(InSync)
        assert ("came back with 1 key," in get_problems(store, server)) is not has_expired


def test_restoring_the_keys_clears_the_problem(server, store):
    simulate_restart(server, store, 0)
    with archiving(server, store, known=True, watch=0.05) as archiver:
        archiver.next(DataLossDetected)
        server.call("EVAL", FILL, 0, 500)

        def is_settled():
            write(server, "INCR", "key:1")
            return any(name.endswith(layout.ACCEPTED_MARKER) for name, _size in store.objects())

        wait_until(is_settled, "the archiver has seen the keys")
        write(server, "FLUSHALL")
        assert get_problems(store, server) == ""


@pytest.mark.parametrize(
    ("after", "before", "expected"),
    [
        (0, 0, False),
        (0, 1, True),
        (2, 9, False),
        (3, 500, True),
        (249, 500, True),
        (250, 500, False),
    ],
)
def test_detects_key_count_dropping_below_half(after, before, expected):
    assert is_large_drop(after, before) is expected


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        (("CONFIG", "SET", "min-replicas-max-lag", "10"), "min-replicas-max-lag is 10"),
        (("ACL", "SETUSER", "default", "-config"), "CONFIG GET is refused"),
        (("REPLICAOF", LOOPBACK, "0"), "the server is a replica"),
    ],
)
def test_max_loss_is_rejected_unless_the_server_enforces_it(settings, why, server):
    address = Address(LOOPBACK, server.port)
    server.call("CONFIG", "SET", "min-replicas-to-write", 1, "min-replicas-max-lag", 1)
    require_max_loss_settings(address, 5)
    server.call(*settings)
    with pytest.raises(UsageError) as exc_info:
        require_max_loss_settings(address, 5)
    assert why in exc_info.value.why


def test_suggests_exports_when_replication_is_rejected(server, store):
    server.call("ACL", "SETUSER", "default", "-psync")
    with pytest.raises(SturdisError) as exc_info:
        run.run(make_target(server), str(store), print, threading.Event())
    assert exc_info.value.code == "archive.refused"
    assert "--exports" in exc_info.value.do
