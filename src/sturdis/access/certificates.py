"""TLS certificate verification that behaves the same on all Python versions."""

import os
import re
import ssl
from contextlib import suppress
from pathlib import Path

SYSTEM_CA_PATHS = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Arch
    "/etc/pki/tls/certs/ca-bundle.crt",  # Red Hat, Amazon Linux
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",  # macOS, Alpine
)
"""The bundles that the npm package loads, since its OpenSSL has no usable default path."""

_HASHED_NAME_PATTERN = re.compile(r"[0-9a-f]{8}\.\d+")
"""Matches the files that OpenSSL reads from a CA directory."""


def find_fallback_ca_file() -> str | None:
    """Return certifi's bundle if neither the system nor the environment provides any CAs.

    Images such as node:22-slim have none. Every TLS client calls this unless it was given a CA.
    """
    if os.name == "nt" or os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR"):
        return None
    defaults = ssl.get_default_verify_paths()
    paths = (defaults.openssl_cafile, *SYSTEM_CA_PATHS, defaults.openssl_capath)
    if any(_has_certificates(Path(path)) for path in paths):
        return None
    import certifi

    return certifi.where()


def _has_certificates(path: Path) -> bool:
    with suppress(OSError):
        if not path.is_dir():
            return path.stat().st_size > 0
        return any(
            _HASHED_NAME_PATTERN.fullmatch(file.name) and file.exists() for file in path.iterdir()
        )
    return False


def create_client_context(
    ca_file: str | None = None, *, has_own_ca: bool = False
) -> ssl.SSLContext:
    """Create an SSL context that trusts the system CAs and any CAs in `ca_file`.

    Set `has_own_ca` if the caller loads a CA afterwards, so that certifi is not trusted too.

    Raises:
        OSError: The file is unreadable or contains no certificates.
    """
    context = relax_verification(ssl.create_default_context())
    if not (ca_file or has_own_ca):
        ca_file = find_fallback_ca_file()
    if ca_file:
        context.load_verify_locations(ca_file)
    return context


def relax_verification(context: ssl.SSLContext) -> ssl.SSLContext:
    """Relax a context to accept the same chains as kubectl, redis-cli and Node.

    Python 3.13 and later require the RFC 5280 key identifier and key usage extensions, which
    Memorystore, MicroK8s and older EKS certificates lack. Signatures, validity and the hostname are
    still checked. As in Go, a trusted certificate does not have to be a root.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
