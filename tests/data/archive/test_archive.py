"""`sturdis archive` replicates a server and can restore any point in time."""

import os
import random
import signal
import subprocess
import sys
from queue import SimpleQueue
from threading import Event

import pytest
import zstandard

from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive import layout
from sturdis.data.archive.notices import (
    BackupInterrupted,
    BackupRecovered,
    InSync,
    Notice,
    SegmentStored,
    SnapshotStarted,
)
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import run
from sturdis.data.archive.stream.inventory import verify
from sturdis.data.archive.stream.writer import succession
from sturdis.data.archive.stream.writer.archiver import Archiver, run_in_background
from sturdis.data.archive.stream.writer.session import MAX_PENDING_BYTES
from sturdis.data.archive.stream.writer.succession import Successor
from sturdis.drill import ledger
from sturdis.drill.events import AddAcknowledged
from sturdis.drill.load import log as event_log
from sturdis.errors import ArchiveError
from sturdis.model.address import Address, Tls
from tests.support import loads
from tests.support.archives import (
    SETTINGS,
    archiving,
    digest,
    restore,
    restored,
    wait_until_stored,
)
from tests.support.backup_calls import list_chains
from tests.support.moves import background_writes, migrate
from tests.support.running import SERVERS, STURDIS, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.tls_servers import Authority, start_tls_server
from tests.tiers import ROOT

pytestmark = pytest.mark.tier("embedded")

PING = b"*1\r\n$4\r\nPING\r\n"
TWO_WRITES = "redis.call('set', KEYS[1], ARGV[1]); redis.call('incr', 'count')"


@pytest.fixture
def store(tmp_path):
    return open_store((tmp_path / "archive").as_uri())


def decompress(content: bytes) -> bytes:
    return zstandard.ZstdDecompressor().decompressobj().decompress(content)


def get_url(server) -> str:
    return f"redis://{LOOPBACK}:{server.port}"


def wait_until_linked(replica) -> None:
    wait_until(lambda: replica.info("replication")["master_link_status"] == "up", "it follows")


def write(server, number: int) -> None:
    """Write binary data to one of three databases, directly and from a script."""
    with RedisConnection(Address(LOOPBACK, server.port, db=number % 3)) as conn:
        conn.call("EVAL", TWO_WRITES, 1, f"key:{number % 7}", bytes(range(256)) * (number % 5))
        conn.call("RPUSH", b"\r\n*1\r\n$4\r\nPING\r\n\xff", number)


@pytest.mark.parametrize("program", SERVERS)
def test_restores_any_point_in_time_exactly(program, store, tmp_path):
    moments = []
    with start_server(tmp_path / "live", *SETTINGS, server=program) as server:
        write(server, 0)
        server.call("HSET", "session", "token", 1)
        server.call("HPEXPIRE", "session", 10**9, "FIELDS", 1, "token")  # an error if it is older
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            for number in range(1, 40):
                write(server, number)
                offset = int(server.info("replication")["master_repl_offset"])
                moments.append((offset, digest(server)))
            wait_until_stored(server)
        last = digest(server)
    chosen = random.sample(moments, 4)
    for offset, expected in chosen:
        folder = tmp_path / str(offset)
        with restored(store, str(offset), folder, program, pause=False) as restored_server:
            assert digest(restored_server) == expected, offset
    with restored(store, "latest", tmp_path / "latest", program) as restored_server:
        assert digest(restored_server) == last


@pytest.mark.slow
@pytest.mark.parametrize("language", [loads.PYTHON, loads.NODE])
def test_no_stored_job_is_lost_when_server_and_backup_process_are_killed(language, store, tmp_path):
    log = tmp_path / "log"
    with start_server(tmp_path / "live", *SETTINGS) as server:
        command = (*STURDIS, "archive", "run", get_url(server), str(store), "--json")
        with (
            subprocess.Popen(command, stdout=subprocess.PIPE) as archiver,
            loads.load(server, log, language),
        ):
            assert archiver.stdout is not None
            next(line for line in archiver.stdout if b"archive-following" in line)
            loads.wait_for_events(log, AddAcknowledged, 200)
            known = {
                event.uuid
                for event in event_log.read_events(log)
                if isinstance(event, AddAcknowledged)
            }
            wait_until_stored(server)
            server.kill()
            archiver.kill()
    with restored(store, "latest", tmp_path / "back") as restored_server:
        account = loads.account(Address(LOOPBACK, restored_server.port), log)
    assert known
    assert known.isdisjoint(loss.entry.uuid for loss in ledger.find_lost_jobs(account))


