"""A TCP proxy that can delay traffic, drop replies and reset connections."""

import asyncio
import contextlib
import socket
import struct
import threading
import time
from collections.abc import Coroutine
from contextlib import AbstractContextManager
from typing import Any, TypeVar

from sturdis.access.local.ports import LOOPBACK

CHUNK_SIZE = 1 << 16
MAX_QUEUED_CHUNKS = 64
"""Maximum chunks queued per direction. Beyond that, the sender gets backpressure."""

LINGER_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER value that makes closing a socket reset the connection."""

Result = TypeVar("Result")


class FaultInjectingProxy(AbstractContextManager["FaultInjectingProxy"]):
    """A context manager that forwards a free loopback port to `port`.

    While the server is down, client connections are closed.

    Args:
        port: The server's port.
    """

    def __init__(self, port: int) -> None:
        self.delay = 0.0
        """Added latency in seconds, in each direction."""
        self.swallowed = 0
        """Number of reply bytes that were dropped."""
        self.cut_off = 0
        """Number of connections that were reset."""
        self._target = port
        self._dropping_replies = False
        self._connections: dict[asyncio.StreamWriter, list[asyncio.StreamWriter]] = {}
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._server = self._run(
            asyncio.start_server(self._handle_client, LOOPBACK, 0, backlog=512)
        )
        self.port = int(self._server.sockets[0].getsockname()[1])

    def drop_replies(self) -> None:
        """Drop all replies until `reset_connections` is called. Requests still reach the server."""
        self._dropping_replies = True

    def reset_connections(self) -> None:
        """Reset all connections and stop dropping replies."""
        self._run(self._reset_connections())

    def close(self) -> None:
        """Reset all connections and stop listening."""
        self._run(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _run(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    async def _reset_connections(self) -> None:
        self.cut_off += len(self._connections)
        for writers in self._connections.values():
            for writer in writers:
                connection = writer.get_extra_info("socket")
                with contextlib.suppress(OSError):  # one side may already be closed
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
                writer.transport.abort()
        self._connections.clear()
        self._dropping_replies = False

    async def _close(self) -> None:
        self._server.close()
        await self._reset_connections()
        # Reset connections make their tasks fail, which is expected while closing.
        others = asyncio.all_tasks() - {asyncio.current_task()}
        await asyncio.gather(*others, return_exceptions=True)

    async def _handle_client(
        self, requests: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> None:
        """Forward one client's traffic until both sides have closed."""
        writers = self._connections[client] = [client]
        try:
            replies, server = await asyncio.open_connection(LOOPBACK, self._target)
            writers.append(server)
            async with asyncio.TaskGroup() as directions:
                directions.create_task(self._forward(requests, server))
                directions.create_task(self._forward(replies, client, are_replies=True))
        except* OSError:
            pass  # one side is gone, or the server is down
        finally:
            self._connections.pop(client, None)
            for writer in writers:
                writer.close()

    async def _forward(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, *, are_replies: bool = False
    ) -> None:
        """Forward each chunk after the configured delay, then propagate EOF."""
        pending: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(MAX_QUEUED_CHUNKS)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(_send(pending, sink))
            while chunk := await source.read(CHUNK_SIZE):
                if are_replies and self._dropping_replies:
                    self.swallowed += len(chunk)
                else:
                    await pending.put((time.monotonic() + self.delay, chunk))
            await pending.put((0.0, b""))


async def _send(pending: asyncio.Queue[tuple[float, bytes]], sink: asyncio.StreamWriter) -> None:
    while True:
        due, chunk = await pending.get()
        if not chunk:
            with contextlib.suppress(OSError):
                sink.write_eof()
            return
        if (remaining := due - time.monotonic()) > 0:
            await asyncio.sleep(remaining)
        sink.write(chunk)
        await sink.drain()
