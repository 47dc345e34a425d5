"""Finds draft workers through DNS, where a headless Kubernetes service has one address per ready pod."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence

from paceline.common.runtime.machine.ports import authority, host_of
from paceline.common.runtime.rate_limited_log import RateLimitedLogger

log = logging.getLogger(__name__)

REFRESH_S = 5.0

Resolve = Callable[[str], Awaitable[Collection[str]]]
"""Returns the addresses behind a host:port. Raises OSError."""


async def resolve_dns(name: str) -> set[str]:
    """The system's resolver bounds the time that this takes."""
    port = int(name.rpartition(":")[2])
    records = await asyncio.get_running_loop().getaddrinfo(host_of(name), port, type=socket.SOCK_STREAM)
    return {authority(str(address[0]), port) for *_, address in records}


async def watch(
    names: Sequence[str], resolve: Resolve = resolve_dns, refresh_s: float = REFRESH_S
) -> AsyncIterator[set[str]]:
    """Yield all known addresses after every lookup. A name that fails to resolve keeps its last addresses."""
    warn = RateLimitedLogger(log)
    known: dict[str, Collection[str]] = {}
    while True:
        for name in names:
            try:
                known[name] = await resolve(name)
            except OSError as error:
                warn("cannot resolve the draft workers at %s: %s", name, error)
            yield {address for addresses in known.values() for address in addresses}
        await asyncio.sleep(refresh_s)
