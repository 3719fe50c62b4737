"""Fake servers that complete the handshake and then send invalid or endless replies."""

import contextlib
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator

Responder = Callable[[socket.socket], None]
"""Answers one command that is not PING or HELLO."""

LINE = b"x" * (1 << 16)


def endless_bulk(client: socket.socket) -> None:
    client.sendall(b"$500000000000\r\n")
    while True:
        client.sendall(LINE)


def huge_array(client: socket.socket) -> None:
    client.sendall(b"*2000000000\r\n")


def nested_arrays(client: socket.socket) -> None:
    client.sendall(b"*1\r\n" * 100_000)


def reply_with(reply: bytes) -> Responder:
    """Give the same reply to every command."""
    return lambda client: client.sendall(reply)


def escapes(client: socket.socket) -> None:
    client.sendall(b"-ERR \x1b]0;owned\x07\x1b[2J\xc2\x9b31m \xe2\x80\xae nothing here\r\n")


class _MisbehavingHandler(socketserver.StreamRequestHandler):
    server: "_Server"

    def handle(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            while head := self.rfile.readline():
                args = [self._read_argument() for _ in range(int(head[1:]))]
                if args[0].upper() in (b"PING", b"HELLO"):
                    self.connection.sendall(b"+PONG\r\n")
                else:
                    self.server.answer(self.connection)

    def _read_argument(self) -> bytes:
        length = int(self.rfile.readline()[1:])
        return self.rfile.read(length + 2)[:-2]


class _Server(socketserver.ThreadingTCPServer):
    daemon_threads = True
    answer: Responder


@contextlib.contextmanager
def misbehaving_server(responder: Responder) -> Iterator[str]:
    """Run a server that replies with the given function, and yield its URL."""
    with _Server(("127.0.0.1", 0), _MisbehavingHandler) as server:
        server.answer = responder
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"redis://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
