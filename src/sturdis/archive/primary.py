"""A server that takes us for its replica: its snapshot, and then all that it writes."""

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from threading import Event

from msgspec import Struct

from sturdis import replies, servers
from sturdis.address import Address
from sturdis.errors import ArchiveError, TargetError
from sturdis.redis import client
from sturdis.redis.client import Link

CHUNK = 1 << 18
MARK = 40
"""Bytes that end a snapshot of unknown length."""

LOOK_SECONDS = 0.2
"""How long to wait before looking whether to stop."""

OVERFLOW = (
    "before all of its snapshot was here: either it ended, or more was written meanwhile than its "
    "client-output-buffer-limit for replicas allows"
)
"""Why a server closes the connection in the middle of a snapshot; it does not say."""

SYNC_SECONDS = 60.0
"""Longest silence while a snapshot is made: the server sends a line feed every few seconds."""


class Continued(Struct, frozen=True):
    """The server goes on from where we are."""

    history: str


class Anew(Struct, frozen=True):
    """The server sends a snapshot first."""

    history: str
    offset: int


class Primary(AbstractContextManager["Primary"]):
    """A connection on which a server sends what it writes.

    Raises:
        TargetError: It cannot be reached.
        AccessError: It refuses the login.
    """

    def __init__(self, address: Address, stop: Event) -> None:
        self._stop = stop
        self._address = address
        self._link = Link(address)
        info = client.info(self._link)  # Redis 6.2 takes one section at most
        self.info = info if isinstance(info, dict) else {}
        self._socket = self._link.detach()
        self._left = b""
        """What was received behind a line or a snapshot."""

    def __exit__(self, *_error: object) -> None:
        self._link.close()

    @property
    def server(self) -> str:
        """Product and version, such as `valkey 9.1.2`; empty: it does not say."""
        return " ".join(servers.told(self.info)) if self.info else ""

    @property
    def histories(self) -> tuple[str, ...]:
        """Its replication id, and the one that it had before it was promoted."""
        ids = (self.info.get(name, "") for name in ("master_replid", "master_replid2"))
        return tuple(one for one in ids if one.strip("0"))

    @property
    def keys(self) -> int:
        """How many keys it had when it was asked."""
        sizes = (value for name, value in self.info.items() if name.startswith("db"))
        return sum(replies.number(replies.parts(value), "keys") for value in sizes)

    def follow(self, history: str, offset: int) -> Continued | Anew:
        """Ask for all that comes behind an offset of a history; `?` and -1 ask for a snapshot.

        Raises:
            ArchiveError: `archive.refused`.
            TargetError: `target.lost`, or `target.refused`: it is not ready.
        """
        self._ask(b"REPLCONF", b"capa", b"eof", b"capa", b"psync2")
        product, version = servers.told(self.info)
        if product == "valkey" and replies.fields_expire(self.info):
            # it ends a snapshot at the first such hash, unless its replica is known to read that
            self._ask(b"REPLCONF", b"version", version.encode())
        wanted = offset if offset < 0 else offset + 1
        reply = self._ask(b"PSYNC", history.encode(), b"%d" % wanted)
        match reply.split():
            case [b"+FULLRESYNC", found, at]:
                return Anew(found.decode(), int(at))
            case [b"+CONTINUE", *found]:
                return Continued(found[0].decode() if found else history)
        if reply.startswith((b"-NOMASTERLINK", b"-LOADING", b"-MASTERDOWN")):
            raise TargetError(
                "target.refused",
                f"{self._address} cannot be followed yet",
                why=reply[1:].decode(errors="replace"),
                do="wait until it has its data",
            )
        raise self._refused(reply)

    def _refused(self, reply: bytes) -> ArchiveError:
        return ArchiveError(
            "archive.refused",
            f"{self._address} does not let itself be followed",
            why=reply[1:].decode(errors="replace"),
            do="name a user who may PSYNC, REPLCONF, PING and INFO; a managed server that allows "
            "no replicas has snapshots of its provider instead",
        )

    def snapshot(self) -> Iterator[bytes]:
        """Yield the snapshot that the server announced.

        Raises:
            TargetError: `target.lost`.
        """
        try:
            yield from self._snapshot()
        except TargetError as error:
            if self._stop.is_set():
                raise
            raise self._lost(f"{error.why}, {OVERFLOW}") from error

    def _snapshot(self) -> Iterator[bytes]:
        head = self._line()
        if head.startswith(b"$EOF:"):
            yield from self._until(head[5:])
            return
        if not head.startswith(b"$"):
            raise self._lost(head.decode(errors="replace"))
        left = int(head[1:])
        while left:
            chunk = self._more()
            self._left = chunk[left:]
            yield chunk[:left]
            left -= len(chunk[:left])

    def _until(self, mark: bytes) -> Iterator[bytes]:
        held = b""
        while (at := held.find(mark)) < 0:
            yield held[:-MARK]
            held = held[-MARK:] + self._more()
        yield held[:at]
        self._left = held[at + MARK :]

    def receive(self, seconds: float) -> bytes:
        """Return what comes within a time; empty: nothing.

        Raises:
            TargetError: `target.lost`.
        """
        if self._left:
            some, self._left = self._left, b""
            return some
        self._socket.settimeout(seconds)
        try:
            received = self._socket.recv(CHUNK)
        except TimeoutError:
            return b""
        except OSError as error:
            raise self._lost(error.strerror or str(error)) from error
        if not received:
            raise self._lost("the server closed it")
        return received

    def acknowledge(self, offset: int) -> None:
        """Say up to where all is stored.

        Raises:
            TargetError: `target.lost`.
        """
        self._send(b"REPLCONF", b"ACK", b"%d" % offset)

    def _ask(self, *words: bytes) -> bytes:
        self._send(*words)
        return self._line()

    def _send(self, *words: bytes) -> None:
        try:
            self._socket.sendall(client.packed(words))
        except OSError as error:
            raise self._lost(error.strerror or str(error)) from error

    def _line(self) -> bytes:
        """Return the next line; empty ones only say that the server is there."""
        held = b""
        while not (held := held.lstrip(b"\r\n")) or b"\n" not in held:
            held += self._more()
        line, _newline, self._left = held.partition(b"\n")
        return line.rstrip(b"\r")

    def _more(self) -> bytes:
        """Return the next bytes; what is awaited here must come."""
        end = time.monotonic() + SYNC_SECONDS
        while time.monotonic() < end:
            if self._stop.is_set():
                raise self._lost("it was asked to stop")
            if received := self.receive(LOOK_SECONDS):
                return received
        raise self._lost(f"the server was silent for {SYNC_SECONDS:.0f} s")

    def _lost(self, why: str) -> TargetError:
        return client.connection_lost(self._address, why)
