"""A socket wrapper that limits the size and duration of each reply."""

import selectors
import socket
import time
from contextlib import suppress
from typing import Any

MAX_REPLY_BYTES = 256 << 20
"""Maximum size of a reply. A list of a million jobs takes 40 MB."""

MAX_REPLY_SECONDS = 30.0
"""Time limit in seconds for receiving a reply, measured from its first byte."""


MAX_STALL_SECONDS = 5.0
"""Idle timeout in seconds within a reply, for commands that could otherwise block forever."""

CHUNK_BYTES = 16 << 10
"""Number of bytes of a long pipeline that are sent between two checks for replies."""


class UnboundedReplyError(Exception):
    """Raised when a reply exceeds a size or time limit."""


class BoundedSocket:
    """Wraps a socket and enforces size and time limits on each reply.

    The wait for a reply's first byte is not limited here: some commands block.
    """

    replies = 0
    """Approximate number of replies this process has waited for (one per command)."""

    def __init__(
        self,
        inner: socket.socket,
        *,
        longest: int = MAX_REPLY_BYTES,
        seconds: float = MAX_REPLY_SECONDS,
    ) -> None:
        self.inner = inner
        self._max_bytes = longest
        self._seconds = seconds
        self.begin_reply()

    def begin_reply(self) -> None:
        """Reset the size and time limits for the next reply."""
        BoundedSocket.replies += 1
        self._received = 0
        self._deadline: float | None = None

    def send_while_receiving(self, pipeline: bytes) -> bytes:
        """Send a long pipeline, and return the bytes of the replies that arrived meanwhile.

        A proxy stops reading while its replies are unread, so `sendall` could deadlock. Its timeout
        would also cover the whole pipeline, which a slow link may not carry in that time.

        Raises:
            UnboundedReplyError: The replies exceed the size limit.
            OSError: The connection failed, or made no progress within its timeout.
        """
        received = bytearray()
        unsent = memoryview(pipeline)
        with selectors.DefaultSelector() as selector:
            selector.register(self.inner, selectors.EVENT_READ | selectors.EVENT_WRITE)
            while unsent:
                if not (ready := selector.select(self.inner.gettimeout())):
                    raise TimeoutError
                _key, events = ready[0]
                if not events & selectors.EVENT_READ:
                    unsent = unsent[self.inner.send(unsent[:CHUNK_BYTES]) :]
                elif data := self.inner.recv(CHUNK_BYTES):
                    received += data
                    self._check_size(len(received))
                else:
                    raise ConnectionError("the server closed the connection")
        return bytes(received)

    def _check_size(self, reply_bytes: int) -> None:
        if reply_bytes > self._max_bytes:
            raise UnboundedReplyError(f"the reply is larger than {self._max_bytes >> 20} MiB")

    def recv_into(self, buffer: bytearray) -> int:
        """Receive data into `buffer`, like `socket.recv_into`.

        Raises:
            UnboundedReplyError: The reply exceeds a size or time limit.
            OSError: The underlying socket call fails.
        """
        if self._deadline is None:
            count = self.inner.recv_into(buffer)
            self._deadline = time.monotonic() + self._seconds
        else:
            count = self._receive_until(self._deadline, buffer)
        self._received += count
        self._check_size(self._received)
        return count

    def _receive_until(self, end: float, buffer: bytearray) -> int:
        timeout = self.inner.gettimeout()
        remaining = max(0.001, end - time.monotonic())
        if timeout is not None and timeout <= remaining:
            return self.inner.recv_into(buffer)
        self.inner.settimeout(min(remaining, MAX_STALL_SECONDS))
        try:
            return self.inner.recv_into(buffer)
        except TimeoutError as error:
            why = "the server sent an incomplete reply"
            raise UnboundedReplyError(why) from error
        finally:
            with suppress(OSError):  # another thread may have closed it
                self.inner.settimeout(timeout)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)
