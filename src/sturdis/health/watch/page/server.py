"""Serves the dashboard and the metrics over HTTP."""

import base64
import hmac
import ipaddress
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from email.message import Message
from http import HTTPStatus
from typing import Self
from urllib.parse import parse_qsl

from sturdis.access.local import ports
from sturdis.access.metrics.http import MetricsServer, Response, is_local
from sturdis.errors import UsageError
from sturdis.health.watch.page import content, metrics
from sturdis.health.watch.page.status import is_stale
from sturdis.health.watch.page.style import LIVE_PAGE_CSP
from sturdis.health.watch.run import Watcher

PASSWORD_ENV_VAR = "STURDIS_WATCH_PASSWORD"  # noqa: S105  a name

PAGE_HEADERS = {
    "Content-Type": "text/html; charset=utf-8",
    "Content-Security-Policy": f"{LIVE_PAGE_CSP}; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
}


class DashboardServer(AbstractContextManager["DashboardServer"]):
    """The dashboard HTTP server. Binds on creation and serves within the `with` block.

    Args:
        watcher: The data source. HTTP requests never trigger Redis commands.
        host: The hostname or address to bind to.
        port: The port to listen on, or 0 to pick a free port.
        password: The HTTP Basic auth password. Any username is accepted.

    Raises:
        UsageError: A non-loopback host was given without a password (`usage`).
        SturdisError: Binding to the port failed.
    """

    def __init__(self, watcher: Watcher, host: str, port: int, password: str | None = None) -> None:
        host = host.strip("[]")
        listener = _listen(host, port, has_password=bool(password))
        self._server = _Server(listener, watcher, password)
        url_host = f"[{host}]" if ":" in host else host
        self.url = f"http://{url_host}:{listener.getsockname()[1]}/"

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, args=(0.2,), daemon=True).start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._server.shutdown()
        self._server.server_close()


def _listen(host: str, port: int, *, has_password: bool) -> socket.socket:
    try:
        # Prefer IPv4, which clients use for `localhost`.
        family, *_, address = min(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        if has_password or ipaddress.ip_address(address[0]).is_loopback:
            return socket.create_server(address, family=family)
    except (socket.gaierror, UnicodeError) as error:
        raise UsageError(
            "usage",
            f"{host} is not a host name or IP address of this machine",
            why=str(error),
            do=f"use --listen 127.0.0.1:{port}",
        ) from error
    except OSError as error:
        raise ports.bind_error(port, error, option="--listen", address=host) from error
    raise UsageError(
        "usage",
        f"the dashboard needs a password to listen on {host}",
        why="without a password, anyone on the network could read it",
        do=f"set {PASSWORD_ENV_VAR}, or use --listen 127.0.0.1:{port}",
    )


class _Server(MetricsServer):
    request_queue_size = 64
    open_paths = ("/healthz",)

    def __init__(self, listener: socket.socket, watcher: Watcher, password: str | None) -> None:
        super().__init__(listener, lambda: metrics.collect_samples(watcher.view, watcher.history))
        self._watcher = watcher
        self._password = password
        # Render all responses on one thread, since every thread holds on to the memory it has used.
        self._renderer = ThreadPoolExecutor(1)

    def server_close(self) -> None:
        super().server_close()
        self._renderer.shutdown(cancel_futures=True)

    def refusal(self, headers: Message) -> Response | None:
        # A password defeats DNS rebinding, so the Host header is checked only without one.
        if self._password and not _has_password(headers, self._password):
            challenge = {"WWW-Authenticate": 'Basic realm="Sturdis", charset="UTF-8"'}
            return Response(HTTPStatus.UNAUTHORIZED, b"password required\n", challenge)
        if not self._password and not is_local(headers.get("Host", "")):
            why = f"use 127.0.0.1, or set {PASSWORD_ENV_VAR} to allow other host names\n"
            return Response(HTTPStatus.MISDIRECTED_REQUEST, why.encode())
        return None

    def respond(self, path: str, query: str, /) -> Response:
        if path in self.open_paths:  # unauthenticated, so the response has no data
            is_stuck = is_stale(self._watcher.view, time.time())
            status = HTTPStatus.SERVICE_UNAVAILABLE if is_stuck else HTTPStatus.OK
            return Response(status, f"{status.phrase}\n".encode())
        return self._renderer.submit(self._render, path, query).result()

    def _render(self, path: str, query: str) -> Response:
        if path == "/":
            params = content.PageParams.parse(dict(parse_qsl(query)))
            page = content.render_dashboard(
                self._watcher.view, self._watcher.history, time.time(), params
            )
            return Response(HTTPStatus.OK, page.encode(), PAGE_HEADERS)
        return super().respond(path, query)


def _has_password(headers: Message, password: str) -> bool:
    scheme, _, login = headers.get("Authorization", "").partition(" ")
    try:
        provided_password = base64.b64decode(login).partition(b":")[2]
    except ValueError:
        return False
    expected_password = password.encode(errors="surrogateescape")
    return scheme.lower() == "basic" and hmac.compare_digest(provided_password, expected_password)
