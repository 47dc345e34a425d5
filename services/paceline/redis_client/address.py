"""Redis server addresses. redis-py parses the URL and opens the connections."""

from __future__ import annotations

import time
from typing import Any

from redis.backoff import NoBackoff
from redis.connection import AbstractConnection, Connection, SSLConnection, UnixDomainSocketConnection, parse_url
from redis.exceptions import AuthenticationError, RedisError
from redis.retry import Retry

from paceline.redis_client.resp import RespConnection, TlsRespConnection
from paceline.runtime.ports import is_loopback
from paceline.types.errors import InvalidRequest

URL_FORMS = "redis://USER:PASSWORD@HOST:PORT, rediss://… with TLS, or unix://PATH"


class ServerRejectedError(OSError):
    """The server is unusable as configured: it rejects the credentials or is too old."""


def authentication_error(reason: str) -> ServerRejectedError:
    return ServerRejectedError(f"expected user and password in its URL, got {reason.rstrip('.')!r}: {URL_FORMS}")


class Address:
    def __init__(self, connection_class: type[AbstractConnection], options: dict[str, Any]) -> None:
        self._connection_class, self._options = connection_class, options

    @classmethod
    def parse(cls, url: str, field: str = "cache") -> Address:
        """Parse a URL, whose query may hold redis-py options such as ``ssl_ca_certs``. Raises InvalidRequest."""
        try:
            options = parse_url(url)
            address = cls(options.pop("connection_class", Connection), options)
            address._new_connection(1.0)
        except (ValueError, TypeError, RedisError) as error:  # none of these messages contains a password
            raise InvalidRequest(field, expected=URL_FORMS, got=url.partition("://")[0], hint=str(error)) from error
        return address

    def peer(self, host: str, port: int) -> Address:
        """Return the address of another node of the same Cluster, with the same credentials and TLS options."""
        options = {name: value for name, value in self._options.items() if name != "path"}
        connection_class = (
            Connection if issubclass(self._connection_class, UnixDomainSocketConnection) else self._connection_class
        )
        return Address(connection_class, options | {"host": host or self.host, "port": port})

    @property
    def host(self) -> str:
        """The host name, or an empty string for a Unix socket."""
        return "" if "path" in self._options else str(self._options.get("host", "localhost"))

    @property
    def private(self) -> bool:
        """Whether the server is local or password-protected."""
        return not self.host or is_loopback(self.host) or "password" in self._options

    def __str__(self) -> str:
        """Format the address without the password."""
        return str(self._options.get("path") or f"{self.host}:{self._options.get('port', 6379)}")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Address) and (self._connection_class, self._options) == (
            other._connection_class,
            other._options,
        )

    def __hash__(self) -> int:
        return hash(str(self))

    def connect(self, deadline: float) -> RespConnection:
        """Connect by a monotonic-clock deadline, which DNS resolution may overrun. Raises OSError."""
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            raise TimeoutError("connection timed out")
        connection = self._new_connection(remaining_s)
        try:
            connection.connect()
        except AuthenticationError as error:
            raise authentication_error(str(error)) from error
        except (RedisError, ValueError) as error:
            raise ConnectionError(str(error)) from error
        return (TlsRespConnection if isinstance(connection, SSLConnection) else RespConnection)(connection)

    def _new_connection(self, timeout_s: float) -> AbstractConnection:
        """Override redis-py's defaults, which wait for seconds and retry ten times."""
        limits = {"socket_timeout": timeout_s, "socket_connect_timeout": timeout_s, "retry": Retry(NoBackoff(), 0)}
        return self._connection_class(**self._options | limits | {"protocol": 2, "decode_responses": False})
