"""The seam of registries: each is a stream of whole lists. What a router makes of them is ``rounds.membership``.

A source that can't reach what it reads says so in the log and yields nothing meanwhile: the last list goes on.
"""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import AsyncGenerator
from contextlib import aclosing

from paceline.nouns.workers import Member, Side
from paceline.registry import heartbeats
from paceline.runtime.config import RouterConfig
from paceline.runtime.trust import Trust


async def members(config: RouterConfig, trust: Trust) -> AsyncGenerator[frozenset[Member], None]:
    """The workers that a configuration names, at once; then with those of its registry, whenever that has news."""
    pools = (Side.VERIFIER, config.verifiers), (Side.DRAFT, config.drafts)
    static = frozenset(Member(side, address) for side, addresses in pools for address in addresses)
    yield static
    registry = config.registry
    if registry.redis:
        source = heartbeats.members(registry, trust)
    elif registry.selector:  # only now, and in a thread: its client takes a second to import
        slices = await asyncio.to_thread(importlib.import_module, "paceline.registry.endpoint_slices")
        source = slices.members(registry.selector)
    else:
        return
    async with aclosing(source):
        async for listed in source:
            yield static | listed
