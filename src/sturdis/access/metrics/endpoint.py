"""The local server's metrics endpoint, which loads its HTTP server on the first scrape.

Loading takes 50 ms, and most local servers started for a single command are never scraped.
"""

import selectors
import socket
import threading
from contextlib import closing
from typing import TYPE_CHECKING

from sturdis.model.address import Address

if TYPE_CHECKING:
    from collections.abc import Callable

    from sturdis.access.metrics.samples import MetricSample


class MetricsEndpoint:
    """Listens on `host`:`port` until closed. Port 0 selects a free port.

    Raises:
        OSError: The port cannot be bound.
    """

    def __init__(self, host: str, port: int) -> None:
        self._listener = socket.create_server((host, port))
        self._listener.settimeout(0)  # a client may hang up before it is accepted
        self._thread: threading.Thread | None = None
        self.port = int(self._listener.getsockname()[1])
        self.more: list[Callable[[], list[MetricSample]]] = []
        """Additional sample sources, such as the backup process."""

    def serve(self, address: Address) -> None:
        """Serve the metrics of the server at `address`, replacing any previous server."""
        self._stop()
        self._closing, self._closed = socket.socketpair()
        thread = threading.Thread(target=self._serve, args=(address,), daemon=True)
        thread.start()
        self._thread = thread  # set last: `close` must not join a thread that did not start

    def close(self) -> None:
        """Stop serving and free the port."""
        self._stop()
        self._listener.close()

    def _stop(self) -> None:
        if self._thread is not None:
            self._closing.close()
            self._thread.join()
            self._closed.close()
            self._thread = None

    def _serve(self, address: Address) -> None:
        if not self._wait_for_client():
            return
        from sturdis.access.metrics.http import MetricsServer
        from sturdis.access.metrics.source import MetricsSource

        with closing(MetricsSource(address)) as source:
            server = MetricsServer(
                self._listener,
                lambda: [sample for read in (source.read, *self.more) for sample in read()],
            )
            server.handle_request()
            while self._wait_for_client():
                server.handle_request()

    def _wait_for_client(self) -> bool:
        """Wait for a client. Return False if the endpoint is closed first."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._listener, selectors.EVENT_READ)
            selector.register(self._closed, selectors.EVENT_READ)
            return all(key.fileobj is not self._closed for key, _events in selector.select())
