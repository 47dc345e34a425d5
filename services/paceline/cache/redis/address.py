"""Where a server is and how it's spoken to: a URL, as redis-py reads it, which makes the connections too."""

from __future__ import annotations

import time
from typing import Any

from redis.backoff import NoBackoff
from redis.connection import AbstractConnection, Connection, SSLConnection, UnixDomainSocketConnection, parse_url
from redis.exceptions import AuthenticationError, RedisError
from redis.retry import Retry

from paceline.cache.redis.wire import TlsWire, Wire
from paceline.nouns.errors import InvalidRequest
from paceline.runtime.ports import is_loopback

FORMS = "redis://USER:PASSWORD@HOST:PORT, rediss://… with TLS, or unix://PATH"


class Refused(OSError):
    """The server doesn't want us as we come."""


def locked(why: str) -> Refused:
    """By a server that wants another user or password, and said so."""
    return Refused(f"expected user and password in its URL, got {why.rstrip('.')!r}: {FORMS}")


class Address:
    """A server's.

    Args:
        kind: of redis-py's connections.
        options: what it takes.
    """

    def __init__(self, kind: type[AbstractConnection], options: dict[str, Any]) -> None:
        self._kind, self._options = kind, options

    @classmethod
    def parse(cls, url: str, field: str = "cache") -> Address:
        """Of a URL; its query may hold options of redis-py, such as ``ssl_ca_certs``. Raises InvalidRequest."""
        try:
            options = parse_url(url)
            address = cls(options.pop("connection_class", Connection), options)
            address._made(1.0)
        except (ValueError, TypeError, RedisError) as error:  # of which no message quotes a password
            raise InvalidRequest(field, expected=FORMS, got=url.partition("://")[0], hint=str(error)) from error
        return address

    def beside(self, host: str, port: int) -> Address:
        """Another server of the same Cluster, which is spoken to in the same way."""
        options = {name: value for name, value in self._options.items() if name != "path"}
        kind = Connection if issubclass(self._kind, UnixDomainSocketConnection) else self._kind
        return Address(kind, options | {"host": host or self.host, "port": port})

    @property
    def host(self) -> str:
        """Empty for a socket in the file system."""
        return "" if "path" in self._options else str(self._options.get("host", "localhost"))

    @property
    def private(self) -> bool:
        """Whether only those of this machine, or who know a password, get in."""
        return not self.host or is_loopback(self.host) or "password" in self._options

    def __str__(self) -> str:
        """For people, without the password."""
        return str(self._options.get("path") or f"{self.host}:{self._options.get('port', 6379)}")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Address) and (self._kind, self._options) == (other._kind, other._options)

    def __hash__(self) -> int:
        return hash(str(self))

    def connect(self, deadline: float) -> Wire:
        """A new connection, by a moment of the monotonic clock; looking up a name may take longer. Raises OSError."""
        left_s = deadline - time.monotonic()
        if left_s <= 0:
            raise TimeoutError("no connection in time")
        connection = self._made(left_s)
        try:
            connection.connect()
        except AuthenticationError as error:
            raise locked(str(error)) from error
        except (RedisError, ValueError) as error:
            raise ConnectionError(str(error)) from error
        return (TlsWire if isinstance(connection, SSLConnection) else Wire)(connection)

    def _made(self, timeout_s: float) -> AbstractConnection:
        """redis-py's own patience is seconds, ten times over."""
        limits = {"socket_timeout": timeout_s, "socket_connect_timeout": timeout_s, "retry": Retry(NoBackoff(), 0)}
        return self._kind(**self._options | limits | {"protocol": 2, "decode_responses": False})
