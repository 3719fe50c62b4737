"""Certificates without the key identifiers and key usage that Python 3.13 demands by default."""

import datetime as dt
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


class LaxAuthority:
    """Like `tls_servers.Authority`, with certificates such as Memorystore and MicroK8s have."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self._folder = folder
        self._key = ec.generate_private_key(ec.SECP256R1())
        constraints = x509.BasicConstraints(ca=True, path_length=None)
        self.ca = self._sign("ca", self._key, constraints)

    def certificate(self, name: str, identity: str) -> tuple[str, str]:
        """Sign a certificate for a host name or an IP address; return its file and its key's."""
        key = ec.generate_private_key(ec.SECP256R1())
        is_ip = identity[0].isdigit()
        subject = (
            x509.IPAddress(ipaddress.ip_address(identity)) if is_ip else x509.DNSName(identity)
        )
        key_file = self._folder / f"{name}.key"
        form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8)
        key_file.write_bytes(key.private_bytes(*form, serialization.NoEncryption()))
        return self._sign(name, key, x509.SubjectAlternativeName([subject])), str(key_file)

    def _sign(self, name, key, extension) -> str:
        now = dt.datetime.now(dt.UTC)
        signed = (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(f"CN={name}"))
            .issuer_name(x509.Name.from_rfc4514_string("CN=ca"))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - dt.timedelta(days=1))
            .not_valid_after(now + dt.timedelta(days=1))
            .add_extension(extension, critical=False)
            .sign(self._key, hashes.SHA256())
        )
        file = self._folder / f"{name}.crt"
        file.write_bytes(signed.public_bytes(serialization.Encoding.PEM))
        return str(file)
