"""Selects the configured registry, a stream of complete worker lists for ``rounds.workers.membership``.

A registry whose backend is unreachable logs the error and yields nothing, so the last list stays in effect.
"""

import asyncio
import importlib
from collections.abc import AsyncGenerator
from contextlib import aclosing

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.rpc.trust import Trust
from paceline.common.types.workers import Member, Side
from paceline.discovery import heartbeats


async def members(
    config: RouterConfig, trust: Trust, on_redis_state: heartbeats.OnState | None = None
) -> AsyncGenerator[frozenset[Member]]:
    """Yield the static workers immediately, then their union with the registry's workers on every update."""
    pools = (Side.VERIFIER, config.verifiers), (Side.DRAFT, config.drafts)
    static = frozenset(Member(side, address) for side, addresses in pools for address in addresses)
    yield static
    registry = config.registry
    if registry.redis:
        source = heartbeats.members(registry, trust, on_redis_state)
    elif registry.selector:  # imported lazily in a thread, because the Kubernetes client takes a second to load
        slices = await asyncio.to_thread(importlib.import_module, "paceline.discovery.endpoint_slices")
        source = slices.members(registry.selector)
    else:
        return
    async with aclosing(source):
        async for listed in source:
            yield static | listed
