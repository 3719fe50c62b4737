"""Serves Prometheus metrics over HTTP for `up` and `watch`, and scrapes other endpoints."""

import http.client
import re
import socket
import threading
import urllib.request
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from email.message import Message
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from queue import Empty, SimpleQueue
from typing import NamedTuple
from urllib.error import HTTPError

from msgspec import structs

from sturdis.access import certificates, system
from sturdis.access.local.listeners import LimitedHandler, LimitedServer
from sturdis.access.metrics.samples import CONTENT_TYPE, MetricSample, format_exposition
from sturdis.model.facts import ScrapeFailure, ScrapeResult
from sturdis.text.redaction import MASK

REQUEST_TIMEOUT_SECONDS = 2.0
"""Timeout for reading each part of a request."""

SEND_TIMEOUT_SECONDS = 30.0
"""Timeout for sending a response."""

SCRAPE_TIMEOUT_SECONDS = 2.0

RETRY_TIMEOUT_SECONDS = 10.0
"""Timeout for retrying a scrape that timed out. Matches the Prometheus default."""

MAX_SCRAPE_BYTES = 16 << 20

SampleCollector = Callable[[], Iterable[MetricSample]]
"""Collects the samples for one scrape."""


PLAIN_HEADERS = {"Content-Type": "text/plain; charset=utf-8", "X-Content-Type-Options": "nosniff"}


class Response(NamedTuple):
    """An HTTP response."""

    status: HTTPStatus
    body: bytes
    headers: Mapping[str, str] = {}


class MetricsServer(LimitedServer):
    """An HTTP server on an existing `listener`. Each scrape calls `read` in its own thread."""

    open_paths: tuple[str, ...] = ()
    """Paths that are exempt from access checks."""

    def __init__(self, listener: socket.socket, read: SampleCollector) -> None:
        super().__init__(listener.getsockname(), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self.read = read

    def handle_error(self, *_request: object) -> None:
        """Suppress tracebacks caused by client disconnects."""

    def refusal(self, headers: Message) -> Response | None:
        """Return an error response if the request is not allowed; otherwise None.

        The Host header is checked against DNS rebinding by a web page.
        """
        if is_local(headers.get("Host", "")):
            return None
        return Response(HTTPStatus.MISDIRECTED_REQUEST, b"the metrics are at 127.0.0.1\n")

    def respond(self, path: str, _query: str, /) -> Response:
        """Return the response to an allowed request."""
        if path != "/metrics":
            return Response(HTTPStatus.NOT_FOUND, b"the metrics are at /metrics\n")
        return Response(
            HTTPStatus.OK, format_exposition(self.read()), {"Content-Type": CONTENT_TYPE}
        )


class _Handler(LimitedHandler, BaseHTTPRequestHandler):
    server: MetricsServer
    timeout = REQUEST_TIMEOUT_SECONDS

    def do_GET(self) -> None:
        body = self._start_response()
        self.connection.settimeout(SEND_TIMEOUT_SECONDS)
        self.wfile.write(body)

    def do_HEAD(self) -> None:
        self._start_response()

    def _start_response(self) -> bytes:
        """Send the status and headers, and return the body."""
        path, _, query = self.path.partition("?")
        refusal = None if path in self.server.open_paths else self.server.refusal(self.headers)
        if not refusal:
            self.admit()
        response = refusal or self.server.respond(path, query)
        self.send_response(response.status)
        for name, value in {**PLAIN_HEADERS, **response.headers}.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(response.body)))
        self.end_headers()
        return response.body

    def log_message(self, *_message: object) -> None:
        """Suppress request logging."""


def is_local(host: str) -> bool:
    """Return whether a Host header is an IP address or a reserved local hostname."""
    name = host.rpartition(":")[0] if re.search(r":\d*$", host) else host
    return not name or name.lower() in _LOCAL_HOSTNAMES or bool(_IP_ADDRESS_PATTERN.fullmatch(name))


_LOCAL_HOSTNAMES = ("localhost", "host.docker.internal")
"""Host names that no third party controls. The second is the host as seen from a container."""

_IP_ADDRESS_PATTERN = re.compile(r"[0-9.]+|\[[0-9A-Fa-f:.]+\]")
"""Matches an IPv4 or IPv6 literal, which cannot be a DNS name."""


