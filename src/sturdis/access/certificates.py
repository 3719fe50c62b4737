"""TLS certificate verification that behaves the same on all Python versions."""

import ssl


def create_client_context(ca_file: str | None = None) -> ssl.SSLContext:
    """Return a context that trusts the system's authorities, and those in `ca_file`.

    Raises:
        OSError: The file cannot be read, or holds no certificate.
    """
    context = relax_verification(ssl.create_default_context())
    if ca_file:
        context.load_verify_locations(ca_file)
    return context


def relax_verification(context: ssl.SSLContext) -> ssl.SSLContext:
    """Let a context accept the chains that kubectl, redis-cli and Node accept, and return it.

    From 3.13 on, Python demands the key identifiers and key usage of RFC 5280, which certificates
    of Memorystore, MicroK8s and older EKS clusters lack. Signatures, validity and the host name
    are still checked. As in Go, a trusted certificate need not be a root.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
