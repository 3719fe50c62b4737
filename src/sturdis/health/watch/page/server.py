"""Serves the dashboard and the metrics over HTTP."""

import base64
import hmac
import ipaddress
import socket
import threading
import time
import zlib
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, suppress
from email.message import Message
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Self
from urllib.parse import parse_qsl

from sturdis.access.local import ports
from sturdis.access.metrics.http import MetricsServer, Response, is_local
from sturdis.access.metrics.samples import MetricSample
from sturdis.errors import UsageError
from sturdis.health.watch.page import content, metrics
from sturdis.health.watch.page.status import is_stale
from sturdis.health.watch.page.style import LIVE_PAGE_CSP
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.service import WatchService

PASSWORD_ENV_VAR = "STURDIS_WATCH_PASSWORD"  # noqa: S105  a name

ALL_INTERFACES = "::"

HEALTH_HEADER = "X-Sturdis"
NAME_HASH_HEADER = "X-Sturdis-Name-Hash"

INACTIVE_MESSAGE = b"This instance is starting, on standby, or has failed. See its log.\n"

NOT_FOUND_PAGE = b'Not found. Open the <a href="/">dashboard</a> or <a href="/metrics">metrics</a>.'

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
        host: The hostname or address to bind to. `ALL_INTERFACES` accepts IPv4 and IPv6.
        port: The port to listen on, or 0 to pick a free port.
        password: The HTTP Basic auth password. Any username is accepted.
        allow_health_only: Without a password, serve only /healthz on a non-loopback host.
        is_ready: Answers /readyz, which needs no password either.

    Raises:
        UsageError: A non-loopback host was given without a password (`usage`).
        SturdisError: Binding to the port failed.
    """

    def __init__(
        self,
        watcher: Watcher | WatchService,
        host: str,
        port: int,
        password: str | None = None,
        *,
        allow_health_only: bool = False,
        is_ready: Callable[[], bool] = lambda: True,
    ) -> None:
        host = host.strip("[]")
        listener = _listen(host, port, may_be_public=bool(password) or allow_health_only)
        self._server = _Server(listener, watcher, password, is_ready)
        self.is_health_only = self._server.is_health_only
        url_host = f"[{host}]" if ":" in host else host
        self.url = f"http://{url_host}:{listener.getsockname()[1]}/"

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, args=(0.2,), daemon=True).start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._server.shutdown()
        self._server.server_close()


def is_dashboard_at(host: str, port: int, *, other_than: str = "") -> bool:
    """Return whether a dashboard already listens at an address of this machine.

    With `other_than`, it must also be known to monitor a server with a different name.
    """
    host = host.strip("[]")
    connection = HTTPConnection("127.0.0.1" if host == ALL_INTERFACES else host, port, timeout=2)
    with closing(connection), suppress(OSError, HTTPException):
        connection.request("GET", "/healthz")
        response = connection.getresponse()
        if other_than:
            return response.getheader(NAME_HASH_HEADER) not in (None, _hash_name(other_than))
        return response.getheader(HEALTH_HEADER) is not None
    return False


def _hash_name(name: str) -> str:
    """Return one byte of a hash, which is too little to reveal the name on an open route."""
    return f"{zlib.crc32(ascii(name).encode()) & 0xFF:02x}"


def _listen(host: str, port: int, *, may_be_public: bool) -> socket.socket:
    try:
        if host == ALL_INTERFACES and may_be_public:
            if socket.has_dualstack_ipv6():
                return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
            return socket.create_server(("", port))
        # Prefer IPv4, which clients use for `localhost`.
        family, *_, address = min(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        if may_be_public or ipaddress.ip_address(address[0]).is_loopback:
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
    open_paths = ("/healthz", "/readyz")

    def __init__(
        self,
        listener: socket.socket,
        source: Watcher | WatchService,
        password: str | None,
        is_ready: Callable[[], bool],
    ) -> None:
        self._is_ready = is_ready
        super().__init__(listener, self._collect_samples)
        self._source = source
        # Even a local client may be a reverse proxy, so the peer's address is not trusted.
        is_loopback = ipaddress.ip_address(listener.getsockname()[0]).is_loopback
        self.is_health_only = not (password or is_loopback)
        self._password = password
        # Render all responses on one thread, since every thread holds on to the memory it has used.
        self._renderer = ThreadPoolExecutor(1)

    @property
    def _watcher(self) -> Watcher | None:
        return self._source.watcher if isinstance(self._source, WatchService) else self._source

    def _collect_samples(self) -> Iterable[MetricSample]:
        watcher = self._watcher
        return metrics.collect_samples(watcher.view, watcher.history) if watcher else ()

    def server_close(self) -> None:
        super().server_close()
        self._renderer.shutdown(cancel_futures=True)

    def refusal(self, headers: Message) -> Response | None:
        if self.is_health_only:
            why = f"set {PASSWORD_ENV_VAR} to turn on the dashboard and the metrics\n"
            return Response(HTTPStatus.FORBIDDEN, why.encode())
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
            # A standby is healthy: the platform waits for that before it stops the old instance.
            watcher = self._watcher
            is_stuck = watcher is not None and is_stale(watcher.view, time.time())
            is_ok = self._is_ready() if path == "/readyz" else not is_stuck
            status = HTTPStatus.OK if is_ok else HTTPStatus.SERVICE_UNAVAILABLE
            headers = {HEALTH_HEADER: "1"}
            if isinstance(self._source, WatchService):
                headers[NAME_HASH_HEADER] = _hash_name(self._source.name)
            return Response(status, f"{status.phrase}\n".encode(), headers)
        return self._renderer.submit(self._render, path, query).result()

    def _render(self, path: str, query: str) -> Response:
        if (watcher := self._watcher) is None:
            return Response(HTTPStatus.SERVICE_UNAVAILABLE, INACTIVE_MESSAGE, {"Refresh": "5"})
        if path == "/":
            params = content.PageParams.parse(dict(parse_qsl(query)))
            page = content.render_dashboard(watcher.view, watcher.history, time.time(), params)
            return Response(HTTPStatus.OK, page.encode(), PAGE_HEADERS)
        if path == "/metrics":
            return super().respond(path, query)
        return Response(HTTPStatus.NOT_FOUND, NOT_FOUND_PAGE, PAGE_HEADERS)


def _has_password(headers: Message, password: str) -> bool:
    scheme, _, login = headers.get("Authorization", "").partition(" ")
    try:
        provided_password = base64.b64decode(login).partition(b":")[2]
    except ValueError:
        return False
    expected_password = password.encode(errors="surrogateescape")
    return scheme.lower() == "basic" and hmac.compare_digest(provided_password, expected_password)
