"""A small Redis hash shared between machines. It serves CLI commands, so failures raise instead of being misses."""

import asyncio
from collections.abc import Iterable
from typing import Any

from redis.exceptions import ResponseError

from paceline.common.redis_client.address import Address, as_os_error, error_text
from paceline.common.redis_client.discovery import discover, run_blocking

TIMEOUT_S = 10.0


class RedisHash:
    """The hash at key ``name``. Methods block for at most TIMEOUT_S and raise OSError.

    The constructor raises InvalidRequest unless ``url`` matches ``address.URL_FORMS``.
    """

    def __init__(self, url: str, name: bytes) -> None:
        self._address = Address.parse(url)
        self._name = name
        self._durable = False

    def entries(self) -> dict[bytes, bytes]:
        return dict(run_blocking(self._execute("HGETALL")))

    def put(self, field: bytes, value: bytes) -> bool:
        """Set a field. Return whether it is safe from eviction when the server is full."""
        run_blocking(self._execute("HSET", field, value))
        return self._durable

    def remove(self, fields: Iterable[bytes]) -> None:
        """Delete the fields that exist."""
        if given := list(fields):
            run_blocking(self._execute("HDEL", *given))

    async def _execute(self, command: str, *args: bytes) -> Any:
        with as_os_error():
            async with asyncio.timeout(TIMEOUT_S):
                server = await discover(self._address, TIMEOUT_S)
                self._durable = not server.evicts
                seed = server.cluster_seed
                client = await seed.cluster_client(TIMEOUT_S) if seed else server.address.standalone_client(TIMEOUT_S)
                try:
                    return await client.execute_command(command, self._name, *args)
                except ResponseError as error:
                    raise ConnectionError(f"{self._address} returned an error: {error_text(error)}") from None
                finally:
                    await client.aclose()
