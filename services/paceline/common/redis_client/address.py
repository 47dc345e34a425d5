"""Redis server addresses, and redis-py clients for them with bounded timeouts and retries."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import redis
import redis.asyncio
import redis.retry
from redis.asyncio import ConnectionPool, Redis, RedisCluster
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, RedisError

from paceline.common.redis_client.bulk import BulkConnection, TlsBulkConnection
from paceline.common.redis_client.url import OPTIONS_HINT, UrlError, parse_redis_url
from paceline.common.runtime.machine.ports import authority, is_loopback
from paceline.common.types.errors import Described, InvalidRequest

URL_FORMS = (
    "redis://USER:PASSWORD@HOST:PORT, rediss://… with TLS, redis+sentinel://HOST:PORT,…/MASTER_NAME, or unix://PATH"
)
# These override the URL. Without driver_info, a new connection does not spend a round trip on CLIENT SETINFO.
_FIXED_OPTIONS = {"protocol": 2, "decode_responses": False, "driver_info": None}


class ServerRejectedError(OSError):
    """The server is unusable as configured: it rejects the credentials, is too old, or would evict state."""


def error_text(error: Exception) -> str:
    """Return an error's message without the arguments that a server quotes for an unknown command, such as AUTH."""
    return str(error).partition(", with args beginning with")[0]


@contextmanager
def as_os_error(credentials: str = "user and password") -> Iterator[None]:
    """Convert redis-py's exceptions to OSError. Its parsers raise built-in ones too if the peer is not Redis."""
    try:
        yield
    except OSError:
        raise
    except AuthenticationError as error:
        reason = error_text(error).rstrip(".")
        raise ServerRejectedError(f"expected {credentials} in its URL, got {reason!r}") from None
    except Exception as error:  # noqa: BLE001
        raise ConnectionError(error_text(error)) from None


class Address:
    """A server's location, credentials and TLS options. With ``sentinels``, they know the location."""

    def __init__(
        self, options: dict[str, Any], *, tls: bool, sentinels: tuple[Address, ...] = (), master_name: str = ""
    ) -> None:
        self.sentinels = sentinels
        self.master_name = master_name
        self._options: dict[str, Any] = options | _FIXED_OPTIONS
        self._tls = tls

    @classmethod
    def parse(cls, url: str, field: str = "cache") -> Address:
        """Parse a URL, whose query may hold redis-py options such as ``ssl_ca_certs``. Raises InvalidRequest."""
        try:
            parsed = parse_redis_url(url)
            sentinels = tuple(cls(sentinel.options, tls=sentinel.tls) for sentinel in parsed.sentinels)
            address = cls(
                parsed.server.options, tls=parsed.server.tls, sentinels=sentinels, master_name=parsed.master_name
            )
            for server in (address, *sentinels):
                server._blocking_connection(1.0)  # noqa: SLF001  # rejects unknown options
        except UrlError as error:
            hint = str(error)
        except ValueError, TypeError, AttributeError, LookupError, RedisError:  # these may quote a password
            hint = OPTIONS_HINT
        else:
            return address
        got = Described("another URL, which is hidden as it may contain a password")
        raise InvalidRequest(field, expected=URL_FORMS, got=got, hint=hint)

    def peer(self, host: str, port: int) -> Address:
        """Return the address of another node of the same deployment, with the same credentials and TLS options."""
        options = {name: value for name, value in self._options.items() if name != "path"}
        return Address(options | {"host": host or self.host, "port": port}, tls=self._tls)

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
        if self.sentinels:
            return f"{','.join(map(str, self.sentinels))}/{self.master_name}"
        return str(self._options.get("path") or authority(self.host, self._options.get("port", 6379)))

    def standalone_client(self, connect_timeout_s: float) -> Redis:
        """Return a client that connects lazily. The caller must bound each command with ``asyncio.timeout``.

        A socket timeout would start a timer for every reply of a pipeline. The single retry replaces a connection that
        the server closed while it was idle.
        """
        retry = Retry(NoBackoff(), 1, supported_errors=(redis.ConnectionError,))
        limits: dict[str, Any] = {"socket_timeout": None, "socket_connect_timeout": connect_timeout_s, "retry": retry}
        return Redis.from_pool(ConnectionPool(self._connection_class(redis.asyncio), **self._options | limits))

    async def cluster_client(self, node_timeout_s: float) -> RedisCluster:
        """Connect to the Cluster that this server belongs to. The client follows redirects but never retries."""
        client = RedisCluster(
            self.host,
            self._options.get("port", 6379),
            ssl=self._tls,
            protocol=2,
            retry=Retry(NoBackoff(), 0),
            require_full_coverage=False,
            dynamic_startup_nodes=False,  # this address may be a DNS name that outlives every node
        )
        # The constructor accepts only some of the connection options: not ssl_ca_path or ssl_password, for example.
        options = {name: value for name, value in self._options.items() if name not in {"host", "port"}}
        options |= {"socket_timeout": node_timeout_s, "socket_connect_timeout": node_timeout_s}
        for defaults in (client.connection_kwargs, client.startup_nodes[0].connection_kwargs):
            defaults.update(options)
        try:
            return await client.initialize()
        except IndexError:  # redis-py found no primary
            raise ConnectionError("the Cluster has no assigned slots") from None

    def connect_bulk(self, deadline: float) -> BulkConnection:
        """Connect by a monotonic deadline, which DNS resolution may overrun. Blocks, and raises OSError."""
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            raise TimeoutError("connection timed out")
        connection = self._blocking_connection(remaining_s)
        with as_os_error():
            connection.connect()
        return (TlsBulkConnection if self._tls else BulkConnection)(connection)

    def _blocking_connection(self, timeout_s: float) -> Any:
        retry = redis.retry.Retry(NoBackoff(), 0)
        limits = {"socket_timeout": timeout_s, "socket_connect_timeout": timeout_s, "retry": retry}
        return self._connection_class(redis)(**self._options | limits)

    def _connection_class(self, package: ModuleType) -> Any:
        """Select the class from ``redis`` or ``redis.asyncio``, which use the same names."""
        if not self.host:
            return package.UnixDomainSocketConnection
        return package.SSLConnection if self._tls else package.Connection
