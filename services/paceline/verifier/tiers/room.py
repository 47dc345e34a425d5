"""Holds new sessions until their prompts fit the KV cache of an engine that schedules its own requests.

The engine would hold them too, but only after their prefixes were loaded, and would evict those in the meantime.
Tenants take turns by tokens, as in start-time fair queueing. Each keeps the order in which routers admitted its own.
"""

import asyncio
from bisect import insort
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from typing import Protocol

from paceline.verifier.tiers.engine_cache import LoadTarget, Residence

MAX_WAIT_S = 20.0  # of the first in line; prompts without a block do not queue here, and could keep taking its room


class KvSpace(Protocol):
    @property
    def num_used_kv_tokens(self) -> int: ...

    def waiting_for_room(self) -> AbstractContextManager[None]:
        """Count a session as one that the engine has blocked."""


@dataclass(slots=True, eq=False)
class _Waiter:
    start_tag: int
    has_news: asyncio.Event = field(default_factory=asyncio.Event)


class Room:
    def __init__(self, space: KvSpace, capacity_tokens: int) -> None:
        self._space = space
        self._capacity_tokens = capacity_tokens
        self._admitted: dict[LoadTarget, int] = {}  # tokens that the engine may not have allocated yet
        self._num_released = 0
        self._line: list[_Waiter] = []
        self._finish_tags: dict[str, int] = {}  # by tenant

    def try_admit(self, prefix: LoadTarget, residence: Residence) -> bool:
        return not self._line and self._admit_if_it_fits(prefix, residence)

    async def wait(self, prefix: LoadTarget) -> None:
        """Return once the session is admitted."""
        tenant = prefix.chain.tenant
        waiter = _Waiter(max(self._line[0].start_tag if self._line else 0, self._finish_tags.get(tenant, 0)))
        self._finish_tags[tenant] = waiter.start_tag + len(prefix.chain.ledger.tokens)
        insort(self._line, waiter, key=lambda other: other.start_tag)  # never ahead of the first
        try:
            with self._space.waiting_for_room():
                while self._line[0] is not waiter:
                    await _next(waiter.has_news)
                await self._wait_as_first(prefix, waiter)
        finally:
            self._line.remove(waiter)
            if not self._line:
                self._finish_tags.clear()
            self.on_step()

    def release(self, prefix: LoadTarget) -> None:
        """Forget a session that has ended, or whose prompt the engine has allocated."""
        if self._admitted.pop(prefix, None) is not None:
            self._num_released += 1
            self.on_step()

    def on_step(self) -> None:
        if self._line:
            self._line[0].has_news.set()

    async def _wait_as_first(self, prefix: LoadTarget, waiter: _Waiter) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(MAX_WAIT_S):
                while True:  # another session's prefill may have computed part of the prompt
                    num_released = self._num_released
                    residence = await prefix.look_up()
                    while num_released == self._num_released:
                        if self._admit_if_it_fits(prefix, residence):
                            return
                        await _next(waiter.has_news)
        self._admitted[prefix] = len(prefix.chain.ledger.tokens)

    def _admit_if_it_fits(self, prefix: LoadTarget, residence: Residence) -> bool:
        num_taken = self._space.num_used_kv_tokens + sum(self._admitted.values())
        num_needed = len(prefix.chain.ledger.tokens) - residence.num_in_use
        if num_taken and num_taken + num_needed > self._capacity_tokens:
            return False
        self._admitted[prefix] = num_needed
        return True


async def _next(event: asyncio.Event) -> None:
    await event.wait()
    event.clear()
