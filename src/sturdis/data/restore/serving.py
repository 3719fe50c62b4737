"""`archive run --serve`: serve a backup over replication to a server that lost its volume.

The server loads the data itself, so its pod needs no extra image. See
docs/decisions/archive.md#a-lost-volume. The client side is model/render/scripts/restore.sh.
"""

import contextlib
import hashlib
import hmac
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from threading import Event, Lock
from typing import cast

from sturdis.access.connect.server import locate
from sturdis.access.local.listeners import LimitedHandler, LimitedServer
from sturdis.access.redis import rewrite
from sturdis.access.redis.client import RedisConnection, encode_command, execute_pipeline
from sturdis.data.archive.notices import (
    Notice,
    ObjectsPruned,
    RenewalFailed,
    RestoreFailed,
    RestoreTestFinished,
    ServerRestored,
    SnapshotRenewed,
)
from sturdis.data.archive.process.downtime import Downtime
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import wire
from sturdis.data.archive.stream.damage import recording_damage
from sturdis.data.archive.stream.primary import ReplicationConnection
from sturdis.data.archive.stream.prune import remove_expired
from sturdis.data.archive.stream.writer import replicas
from sturdis.data.archive.stream.writer.archiver import Archiver
from sturdis.data.archive.stream.writer.archiver_state import SEGMENT_INTERVAL_SECONDS
from sturdis.data.archive.stream.writer.maintenance import DAY_SECONDS
from sturdis.data.restore import fetching, restore_testing, snapshot
from sturdis.data.restore.fetching import DownloadResult
from sturdis.data.restore.jobs import DELETE_MIGRATION_MARKER, find_n8n_queues, prepare_queue
from sturdis.data.restore.live import build_cleanup_commands
from sturdis.data.restore.plan import Latest, RestoreObjects
from sturdis.data.restore.points import select_restore_objects
from sturdis.data.restore.run import iter_queue_snapshots
from sturdis.data.restore.snapshot import SnapshotResult
from sturdis.errors import ArchiveError, SturdisError, TargetError
from sturdis.model import address as addresses
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.running_command import get_store
from sturdis.model.target import TargetRequest

SOCKET_TIMEOUT_SECONDS = 60.0
"""The socket timeout. A server that is loading data sends a newline every few seconds."""

MAX_ARGUMENT_BYTES = 1 << 16
"""Maximum size of a request argument, large enough for long passwords."""

MAX_ARGUMENTS = 32

MAX_HEADER_BYTES = 32
"""Maximum size of the line that holds an argument count or a length."""

PROMOTE_COMMAND = ("REPLICAOF", "NO", "ONE")

PLACEHOLDER_REPLICATION_ID = b"0" * 40
"""Dummy replication ID sent to the server, which generates its own when promoted."""


def run(
    target: TargetRequest,
    address: str,
    notify: Callable[[Notice], None],
    stop: Event,
    *,
    port: int,
    authority: Path | None = None,
    every: float = SEGMENT_INTERVAL_SECONDS,
    keep: float | None = None,
    max_loss: float | None = None,
    sentinel: str | None = None,
    expect: Sequence[str] = (),
) -> None:
    """Back up a server until `stop` is set, and restore it if it loses its data.

    Connections to the server and the backup location are retried even at startup, because the
    server may be waiting for a restore.

    Args:
        target: The server to back up.
        address: The backup location.
        notify: Called with each notice, from several threads.
        stop: Set from another thread or a signal handler.
        port: The port to listen on for restore requests.
        authority: The cluster's CA certificate, used to distinguish servers that have
            the same address.
        every: Segment upload interval in seconds while there are writes.
        keep: Retention period in seconds, applied after each restore test, or None
            to disable pruning.
        max_loss: Maximum backup lag in seconds before the server rejects writes.
        sentinel: An address that resolves to all Sentinels, if `target` is the first
            server in a group. Data is then read from one of the master's replicas,
            and `target` only identifies the backup.
        expect: Per-queue rules. See `Archiver`.

    Raises:
        ArchiveError: `archive.not_ours`, `archive.foreign`, `archive.refused`, or
            another process is writing to the backup.
        AccessError: Authentication failed.
    """
    server = locate(target, reads_only=True).address
    store = open_store(address)
    owner = build_owner_id(server, authority)
    find_master = None if sentinel is None else _make_master_resolver(server, sentinel)
    archiver = Archiver(
        server,
        store,
        notify,
        every=every,
        owner=owner,
        max_loss=max_loss,
        find_server=None if find_master is None else replicas.ReplicaSelector(find_master),
        recorded_as=str(server.without_login()),
        expect=expect,
    )
    on_proof = partial(_record_test_schedule, archiver, keep)
    source = RestoreSource(
        store=store,
        owner=owner,
        login=server,
        notify=notify,
        keep=keep,
        stop=stop,
        renewing=Lock(),
        find_master=find_master,
        get_downtime=lambda: archiver.downtime,
        on_proof=on_proof,
    )
    with _Listener(port, source).serve_in_background():
        archiver.run_with_retries(stop)


