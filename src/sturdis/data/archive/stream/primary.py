"""Replication client that sends PSYNC and receives the snapshot and write stream."""

import re
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from threading import Event

from msgspec import Struct

from sturdis.access.redis import backlog, client, connection_errors
from sturdis.access.redis.client import RedisConnection
from sturdis.access.timing import TimedRequest
from sturdis.errors import ArchiveError, SturdisError, TargetError
from sturdis.model import replies, servers
from sturdis.model.address import Address
from sturdis.model.running_command import suggest_archive
from sturdis.text.logs import Logger

logger = Logger(__name__)

CHUNK_SIZE = 1 << 18
EOF_MARK_LENGTH = 40
"""Length of the EOF marker that ends a diskless snapshot."""

POLL_SECONDS = 0.2
"""Poll interval for the stop event."""

BUFFER_OVERFLOW_MESSAGE = (
    "before its snapshot was complete: either it stopped, or more was written meanwhile than its "
    "client-output-buffer-limit for replicas allows"
)
"""Likely causes of a disconnect during a snapshot, since the server gives no reason."""

SYNC_TIMEOUT_SECONDS = 60.0
"""The idle timeout of the connection, matching a replica's default `repl-timeout`."""

IDLE_CHECK_SECONDS = 15.0
"""Idle time before the link is checked on a second connection. Masters send PING every 10s."""

RDB_HEADER_BYTES = 1024
"""Number of leading snapshot bytes to search for auxiliary fields."""


_STREAM_DB_PATTERN = re.compile(
    rb"\xfa\x0erepl-stream-db(?:\xc0(.)|\xc1(..)|\xc2(....))", re.DOTALL
)


class ForkFailedError(ArchiveError):
    """A refusal that a running backup retries. A new backup still falls back to export mode."""


class PartialResync(Struct, frozen=True):
    """The server accepted a partial resync."""

    history: str


class FullResync(Struct, frozen=True):
    """The server requires a full resync, starting with a snapshot."""

    history: str
    offset: int


def count_keys(info: Mapping[str, str]) -> int:
    """Return the total number of keys across all databases in INFO."""
    return replies.key_count(info) or 0


def parse_stream_db(rdb_head: bytes) -> int:
    """Return the database selected after a snapshot, since replicas do not resend SELECT."""
    match = _STREAM_DB_PATTERN.search(rdb_head)
    return (
        max(0, int.from_bytes(b"".join(match.groups(b"")), "little", signed=True)) if match else 0
    )


def diagnose_master_link(info: Mapping[str, str]) -> str:
    """Explain why a replica is not receiving writes.

    Return an empty string for a healthy replica or a master.
    """
    if info.get("role") != "slave":
        return ""
    master = f"{info.get('master_host')}:{info.get('master_port')}"
    if info.get("master_link_status") != "up":
        return f"the server is a replica, and its link to the master {master} is down"
    idle_seconds = replies.get_int_field(info, "master_last_io_seconds_ago")
    if idle_seconds > IDLE_CHECK_SECONDS:
        return (
            f"the server is a replica, and its master {master} has been silent for {idle_seconds}s"
        )
    return ""


