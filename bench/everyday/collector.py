"""Measures the samples that the store lacks.

One server runs at a time: several would not fit in memory, and even an idle one takes CPU time. They take turns on
blocks of conversations, in alternating order, so that the machine's drift favours none.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from datetime import date
from itertools import product

from bench.everyday.client import Endpoint, Sample
from bench.everyday.sides import Server, Side
from bench.everyday.store import SampleStore
from bench.everyday.workload import WARM_UP, Conversation
from bench.lib.progress import log_elapsed
from bench.lib.stats import alternating

Samples = dict[str, list[Sample]]
"""By the name of the side, in the order of the conversations."""
_WARM_UP_TOKENS = 16


class Collector:
    """The last server keeps running until another is needed, or until ``aclose``."""

    def __init__(self, store: SampleStore, ask: Callable[..., Awaitable[Sample]] = Endpoint.chat) -> None:
        self.store = store
        self._ask = ask
        self._stack = AsyncExitStack()
        self._running: dict[str, Endpoint] = {}  # at most one, by identity

    async def collect(self, sides: Sequence[Side], conversations: Sequence[Conversation], block_size: int) -> Samples:
        for turn, start in enumerate(range(0, len(conversations), block_size)):
            block = conversations[start : start + block_size]
            self._discard_disturbed(sides, block)
            await self._complete(alternating(turn, sides), block)
            self._discard_earlier_days(sides, block)
            await self._complete(alternating(turn, sides), block)
        return {side.name: [self._stored(side, conversation) for conversation in conversations] for side in sides}

    async def collect_untimed(
        self, sides: Sequence[Side], conversations: Sequence[Conversation], concurrency: int
    ) -> Samples:
        """For samples of which only the counts matter. Each server takes one turn, and answers in batches."""
        slots = asyncio.Semaphore(concurrency)

        async def measure(side: Side, conversation: Conversation) -> None:
            async with slots:
                await self._measure(side, conversation)

        for side in sides:
            if missing := [each for each in conversations if self.store.get(side, each) is None]:
                await self.endpoint(side.server)
                async with asyncio.TaskGroup() as group:
                    for conversation in missing:
                        group.create_task(measure(side, conversation))
        return await self.collect(sides, conversations, len(conversations))

    async def endpoint(self, server: Server) -> Endpoint:
        """Start and warm up a server, unless it is running."""
        if server.identity not in self._running:
            await self.aclose()
            endpoint = await self._stack.enter_async_context(server.start())
            log_elapsed(f"started {endpoint.origin}")
            await self._ask(endpoint, WARM_UP, _WARM_UP_TOKENS)
            self._running[server.identity] = endpoint
        return self._running[server.identity]

    async def aclose(self) -> None:
        self._running.clear()
        await self._stack.aclose()

    async def _complete(self, sides: Sequence[Side], block: Sequence[Conversation]) -> None:
        by_server: dict[str, list[Side]] = {}
        for side in sides:
            by_server.setdefault(side.server.identity, []).append(side)
        for group in by_server.values():
            for turn, conversation in enumerate(block):
                for side in alternating(turn, group):
                    if self.store.get(side, conversation) is None:
                        await self._measure(side, conversation)

    async def _measure(self, side: Side, conversation: Conversation) -> None:
        endpoint = await self.endpoint(side.server)
        sample = await self._ask(endpoint, conversation, side.max_tokens, **side.options)
        if sample.num_cached_tokens:
            raise RuntimeError(f"{side.name}: expected no cached prompt tokens, got {sample.num_cached_tokens}")
        self.store.put(side, conversation, sample)
        log_elapsed(f"{conversation.name}, {side.name}: {sample.num_output_tokens} tokens, {sample.rate:.2f} tokens/s")

    def _discard_disturbed(self, sides: Sequence[Side], block: Sequence[Conversation]) -> None:
        for side, conversation in product(sides, block):
            sample = self.store.get(side, conversation)
            if sample is not None and sample.is_disturbed:
                self.store.discard(side, conversation)

    def _discard_earlier_days(self, sides: Sequence[Side], block: Sequence[Conversation]) -> None:
        """Discard what must be measured again for all samples of a conversation to be of one day."""
        for conversation in block:
            days = [self._stored(side, conversation).day for side in sides]
            if len(set(days)) == 1:
                continue
            for side, day in zip(sides, days, strict=True):
                if day != date.today():
                    self.store.discard(side, conversation)

    def _stored(self, side: Side, conversation: Conversation) -> Sample:
        sample = self.store.get(side, conversation)
        if sample is None:
            raise RuntimeError(f"{side.name}: its sample of {conversation.name} was deleted during the run")
        return sample
