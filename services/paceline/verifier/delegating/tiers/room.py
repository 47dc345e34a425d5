"""Holds new sessions, in order, until their prompts fit the engine's KV cache.

The engine would hold them too, but only after their prefixes were loaded, and would evict those in the meantime.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable

from paceline.types.messages import SessionOpen
from paceline.verifier.delegating.process.block_cache import Residence
from paceline.verifier.delegating.verifier import DelegatingVerifier

POLL_S = 0.02
MAX_WAIT_S = 20.0  # of the first in line; prompts without a block do not queue here, and could keep taking its room


class Room:
    def __init__(self, verifier: DelegatingVerifier) -> None:
        self._verifier = verifier
        self._line = asyncio.Lock()
        self._admitted: list[tuple[SessionOpen, int]] = []  # with the tokens that the engine may not have allocated yet

    async def admit(self, opening: SessionOpen, look_up: Callable[[], Awaitable[Residence]]) -> Residence:
        """Return what the engine has of the prompt once it is the session's turn."""
        residence = await look_up()
        if self._line.locked() or not self._fits(opening, residence):
            with self._verifier.waiting_for_room():
                async with self._line:
                    deadline_s = time.monotonic() + MAX_WAIT_S
                    while True:
                        residence = await look_up()
                        if self._fits(opening, residence) or time.monotonic() > deadline_s:
                            break
                        await asyncio.sleep(POLL_S)
        self._admitted.append((opening, len(opening.tokens) - residence.num_in_use))
        return residence

    def _fits(self, opening: SessionOpen, residence: Residence) -> bool:
        verifier = self._verifier
        self._admitted = [(other, count) for other, count in self._admitted if verifier.awaits_output(other)]
        num_taken = verifier.num_used_kv_tokens + sum(count for _, count in self._admitted)
        num_needed = len(opening.tokens) - residence.num_in_use
        return not num_taken or num_taken + num_needed <= verifier.info.kv_tokens or not verifier.awaits_output(opening)
