"""A certificate, its key and the authorities it trusts, from files that somebody else renews.

The files are looked at whenever a connection is made, which costs three ``stat``s unless they have changed. Connections
that stand keep what they began with. Files that don't fit together, as in the middle of a renewal, change nothing.
"""

from __future__ import annotations

import logging
import os
import ssl
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc

from paceline.nouns.errors import InvalidRequest
from paceline.runtime.config import Tls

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
    """Any thread may use them. With a ``ca_file``, servers take only clients whose certificate it vouches for.

    Args:
        name: of the configuration's group, for errors.

    Raises:
        InvalidRequest: the files can't be read, or don't fit together.
    """

    def __init__(self, files: Tls, name: str) -> None:
        self._files, self._name, self._lock = files, name, threading.Lock()
        self._version = self._stamps()
        self._loaded = self._load()

    @classmethod
    def of(cls, files: Tls, name: str) -> Certificates | None:
        """None if no file is named."""
        return cls(files, name) if files.cert_file or files.key_file or files.ca_file else None

    def channel(self) -> grpc.ChannelCredentials:
        """For a channel that is made now."""
        now = self._current()
        return grpc.ssl_channel_credentials(now.authorities, now.key, now.chain)

    def server(self) -> grpc.ServerCredentials:
        """For one gRPC server, as long as it lives."""
        served = self._current()

        def renewed() -> Any:
            nonlocal served
            before, served = served, self._current()
            return None if served is before else served.for_grpc()

        return grpc.dynamic_ssl_server_credentials(served.for_grpc(), renewed, served.authorities is not None)

    def https(self) -> ssl.SSLContext:
        """For an HTTP server, as long as it lives."""

        def renew(connection: ssl.SSLObject | ssl.SSLSocket, *_: object) -> None:  # called without a name, too
            connection.context = self._current().https

        context = self._current().https
        context.sni_callback = renew
        return context

    def _current(self) -> _Loaded:
        with self._lock:
            version = self._stamps()
            if version != self._version:
                self._version = version
                try:
                    self._loaded = self._load()
                    log.info("%s: renewed", self._name)
                except InvalidRequest as error:
                    log.warning("the certificate stays as it was: %s", error)
            return self._loaded

    def _stamps(self) -> tuple[tuple[int, ...], ...]:
        return tuple(map(version_of, (self._files.cert_file, self._files.key_file, self._files.ca_file)))

    def _load(self) -> _Loaded:
        files, https = self._files, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        chain, key = self._read("cert_file"), self._read("key_file")
        authorities = self._read("ca_file") if files.ca_file else None
        try:
            https.load_cert_chain(files.cert_file, files.key_file, password=str)  # else it would ask a terminal
            if files.ca_file:
                https.load_verify_locations(files.ca_file)
                https.verify_mode = ssl.CERT_REQUIRED
        except OSError as error:
            expected = "PEM files: a certificate, its own key without a password, and authorities"
            raise InvalidRequest(self._name, expected=expected, got=files.cert_file, hint=str(error)) from error
        return _Loaded(chain, key, authorities, https)

    def _read(self, which: str) -> bytes:
        path = getattr(self._files, which)
        try:
            return Path(path).read_bytes()
        except OSError as error:
            raise InvalidRequest(f"{self._name}.{which}", expected="a readable PEM file", got=path) from error


def version_of(path: str) -> tuple[int, ...]:
    """Another one whenever a file, its mode or its owner is; none while there is no file."""
    try:
        stat = os.stat(path)
    except OSError:
        return ()
    return stat.st_ino, stat.st_ctime_ns, stat.st_size