def _build_opener(url: str) -> urllib.request.OpenerDirector:
    """Return an opener that uses no proxy."""
    # Loading the system's CA certificates takes about 20 ms, which plain HTTP can skip.
    context = certificates.create_client_context() if url.lower().startswith("https:") else None
    handlers = (urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    return urllib.request.build_opener(*handlers)


def _read(reply: http.client.HTTPResponse) -> bytes:
    """Read the entire response body.

    Raises:
        OSError: The body exceeds `MAX_SCRAPE_BYTES`.
    """
    text = b""
    while part := reply.read1(65536):
        text += part
        if len(text) > MAX_SCRAPE_BYTES:
            raise OSError(f"longer than {MAX_SCRAPE_BYTES >> 20} MiB")
    return text


def fetch(
    url: str, *, seconds: float = SCRAPE_TIMEOUT_SECONDS, again: float = RETRY_TIMEOUT_SECONDS
) -> ScrapeResult | ScrapeFailure:
    """Scrape an HTTP or HTTPS URL without a proxy, ignoring labeled samples.

    On timeout, retry once for up to `again` seconds, in case the machine was busy.
    """
    result = _fetch_with_timeout(url, seconds)
    timed_out = isinstance(result, ScrapeFailure) and result.timed_out
    return _mask_query(_fetch_with_timeout(url, again) if timed_out else result)


def _mask_query(result: ScrapeResult | ScrapeFailure) -> ScrapeResult | ScrapeFailure:
    """Hide the URL's query string, which may contain a token."""
    base, _, query = result.url.partition("?")
    if not query:
        return result
    if isinstance(result, ScrapeFailure):
        result = structs.replace(result, reason=result.reason.replace(f"?{query}", f"?{MASK}"))
    return structs.replace(result, url=f"{base}?{MASK}")


def fetch_via_socket(socket_path: str, url: str) -> ScrapeResult | ScrapeFailure:
    """Scrape an endpoint over a Unix socket. `url` is only used in messages."""
    connection = _SocketConnection(socket_path)
    with closing(connection):
        try:
            connection.request("GET", "/metrics")
            text = _read(connection.getresponse())
        except (OSError, http.client.HTTPException) as error:
            return ScrapeFailure(url, f"{url} does not respond: {error}")
    return parse_scrape(url, text)


class _SocketConnection(http.client.HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=RETRY_TIMEOUT_SECONDS)
        self._path = path

    def connect(self) -> None:
        self.sock = system.connect_to(self._path, self.timeout)


def _fetch_with_timeout(url: str, seconds: float) -> ScrapeResult | ScrapeFailure:
    """Scrape once with an overall timeout. A thread stuck on a slow endpoint is abandoned."""
    scraped: SimpleQueue[ScrapeResult | ScrapeFailure] = SimpleQueue()
    threading.Thread(target=lambda: scraped.put(_fetch(url, seconds)), daemon=True).start()
    try:
        return scraped.get(timeout=seconds)
    except Empty:
        return _timeout_result(url, seconds)


def _fetch(url: str, seconds: float) -> ScrapeResult | ScrapeFailure:
    try:
        with _build_opener(url).open(url, timeout=seconds) as reply:
            text = _read(reply)
    except HTTPError as error:
        return ScrapeFailure(url, f"{url} returned {error.code} {error.reason}")
    except (OSError, http.client.HTTPException) as error:
        reason = getattr(error, "reason", error)
        if isinstance(reason, TimeoutError):
            return _timeout_result(url, seconds)
        return ScrapeFailure(url, f"{url} does not respond: {reason}")
    return parse_scrape(url, text)


def _timeout_result(url: str, seconds: float) -> ScrapeFailure:
    return ScrapeFailure(url, f"{url} did not respond within {seconds:g}s", timed_out=True)


def parse_scrape(url: str, text: bytes) -> ScrapeResult | ScrapeFailure:
    """Parse the Prometheus text scraped from `url`, ignoring samples with labels."""
    from prometheus_client.parser import text_string_to_metric_families

    try:
        families = list(text_string_to_metric_families(text.decode()))
    except ValueError as error:
        return ScrapeFailure(url, f"{url} did not return metrics: {error}")
    samples = (sample for family in families for sample in family.samples)
    return ScrapeResult(
        url, {sample.name: float(sample.value) for sample in samples if not sample.labels}
    )
