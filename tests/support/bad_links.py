"""A TCP proxy that is slow, drops connections, or goes silent."""

import socket
import threading
import time

from tests.support.servers import TcpProxy

FAULTS = ("slow", "dropping", "silent")


class BadLink(TcpProxy):
    """Forwards to a loopback port, with a fault in both directions.

    `slow` passes `rate` bytes a second. The others hit the next `times` connections that carry
    `after` bytes: `dropping` closes them, and `silent` holds them open and forwards nothing more.
    """

    def __init__(self, target, fault="", *, after=0, times=1, rate=1 << 20):
        super().__init__(target)
        self.fault, self.after, self.times, self.rate = fault, after, times, rate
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
