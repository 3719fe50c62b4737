"""HTTP session and error handling for the Kubernetes API server."""

import json
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import httpx2

from sturdis.access.kubernetes import errors, kubeconfig
from sturdis.access.kubernetes.transport import Transport
from sturdis.errors import ClusterError
from sturdis.model.commands import Commands
from sturdis.model.manifests import Manifest, Ref, ResourceKind
from sturdis.text.logs import Logger

logger = Logger(__name__)

CONNECT_TIMEOUT_SECONDS = 5.0
"""Connection timeout, reached for example when the cluster's VPN is disconnected."""

JSON_CONTENT_TYPE = "application/json"

RESPONSE_TIMEOUT_SECONDS = 30.0
"""Response timeout, which matches the maximum duration of an admission webhook."""

MAX_RETRY_SECONDS = 30.0
"""Time limit for retrying a request that the API server answers with Retry-After."""

_BUILT_IN_ROOTS = ("/api/v1", "/apis/apps/v1")


class KubeSession:
    """An HTTP client for a kubeconfig context's API server.

    Args:
        context: The kubeconfig context, or None for the current context.
        commands: Builds the commands suggested in errors. The context is added to them.

    Raises:
        ClusterError: `cluster.none`, `cluster.unknown_context` or `cluster.kubeconfig`.
    """

    def __init__(self, context: str | None, commands: Commands) -> None:
        self.config = kubeconfig.load(context)
        self.commands = replace(commands, context=self.config.name)
        self.server = self.config.cluster.server
        timeout = httpx2.Timeout(RESPONSE_TIMEOUT_SECONDS, connect=CONNECT_TIMEOUT_SECONDS)
        try:
            self._http = httpx2.Client(
                base_url=self.server,
                transport=Transport(self.config, self.commands),
                timeout=timeout,
                trust_env=False,  # the transport reads the proxy variables, as kubectl does
            )
        except (OSError, ValueError, httpx2.InvalidURL) as error:
            raise kubeconfig.kubeconfig_error(f"server: {error}") from error
        self.warnings: list[str] = []
        """Warnings from the API server, in the order received."""
        self._lock = threading.Lock()
        self._requests = 0
        self._streams: set[socket.socket] = set()
        self._closed = threading.Event()

    def close(self) -> None:
        """Interrupt all streams, and close the connections."""
        with self._lock:
            self._closed.set()
            is_idle = not self._requests
            for stream in self._streams:
                with suppress(OSError):
                    # SSLSocket.shutdown() would tear down TLS while another thread is reading.
                    socket.socket.shutdown(stream, socket.SHUT_RDWR)
        if is_idle:
            self._http.close()

    @contextmanager
    def _track_request(self) -> Iterator[None]:
        """Track an in-flight request, so that `close` is deferred until the last one ends.

        If a socket were closed while a thread uses it, its descriptor could be reused for another
        file, and TLS would write its alert there.
        """
        with self._lock:
            if self._closed.is_set():
                raise errors.connection_lost_error(
                    self.server, ConnectionError("the connection was closed by Sturdis")
                )
            self._requests += 1
        try:
            yield
        finally:
            with self._lock:
                self._requests -= 1
                is_last = self._closed.is_set() and not self._requests
            if is_last:
                self._http.close()

    @contextmanager
    def stream(self, where: str, **request: Any) -> Iterator[httpx2.Response]:
        """Yield a streaming GET response, which `close` can interrupt from another thread.

        Args:
            where: The request path.
            request: Additional arguments for the HTTP client.

        Raises:
            ClusterError: The connections were closed.
            httpx2.HTTPError: The API server cannot be reached, or the connection broke.
        """
        with self._track_request(), self._http.stream("GET", where, **request) as response:
            sock = response.extensions["network_stream"].get_extra_info("socket")
            with self._lock:
                self._streams.add(sock)
                was_closed = self._closed.is_set()
            try:
                if was_closed:
                    raise httpx2.ReadError("the connection was closed by Sturdis")
                yield response
            finally:
                with self._lock:
                    self._streams.discard(sock)

    def request_json(
        self,
        verb: str,
        ref: Ref,
        *,
        params: Mapping[str, str] | None = None,
        body: Manifest | None = None,
        content_type: str = "application/json",
        named: Ref | None = None,
    ) -> Manifest:
        """Send a request for an object or collection and return the decoded response.

        Args:
            verb: The RBAC verb.
            ref: The object, or its collection if the name is empty.
            params: The query parameters.
            body: The request body.
            content_type: The body's content type.
            named: The object to mention in errors. Defaults to `ref`.

        Raises:
            ClusterError: The request is rejected or gets no response.
        """
        method = {"list": "GET", "create": "POST"}.get(verb, verb.upper())
        content = None if body is None else json.dumps(body).encode()
        headers = {} if body is None else {"Content-Type": content_type}
        response = self.send(
            method,
            resource_path(ref),
            verb,
            named or ref,
            params=params,
            content=content,
            headers=headers,
        )
        return self._parse_object(response, "kind")

    def get_discovery_document(self, where: str, key: str) -> Manifest:
        """Return a discovery document, such as /version, which must contain `key`.

        Raises:
            ClusterError: The request is rejected or gets no response.
        """
        return self._parse_object(self.send("GET", where, "get", where), key)

    def _parse_object(self, response: httpx2.Response, key: str) -> Manifest:
        try:
            payload = response.json()
        except ValueError as error:
            raise self._not_api_server_error(response) from error
        if not isinstance(payload, dict) or key not in payload:
            raise self._not_api_server_error(response)
        return payload

    def _not_api_server_error(self, response: httpx2.Response) -> ClusterError:
        """Build the error for a non-Kubernetes response, such as a proxy's login page."""
        kind = response.headers.get("Content-Type", "no content type")
        return ClusterError(
            "cluster.unreachable",
            f"{self.server} responded, but is not a Kubernetes API server",
            why=f"it returned HTTP status {response.status_code} with {kind} instead of a "
            "Kubernetes object",
            do="check the server address in your kubeconfig, and test the connection:\n"
            f"  {self.commands.kubectl('cluster-info', namespace='')}",
        )

    def send(
        self, method: str, where: str, verb: str, what: Ref | str, **request: Any
    ) -> httpx2.Response:
        """Send a request, and return the response.

        Args:
            method: The HTTP method.
            where: The request path.
            verb: The verb to mention in errors.
            what: The object to mention in errors.
            request: Additional arguments for the HTTP client.

        Raises:
            ClusterError: The request is rejected or gets no response.
        """
        deadline = time.monotonic() + MAX_RETRY_SECONDS
        while True:
            try:
                with self._track_request():
                    response = self._http.request(method, where, **request)
            except httpx2.HTTPError as error:
                raise self._transport_error(error) from error
            except (OSError, ValueError) as error:  # SSL_CERT_FILE, or a host that IDNA refuses
                raise errors.unreachable_error(self.server, error, self.commands) from error
            if (seconds := errors.get_retry_delay(response, deadline)) is None:
                break
            logger.debug("retrying in %ds, as the API server asks", seconds)
            self._closed.wait(seconds)
        self.warnings += map(_parse_warning_header, response.headers.get_list("Warning"))
        if response.is_error:
            raise self._rejected_error(response, verb, what)
        return response

    def stream_lines(
        self, ref: Ref, params: Mapping[str, str], verb: str, seconds: float
    ) -> Iterator[str]:
        """Yield the lines of a streaming response, such as a watch, that lasts `seconds`.

        Raises:
            ClusterError: The request is rejected or the connection is lost.
        """
        limit = httpx2.Timeout(seconds + RESPONSE_TIMEOUT_SECONDS, connect=CONNECT_TIMEOUT_SECONDS)
        deadline = time.monotonic() + MAX_RETRY_SECONDS
        try:
            while True:
                with self.stream(resource_path(ref), params=params, timeout=limit) as response:
                    if (pause := errors.get_retry_delay(response, deadline)) is None:
                        yield from self._iter_response_lines(response, verb, ref)
                        return
                logger.debug("retrying in %ds, as the API server asks", pause)
                self._closed.wait(pause)
        except httpx2.HTTPError as error:
            raise self._transport_error(error) from error

    def _iter_response_lines(self, response: httpx2.Response, verb: str, ref: Ref) -> Iterator[str]:
        if response.is_error:
            response.read()
            raise self._rejected_error(response, verb, ref)
        if not response.headers.get("Content-Type", "").startswith(JSON_CONTENT_TYPE):
            raise self._not_api_server_error(response)
        rest = ""
        for text in response.iter_text():  # iter_lines also splits at U+0085, which JSON allows
            *lines, rest = (rest + text).split("\n")
            yield from lines
        if rest:
            yield rest

    def _transport_error(self, error: httpx2.HTTPError) -> ClusterError:
        if isinstance(error, httpx2.ConnectError | httpx2.ConnectTimeout):
            return errors.unreachable_error(self.server, error, self.commands)
        return errors.connection_lost_error(self.server, error)

    def _rejected_error(
        self, response: httpx2.Response, verb: str, what: Ref | str
    ) -> ClusterError:
        try:
            payload = response.json()
        except ValueError:
            payload = {}
        status = payload if isinstance(payload, dict) else {}
        # The API server sends a plain 404 only for a group that it does not serve.
        is_built_in = isinstance(what, Ref) and api_root_path(what.kind) in _BUILT_IN_ROOTS
        if response.status_code == errors.NOT_FOUND and is_built_in and not status:
            return self._not_api_server_error(response)
        return errors.request_rejected_error(
            status=response.status_code, answer=status, verb=verb, what=what, commands=self.commands
        )


def api_root_path(kind: ResourceKind) -> str:
    """Return the API root path for a kind's group and version."""
    return f"/apis/{kind.group}/{kind.version}" if kind.group else f"/api/{kind.version}"


def resource_path(ref: Ref) -> str:
    """Return the API path of an object, or of its collection if `ref` has no name."""
    namespace_path = f"/namespaces/{ref.namespace}" if ref.namespace and ref.kind.namespaced else ""
    name = f"/{ref.name}" if ref.name else ""
    return f"{api_root_path(ref.kind)}{namespace_path}/{ref.kind.plural}{name}"


def build_selector_params(
    labels: Mapping[str, str] | None, fields: Mapping[str, str] | None
) -> dict[str, str]:
    """Return the label and field selector parameters of a list or watch."""

    def format_selector(table: Mapping[str, str]) -> str:
        return ",".join(f"{key}={value}" for key, value in table.items())

    selectors = {
        "labelSelector": format_selector(labels or {}),
        "fieldSelector": format_selector(fields or {}),
    }
    return {key: value for key, value in selectors.items() if value}


def _parse_warning_header(header: str) -> str:
    """Return the text of a header such as `299 - "text"`."""
    return header.partition(' "')[2].rstrip('"').replace('\\"', '"') or header
