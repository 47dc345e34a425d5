"""Finds out where the primary is now, by asking Sentinel or DNS.

Errors alone do not reveal a failover: a replaced primary may keep its connections and accept writes, which are lost.
After ``SENTINEL FAILOVER`` it does so for about ten seconds. redis-py asks Sentinel only when it opens a connection.
"""

import asyncio
import socket
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from paceline.common.redis_client.address import Address, as_os_error

TIMEOUT_S = 1.0  # of one query to a Sentinel or to DNS


@dataclass(frozen=True, slots=True)
class Location:
    address: Address
    ips: frozenset[str] = frozenset()  # what its host name resolves to; empty if unknown

    def differs_from(self, other: Location) -> bool:
        repointed = bool(self.ips and other.ips) and self.ips.isdisjoint(other.ips)
        return repointed or str(self.address) != str(other.address)


class PrimaryLocator:
    """Locates the primary behind one URL."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._sentinels = deque((sentinel, sentinel.standalone_client(TIMEOUT_S)) for sentinel in address.sentinels)
        self._resolver = ThreadPoolExecutor(1, "redis dns")  # a DNS outage must not fill the loop's default executor

    async def locate(self) -> Location:
        """Raises OSError if no Sentinel names a primary."""
        address = await self._ask_sentinels() if self._sentinels else self._address
        return Location(address, await self._resolve(address.host) if address.host else frozenset())

    def next_sentinel(self) -> None:
        """Ask another Sentinel first from now on. One that is cut off from the others keeps naming the old primary."""
        self._sentinels.rotate(-1)

    async def aclose(self) -> None:
        self._resolver.shutdown(wait=False, cancel_futures=True)
        for _, client in self._sentinels:
            with suppress(OSError), as_os_error():  # closing a TLS connection can time out
                await client.aclose()

    async def _ask_sentinels(self) -> Address:
        errors = []
        for sentinel, client in list(self._sentinels):
            try:
                with as_os_error(credentials="sentinel_username and sentinel_password"):
                    async with asyncio.timeout(TIMEOUT_S):
                        found: Any = await client.sentinel_get_master_addr_by_name(self._address.master_name)
                    if found:
                        return self._address.peer(found[0].decode(), int(found[1]))
                errors.append(f"{sentinel}: unknown master name")
            except OSError as error:
                errors.append(f"{sentinel}: {str(error) or 'timed out'}")
            self.next_sentinel()
        raise ConnectionError(f"no Sentinel names a primary ({'; '.join(errors)})")

    async def _resolve(self, host: str) -> frozenset[str]:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(TIMEOUT_S):
                found = await loop.run_in_executor(self._resolver, socket.getaddrinfo, host, None)
        except OSError, UnicodeError:  # open connections outlive a DNS outage, and new ones report it themselves
            return frozenset()
        return frozenset(str(entry[4][0]) for entry in found)
