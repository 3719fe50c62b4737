"""Validates TLS certificate files and explains TLS connection failures."""

import socket
import ssl
from contextlib import suppress

from sturdis.access import certificates
from sturdis.errors import TargetError, UsageError
from sturdis.model.address import Address, Tls

PROBE_TIMEOUT_SECONDS = 2.0
"""Timeout for probing whether the server uses TLS."""


def create_context(tls: Tls) -> ssl.SSLContext:
    """Return the SSL context for these TLS options.

    Raises:
        UsageError: `usage.tls` if a certificate or key file cannot be used.
    """
    try:
        ssl_context = certificates.create_client_context(tls.ca)
    except OSError as error:
        raise _invalid_file_error("--tls-ca", tls.ca or "", error) from error
    if tls.insecure:
        ssl_context.check_hostname = False
        ssl_context.verify_mode = ssl.CERT_NONE
    if tls.cert is not None:
        try:
            ssl_context.load_cert_chain(tls.cert, tls.key, password=_reject_passphrase)
        except OSError as error:
            raise _invalid_file_error("--tls-cert", tls.cert, error) from error
    return ssl_context


def wrap(plain: socket.socket, context: ssl.SSLContext, address: Address) -> ssl.SSLSocket:
    """Wrap a connected socket in TLS.

    Raises:
        TargetError: `target.tls`.
    """
    name = address.tls.server_name if address.tls else None
    try:
        return context.wrap_socket(plain, server_hostname=name or address.host)
    except OSError as error:
        plain.close()
        raise handshake_error(address, error) from error


def _reject_passphrase() -> bytes:
    raise OSError("the private key is protected by a passphrase")


def _invalid_file_error(option: str, path: str, error: OSError) -> UsageError:
    if isinstance(error, ssl.SSLError):
        why = f"expected a PEM certificate and its key: {error.reason or error}"
    else:
        why = error.strerror or str(error)
    return UsageError(
        "usage.tls",
        f"cannot use the {option} file {path!r}",
        why=why,
        do="pass PEM files to --tls-ca, --tls-cert and --tls-key. The private key must not have "
        "a passphrase",
    )


def handshake_error(address: Address, error: BaseException | None) -> TargetError:
    """Convert a TLS connection failure into a `TargetError`."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _untrusted_cert_error(address, error)
    if isinstance(error, ssl.SSLError) and "ALERT" in (error.reason or ""):
        return client_cert_error(address, str(error.reason))
    if _accepts_plaintext(address):
        return _wrong_scheme_error(address, "does not use TLS", "redis://")
    return TargetError(
        "target.tls",
        f"cannot establish a TLS connection to {address}",
        address=address,
        why=f"the TLS handshake failed: {getattr(error, 'reason', None) or error}",
        do="check that this is the server's TLS port",
    )


# OpenSSL error codes for a hostname or IP mismatch and for a self-signed chain.
HOST_MISMATCH_CODES = (62, 64)
SELF_SIGNED_CODES = (18, 19)


def _untrusted_cert_error(address: Address, error: ssl.SSLCertVerificationError) -> TargetError:
    advice = (
        "connect with the hostname in the certificate, and pass its CA certificate with --tls-ca "
        "FILE"
    )
    if error.verify_code in HOST_MISMATCH_CODES:
        advice = "pass --tls-server-name with a hostname that is listed in the certificate"
    elif error.verify_code in SELF_SIGNED_CODES:
        advice = (
            "pass the certificate or its CA with --tls-ca FILE.\n"
            "If the certificate changes regularly, as on Heroku, use --tls-insecure to skip "
            "verification"
        )
    return TargetError(
        "target.tls",
        f"the TLS certificate of {address} is not trusted",
        address=address,
        why=error.verify_message,
        do=advice,
    )


def client_cert_error(address: Address, why: str) -> TargetError:
    """Build the error for a disconnect during client certificate verification."""
    cert = address.tls.cert if address.tls else None
    cert_note = (
        f"The client certificate was {cert}"
        if cert
        else "No client certificate was sent, and the server may require one"
    )
    return TargetError(
        "target.tls",
        f"{address} closed the connection while checking the client certificate",
        address=address,
        why=f"{why}. {cert_note}",
        do="pass a client certificate with --tls-cert FILE and --tls-key FILE. It must be "
        "signed by a CA that the server trusts",
    )


def diagnose_missing_tls(address: Address) -> TargetError | None:
    """Return an error if the server requires TLS but the address does not use it, else None."""
    if address.tls is not None or address.path or not _speaks_tls(address):
        return None
    return _wrong_scheme_error(address, "expects TLS", "rediss://")


def _wrong_scheme_error(address: Address, what: str, scheme: str) -> TargetError:
    return TargetError(
        "target.tls",
        f"{address} {what}",
        address=address,
        why="the server's first reply does not match the URL's scheme",
        do=f"start the URL with {scheme} instead",
    )


def _speaks_tls(address: Address) -> bool:
    """Check whether the server responds to a TLS handshake, without sending any data."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with (
            _open_socket(address) as plain,
            context.wrap_socket(plain, server_hostname=address.host) as secure,
        ):
            # In protected mode, Redis counts a client that leaves too early as rejected.
            with suppress(OSError):
                secure.unwrap()
            return True
    except ssl.SSLError as error:
        return "ALERT" in (error.reason or "")
    except OSError:
        return False


def _accepts_plaintext(address: Address) -> bool:
    """Return whether a plaintext PING gets a Redis reply. No password is sent."""
    with suppress(OSError), _open_socket(address) as plain:
        plain.sendall(b"PING\r\n")
        return plain.recv(64)[:1] in (b"+", b"-")
    return False


def _open_socket(address: Address) -> socket.socket:
    from sturdis.access import deadline

    # The socket's own timeout does not cover the DNS lookup.
    return deadline.call_within(
        3 * PROBE_TIMEOUT_SECONDS,
        lambda: socket.create_connection((address.host, address.port), PROBE_TIMEOUT_SECONDS),
    )
