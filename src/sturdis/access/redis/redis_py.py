"""Option and error handling for redis-py, the client used by BullMQ for Python.

redis-py is imported lazily, since its import takes longer than most commands take to run.
"""

from typing import TYPE_CHECKING, Any

from sturdis.model.address import Address

if TYPE_CHECKING:
    from redis.asyncio import Redis


def create_client(address: Address, **settings: Any) -> "Redis":
    """Create an asyncio client for an address, passing through any extra options."""
    from redis.asyncio import Redis, SSLConnection

    connection = Redis(**build_client_options(address), **settings)
    if address.tls is None or not (name := address.tls.server_name):
        return connection

    class NamedConnection(SSLConnection):  # redis-py has no option for the name
        def _connection_arguments(self) -> dict[str, Any]:
            return {**super()._connection_arguments(), "server_hostname": name}

    connection.connection_pool.connection_class = NamedConnection
    return connection


def build_client_options(address: Address) -> dict[str, Any]:
    """Build redis-py options for an address. Use `create_client` to set a TLS server name."""
    password = address.current_password
    settings: dict[str, Any] = {
        "db": address.db,
        "username": address.username,
        "password": None if password is None else password.encode(errors="surrogateescape"),
    }
    if address.path:
        return settings | {"unix_socket_path": address.path}
    settings |= {"host": address.host, "port": address.port}
    if address.tls is None:
        return settings
    import ssl

    from sturdis.access import certificates

    return settings | {
        "ssl": True,
        "ssl_exclude_verify_flags": [
            ssl.VERIFY_X509_STRICT
        ],  # as in `certificates.relax_verification`
        "ssl_include_verify_flags": [ssl.VERIFY_X509_PARTIAL_CHAIN],
        "ssl_cert_reqs": "none" if address.tls.insecure else "required",
        "ssl_check_hostname": not address.tls.insecure,
        "ssl_ca_certs": address.tls.ca or certificates.find_fallback_ca_file(),
        "ssl_certfile": address.tls.cert,
        "ssl_keyfile": address.tls.key,
    }


def format_error_reply(error: Exception) -> str:
    """Return the full error reply, restoring the error code that redis-py strips."""
    code = getattr(error, "status_code", None)
    text = str(error)
    return text if not code or text.startswith(f"{code} ") else f"{code} {text}"
