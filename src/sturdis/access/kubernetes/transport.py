"""The HTTP transport to an API server: TLS, proxy, credentials and impersonation.

Every request passes through here, so watches, exec and port-forward have the same identity and
route as plain requests.
"""

import os
import re
import ssl
import tempfile
import threading
from http import HTTPStatus
from urllib.parse import quote

import httpx2

from sturdis.access import certificates
from sturdis.access.kubernetes import errors, proxies
from sturdis.access.kubernetes.credentials import CredentialCache, Credentials, read_ca_bundle
from sturdis.access.kubernetes.kubeconfig import kubeconfig_error
from sturdis.access.kubernetes.kubeconfig_entries import ClusterEntry, KubeContext, UserEntry
from sturdis.access.timing import TimedRequest
from sturdis.model.commands import Commands
from sturdis.text.logs import Logger

logger = Logger(__name__)

PROXY_SCHEMES = ("http", "https", "socks5", "socks5h")

_PEM_CERTIFICATE = re.compile(
    rb"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL
)


class Transport(httpx2.BaseTransport):
    """HTTP transport configured from a kubeconfig context.

    Raises:
        ClusterError: `cluster.kubeconfig`. Requests can also raise
            `cluster.unreachable`.
    """

    def __init__(self, selection: KubeContext, commands: Commands) -> None:
        self._cluster = selection.cluster
        self._commands = commands
        self._credentials = CredentialCache(selection)
        self._impersonation = impersonation_headers(selection.user)
        self._proxy = _resolve_proxy(selection.cluster)
        self._lock = threading.Lock()
        self._pools: dict[bytes, httpx2.HTTPTransport] = {}
        """A connection pool for each client certificate. Old pools may still have open streams."""

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        """Send a request, retrying once after a 401 if newer credentials are available."""
        used = self._credentials.get()
        response = self._send(request, used)
        if response.status_code != HTTPStatus.UNAUTHORIZED:
            return response
        response.read()  # free the connection, since a plugin may wait for input or fail
        fresh = self._credentials.get(refused=used)
        if fresh == used:
            return response
        logger.debug("retrying with fresh credentials")
        return self._send(request, fresh)

    def close(self) -> None:
        """Close all connections."""
        with self._lock:
            for pool in self._pools.values():
                pool.close()

    def _send(self, request: httpx2.Request, credentials: Credentials) -> httpx2.Response:
        headers = httpx2.Headers([*request.headers.raw, *self._impersonation])
        if credentials.authorization:
            headers["Authorization"] = credentials.authorization
        if self._cluster.disable_compression:
            headers["Accept-Encoding"] = "identity"
        extensions = {**request.extensions, "sni_hostname": self._cluster.tls_server_name or None}
        signed = httpx2.Request(
            request.method,
            request.url,
            headers=headers,
            stream=request.stream,
            extensions=extensions,
        )
        try:
            # The query is not logged, because for `exec` it contains the command line.
            with TimedRequest(logger, request.method, request.url.path) as timed:
                response = self._get_pool(credentials.certificate).handle_request(signed)
                timed.result = response.status_code
                return response
        except (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.ProxyError) as error:
            if self._proxy is None:
                raise
            route = f"{self._cluster.server} through the proxy {self._proxy.url}"
            raise errors.unreachable_error(route, error, self._commands) from error

    def _get_pool(self, certificate: bytes) -> httpx2.HTTPTransport:
        with self._lock:
            if certificate not in self._pools:
                context = _create_tls_context(self._cluster, certificate)
                try:
                    pool = httpx2.HTTPTransport(verify=context, proxy=self._proxy)
                except ImportError as error:
                    raise kubeconfig_error(
                        "a socks5 proxy-url requires the Python package socksio"
                    ) from error
                self._pools[certificate] = pool
            return self._pools[certificate]


def impersonation_headers(user: UserEntry) -> list[tuple[bytes, bytes]]:
    """Return the headers that ask the API server to act as another user.

    Raises:
        ClusterError: `cluster.kubeconfig`.
    """
    headers = [("User", user.as_user)] if user.as_user else []
    headers += [("Uid", user.as_uid)] if user.as_uid else []
    headers += [("Group", group) for group in user.as_groups]
    for key, values in user.as_user_extra.items():
        # all characters that a header name allows, except %
        escaped = quote(key, safe="!#$&'*+^`|")
        headers += [(f"Extra-{escaped}", value) for value in values]
    if headers and not user.as_user:
        raise kubeconfig_error(
            "as-uid, as-groups and as-user-extra require `as`, the user to impersonate"
        )
    if not all(value.strip().isprintable() for _, value in headers):
        raise kubeconfig_error(
            "as, as-uid, as-groups or as-user-extra contains a control character"
        )
    if user.as_user.isspace():  # an empty header would mean no impersonation
        raise kubeconfig_error("`as` is blank")
    return [(f"Impersonate-{name}".encode(), value.strip().encode()) for name, value in headers]


def _resolve_proxy(cluster: ClusterEntry) -> httpx2.Proxy | None:
    text = cluster.proxy_url or proxies.from_environment(cluster.server, os.environ)
    if not text:
        return None
    try:
        url = httpx2.URL(text)
    except httpx2.InvalidURL:
        url = httpx2.URL()
    if url.scheme not in PROXY_SCHEMES or not url.host:  # the text may hold a password
        origin = "proxy-url" if cluster.proxy_url else "HTTPS_PROXY or HTTP_PROXY"
        raise kubeconfig_error(f"{origin} is not an http://, https:// or socks5:// URL")
    if url.scheme != "https":
        return httpx2.Proxy(url)
    has_own_ca = bool(cluster.certificate_authority or cluster.certificate_authority_data)
    context = certificates.create_client_context(has_own_ca=has_own_ca)
    _trust_cluster(context, cluster)  # kubectl verifies the proxy the same way as the cluster
    return httpx2.Proxy(url, ssl_context=context)


def _create_tls_context(cluster: ClusterEntry, certificate: bytes) -> ssl.SSLContext:
    if cluster.certificate_authority or cluster.certificate_authority_data:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # trust only these CAs, as kubectl does
    else:
        context = httpx2.create_ssl_context()
        if ca_file := certificates.find_fallback_ca_file():
            context.load_verify_locations(ca_file)
    _trust_cluster(certificates.relax_verification(context), cluster)
    if certificate:
        _load_certificate(context, certificate)
    return context


def _trust_cluster(context: ssl.SSLContext, cluster: ClusterEntry) -> None:
    if cluster.certificate_authority or cluster.certificate_authority_data:
        blocks = b"\n".join(_PEM_CERTIFICATE.findall(read_ca_bundle(cluster)))
        try:
            context.load_verify_locations(cadata=blocks.decode("ascii"))
        except (ssl.SSLError, ValueError) as error:
            raise kubeconfig_error(
                "certificate-authority does not contain a PEM certificate"
            ) from error
    elif cluster.insecure_skip_tls_verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE


def _load_certificate(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a client certificate and key via a temporary file, as `ssl` requires a path."""
    try:
        with tempfile.NamedTemporaryFile() as file:  # mode 0600, and removed at once
            file.write(pem)
            file.flush()
            context.load_cert_chain(file.name, password="")
    except ssl.SSLError as error:
        why = (
            "the client certificate and key are not a matching PEM pair, or the key has a "
            "passphrase"
        )
        raise kubeconfig_error(why) from error
    except OSError as error:
        raise kubeconfig_error(
            f"cannot write a temporary file for the client certificate: {error}"
        ) from error
