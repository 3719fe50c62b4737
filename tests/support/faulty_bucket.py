"""A stand-in for a failing storage service, in front of a real S3 server."""

import socket
import threading

from tests.support.servers import LOOPBACK, TcpProxy

BUCKET_FAULTS = ("down", "refusing", "hanging", "trickling", "throttling")

_RESPONSES = {
    "refusing": b"403 Forbidden\r\nContent-Length: 0",
    "throttling": b"429 Too Many Requests\r\nRetry-After: 3600\r\nContent-Length: 0",
    "trickling": b'200 OK\r\nETag: "1"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n'
    b"Content-Length: 1000000",
}


class FaultyService(TcpProxy):
    """Forwards HTTP unless `fault` is set. A request that is stuck stays stuck after the fault."""

    request_queue_size = 128

    def __init__(self, target):
        super().__init__(target)
        self.url = f"http://{LOOPBACK}:{self.port}"
        self.fault = ""
        self.only = b""
        """Limits the fault to the requests that contain these bytes."""
        self.failed_requests = []
        self._current = threading.local()
        self._closing = threading.Event()

    def finish_request(self, request, address):
        self._current.client = request
        super().finish_request(request, address)

    def asks(self, sent):
        if not (fault := self.fault) or self.only not in sent:
            return
        self.failed_requests.append(sent.partition(b"\r\n")[0])
        client = self._current.client
        if fault == "trickling" and not sent.startswith(b"GET"):
            client.sendall(b"HTTP/1.1 200 OK\r\nX-Padding: ")
        elif fault in _RESPONSES:
            client.sendall(b"HTTP/1.1 %b\r\nConnection: close\r\n\r\n" % _RESPONSES[fault])
        while fault == "trickling" and not self._closing.wait(0.02):
            client.sendall(b"x")
        if fault == "hanging":
            self._closing.wait()
        client.shutdown(socket.SHUT_RDWR)
        raise ConnectionAbortedError

    def has_failed_upload(self, suffix):
        return any(line.startswith(b"PUT") and suffix in line for line in self.failed_requests)

    def __exit__(self, *error):
        self._closing.set()
        super().__exit__(*error)