@pytest.mark.slow
def test_server_restart_starts_new_chain_and_keeps_old_one(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        write(server, 1)
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            write(server, 2)
            wait_until_stored(server)
            before = digest(server)
            end = archiver.stored
            server.kill()
            assert archiver.next(BackupInterrupted)
            # it comes back with less than the archive has, as after a power cut
            with start_server(tmp_path / "empty", *SETTINGS, port=server.port) as second:
                assert archiver.next(InSync).anew
                assert archiver.next(BackupRecovered)
                write(second, 3)
                wait_until_stored(second)
                after = digest(second)
    first, last = list_chains(str(store))
    assert not first.problems
    assert not last.problems
    with pytest.raises(ArchiveError, match="cannot restore this point") as exc_info:
        restore(store, str(end), tmp_path / "which")
    assert f"--to {first.positions[1]}" in exc_info.value.do
    with restored(store, "latest", tmp_path / "latest") as restored_server:
        assert digest(restored_server) == after
    moment = layout.format_time_ms(first.end_ms)
    with restored(store, moment, tmp_path / "before", pause=False) as restored_server:
        assert digest(restored_server) == before
    assert first.positions[1].endswith(f":{end}")
    with restored(store, first.positions[1], tmp_path / "there", pause=False) as restored_server:
        assert digest(restored_server) == before


def test_backup_process_resumes_at_its_last_offset(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        with archiving(server, store) as archiver:
            assert archiver.next(SnapshotStarted, InSync) == SnapshotStarted(
                archiver.next(InSync).server, 0
            )
            write(server, 4)  # the last selected database is not the first
            wait_until_stored(server)
        write(server, 7)
        with archiving(server, store) as archiver:
            assert not archiver.next(InSync).anew
            wait_until_stored(server)
        (chain,) = list_chains(str(store))
        assert not chain.problems
        with restored(store, "latest", tmp_path / "latest") as restored_server:
            assert digest(restored_server) == digest(server)


def test_waiting_client_blocks_until_its_write_is_stored(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store, every=60) as archiver:
        archiver.next(InSync)
        write(server, 1)
        write(server, 2)
        with RedisConnection(Address(LOOPBACK, server.port), reply_seconds=None) as conn:
            conn.call("SET", "durable", "yes")
            assert conn.call("WAIT", 1, 0) == 1
        # read while the archiver runs: it has not been asked to store the rest
        with restored(store, "latest", tmp_path / "latest") as restored_server:
            assert restored_server.call("GET", "durable") == b"yes"


def test_restores_flushed_data(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            write(server, 1)
            before = digest(server)
            server.call("FLUSHALL")
            write(server, 2)
            wait_until_stored(server)
        with restored(store, "before:flushall", tmp_path / "back", pause=False) as restored_server:
            assert digest(restored_server) == before


@pytest.mark.slow
def test_unsaved_flush_is_not_ignored(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            server.call("SET", "a", "1")
            wait_until_stored(server)
        server.call("FLUSHALL")
        server.call("DEBUG", "CHANGE-REPL-ID")  # as a restart does
        with archiving(server, store, known=True) as archiver:
            assert archiver.next(InSync).anew
            with pytest.raises(ArchiveError) as exc_info:
                restore(store, "before:flushall", tmp_path / "none")
            server.call("SET", "b", "1")
            server.call("FLUSHALL")
            wait_until_stored(server)
        server.call("DEBUG", "CHANGE-REPL-ID")
        with archiving(server, store, known=True) as archiver:
            assert archiver.next(InSync).anew
    first, second, _third = list_chains(str(store))
    nearest = layout.format_time_ms(first.end_ms)
    assert f"during that gap, pass --to {nearest}" in exc_info.value.do
    assert restore(store, nearest, tmp_path / "first").keys == 1
    (gap,) = restore(store, "before:flushall", tmp_path / "second").gaps
    assert gap.since_ms == second.end_ms
    assert gap.keys == 0
    output = sturdis("restore", str(store), "--to", "before:flushall", "--dry-run").stdout
    assert (
        "If the FLUSHALL happened during that gap, "
        f"pass --to {layout.format_time_ms(second.end_ms)}" in output
    )


def assert_refused_as_second_writer(server, store, **options):
    """Use the library, because the command first waits three minutes for the other process."""
    with pytest.raises(ArchiveError, match="another backup process is writing to"):
        run.run(get_url(server), str(store), lambda _notice: None, Event(), **options)


def test_second_backup_process_never_stops_the_first(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        with archiving(server, store, every=0.01) as first:
            first.next(InSync)
            with archiving(server, store, every=0.01) as second:
                second.thread.join()  # although nothing is written meanwhile
                assert second.error.code == "archive.other_writer"
            # An archiver of an earlier release does not ask, and stores the next segment.
            succession.close_last_chain(
                store, Successor("", (), segments.load_chains(store)[0].name), first.stop
            )
            write(server, 1)
            assert not first.next(InSync).anew
            wait_until_stored(server)
            assert first.error is None
        (chain,) = list_chains(str(store))
        assert not chain.problems
        with restored(store, "latest", tmp_path / "latest") as restored_server:
            assert digest(restored_server) == digest(server)


@pytest.mark.slow
def test_another_server_is_rejected_unless_it_has_replaced_the_first(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    other = start_server(tmp_path / "other", *SETTINGS)
    with live as server, other as second:
        second.call("SET", "a", "other")
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            server.call("SET", "a", "live")
            wait_until_stored(server)
            result = sturdis("archive", "run", get_url(second), str(store))
            assert "belongs to another server" in result.stderr
            assert f"sturdis archive run --adopt {get_url(second)} {store}" in result.stderr
            assert_refused_as_second_writer(second, store, adopt=True)  # although the first is idle
            write(server, 1)
            wait_until_stored(server)
        (chain,) = list_chains(str(store))
        status = ("archive", "status", str(store), "--target")
        assert "is from another server" in sturdis(*status, get_url(second)).stdout
        with archiving(second, store, claimed=True) as archiver:
            assert archiver.next(InSync).anew
        assert chain.history != list_chains(str(store))[-1].history
    with restored(store, "latest", tmp_path / "latest") as restored_server:
        assert restored_server.call("GET", "a") == b"other"


@pytest.mark.slow
def test_cloned_server_does_not_continue_the_backup(store, tmp_path):
    live, copy = (start_server(tmp_path / name, *SETTINGS) for name in ("live", "copy"))
    with live as server, copy as stage, archiving(server, store) as archiver:
        archiver.next(InSync)
        write(server, 1)
        stage.call("REPLICAOF", LOOPBACK, server.port)
        wait_until_linked(stage)
        wait_until_stored(server)
        stage.call("REPLICAOF", "NO", "ONE")
        with background_writes(server):
            assert_refused_as_second_writer(stage, store)
        write(server, 2)
        wait_until_stored(server)


@pytest.mark.slow
def test_moved_server_continues_its_backup(store, tmp_path):
    with start_server(tmp_path / "old", *SETTINGS) as old:
        with archiving(old, store) as archiver:
            archiver.next(InSync)
            old.call("SET", "a", "1")
            wait_until_stored(old)
        with start_server(tmp_path / "new", *SETTINGS) as new:
            assert migrate(old, new).returncode == 0
            new.call("CONFIG", "SET", "repl-backlog-size", "16384")
            new.call("SET", "large", "x" * 100_000)  # more than it keeps for the archiver
            with archiving(new, store) as archiver:
                assert archiver.next(InSync).anew


@pytest.mark.slow
def test_repeated_failures_end_chain_only_once(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            write(server, 1)
            wait_until_stored(server)
        before = len(store.objects())
        server.call("DEBUG", "CHANGE-REPL-ID")
        server.call("CONFIG", "SET", "rdb-key-save-delay", 10_000_000)
        with archiving(server, store, known=True) as archiver:
            for _attempt in range(2):
                archiver.next(SnapshotStarted)
                server.call("CLIENT", "KILL", "TYPE", "replica")
            archiver.next(SnapshotStarted)
            objects = store.objects()  # at one moment: the next attempt adds another
            begun = sum(name.endswith(layout.CHAIN_START_MARKER) for name, _size in objects) - 1
            assert len(objects) == before + 1 + begun
            server.call("CONFIG", "SET", "rdb-key-save-delay", 0)
            server.call("CLIENT", "KILL", "TYPE", "replica")
            assert archiver.next(InSync).anew


@pytest.mark.slow
def test_verify_detects_any_flipped_bit(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        for number in range(3):
            write(server, number)
            wait_until_stored(server)
    (chain,) = layout.group_chains(store.objects())  # without segments that were merged
    (first,) = chain.snapshots
    names = [
        chain.snapshot_name(first),
        chain.record_name(first),
        *map(chain.segment_name, chain.segments),
    ]
    assert not any(report.damage for report in verify(str(store), lambda *_: None))
    for name in names:
        path = tmp_path / "archive" / name
        content = path.read_bytes()
        for bit in random.sample(range(8 * len(content)), 20):
            flipped = bytearray(content)
            flipped[bit // 8] ^= 1 << bit % 8
            path.write_bytes(flipped)
            (report,) = verify(str(store), lambda *_: None)
            # a few bits of a frame say nothing, and what is read stays the same
            assert report.damage or decompress(bytes(flipped)) == decompress(content), (name, bit)
        path.write_bytes(content)


@pytest.mark.slow
def test_interrupted_first_snapshot_is_retried(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS, "--rdb-key-save-delay", "10000000") as server:
        write(server, 1)
        with archiving(server, store) as archiver:
            archiver.next(SnapshotStarted)
            server.call(
                "CLIENT", "KILL", "TYPE", "replica"
            )  # as when too much is written meanwhile
            archiver.next(SnapshotStarted)
            server.call("CONFIG", "SET", "rdb-key-save-delay", 0)
            server.call("CLIENT", "KILL", "TYPE", "replica")
            assert "client-output-buffer-limit" in archiver.next(BackupInterrupted).why
            assert archiver.next(InSync).anew


@pytest.mark.slow
def test_backup_of_idle_server_uploads_nothing_and_stops_quickly(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS, "--repl-ping-replica-period", "1")
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)

        def get_offset() -> int:
            return int(server.info("replication")["master_repl_offset"])

        start = get_offset()
        wait_until(lambda: get_offset() > start + len(PING), "two pings")
        wait_until_stored(server)
        assert not any(name.endswith(layout.SEGMENT_SUFFIX) for name, _size in store.objects())
        server.process.send_signal(signal.SIGTERM)
        assert server.process.wait() == 0
        log = (tmp_path / "live/server.log").read_text()
        assert "replicas to catch up" not in log.partition("SIGTERM")[2].partition("lag")[2]


@pytest.mark.slow
def test_small_segments_are_merged_and_then_removed(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store, kept_seconds=0) as archiver:
        archiver.next(InSync)
        for number in range(10):
            write(server, number)
            wait_until_stored(server)
        expected = digest(server)
    names = [name for name, _size in store.objects() if name.endswith(layout.SEGMENT_SUFFIX)]
    counts = [part.stored.count for name in names if (part := layout.parse(name))]
    assert counts[:2] == [4, 4]
    assert counts.count(1) < 4, "the small ones are gone"
    (verified,) = verify(str(store), lambda *_: None)
    assert not verified.damage
    assert not verified.chain.problems
    with restored(store, "latest", tmp_path / "latest") as restored_server:
        assert digest(restored_server) == expected


STORED = (
    pytest.param((sys.executable, "examples/archive/stored.py"), id="python"),
    pytest.param(
        ("node", "examples/archive/stored.mjs"), id="node", marks=pytest.mark.tier("node")
    ),
)


@pytest.mark.slow
@pytest.mark.parametrize("example", STORED)
def test_example_detects_whether_its_job_is_backed_up(example, store, tmp_path):
    def run_example() -> subprocess.CompletedProcess[str]:
        environ = {**os.environ, "REDIS_URL": get_url(server)}
        return subprocess.run(
            example, cwd=ROOT, env=environ, capture_output=True, text=True, check=False
        )

    with start_server(tmp_path / "live", *SETTINGS) as server:
        with archiving(server, store, every=60) as archiver:
            archiver.next(InSync)
            result = run_example()
            assert result.stdout == "job 1 is in the archive\n", result
            with restored(store, "latest", tmp_path / "latest") as restored_server:
                assert restored_server.call("HGET", "bull:payments:1", "name") == b"pay"
        replica = ("--replicaof", f"{LOOPBACK} {server.port}")
        with start_server(tmp_path / "replica", *SETTINGS, *replica) as second:
            wait_until(
                lambda: second.info("replication")["master_link_status"] == "up", "it follows"
            )
            assert server.call("WAIT", 1, 0) == 1, "an ordinary replica answers"
            result = run_example()
    assert result.returncode != 0
    assert "not in the archive within 10 s" in result.stderr


def test_backup_process_continues_after_its_replica_is_promoted(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        replica_args = ("--replicaof", f"{LOOPBACK} {server.port}")
        with start_server(tmp_path / "replica", *SETTINGS, *replica_args) as replica:
            write(server, 4)
            wait_until_linked(replica)
            with archiving(replica, store) as archiver:
                archiver.next(InSync)
                assert server.info("replication")["connected_slaves"] == "1", "it does not see it"
                write(server, 5)
                server.kill()
                replica.call("REPLICAOF", "NO", "ONE")
                assert not archiver.next(InSync).anew
                write(replica, 7)
                wait_until_stored(replica)
                expected = digest(replica)
    (chain,) = list_chains(str(store))
    assert not chain.problems
    with restored(store, "latest", tmp_path / "latest") as restored_server:
        assert digest(restored_server) == expected


@pytest.mark.slow
@pytest.mark.tier("redis-server")
def test_replicates_over_tls(store, tmp_path):
    authority = Authority(tmp_path / "authority")
    files = authority.certificate("server", LOOPBACK)
    notices: SimpleQueue[Notice] = SimpleQueue()
    with start_tls_server(tmp_path / "live", authority, files, *SETTINGS) as server:
        address = Address(LOOPBACK, server.port, tls=Tls(ca=authority.ca))
        with run_in_background(Archiver(address, store, notices.put)):
            while not isinstance(notices.get(), InSync):
                pass
            with RedisConnection(Address(LOOPBACK, server.plain_port), reply_seconds=None) as conn:
                conn.call("SET", "a", b"v" * 3_000_000)
                assert conn.call("WAIT", 1, 0) == 1
    assert restore(store, "latest", tmp_path / "back").keys == 1


@pytest.mark.slow
def test_clock_set_back_keeps_restore_points_in_order(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            write(server, 1)
            wait_until_stored(server)
        (chain,) = segments.load_chains(store)
        later = layout.chain_name("f" * 8, chain.started_ms + 3_600_000)
        (tmp_path / "archive" / chain.name).rename(tmp_path / "archive" / later)
        server.call("DEBUG", "CHANGE-REPL-ID")
        with archiving(server, store) as archiver:
            assert archiver.next(InSync).anew
            write(server, 2)
            wait_until_stored(server)
            expected = digest(server)
    with restored(store, "latest", tmp_path / "latest") as restored_server:
        assert digest(restored_server) == expected


@pytest.mark.slow
def test_stores_a_command_larger_than_the_buffer(store, tmp_path):
    """The command is stored even after a server PING, which triggers no upload."""
    live = start_server(tmp_path / "live", *SETTINGS, "--repl-ping-replica-period", "1")
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        start = int(server.info("replication")["master_repl_offset"])
        wait_until(
            lambda: int(server.info("replication")["master_repl_offset"]) > start, "a PING comes"
        )
        server.call("SET", "large", "x" * (MAX_PENDING_BYTES + 1))
        server.call("SET", "behind", 1)
        wait_until_stored(server)
        assert archiver.next(SegmentStored).position.offset > MAX_PENDING_BYTES


def test_deleted_backup_is_reported_and_not_recreated(tmp_path):
    folder = tmp_path / "mounted"
    store = open_store(folder.as_uri())
    with start_server(tmp_path / "live", *SETTINGS) as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        write(server, 1)
        wait_until_stored(server)
        folder.rename(tmp_path / "unmounted")
        write(server, 2)
        assert "no longer exists" in archiver.next(BackupInterrupted).why
        assert not folder.exists()
        where = (tmp_path / "unmounted").as_uri()
        status = sturdis("archive", "status", where, "--target", get_url(server))
        assert status.returncode == 1
        assert "was not backed up within" in status.stdout
        (tmp_path / "unmounted").rename(folder)
        archiver.next(BackupRecovered)
        wait_until_stored(server)