class ReplicationConnection(AbstractContextManager["ReplicationConnection"]):
    """A connection on which the server treats us as its replica.

    Raises:
        TargetError: The server is unreachable.
        AccessError: Authentication failed.
    """

    def __init__(self, address: Address, stop: Event) -> None:
        self._stop = stop
        self._address = address
        self._conn = RedisConnection(address)
        info = client.info(self._conn)  # Redis 6.2 accepts only one section
        self.info = info if isinstance(info, dict) else {}
        self._socket = self._conn.detach()
        self._unread = b""
        """Leftover bytes received after a line or snapshot."""
        self._disconnect_reason = ""
        self.has_saved_snapshot = False
        """Whether the server sent its snapshot from a file."""
        self.stream_db = 0
        """Database selected at the end of the snapshot. Set once the snapshot has been read."""

    def __exit__(self, *_error: object) -> None:
        self._conn.close()

    def disconnect(self, why: str) -> None:
        """Make the server drop this replica. Safe to call from any thread."""
        self._disconnect_reason = why
        with suppress(OSError):
            # A TLS socket's own method would make a concurrent read return encrypted bytes.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    @property
    def server(self) -> str:
        """Product and version, such as `valkey 9.1.2`, or an empty string if INFO is denied."""
        return " ".join(servers.get_reported_version(self.info)) if self.info else ""

    @property
    def replication_ids(self) -> tuple[str, ...]:
        """The replication ID, and the previous one if the server was promoted."""
        ids = (self.info.get(name, "") for name in ("master_replid", "master_replid2"))
        return tuple(history for history in ids if history.strip("0"))

    @property
    def keys(self) -> int:
        """The key count when the connection was made."""
        return count_keys(self.info)

    def require_backlog_headroom(self) -> None:
        """Refuse to attach if the replication backlog would push the server over its maxmemory.

        Raises:
            ArchiveError: `archive.no_room`.
        """
        if shortfall := backlog.check_backlog_memory(self.info):
            raise ArchiveError(
                "archive.no_room",
                f"{self._address} has too little free memory for a replication backup",
                why=shortfall.why,
                do=shortfall.fix,
            )

    def send_psync(self, history: str, offset: int) -> PartialResync | FullResync:
        """Request the stream after `offset` with PSYNC. Pass `?` and -1 for a full resync.

        Raises:
            ArchiveError: `archive.refused`.
            TargetError: `target.lost`, or `target.refused` if the server is not ready.
        """
        if servers.is_dragonfly(self.info):  # check first, as it can emulate Redis Cluster
            headline = f"{self._address} is a Dragonfly server"
            why = "Dragonfly does not support PSYNC, so Sturdis cannot replicate from it"
            raise ArchiveError("archive.refused", headline, why=why, do=suggest_export_mode())
        if self.info.get("cluster_enabled") == "1":
            raise ArchiveError(
                "archive.refused",
                f"{self._address} is a node of a Redis Cluster",
                why="its replication stream contains only some of the keys",
                do=suggest_export_mode(),
            )
        self._execute(b"REPLCONF", b"capa", b"eof", b"capa", b"psync2")
        product, version = servers.get_reported_version(self.info)
        if product == "valkey" and replies.has_expiring_hash_fields(self.info):
            # Valkey aborts a snapshot with expiring fields unless the replica states its version.
            self._execute(b"REPLCONF", b"version", version.encode())
        psync_offset = offset if offset < 0 else offset + 1
        reply = self._execute(b"PSYNC", history.encode(), b"%d" % psync_offset)
        match reply.split():
            case [b"+FULLRESYNC", new_history, start]:
                return FullResync(new_history.decode(), int(start))
            case [b"+CONTINUE", *new_history]:
                return PartialResync(new_history[0].decode() if new_history else history)
        if reply.startswith((b"-NOMASTERLINK", b"-LOADING", b"-MASTERDOWN", b"-BUSY")):
            raise TargetError(
                "target.refused",
                f"{self._address} is not ready for replication yet",
                why=diagnose_master_link(self.info) or reply[1:].decode(errors="replace"),
                do="wait until the server has loaded its data and finished any long script",
            )
        if reply.startswith(b"-ERR BGSAVE failed"):
            raise ForkFailedError(
                "archive.refused",
                f"{self._address} could not start a snapshot",
                why=reply[1:].decode(errors="replace"),
                do="check the server's log, its free memory and vm.overcommit_memory",
            )
        raise self._refused_error(reply)

    def _refused_error(self, reply: bytes) -> ArchiveError:
        return ArchiveError(
            "archive.refused",
            f"{self._address} does not allow replication",
            why=reply[1:].decode(errors="replace"),
            do="connect as a user with permission for PSYNC, REPLCONF, PING and INFO.\n"
            "On a managed server, " + suggest_export_mode(),
        )

    def read_snapshot(self) -> Iterator[bytes]:
        """Yield the full resync snapshot in chunks.

        Raises:
            TargetError: `target.lost`.
        """
        head = b""
        try:
            for chunk in self._read_snapshot_chunks():
                if len(head) < RDB_HEADER_BYTES:
                    head += chunk[: RDB_HEADER_BYTES - len(head)]
                    self.stream_db = parse_stream_db(head)
                yield chunk
        except TargetError as error:
            if self._stop.is_set():
                raise
            raise self._connection_lost_error(f"{error.why}, {BUFFER_OVERFLOW_MESSAGE}") from error

    def _read_snapshot_chunks(self) -> Iterator[bytes]:
        head = self._read_line()
        if head.startswith(b"$EOF:"):
            yield from self._read_until(head[5:])
            return
        if not head.startswith(b"$"):
            raise self._connection_lost_error(head.decode(errors="replace"))
        self.has_saved_snapshot = True
        remaining = int(head[1:])
        while remaining:
            chunk = self._receive_more()
            self._unread = chunk[remaining:]
            yield chunk[:remaining]
            remaining -= len(chunk[:remaining])

    def _read_until(self, mark: bytes) -> Iterator[bytes]:
        buffer = b""
        while (index := buffer.find(mark)) < 0:
            yield buffer[:-EOF_MARK_LENGTH]
            buffer = buffer[-EOF_MARK_LENGTH:] + self._receive_more()
        yield buffer[:index]
        self._unread = buffer[index + EOF_MARK_LENGTH :]

    def receive(self, seconds: float) -> bytes:
        """Return the bytes that arrive within `seconds`, if any.

        Raises:
            TargetError: `target.lost`.
        """
        if self._unread:
            unread = self._unread
            self._unread = b""
            return unread
        self._socket.settimeout(seconds)
        try:
            received = self._socket.recv(CHUNK_SIZE)
        except TimeoutError:
            return b""
        except OSError as error:
            raise self._connection_lost_error(error.strerror or str(error)) from error
        if not received:
            raise self._connection_lost_error("the server closed the connection")
        # With TLS, a read returns only one record, which can be a single command.
        batch = bytearray(received)
        with suppress(OSError):  # nothing is left, or the next read fails too
            self._socket.settimeout(0)
            while len(batch) < CHUNK_SIZE and (more := self._socket.recv(CHUNK_SIZE - len(batch))):
                batch += more
        self._socket.settimeout(seconds)
        return bytes(batch)

    def require_alive(self, received: int, silence: float) -> None:
        """Use a second connection to distinguish a dead link from an idle server.

        Args:
            received: The replication offset received so far.
            silence: Seconds since data was last received.

        Raises:
            TargetError: `target.lost`.
        """
        try:
            with RedisConnection(self._address) as conn:
                info = client.info(conn, "replication")
        except SturdisError as error:
            why = f"and a new connection fails too: {error.why}"
        else:
            if not isinstance(info, Mapping):
                why = "and INFO is refused" if silence >= SYNC_TIMEOUT_SECONDS else ""
            elif cause := diagnose_master_link(info):
                why = f"because {cause}"
            else:
                is_ahead = replies.get_int_field(info, "master_repl_offset") != received
                why = "although the server has sent more" if is_ahead else ""
        if why:
            self._unread = self.receive(1.0)  # a PING may have been sent just now
            if not self._unread:
                raise self._connection_lost_error(
                    f"the replication link was silent for {silence:.0f}s, {why}"
                )

    def acknowledge(self, offset: int) -> None:
        """Send REPLCONF ACK for an offset.

        Raises:
            TargetError: `target.lost`.
        """
        self._send(b"REPLCONF", b"ACK", b"%d" % offset)

    def _execute(self, *args: bytes) -> bytes:
        with TimedRequest(logger, args[0].decode(), self._address.without_login()) as timed:
            self._send(*args)
            reply = self._read_line()
            timed.result = reply.partition(b" ")[0].decode("latin-1")
            return reply

    def _send(self, *args: bytes) -> None:
        try:
            self._socket.sendall(client.encode_command(args))
        except OSError as error:
            raise self._connection_lost_error(error.strerror or str(error)) from error

    def _read_line(self) -> bytes:
        """Return the next line, skipping empty keepalive lines."""
        buffer = b""
        while not (buffer := buffer.lstrip(b"\r\n")) or b"\n" not in buffer:
            buffer += self._receive_more()
        line, _newline, self._unread = buffer.partition(b"\n")
        return line.rstrip(b"\r")

    def _receive_more(self) -> bytes:
        """Wait for more data, timing out after `SYNC_TIMEOUT_SECONDS`."""
        end = time.monotonic() + SYNC_TIMEOUT_SECONDS
        while time.monotonic() < end:
            if self._stop.is_set():
                raise self._connection_lost_error("it was asked to stop")
            if received := self.receive(POLL_SECONDS):
                return received
        raise self._connection_lost_error(f"the server was silent for {SYNC_TIMEOUT_SECONDS:.0f}s")

    def _connection_lost_error(self, why: str) -> TargetError:
        return connection_errors.connection_lost_error(
            self._address, self._disconnect_reason or why
        )


def suggest_export_mode() -> str:
    """Return the advice for a server that cannot be backed up through replication."""
    command = suggest_archive("run", "--exports", with_server=True)
    return f"use export mode, which backs up the queues without replication:\n  {command}"
