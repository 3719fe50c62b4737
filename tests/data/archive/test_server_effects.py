"""What a failing backup does to its server; docs/decisions/archive.md#effects-on-the-server."""

import contextlib
import os
import signal
import subprocess
import threading

import pytest

from sturdis.access.local import binaries, ports
from sturdis.data.archive import layout
from sturdis.data.archive.notices import BackupInterrupted, InSync, SnapshotStarted
from sturdis.data.archive.process import lease
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import unavailable_error
from sturdis.data.archive.stream.writer.session import MAX_PENDING_BYTES, SEGMENT_BYTES
from sturdis.model import replies
from tests.support.archives import SETTINGS, archiving, maintained, wait_until_stored
from tests.support.faults import url_of
from tests.support.running import SERVERS
from tests.support.servers import LOOPBACK, Server, is_responding, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

WAITS_FOREVER = ("--shutdown-timeout", "3600", "--repl-timeout", "3600")


class FaultyStore(FolderStore):
    """A directory that stands in for a bucket that fails, hangs or is nearly full."""

    def __init__(self, path):
        super().__init__(str(path))
        self.fault = ""
        self.suffix = ""
        self.max_bytes = 1 << 40
        self.rejections = 0
        self._is_repaired = threading.Event()

    def create(self, name, content):
        self._check(name, content)
        super().create(name, content)

    def upload(self, name, chunks):
        content = b"".join(chunks)
        self._check(name, content)
        super().upload(name, (content,))

    def _check(self, name, content):
        if (self.fault and name.endswith(self.suffix)) or len(content) > self.max_bytes:
            self.rejections += 1
            if self.fault != "hanging":
                raise unavailable_error(str(self), "the bucket is full")
            self._is_repaired.wait()

    @contextlib.contextmanager
    def broken(self, fault, suffix=""):
        self.suffix = suffix
        self.fault = fault
        try:
            yield
        finally:
            self.fault = ""
            self._is_repaired.set()


@pytest.fixture
def store(tmp_path):
    return FaultyStore(tmp_path / "backup")


@pytest.fixture
def server(tmp_path):
    with start_server(
        tmp_path / "live", *SETTINGS, *WAITS_FOREVER, "--repl-backlog-size", "1mb"
    ) as started:
        yield started


def shut_down(server):
    server.process.terminate()
    wait_until(lambda: server.process.poll() is not None, "the server has exited")
    assert server.process.returncode == 0


def count_forks(server):
    return int(server.info("stats")["sync_full"])


def list_archivers(server):
    return replies.find_archivers(server.info("replication"))


@contextlib.contextmanager
def start_replica(folder, master, program=None):
    options = ("--replicaof", LOOPBACK, str(master.port))
    with start_server(folder, *SETTINGS, *options, server=program) as replica:
        wait_until(
            lambda: replica.info("replication")["master_link_status"] == "up", "it is synced"
        )
        yield replica


@pytest.mark.parametrize("fault", ["failing", "hanging"])
@pytest.mark.parametrize("program", SERVERS)
@pytest.mark.in_turns
def test_shutdown_does_not_wait_for_a_write_that_is_not_stored(tmp_path, store, program, fault):
    live = start_server(tmp_path / "live", *SETTINGS, *WAITS_FOREVER, server=program)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        with store.broken(fault):
            assert server.call_all([("SET", "key", 1), ("WAIT", 1, 300)]) == (b"OK", 0)
            written = int(server.info("replication")["master_repl_offset"])
            server.call("SET", "last", 1)
            shut_down(server)
        wait_until(lambda: archiver.stored > written, "the buffered writes are stored")


@pytest.mark.slow
@pytest.mark.parametrize(
    "obstacle",
    [
        ("ACL", "SETUSER", "default", "-info"),
        ("CONFIG", "SET", "maxclients", 1),
        ("CLIENT", "PAUSE", 3_600_000, "WRITE"),
    ],
)
def test_shutdown_does_not_wait_if_it_is_hard_to_detect(server, store, obstacle):
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        with store.broken("hanging"):
            server.call_all([("SET", "key", 1), obstacle])
            shut_down(server)


def test_shutdown_does_not_wait_for_a_snapshot_upload(server, store):
    with contextlib.ExitStack() as stack, store.broken("hanging", layout.SNAPSHOT_SUFFIX):
        stack.enter_context(archiving(server, store)).next(SnapshotStarted)
        wait_until(lambda: store.rejections, "the upload hangs")
        server.call("SET", "key", 1)
        shut_down(server)


@pytest.mark.slow
def test_outlives_a_shutdown_before_its_first_snapshot(tmp_path, server, store):
    server.call("CONFIG", "SET", "repl-diskless-sync-delay", 600)
    with archiving(server, store) as archiver:
        wait_until(lambda: list_archivers(server), "the backup waits for its snapshot")
        server.call("SET", "key", 1)  # now the server would wait for the backup
        shut_down(server)
        with start_server(tmp_path / "restarted", *SETTINGS, port=server.port):
            assert archiver.next(InSync).anew


