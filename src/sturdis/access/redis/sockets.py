"""Opens the socket to a server."""

import socket

from sturdis.access import system
from sturdis.access.redis import tls
from sturdis.access.redis.connection_errors import CONNECT_TIMEOUT_SECONDS, unreachable_error
from sturdis.access.timing import TimedRequest
from sturdis.model.address import Address
from sturdis.text.logs import Logger

logger = Logger(__name__)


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


def _connect_tcp(address: Address) -> socket.socket:
    sock = socket.create_connection((address.host, address.port), CONNECT_TIMEOUT_SECONDS)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    return sock
