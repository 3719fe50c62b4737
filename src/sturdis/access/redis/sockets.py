"""Opens the socket to a server."""

import socket
from collections.abc import Callable
from contextlib import suppress
from threading import Lock
from typing import TYPE_CHECKING, Any

from sturdis.access import system
from sturdis.access.redis import tls
from sturdis.access.redis.connection_errors import CONNECT_TIMEOUT_SECONDS, unreachable_error
from sturdis.access.timing import TimedRequest
from sturdis.model.address import Address
from sturdis.text.logs import Logger

if TYPE_CHECKING:
    from concurrent.futures import Future

logger = Logger(__name__)

LOOKUP_TIMEOUT_SECONDS = 12.0
"""Long enough for the resolver to reach its third name server, at 5s for each."""

_lookups: dict[tuple[str, int], "Future[list[Any]]"] = {}
"""A lookup cannot be cancelled, so callers share one that is still running."""

_lookups_lock = Lock()


def connect(address: Address) -> socket.socket:
    """Open a socket to the address, using TLS if requested."""
    context = None if address.tls is None else tls.create_context(address.tls)
    with TimedRequest(logger, "connect to", address.without_login()):
        try:
            path = address.path
            sock = (
                system.connect_to(path, CONNECT_TIMEOUT_SECONDS) if path else _connect_tcp(address)
            )
        except OSError as error:
            raise unreachable_error(address, error) from error
        return sock if context is None else tls.wrap(sock, context, address)


def resolve_host(
    host: str,
    port: int,
    seconds: float = LOOKUP_TIMEOUT_SECONDS,
    resolver: Callable[..., Any] | None = None,
) -> list[Any]:
    """Return the result of `getaddrinfo` for a TCP connection.

    Raises:
        OSError: The lookup failed, or took longer than `seconds`.
    """

    def look_up() -> list[Any]:
        return list((resolver or socket.getaddrinfo)(host, port, type=socket.SOCK_STREAM))

    if _is_ip_address(host):
        return look_up()
    from concurrent import futures

    from sturdis.access.deadline import start_call

    with _lookups_lock:
        for finished in [key for key, lookup in _lookups.items() if lookup.done()]:
            del _lookups[finished]
        if (host, port) not in _lookups:
            _lookups[host, port] = start_call(look_up)
        lookup = _lookups[host, port]
    if not futures.wait([lookup], seconds).done:
        raise socket.gaierror(socket.EAI_AGAIN, f"the DNS lookup timed out after {seconds:g}s")
    return lookup.result()


def _is_ip_address(host: str) -> bool:
    try:
        socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
    except (OSError, ValueError):
        return False
    return True


def _connect_tcp(address: Address) -> socket.socket:
    *others, last = resolve_host(address.host, address.port)
    for entry in others:
        with suppress(OSError):
            return _connect_resolved(entry)
    return _connect_resolved(last)


def _connect_resolved(entry: tuple[Any, ...]) -> socket.socket:
    family, kind, protocol, _name, endpoint = entry
    sock = socket.socket(family, kind, protocol)
    try:
        sock.settimeout(CONNECT_TIMEOUT_SECONDS)
        sock.connect(endpoint)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    except OSError:
        sock.close()
        raise
    return sock
