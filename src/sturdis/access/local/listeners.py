"""Limits the memory, time and connections that clients of our ports get before they log in."""

import io
import socket
import socketserver
import time
from contextlib import suppress
from typing import Any

MAX_CONNECTIONS = 64

MAX_LOGIN_BYTES = 128 << 10

MAX_LOGIN_SECONDS = 10.0


def shut_down(sock: socket.socket) -> None:
    """End a connection, which wakes any thread that is blocked on it."""
    with suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


class LimitedServer(socketserver.ThreadingTCPServer):
    """Serves at most `MAX_CONNECTIONS` clients, each with a `LimitedHandler`."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS
    login_seconds = MAX_LOGIN_SECONDS

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.is_admitted: dict[socket.socket, bool] = {}
        """Whether each open connection has logged in, oldest first."""

    def verify_request(self, request: Any, _address: Any) -> bool:
        """Make room for a client, so that idle connections cannot lock out a health check."""
        clients = self.is_admitted.copy()
        if len(clients) >= MAX_CONNECTIONS:
            oldest = next((client for client in clients if not clients[client]), None)
            if oldest is None:
                return False
            self.is_admitted.pop(oldest, None)
            shut_down(oldest)
        self.is_admitted[request] = False
        return True

    def shutdown_request(self, request: Any) -> None:
        """Close a connection, and free its slot."""
        self.is_admitted.pop(request, None)
        super().shutdown_request(request)


class LimitedHandler(socketserver.StreamRequestHandler):
    """A handler whose reads raise `OSError` at the login limits, until it calls `admit`."""

    server: LimitedServer

    def setup(self) -> None:
        """Put the limits on `rfile`."""
        super().setup()
        self.rfile.close()
        self.rfile = io.BufferedReader(_LimitedReader(self.connection, self.server))

    def admit(self) -> None:
        """Lift the limits for this client."""
        self.server.is_admitted[self.connection] = True
        self.connection.settimeout(self.timeout)


class _LimitedReader(io.RawIOBase):
    def __init__(self, sock: socket.socket, server: LimitedServer) -> None:
        self._socket = sock
        self._server = server
        self._deadline = time.monotonic() + server.login_seconds
        self._bytes_left = MAX_LOGIN_BYTES

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if self._server.is_admitted.get(self._socket):
            return self._socket.recv_into(buffer)
        seconds_left = self._deadline - time.monotonic()
        if seconds_left <= 0 or self._bytes_left <= 0:
            raise ConnectionAbortedError("the client did not log in within the limits")
        self._socket.settimeout(min(seconds_left, self._socket.gettimeout() or seconds_left))
        count = self._socket.recv_into(buffer, min(len(buffer), self._bytes_left))
        self._bytes_left -= count
        return count
