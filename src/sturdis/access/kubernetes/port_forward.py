"""Forwards a local Unix socket, which only this user can open, to a pod's port.

Each connection opens a new stream by pod name, so it reaches the replacement pod after a restart.
See docs/decisions/checks.md#clusters.
"""

import selectors
import shutil
import socket
import ssl
import tempfile
import threading
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import httpcore2

from sturdis.access import system
from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.streams import HANDSHAKE_SECONDS, READ_BYTES, Stream
from sturdis.errors import ClusterError, MachineError
from sturdis.model.manifests import Ref
from sturdis.text.units import truncate

# Port forwarding channels. Each starts with the two-byte port number.
DATA_CHANNEL = 0
ERROR_CHANNEL = 1

PORT_BYTES = 2

SOCKET_FILENAME = "redis"

FALLBACK_SOCKET_DIR = "/tmp"  # noqa: S108  a private folder is created in it
"""The fallback folder for the socket, if TMPDIR is too long for a Unix socket path."""

CLOSE_TIMEOUT_SECONDS = 1.0
"""How long to wait for each connection to finish when closing."""

MAX_ERROR_LENGTH = 200
"""Kubelet errors are truncated to this many characters."""

MAX_BUFFER_BYTES = 1 << 20
"""Maximum bytes buffered in each direction. Reading pauses while the buffer is full."""