@pytest.mark.slow
def test_disconnects_instead_of_filling_the_output_buffer(server, store):
    server.call("CONFIG", "SET", "client-output-buffer-limit", "replica 0 0 0")
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        with store.broken("failing"):
            for _write in range(3 + MAX_PENDING_BYTES // SEGMENT_BYTES):
                server.call("SET", "key", bytes(SEGMENT_BYTES))
            wait_until(lambda: not list_archivers(server), "the backup has disconnected")
            assert count_forks(server) == 1
        archiver.next(InSync)


@pytest.mark.slow
def test_does_not_fork_while_the_location_rejects_writes(server, store):
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        with store.broken("failing", "probe"):
            server.call_all([("DEBUG", "CHANGE-REPL-ID"), ("CLIENT", "KILL", "TYPE", "replica")])
            wait_until(lambda: store.rejections >= 2, "the backup has retried")
            assert count_forks(server) == 1


@pytest.mark.slow
def test_forks_once_for_a_snapshot_that_does_not_fit(server, store):
    server.call("SET", "key", os.urandom(200_000))
    store.max_bytes = 100_000
    with archiving(server, store) as archiver:
        assert archiver.next(BackupInterrupted).why == "the bucket is full"
    with archiving(server, store) as restarted:
        restarted.thread.join()
    assert restarted.error.why == "the bucket is full"
    assert count_forks(server) == 1
    store.max_bytes = 1_000_000
    with archiving(server, store) as archiver:
        assert archiver.next(InSync).anew


def test_does_not_fork_a_server_that_is_rejected(tmp_path, server, store):
    with archiving(server, store) as archiver:
        archiver.next(InSync)
    with start_server(tmp_path / "other", *SETTINGS) as other, archiving(other, store) as refused:
        refused.thread.join()
        assert refused.error.code == "archive.other_writer"
        assert count_forks(other) == 0
        assert other.info("replication")["repl_backlog_active"] == "0"


@pytest.mark.slow
def test_restart_loop_leaves_no_forks_connections_or_settings(server, store):
    settings = server.call("CONFIG", "GET", "*")
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("SET", "key", 1)
        wait_until_stored(server)
    for _write in range(40):  # more than the backlog holds
        server.call("SET", "key", bytes(100_000))
    for _restart in range(3):
        with archiving(server, store, resync_delay=600) as archiver:
            assert archiver.next(BackupInterrupted).code == "archive.behind"
    assert count_forks(server) == 1
    assert lease.read(store).resyncs.count == 1
    wait_until(lambda: server.info("clients")["connected_clients"] == "1", "no connection is left")
    assert sorted(server.call("CONFIG", "GET", "*")) == sorted(settings)
    assert not {"cmdstat_config|set", "cmdstat_config|rewrite"} & {*server.info("commandstats")}


@pytest.mark.slow
@pytest.mark.parametrize("program", SERVERS)
@pytest.mark.in_turns
def test_failover_command_promotes_the_real_replica(tmp_path, store, program):
    quiet = ("--repl-ping-replica-period", "3600")
    live = start_server(tmp_path / "live", *SETTINGS, *quiet, server=program)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        with start_replica(tmp_path / "replica", server, program) as replica:
            assert server.call_all([("SET", "key", 1), ("WAIT", 2, 0)]) == (b"OK", 2)
            offset = int(server.info("replication")["master_repl_offset"])
            wait_until(
                lambda: int(list_archivers(server)[0]["offset"]) > offset, "it has seen the replica"
            )
            with store.broken("failing"):
                assert server.call_all([("SET", "key", 2), ("WAIT", 2, 300)])[1] < 2
            wait_until_stored(server)
            assert server.call("FAILOVER") == b"OK"
            wait_until(lambda: replica.info("replication")["role"] == "master", "it is promoted")


@pytest.mark.slow
def test_does_not_count_toward_min_replicas_to_write(tmp_path, server, store):
    def is_rejected():
        return isinstance(server.call("SET", "key", 1), replies.ErrorReply)

    with maintained(url_of(server), store, None) as next_notice:
        next_notice(InSync)
        with start_replica(tmp_path / "replica", server) as replica:
            server.call("CONFIG", "SET", "min-replicas-to-write", 1, "min-replicas-max-lag", 2)
            assert next_notice(InSync).process == server.info("server")["run_id"]
            assert list_archivers(replica)
            replica.process.send_signal(signal.SIGSTOP)
            wait_until(is_rejected, "writes are rejected", every=0.2)
        next_notice(BackupInterrupted)
        assert is_rejected()


@pytest.mark.slow
def test_sentinel_promotes_the_real_replica_while_the_backup_fails(tmp_path, server, store):
    port = ports.free_port()
    config = tmp_path / "sentinel.conf"
    config.write_text(
        f"port {port}\nbind {LOOPBACK}\nsentinel monitor jobs {LOOPBACK} {server.port} 1\n"
    )
    command = [binaries.find_embedded(), config, "--sentinel"]
    with contextlib.ExitStack() as stack:
        stack.enter_context(archiving(server, store)).next(InSync)
        replica = stack.enter_context(start_replica(tmp_path / "replica", server))
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        stack.callback(process.kill)
        stack.enter_context(store.broken("hanging"))
        server.call("SET", "key", 1)
        sentinel = Server(port, process)
        wait_until(lambda: is_responding(port, process, "+PONG"), "the sentinel runs")
        wait_until(lambda: sentinel.call("SENTINEL", "FAILOVER", "jobs") == b"OK", "it fails over")
        # A promotion disconnects the replica's clients, so only the sentinel is polled.
        query = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "jobs")
        wait_until(lambda: int(sentinel.call(*query)[1]) == replica.port, "it is promoted")
        assert replica.info("replication")["role"] == "master"


@pytest.mark.slow
def test_stays_on_a_master_that_needs_it_as_a_replica(tmp_path, server, store):
    server.call("CONFIG", "SET", "min-replicas-to-write", 2)
    with start_replica(tmp_path / "replica", server), maintained(url_of(server), store, None):
        wait_until(lambda: server.call("SET", "key", 1) == b"OK", "writes are accepted")
