"""An authority of a test's own, which writes certificates as cert-manager does."""

from __future__ import annotations

import ipaddress
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from paceline.config.common import ClusterTls, Tls


class Authority:
    def __init__(self) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name.from_rfc4514_string(f"CN=authority {x509.random_serial_number():x}")
        signs = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
        self.pem = self._signed(self._name, self._key, x509.BasicConstraints(ca=True, path_length=None), signs)

    def issue(self, folder: Path, *names: str, trusted: bytes = b"", days: int = 1) -> ClusterTls:
        """Write tls.crt, tls.key and ca.crt, in which stand ``trusted`` authorities, or this one."""
        key = ec.generate_private_key(ec.SECP256R1())
        known = [x509.IPAddress(ipaddress.ip_address(n)) if n[0].isdigit() else x509.DNSName(n) for n in names]
        subject = x509.Name.from_rfc4514_string("CN=member")
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "ca.crt").write_bytes(trusted or self.pem)
        (folder / "tls.crt").write_bytes(self._signed(subject, key, x509.SubjectAlternativeName(known), days=days))
        (folder / "tls.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return ClusterTls(cert_file=f"{folder}/tls.crt", key_file=f"{folder}/tls.key", ca_file=f"{folder}/ca.crt")

    def role(self, folder: Path, role: str, *, trusted: bytes = b"", days: int = 1) -> ClusterTls:
        """As ``issue``, below the folder, for a role in a cluster."""
        return self.issue(folder / role, f"{role}.{ClusterTls().domain}", trusted=trusted, days=days)

    def _signed(
        self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, *extensions: x509.ExtensionType, days: int = 1
    ) -> bytes:
        until = datetime.now(UTC) + timedelta(days)
        made = x509.CertificateBuilder(
            self._name, subject, key.public_key(), x509.random_serial_number(), until - timedelta(2), until
        )
        own = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        for each in (*extensions, own, x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())):
            made = made.add_extension(each, critical=isinstance(each, x509.BasicConstraints))
        return made.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)


def https_client(files: Tls) -> ssl.SSLContext:
    """With these files."""
    context = ssl.create_default_context(cafile=files.ca_file)
    context.load_cert_chain(files.cert_file, files.key_file)
    return context
