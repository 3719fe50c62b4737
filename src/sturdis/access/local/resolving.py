"""Looks up the addresses of a host name."""

import socket
from contextlib import suppress


def list_addresses(host: str) -> list[str]:
    """Return a host's addresses in its first address family, or none if the lookup fails."""
    with suppress(OSError, UnicodeError):
        entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        return sorted({str(entry[4][0]) for entry in entries if entry[0] == entries[0][0]})
    return []
