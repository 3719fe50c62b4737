"""Replacing the data of a running server, and undoing that from its archive."""

import contextlib
import os
import select
import signal
import socket
import subprocess
import threading

import pytest

from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.restore import plan
from sturdis.data.restore.replacing import replace_data
from sturdis.data.restore.run import RestoreRequest
from sturdis.data.restore.transfer import KeyLog, KeyTransfer
from sturdis.errors import ArchiveError, TargetError
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import ID_COUNTER_MARGIN
from sturdis.model.render import pod_scripts
from sturdis.model.target import TargetRequest
from tests import matrix
from tests.support.archives import SETTINGS, archiving, digest, wait_until_stored
from tests.support.backup_calls import restore_into
from tests.support.running import STURDIS, error_code
from tests.support.servers import LOOPBACK, TcpProxy, start_server

LIBRARY = "#!lua name=%s\nredis.register_function('%s', function() return 1 end)"


@contextlib.contextmanager
def run_server(folder, *settings):
    folder.mkdir()
    with (
        start_server(folder, *SETTINGS, *settings) as server,
        RedisConnection(Address(LOOPBACK, server.port)) as conn,
    ):
        yield server, conn


@contextlib.contextmanager
def run_archiver(server, store):
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        yield


def run_replace(server, store, to, **options):
    request = RestoreRequest(str(store), plan.parse_moment(str(to)))
    target = TargetRequest(f"redis://{LOOPBACK}:{server.port}")
    return replace_data(request, target, options.pop("confirm", lambda _plan: True), **options)


@pytest.fixture
def store(tmp_path):
    return open_store((tmp_path / "archive").as_uri())


def test_replaces_databases_and_functions_and_can_be_undone(store, tmp_path):
    with run_server(tmp_path / "live") as (server, conn), run_archiver(server, store):
        conn.call("FUNCTION", "LOAD", LIBRARY % ("old", "old"))
        conn.call_all([("SET", "a", 1), ("SELECT", 15), ("SET", "b", 1, "EX", 9999)])
        early = digest(server)
        point = wait_until_stored(server)
        conn.call_all([("FUNCTION", "FLUSH"), ("FUNCTION", "LOAD", LIBRARY % ("new", "new"))])
        conn.call_all([("FLUSHALL",), ("SET", "b", 2), ("SELECT", 14), ("SET", "c", 2)])
        late = digest(server)
        assert run_replace(server, store, point, confirm=lambda _plan: False).replaced_keys == 2
        assert digest(server) == late
        result = run_replace(server, store, point)
        assert digest(server) == early
        assert conn.call("FCALL", "old", 0) == 1
        assert len(conn.call("FUNCTION", "LIST")) == 1
        wait_until_stored(server)
        run_replace(server, store, result.undo)
        assert digest(server) == late
        assert conn.call("FCALL", "new", 0) == 1


@pytest.mark.slow
def test_full_server_is_emptied_first_and_its_queues_come_back_paused(store, tmp_path):
    settings = ("--maxmemory", "24mb", "--repl-backlog-size", "1mb")
    with run_server(tmp_path / "live", *settings) as (server, conn), run_archiver(server, store):
        conn.call_all([("HSET", "bull:q:meta", "version", "bullmq:6.0.0"), ("SET", "bull:q:id", 7)])
        conn.call_all([("SET", f"k{n}", os.urandom(3900)) for n in range(2500)])
        point = wait_until_stored(server)
        undo_notices = []
        conn.call("SET", "newer", 1)
        result = run_replace(server, store, point, on_undo=undo_notices.append)
        assert result.empties_first is True
        assert [result.undo] == undo_notices
        assert conn.call("DBSIZE") == 2502
        assert conn.call("GET", "bull:q:id") == b"%d" % (7 + ID_COUNTER_MARGIN)
        assert conn.call("HGET", "bull:q:meta", "paused") == b"1"


@pytest.mark.parametrize("row", matrix.params([matrix.BY_NAME["redis-7.0"]]))
def test_server_that_refuses_writes_for_lack_of_memory_is_replaced(row, store, tmp_path):
    settings = (*SETTINGS, "--repl-backlog-size", "1mb")
    with (
        start_server(tmp_path / "live", *settings, server=row.server) as server,
        run_archiver(server, store),
    ):
        server.call("SET", "kept", 1)
        point = wait_until_stored(server)
        server.call("SETRANGE", "large", 20 << 20, "x")
        server.call("CONFIG", "SET", "maxmemory", "16mb")
        run_replace(server, store, point)
        assert server.call("DBSIZE") == 1


def test_missing_swapdb_permission_fails_before_the_plan(store, tmp_path):
    with run_server(tmp_path / "live") as (server, conn), run_archiver(server, store):
        conn.call_all([("SET", "kept", 1), ("ACL", "SETUSER", "default", "-swapdb")])
        wait_until_stored(server)
        request = RestoreRequest(str(store), plan.Latest())
        plans = []
        with pytest.raises(TargetError) as refusal:
            replace_data(request, TargetRequest(f"redis://{LOOPBACK}:{server.port}"), plans.append)
        assert "redis://USER@" in refusal.value.do
        assert plans == []
        assert conn.call("GET", "kept") == b"1"


def test_interrupt_while_staging_changes_nothing(store, tmp_path):
    def interrupt(step):
        if step.doing == "copying keys":
            raise KeyboardInterrupt

    with run_server(tmp_path / "live") as (server, conn), run_archiver(server, store):
        conn.call("SET", "a", 1)
        point = wait_until_stored(server)
        conn.call("SET", "a", 2)
        before = digest(server)
        with pytest.raises(KeyboardInterrupt):
            run_replace(server, store, point, on_progress=interrupt)
        assert digest(server) == before


