"""TCP proxies that are slow or distant, drop connections, or go silent."""

import contextlib
import queue
import socket
import threading
import time
import weakref

from tests.support.servers import LOOPBACK, TcpProxy

FAULTS = ("slow", "dropping", "silent")


class FaultyProxy(TcpProxy):
    """Forwards to a loopback port, with a fault in both directions.

    `slow` passes `rate` bytes a second. The others hit the next `times` connections that carry
    `after` bytes: `dropping` closes them, and `silent` holds them open and forwards nothing more.
    """

    def __init__(self, target, fault="", *, after=0, times=1, rate=1 << 20):
        super().__init__(target)
        self.fault = fault
        self.after = after
        self.times = times
        self.rate = rate
        self.hits = self.connections = 0
        self.answered = 0
        """Bytes that the server sent."""
        self._carried = threading.local()
        self._closing = threading.Event()

    def finish_request(self, request, address):
        self.connections += 1
        self._carried.client = request
        super().finish_request(request, address)

    def asks(self, sent):
        self._carry(sent)

    def answers(self, sent):
        self.answered += len(sent)
        self._carry(sent)

    def _carry(self, sent):
        self._carried.size = getattr(self._carried, "size", 0) + len(sent)
        if self.fault == "slow":
            time.sleep(len(sent) / self.rate)
        elif self.fault and self._carried.size > self.after and self.hits < self.times:
            self.hits += 1
            if self.fault == "silent":
                self._closing.wait()
            if client := getattr(self._carried, "client", None):
                client.shutdown(socket.SHUT_RDWR)  # or it would get the reply to half a request
            raise ConnectionAbortedError

    def __exit__(self, *error):
        self._closing.set()
        super().__exit__(*error)


class CuttableProxy(TcpProxy):
    """Forwards to a loopback port, except during `cut`. It never refuses a connection."""

    def __init__(self, target):
        super().__init__(target)
        self._clients = weakref.WeakSet()
        self._is_cut = False

    def verify_request(self, request, _address):
        self._clients.add(request)
        return not self._is_cut

    @contextlib.contextmanager
    def cut(self):
        """Close all connections, and each new one during the block."""
        self._is_cut = True
        for client in [*self._clients]:
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)
        try:
            yield
        finally:
            self._is_cut = False


class LatencyProxy(TcpProxy):
    """Adds `delay_ms` to each round trip, without limiting the bandwidth."""

    request_queue_size = 128  # all clients reconnect at once after a restart

    def __init__(self, target, delay_ms=0):
        super().__init__(target)
        self._one_way_seconds = delay_ms / 2000
        self.round_trips = 0
        """How often a client sent something after connecting, or after it received a reply."""
        self._is_answered = weakref.WeakKeyDictionary()

    def finish_request(self, request, _address):
        with (
            contextlib.suppress(OSError),
            socket.create_connection((LOOPBACK, self.target)) as server,
        ):
            threads = []
            self._is_answered[request] = True
            for source, sink in ((request, server), (server, request)):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                in_flight = queue.SimpleQueue()
                threads += [
                    threading.Thread(target=self._receive, args=(source, in_flight), daemon=True),
                    threading.Thread(target=self._deliver, args=(sink, in_flight), daemon=True),
                ]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

    def _receive(self, source, in_flight):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if self._is_answered.get(source):
                    self._is_answered[source] = False
                    self.round_trips += 1
                in_flight.put((time.monotonic() + self._one_way_seconds, data))
        in_flight.put(None)

    def _deliver(self, sink, in_flight):
        with contextlib.suppress(OSError):
            for due, data in iter(in_flight.get, None):
                if (seconds := due - time.monotonic()) > 0:
                    time.sleep(seconds)  # this is the simulated latency, not a wait for an event
                if sink in self._is_answered:
                    self._is_answered[sink] = True
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
