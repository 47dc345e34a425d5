"""Explains a failed connection in terms of TLS, by repeating the handshake.

gRPC cannot: it reports plaintext on a TLS port and a rejected client certificate as a closed socket.
"""

import socket
import ssl
from collections.abc import Sequence

from paceline.runtime.network_settings import proxy_variable, trusted_authorities

TIMEOUT_S = 2.0
_NAME_MISMATCH = (62, 64)  # OpenSSL's verification codes for a host name and for an IP address
_UNKNOWN_CA = (2, 7, 18, 19, 20, 21)  # no trusted issuer, or a trusted name with another key
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")


def tls_problem(address: str, context: ssl.SSLContext | None = None, names: Sequence[str] = ()) -> str:
    """Say why TLS prevents a connection to HOST:PORT, or return an empty string if it does not.

    Args:
        context: The credentials of the failed connection; None if it was plaintext.
        names: The server's certificate must have one of these. By default the host.
    """
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    names = names or (host,)
    for name in names:
        try:
            with socket.create_connection((host, int(port)), TIMEOUT_S) as connection:
                return _handshake(connection, context, name)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code not in _NAME_MISMATCH:
                cause = "signed by an unknown CA" if error.verify_code in _UNKNOWN_CA else "invalid"
                return f"its TLS certificate is {cause} ({error.verify_message})"
        except ssl.SSLError as error:
            if context is None or isinstance(error, ssl.SSLEOFError):
                return ""
            return "it does not use TLS" if error.reason in _NOT_TLS else f"the TLS handshake failed: {error.reason}"
        except OSError, ValueError, OverflowError:
            return ""
    return f"its TLS certificate is not for {' or '.join(names)}"


def url_tls_problem(url: str, context: ssl.SSLContext | None = None) -> str:
    """Apply ``tls_problem`` to the URL of a failed httpx request."""
    import httpx  # noqa: PLC0415  # slow to import, and every command loads this module

    try:
        parts = httpx.URL(url)
    except httpx.InvalidURL:
        return ""
    if not parts.host or parts.scheme not in {"http", "https"}:
        return ""
    if proxy_variable(url):  # a direct handshake would say nothing about that route
        return ""
    if parts.scheme == "https":
        context = context or trusted_authorities() or httpx.create_ssl_context(trust_env=False)
        return tls_problem(f"{parts.host}:{parts.port or 443}", context)
    return tls_problem(f"{parts.host}:{parts.port or 80}")


def _handshake(connection: socket.socket, context: ssl.SSLContext | None, name: str) -> str:
    probe = context or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if context is None:  # the only question is whether the port speaks TLS, and nothing is sent
        probe.check_hostname, probe.verify_mode = False, ssl.CERT_NONE
    probe.set_alpn_protocols(["h2", "http/1.1"])
    with probe.wrap_socket(connection, server_hostname=name) as secured:
        accepted = _stays_open(secured)
    if context is None:
        return f"it requires TLS{'' if accepted else ' with a client certificate'}, but the connection was plaintext"
    return "" if accepted else "it requires a TLS client certificate that is current and signed by a CA that it trusts"


def _stays_open(connection: ssl.SSLSocket) -> bool:
    """In TLS 1.3 a server rejects a client only after the client's handshake has finished."""
    try:
        return bool(connection.recv(1))  # an HTTP/2 server speaks first
    except TimeoutError:
        return True
    except OSError:
        return False
