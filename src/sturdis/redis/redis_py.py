"""redis-py, which the Python BullMQ speaks through: its options for an address, and its errors.

Importing this imports nothing of it: that takes longer than most verbs take to run.
"""

from typing import Any

from sturdis.address import Address


def options(address: Address) -> dict[str, Any]:
    """Return the options of a client for an address; a certificate must match the host."""
    password = address.password
    chosen: dict[str, Any] = {
        "db": address.db,
        "username": address.username,
        "password": None if password is None else password.encode(errors="surrogateescape"),
    }
    if address.path:
        return chosen | {"unix_socket_path": address.path}
    chosen |= {"host": address.host, "port": address.port}
    if address.tls is None:
        return chosen
    import ssl

    return chosen | {
        "ssl": True,
        "ssl_exclude_verify_flags": [ssl.VERIFY_X509_STRICT],  # as in `certificates.relax`
        "ssl_include_verify_flags": [ssl.VERIFY_X509_PARTIAL_CHAIN],
        "ssl_cert_reqs": "required",
        "ssl_check_hostname": True,
        "ssl_ca_certs": address.tls.ca,
        "ssl_certfile": address.tls.cert,
        "ssl_keyfile": address.tls.key,
    }


def error_line(error: Exception) -> str:
    """Return a server's whole error reply, of which the client removes the first word."""
    code = getattr(error, "status_code", None)
    text = str(error)
    return text if not code or text.startswith(f"{code} ") else f"{code} {text}"