class InterruptingProxy(TcpProxy):
    """Interrupts the restore, and delays its keys until it has cleaned up or waits for them."""

    def __init__(self, target):
        super().__init__(target)
        self.has_returned = threading.Event()
        self.has_copied = threading.Event()
        self._is_copying = False

    def asks(self, sent):
        if b"ABSTTL" in sent:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            self.has_returned.wait(1)
            self._is_copying = True

    def answers(self, _sent):
        if self._is_copying:
            self.has_copied.set()


@pytest.mark.slow
def test_interrupt_leaves_no_keys_that_were_still_on_their_way(store, tmp_path):
    with run_server(tmp_path / "live") as (server, conn), run_archiver(server, store):
        conn.call("SET", "a", 1)
        point = wait_until_stored(server)
        with InterruptingProxy(server.port) as proxy:
            with pytest.raises(KeyboardInterrupt):
                run_replace(proxy, store, point)
            proxy.has_returned.set()
            proxy.has_copied.wait()
        assert list(server.info("keyspace")) == ["db0"]


def test_data_that_the_backup_lacks_is_never_replaced(store, tmp_path):
    with run_server(tmp_path / "live") as (server, conn):
        with run_archiver(server, store):
            conn.call("SET", "a", 1)
            wait_until_stored(server)
        conn.call("SET", "a", "only here")
        with pytest.raises(ArchiveError, match="not replaced"):
            run_replace(server, store, "latest")
        assert conn.call("GET", "a") == b"only here"
    another = open_store((tmp_path / "another").as_uri())
    with run_server(tmp_path / "stage") as (server, conn), run_archiver(server, another):
        conn.call("SET", "of", "the stage")
        wait_until_stored(server)
        with pytest.raises(ArchiveError, match="not replaced"):
            run_replace(server, store, "latest")
        conn.call("FLUSHALL")
        assert run_replace(server, store, "latest").undo is None
        assert conn.call("GET", "a") == b"1"


def test_location_that_the_server_is_no_longer_backed_up_to_is_rejected(store, tmp_path):
    with run_server(tmp_path / "live") as (server, conn):
        with run_archiver(server, store):
            conn.call("SET", "a", 1)
            wait_until_stored(server)
        with run_archiver(server, open_store((tmp_path / "another").as_uri())):
            conn.call("SET", "a", "newer")
            with pytest.raises(ArchiveError, match="not replaced"):
                run_replace(server, store, "latest")
        assert conn.call("GET", "a") == b"newer"


def test_replacing_needs_no_permission_to_replicate(store, tmp_path):
    with run_server(tmp_path / "live") as (server, conn), run_archiver(server, store):
        conn.call("SET", "a", 1)
        wait_until_stored(server)
        conn.call_all([("PUBLISH", "not", "stored"), ("ACL", "SETUSER", "default", "-psync")])
        assert run_replace(server, store, "latest").undo is not None


class Lingering(TcpProxy):
    """Closes the server's side of a connection late, as `kubectl port-forward` does."""

    def finish_request(self, request, _address):
        with socket.create_connection((LOOPBACK, self.target)) as far:
            while data := (ready := select.select([request, far], [], [])[0][0]).recv(1 << 16):
                (far if ready is request else request).sendall(data)
            threading.Event().wait(0.3)


def test_does_not_count_own_connections_as_clients(store, tmp_path):
    with run_server(tmp_path / "live") as (server, conn), run_archiver(server, store):
        conn.call("SET", "a", 1)
        wait_until_stored(server)
    with start_server(tmp_path) as target, Lingering(target.port) as proxy:
        request = RestoreRequest(str(store), plan.Latest())
        restore_into(request, TargetRequest(f"redis://{LOOPBACK}:{proxy.port}"), lambda _plan: None)
        assert target.call("EXISTS", "a") == 1


@pytest.mark.slow
@pytest.mark.tier("mounts")
@pytest.mark.parametrize("verb", [("restore", "--dry-run"), ("archive", "snapshot")])
def test_read_only_root_is_an_error_that_names_tmpdir(verb, store, tmp_path):
    with run_server(tmp_path / "live") as (server, conn), run_archiver(server, store):
        conn.call("SET", "a", 1)
        wait_until_stored(server)
    read_only = (
        "for one in /tmp /var/tmp; do mount --rbind $one $one; mount -o remount,bind,ro $one"
    )
    script = f'{read_only}; done; cd /proc; unset TMPDIR TEMP TMP; exec "$@"'
    inside = ("unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh")
    command = [*inside, *STURDIS, *verb, str(store)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert error_code(result) == "data.not_writable"
    assert "TMPDIR" in result.stderr


def test_duplicate_scan_result_is_not_a_conflict(tmp_path):
    with (
        run_server(tmp_path / "source") as (_server, source),
        run_server(tmp_path / "target") as (_server, target),
        KeyLog() as log,
    ):
        source.call("MSET", "a", 1, "b", 2)
        transfer = KeyTransfer(
            source=source, target=target, address=target.address, log=log, dialect=None
        )
        transfer.select(0, 0)
        transfer.copy([b"a"])
        transfer.copy([b"a", b"b", b"expired"])
        assert list(log) == [(0, [b"a"]), (0, [b"b"])]


def test_copied_server_binary_runs_with_its_libraries(tmp_path):
    program = binaries.find_embedded()
    environ = {"PATH": f"{os.path.dirname(program)}:{os.environ['PATH']}"}  # noqa: PTH120
    script = pod_scripts.render_copy_server_script(str(tmp_path))
    subprocess.run(["sh", "-c", script], env=environ, check=True, capture_output=True)
    assert binaries.inspect(str(tmp_path / "server")).release == binaries.inspect(program).release
