"""TLS certificate verification that behaves the same on all Python versions."""

import ssl


def create_client_context(ca_file: str | None = None) -> ssl.SSLContext:
    """Create an SSL context that trusts the system CAs and any CAs in `ca_file`.

    Raises:
        OSError: The file is unreadable or contains no certificates.
    """
    context = relax_verification(ssl.create_default_context())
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
