"""TLS certificates that are reloaded when their files are renewed.

The files are checked on every new connection, which costs three ``stat`` calls if unchanged. Existing connections keep
their certificate. Inconsistent files, as seen in the middle of a renewal, are ignored.
"""

import logging
import os
import ssl
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc

from paceline.common.config.common import Tls
from paceline.common.runtime.reloader import Reloader
from paceline.common.types.errors import InvalidRequest, reason_of

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Loaded:
    chain: bytes
    key: bytes = field(repr=False)
    authorities: bytes | None
    https: ssl.SSLContext

    def for_grpc(self) -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([(self.key, self.chain)], self.authorities)


class Certificates:
    """A thread-safe certificate, key and CA bundle. With a ``ca_file``, servers require client certificates.

    Args:
        name: The config section, for error messages.

    Raises:
        InvalidRequest: The files are unreadable or inconsistent.
    """

    def __init__(self, files: Tls, name: str) -> None:
        self._files = files
        self._name = name
        self._lock = threading.Lock()
        self._reloader = Reloader((files.cert_file, files.key_file, files.ca_file), self._load)
        self._loaded = self._reloader.load()

    @classmethod
    def of(cls, files: Tls, name: str) -> Certificates | None:
        """Load the configured files; None if TLS is not configured."""
        return cls(files, name) if files.cert_file or files.key_file or files.ca_file else None

    def channel(self) -> grpc.ChannelCredentials:
        """Return the current credentials for a new channel."""
        loaded = self._current()
        return grpc.ssl_channel_credentials(loaded.authorities, loaded.key, loaded.chain)

    def client(self) -> ssl.SSLContext:
        """Return the credentials of ``channel`` for a plain TLS connection."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self._files.ca_file)
        context.load_cert_chain(self._files.cert_file, self._files.key_file, password=str)
        return context

    def server(self) -> grpc.ServerCredentials:
        """Return self-renewing credentials for one gRPC server."""
        served = self._current()

        def renewed() -> Any:
            nonlocal served
            before, served = served, self._current()
            return None if served is before else served.for_grpc()

        return grpc.dynamic_ssl_server_credentials(served.for_grpc(), renewed, served.authorities is not None)

    def https(self) -> ssl.SSLContext:
        """Return a self-renewing context for an HTTP server."""

        def renew(connection: ssl.SSLObject | ssl.SSLSocket, *_: object) -> None:  # also called without SNI
            connection.context = self._current().https

        context = self._current().https
        context.sni_callback = renew
        return context

    def _current(self) -> _Loaded:
        with self._lock:
            if self._reloader.is_stale():
                try:
                    self._loaded = self._reloader.load()
                    log.info("%s: certificate reloaded", self._name)
                except InvalidRequest as error:
                    log.warning("cannot reload the certificate, keeping the previous one: %s", error)
            return self._loaded

    def _load(self) -> _Loaded:
        files = self._files
        https = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        chain = self._read("cert_file")
        key = self._read("key_file")
        authorities = self._read("ca_file") if files.ca_file else None
        try:
            https.load_cert_chain(files.cert_file, files.key_file, password=str)  # never prompt for a password
            if files.ca_file:
                https.load_verify_locations(files.ca_file)
                https.verify_mode = ssl.CERT_REQUIRED
        except OSError as error:
            expected = "PEM files: a certificate, its own key without a password, and authorities"
            raise InvalidRequest(self._name, expected=expected, got=files.cert_file, hint=reason_of(error)) from error
        return _Loaded(chain, key, authorities, https)

    def _read(self, key: str) -> bytes:
        path = getattr(self._files, key)
        try:
            return Path(path).read_bytes()
        except OSError as error:
            hint = f"{os.path.abspath(path)}: {error.strerror}" if path else ""
            raise InvalidRequest(f"{self._name}.{key}", expected="a readable PEM file", got=path, hint=hint) from error