def _make_master_resolver(login: Address, sentinel: str) -> Callable[[], Address]:
    address = addresses.parse(sentinel)
    return partial(replicas.discover_master, replace(login, host=address.host, port=address.port))


def _record_test_schedule(archiver: Archiver, keep: float | None) -> None:
    """Record a daily restore test schedule in the backup, for `archive status` to check.

    The tests are run by a CronJob, so the backup process is unaware of them until the first one
    starts.
    """
    archiver.proof_seconds = DAY_SECONDS
    archiver.keep = keep
    archiver.publish_schedule(archiver.known)


def build_owner_id(server: Address, authority: Path | None) -> str:
    """Return the ID of the only server allowed to write to the backup."""
    address = str(server.without_login())
    if authority is None:
        return address
    return f"{address} in cluster {hashlib.sha256(authority.read_bytes()).hexdigest()[:16]}"


@dataclass(frozen=True)
class RestoreSource:
    """The backup being served and the server it belongs to."""

    store: Store
    owner: str
    login: Address
    """The address and credentials of the backed-up server."""
    notify: Callable[[Notice], None]
    keep: float | None
    """Retention period in seconds, or None to keep everything."""
    stop: Event
    renewing: Lock = field(default_factory=Lock)
    """Lock that serializes restore tests, since snapshots at the same position share a name."""
    find_master: Callable[[], Address] | None = None
    """Callback that returns a Sentinel group's master, or None for a single server."""
    on_proof: Callable[[], None] = lambda: None
    """Called when the nightly test restore begins."""
    get_downtime: Callable[[], Downtime | None] = lambda: None
    """Returns the server's outage, if the backup was keeping up until it began."""

    def master(self) -> Address:
        """Return the address of the current master."""
        return self.login if self.find_master is None else self.find_master()

    def has_data(self) -> bool:
        """Return whether there is anything to restore.

        Raises:
            ArchiveError: `archive.not_ours`, `archive.foreign` or `archive.store`.
        """
        return any(chain.snapshots for chain in segments.open_for_writing(self.store, self.owner))

    def is_valid_login(self, login: list[bytes]) -> bool:
        """Return whether the AUTH arguments contain the server's password."""
        password = (self.login.password or "").encode(errors="surrogateescape")
        # The pod's script drops a final newline, which `echo | base64` leaves in a Secret.
        return hmac.compare_digest(login[-1].rstrip(b"\n"), password.rstrip(b"\n"))


def _rewrite_aof(conn: RedisConnection) -> None:
    """Make a restored server rewrite its AOF, so that it holds a snapshot and no transactions.

    On the next startup, transactions in the AOF would be checked against the ACL. If the rewrite
    fails, the files are left unchanged and the startup script unwraps the transactions.
    """
    rewrite.rewrite_and_wait(
        conn, lambda: replies.parse(replies.as_text(conn.call("INFO", "persistence")))
    )


def _parse_header(line: bytes, marker: bytes, limit: int) -> int:
    """Return the number in a RESP header. Raise `ValueError` unless it is from 0 to `limit`."""
    number = int(line[1:])
    if not (line.startswith(marker) and line.endswith(b"\n") and 0 <= number <= limit):
        raise ValueError(line)
    return number


class _Listener(LimitedServer):
    def __init__(self, port: int, source: RestoreSource) -> None:
        super().__init__(("", port), _RequestHandler)
        self.source = source

    @contextlib.contextmanager
    def serve_in_background(self) -> Iterator[None]:
        """Serve connections in a background thread until the block ends."""
        thread = threading.Thread(target=self.serve_forever, daemon=True)
        thread.start()
        try:
            yield
        finally:
            self.shutdown()
            thread.join()
            self.server_close()


