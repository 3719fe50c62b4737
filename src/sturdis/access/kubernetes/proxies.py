"""Selects the API server proxy from environment variables, following kubectl's rules."""

import ipaddress
from collections.abc import Mapping
from urllib.parse import urlsplit


def from_environment(server: str, environ: Mapping[str, str]) -> str:
    """Return the proxy URL for a server, or an empty string for a direct connection.

    Unlike Python's HTTP clients, kubectl ignores ALL_PROXY, never sends loopback traffic to a
    proxy, and takes networks such as 10.0.0.0/8 in NO_PROXY.
    """
    url = urlsplit(server)
    host = url.hostname or ""
    port = url.port or (443 if url.scheme == "https" else 80)
    proxy = _get_env_var(environ, f"{url.scheme}_proxy")
    exempt = ["127.0.0.0/8", "::1", *_get_env_var(environ, "no_proxy").lower().split(",")]
    if not proxy or host == "localhost":
        return ""
    if any(_matches_no_proxy(entry.strip(), host, port) for entry in exempt):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def _get_env_var(environ: Mapping[str, str], name: str) -> str:
    return environ.get(name.upper()) or environ.get(name, "")


def _matches_no_proxy(entry: str, host: str, port: int) -> bool:
    """Return whether a NO_PROXY entry matches the host and port."""
    if entry == "*":
        return True
    if entry.count(":") == 1 or "]:" in entry:
        entry, _, only_port = entry.rpartition(":")
        if only_port not in ("", str(port)):
            return False
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        domain = entry.removeprefix("*")
    return bool(domain) and (host == domain or host.endswith(f".{domain.removeprefix('.')}"))