class PortForward(AbstractContextManager["PortForward"]):
    """Forwards connections from the socket at `path` to a pod until closed.

    Args:
        cluster: The cluster.
        pod: The pod to forward to.
        port: The port in the pod.

    Raises:
        MachineError: `machine.socket`.
    """

    def __init__(self, cluster: Cluster, pod: Ref, port: int) -> None:
        self._cluster = cluster
        self._pod = pod
        self._port = port
        self._listener, self.path, self._folder = _create_listener()
        self.refusal: ClusterError | None = None
        """The error from the last connection, or None if it was forwarded successfully."""
        self._stop_writer, self._stop_reader = socket.socketpair()
        self._connections: dict[socket.socket, threading.Thread] = {}
        self._thread = threading.Thread(target=self._accept, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # no more threads
            shutil.rmtree(self._folder, ignore_errors=True)
            raise

    def check_access(self) -> None:
        """Open a stream to the pod and close it. This does not show whether the port is open.

        Raises:
            ClusterError: Port forwarding is denied, or the pod is not running.
        """
        with self._open_stream():
            pass

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections, and stop listening."""
        self._stop_writer.close()
        self._thread.join()
        for local, thread in list(self._connections.items()):
            with suppress(OSError):
                local.shutdown(socket.SHUT_RDWR)
            thread.join(CLOSE_TIMEOUT_SECONDS)
        self._listener.close()
        self._stop_reader.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _accept(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self._listener, selectors.EVENT_READ)
            selector.register(self._stop_reader, selectors.EVENT_READ)
            while all(key.fileobj is self._listener for key, _events in selector.select()):
                local, _address = self._listener.accept()
                thread = threading.Thread(target=self._forward, args=(local,), daemon=True)
                self._connections[local] = thread
                thread.start()

    def _forward(self, local: socket.socket) -> None:
        try:
            with self._open_stream() as stream:
                why = _check_nested_tls(stream) or _SocketRelay(stream, local).run()
            self.refusal = self._forwarding_error(why) if why else None
        except ClusterError as error:
            self.refusal = error
        finally:
            local.close()  # after `refusal` is set, which the other side then reads
            self._connections.pop(local, None)

    def _open_stream(self) -> AbstractContextManager[Stream]:
        ports = [("ports", str(self._port))]
        return streams.open_stream(self._cluster, self._pod, "portforward", ports)

    def _forwarding_error(self, why: str) -> ClusterError:
        return ClusterError(
            "cluster.refused",
            f"cannot reach port {self._port} of {self._pod.name}",
            why=_summarize_error(why),
            do="inspect the pod:\n  "
            + self._cluster.commands.kubectl(
                "describe", "pod", self._pod.name, namespace=self._pod.namespace
            ),
        )


def _create_listener() -> tuple[socket.socket, str, str]:
    """Return a listening socket, its path, and its newly created parent directory.

    Socket paths are limited to about 100 bytes, so /tmp is used if TMPDIR is too long.

    Raises:
        MachineError: `machine.socket`.
    """
    reasons = []
    for parent in (None, FALLBACK_SOCKET_DIR):
        folder = ""
        try:
            folder = tempfile.mkdtemp(prefix="sturdis-", dir=parent)  # mode 0700
            listener, path = system.listen_at(str(Path(folder) / SOCKET_FILENAME))
        except OSError as error:
            shutil.rmtree(folder, ignore_errors=True)
            reasons.append(f"{parent or 'TMPDIR'}: {error.strerror or error}")
        else:
            return listener, path, folder
    raise MachineError(
        "machine.socket",
        "cannot create a local socket for port forwarding",
        why="; ".join(reasons),
        do="set TMPDIR to a writable directory with a short path",
    )


def _summarize_error(error: str) -> str:
    """Shorten a kubelet error, omitting network namespaces and attempted addresses."""
    if "connection refused" in error:
        return "nothing is listening on that port in the pod"
    return truncate(error, MAX_ERROR_LENGTH)


def _check_nested_tls(stream: Stream) -> str:
    """Return an error message if the stream is TLS inside TLS (an HTTPS proxy), else empty."""
    is_secured = stream.network.get_extra_info("ssl_object") is not None
    if not is_secured or isinstance(stream.network.get_extra_info("socket"), ssl.SSLSocket):
        return ""
    return "port forwarding is not supported through an HTTPS proxy"


class _SocketRelay:
    """Copies bytes both ways between a stream and a local socket, in one thread."""

    def __init__(self, stream: Stream, local: socket.socket) -> None:
        self._stream = stream
        self._local = local
        self._remote: socket.socket = stream.network.get_extra_info("socket")
        self._to_pod = bytearray()
        self._to_local = bytearray()
        self._skip = {DATA_CHANNEL: PORT_BYTES, ERROR_CHANNEL: PORT_BYTES}
        self._error = b""
        self._finished = False

    def run(self) -> str:
        """Copy until either side ends, and return the kubelet's error, if any."""
        with suppress(OSError, httpcore2.NetworkError, httpcore2.TimeoutException):
            # the handshake may have buffered data beyond its response
            self._decode(self._stream.network.read(READ_BYTES, timeout=HANDSHAKE_SECONDS))
            self._local.settimeout(0)  # select waits instead
            self._remote.settimeout(0)
            with selectors.DefaultSelector() as selector:
                while not self._finished or self._to_local:
                    self._step(selector)
            self._to_pod += self._stream.close_frame()
            self._send_remote()
        return self._error.decode(errors="replace").strip()

    def _step(self, selector: selectors.BaseSelector) -> None:
        is_open = not self._finished  # once a side has closed, only flush what was received
        reads = is_open and len(self._to_pod) < MAX_BUFFER_BYTES
        writes = bool(self._to_local)
        _update_selector(selector, self._local, read=reads, write=writes)
        reads = is_open and len(self._to_local) < MAX_BUFFER_BYTES
        writes = is_open and bool(self._to_pod)
        _update_selector(selector, self._remote, read=reads, write=writes)
        ready = {key.fileobj: events for key, events in selector.select()}
        if ready.get(self._local, 0) & selectors.EVENT_WRITE:
            del self._to_local[: self._local.send(self._to_local)]
        if ready.get(self._local, 0) & selectors.EVENT_READ:
            self._read_local()
        if not self._finished:
            self._read_remote()  # always: TLS may have buffered what select does not see
            self._send_remote()

    def _read_local(self) -> None:
        if data := self._local.recv(READ_BYTES):
            self._to_pod += self._stream.encode(DATA_CHANNEL, data)
        else:
            self._finished = True
            self._to_local.clear()

    def _read_remote(self) -> None:
        while len(self._to_local) < MAX_BUFFER_BYTES and not self._finished:
            try:
                data = self._remote.recv(READ_BYTES)
            except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                return
            self._decode(data)

    def _send_remote(self) -> None:
        while self._to_pod:
            try:
                del self._to_pod[: self._remote.send(self._to_pod)]
            except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                return

    def _decode(self, data: bytes) -> None:
        messages, reply, ended = self._stream.decode(data)
        self._to_pod += reply
        self._finished |= ended
        for channel, payload in messages:
            skipped = self._skip.get(channel, 0)
            self._skip[channel] = max(0, skipped - len(payload))
            if channel == DATA_CHANNEL:
                self._to_local += payload[skipped:]
            elif channel == ERROR_CHANNEL:
                self._error += payload[skipped:]
                self._finished |= bool(self._error)


def _update_selector(
    selector: selectors.BaseSelector, sock: socket.socket, *, read: bool, write: bool
) -> None:
    """Update a socket's selector events, unregistering it if there are none."""
    events = (selectors.EVENT_READ if read else 0) | (selectors.EVENT_WRITE if write else 0)
    is_registered = sock in selector.get_map()
    if is_registered and events:
        selector.modify(sock, events)
    elif is_registered:
        selector.unregister(sock)
    elif events:
        selector.register(sock, events)