class _RequestHandler(LimitedHandler):
    """Handles one connection from a server or its startup script."""

    timeout = SOCKET_TIMEOUT_SECONDS
    _bytes_sent = 0
    """Number of stream bytes sent after the snapshot."""

    @property
    def _source(self) -> RestoreSource:
        return cast("_Listener", self.server).source

    def handle(self) -> None:
        """Handle requests until the client disconnects."""
        with contextlib.suppress(OSError, ValueError):  # it disconnected, or does not speak RESP
            self._handle_commands()

    def _handle_commands(self) -> None:
        is_authenticated = self._source.login.password is None
        port = 0
        test_host = ""
        for name, *args in self._read_commands():
            if is_authenticated:  # without a password, any valid request will do
                self.admit()
            match name.upper():
                case b"AUTH" if args and self._source.is_valid_login(args):
                    is_authenticated = True
                    self.admit()
                    self._reply(b"+OK")
                case b"AUTH":
                    self._reply(b"-WRONGPASS this is the password of the server's user for Sturdis")
                case _ if not is_authenticated:
                    self._reply(b"-NOAUTH Authentication required.")
                case b"PING":
                    self._reply(b"+PONG")
                case b"EXISTS":
                    self._reply(self._build_exists_reply())
                case b"REPLCONF" if not args or len(args) % 2:
                    self._reply(b"-ERR syntax error")
                case b"REPLCONF":
                    port = int(args[1]) if args[0] == b"listening-port" else port
                    test_host = args[1].decode() if args[0] == b"ip-address" else test_host
                    self._reply(b"+OK")
                case b"PSYNC":
                    self._replicate(port, test_host)
                    return
                case _:
                    self._reply(b"-ERR this is no server, but an archive")

    def _read_commands(self) -> Iterator[list[bytes]]:
        """Yield each request; empty lines are keepalives."""
        while line := self.rfile.readline(MAX_HEADER_BYTES):
            if line.strip():
                count = _parse_header(line, b"*", MAX_ARGUMENTS)
                yield [self._read_argument() for _word in range(count)]

    def _read_argument(self) -> bytes:
        length = _parse_header(self.rfile.readline(MAX_HEADER_BYTES), b"$", MAX_ARGUMENT_BYTES)
        return self.rfile.read(length + 2)[:length]

    def _reply(self, line: bytes) -> None:
        self.wfile.write(line + b"\r\n")

    def _build_exists_reply(self) -> bytes:
        try:
            return b":%d" % self._source.has_data()
        except SturdisError as error:
            text = " ".join(f"{error.what}: {error.why}".split())
            return f"-ERR {text}".encode(errors="replace")

    def _replicate(self, port: int, test_host: str) -> None:
        """Send the data to a server, and report the outcome.

        Args:
            port: The port that the server listens on.
            test_host: The address announced by a restore test server, since the connection may
                appear to come from a node. Empty for the live server, which has a DNS name.
        """
        login = self._source.login
        replica = replace(login, host=test_host or login.host, port=port)
        notify = self._source.notify
        try:
            if test_host:
                self._run_restore_test(replica)
            else:
                notify(self._restore(replica))
        except SturdisError as error:  # the server will retry
            notify(RestoreFailed(error.what, error.why))
        except OSError as error:
            notify(RestoreFailed(f"{replica} hung up", error.strerror or str(error)))

    def _require_server_down(self) -> None:
        """Refuse to restore a second copy of a server that is running.

        Raises:
            TargetError: `target.in_use`.
        """
        login = self._source.login
        try:
            RedisConnection(login).close()
        except TargetError as error:
            if error.code == "target.unreachable":
                return
            raise
        raise TargetError(
            "target.in_use",
            f"another server requested the data of {login}, which is still running",
            why="the jobs would run twice",
            do="if you want a copy, restore the backup explicitly:\n"
            f"  {DEFAULT_COMMANDS.sturdis('restore', get_store(), '--into', 'PLACE')}",
        )

    def _restore(self, replica: Address) -> Notice:
        """Send the latest restore point, prepare the queues, and promote the server."""
        self._require_server_down()
        RedisConnection(replica).close()  # the DNS name may still resolve to a deleted pod
        chains = segments.load_chains(self._source.store)
        with recording_damage(self._source.store):
            fetched = self._send(select_restore_objects(self._source.store, chains, Latest()))
        # In a cluster, the server's name has no other route, so the outage may have any length.
        downtime = self._source.get_downtime()
        is_old = not chains[-1].snapshots or downtime is None or downtime.has_ended
        with RedisConnection(replica) as conn:
            snapshots = list(iter_queue_snapshots(conn))
            exempt = find_n8n_queues(conn, snapshots)
            changes = [
                change
                for queue, db in snapshots
                for change in prepare_queue(queue, db, pause=is_old and queue.queue not in exempt)
            ]
            for change in (DELETE_MIGRATION_MARKER, *changes, *build_cleanup_commands(conn)):
                self._send_commands(wire.encode_select(change.db) + encode_command(change.words))
            self._wait_for_ack()
            if fetched.segments:
                _rewrite_aof(conn)
            keys, _promoted = execute_pipeline(conn, [("DBSIZE",), PROMOTE_COMMAND])
        return ServerRestored(keys if isinstance(keys, int) else 0, fetched.time_ms, is_old)

    def _run_restore_test(self, replica: Address) -> None:
        """Restore the live server's current position to a replica and compare the two.

        If they differ, the replica is shut down. Otherwise its snapshot is stored and the backup is
        pruned.
        """
        store = self._source.store
        self._source.on_proof()
        with RedisConnection(self._source.master()) as live:
            baseline = restore_testing.measure(live, str(store))
            now_ms = restore_testing.get_conservative_now_ms(live)
        try:
            selection = select_restore_objects(store, baseline.chains, baseline.position)
            self._send(selection)
        except ArchiveError as error:
            restore_testing.record_failure(baseline, store, error)
            raise
        with RedisConnection(replica) as conn:
            result = restore_testing.compare(baseline, conn, store)
        self._source.notify(RestoreTestFinished(result))
        is_renewed = baseline.is_backup_valid(result) and self._snapshot_and_prune(
            replica, selection, now_ms
        )
        is_done = is_renewed and not result.differences
        with contextlib.suppress(TargetError), RedisConnection(replica) as conn:
            conn.call(*(PROMOTE_COMMAND if is_done else ("SHUTDOWN", "NOSAVE")))

    def _snapshot_and_prune(self, replica: Address, selection: RestoreObjects, now_ms: int) -> bool:
        """Upload a snapshot from a verified server and prune the backup.

        The snapshot it was restored from has also been verified, and is always kept. Return False
        if no snapshot could be stored or the backup is damaged. A denied deletion does not count as
        a failure.
        """
        source = self._source
        is_stored = False
        try:
            with source.renewing:
                if selection.segments and (stored := self._take_snapshot(replica, selection)).size:
                    source.notify(SnapshotRenewed(stored.time_ms, stored.size))
                is_stored = True
                if source.keep is not None:
                    since = min(now_ms - round(1000 * source.keep), selection.snapshot.time_ms)
                    removed = remove_expired(source.store, since, lambda _expired: None)
                    if removed.objects:
                        source.notify(
                            ObjectsPruned(len(removed.objects), removed.size, removed.since_ms)
                        )
        except SturdisError as error:
            source.notify(RenewalFailed(error.what, error.why))
            return is_stored and error.code != "archive.damaged"
        return True

    def _take_snapshot(self, replica: Address, selection: RestoreObjects) -> SnapshotResult:
        store = self._source.store
        chain = selection.chain
        last, tail = fetching.read_segment_remainder(store, selection)
        self._send_commands(tail)
        self._wait_for_ack()
        source_address = segments.read_record(store, chain, selection.snapshot).address
        with ReplicationConnection(replica, self._source.stop) as server:
            return snapshot.snapshot_replica(
                server, store, chain, last=last, archived=source_address
            )

    def _send(self, selection: RestoreObjects) -> DownloadResult:
        """Send a restore point, and return when the server has applied it."""
        store = self._source.store
        record = segments.read_record(store, selection.chain, selection.snapshot)
        self._reply(b"+FULLRESYNC %b 0" % PLACEHOLDER_REPLICATION_ID)
        self._reply(b"$%d" % record.size)
        for chunk in segments.read_snapshot(store, selection.chain, selection.snapshot, record):
            self.wfile.write(chunk)
        self._wait_for_ack()  # the server does not read from the socket while loading
        for body, fetched in fetching.iter_stream(store, selection, record):  # noqa: B007  the last is returned
            self._send_commands(body)
        self._wait_for_ack()
        return fetched

    def _send_commands(self, commands: bytes) -> None:
        self.wfile.write(commands)
        self._bytes_sent += len(commands)

    def _wait_for_ack(self) -> None:
        """Block until the server has acknowledged every command sent so far."""
        for args in self._read_commands():
            match args:
                case [b"REPLCONF", b"ACK", offset, *_] if int(offset) >= self._bytes_sent:
                    return
        raise ConnectionError("the server closed the connection before the transfer finished")
