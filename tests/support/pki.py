"""A certificate authority for tests that writes certificates in cert-manager's layout."""

import ipaddress
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from paceline.common.config.common import ClusterTls, Tls


class Authority:
    def __init__(self) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name.from_rfc4514_string(f"CN=authority {x509.random_serial_number():x}")
        key_usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
        self.pem = self._sign(self._name, self._key, x509.BasicConstraints(ca=True, path_length=None), key_usage)

    def issue(self, folder: Path, *names: str, trusted: bytes = b"", days: int = 1) -> ClusterTls:
        """Write tls.crt, tls.key and ca.crt. The last holds the ``trusted`` CA certificates, by default this CA's."""
        key = ec.generate_private_key(ec.SECP256R1())
        alt_names = [x509.IPAddress(ipaddress.ip_address(n)) if n[0].isdigit() else x509.DNSName(n) for n in names]
        subject = x509.Name.from_rfc4514_string("CN=member")
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "ca.crt").write_bytes(trusted or self.pem)
        (folder / "tls.crt").write_bytes(self._sign(subject, key, x509.SubjectAlternativeName(alt_names), days=days))
        (folder / "tls.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return ClusterTls(cert_file=f"{folder}/tls.crt", key_file=f"{folder}/tls.key", ca_file=f"{folder}/ca.crt")

    def role(self, folder: Path, role: str, *, trusted: bytes = b"", days: int = 1) -> ClusterTls:
        """Issue the certificate of a cluster role into ``folder / role``."""
        return self.issue(folder / role, f"{role}.{ClusterTls().domain}", trusted=trusted, days=days)

    def _sign(
        self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, *extensions: x509.ExtensionType, days: int = 1
    ) -> bytes:
        not_after = datetime.now(UTC) + timedelta(days)
        builder = x509.CertificateBuilder(
            self._name, subject, key.public_key(), x509.random_serial_number(), not_after - timedelta(2), not_after
        )
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        for extension in (
            *extensions,
            key_id,
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
        ):
            builder = builder.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)


def https_client(files: Tls) -> ssl.SSLContext:
    """Return a client TLS context that presents this certificate and trusts its CA file."""
    context = ssl.create_default_context(cafile=files.ca_file)
    context.load_cert_chain(files.cert_file, files.key_file)
    return context
