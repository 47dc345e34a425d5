"""Where routers have sent prompts, as an index in Redis: so each prefers the verifier that another chose.

An entry is a beginning's key (``rounds.affinity``, salted with the tenant) and the address it went to last. Of a prompt
only a few beginnings are there, each half as long again as the one before. Entries are hints: they count only for
verifiers that the router has met, and an index that is slow or away is no hint.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from paceline.redis_client.client import RedisClient
from paceline.redis_client.keyspace import PLACEMENT_PREFIX, SmallValueStore
from paceline.rounds.affinity import HASH_BLOCK_TOKENS, prefix_hashes

BUDGET_S = 0.05
TTL_S = 3600.0
LEAST_PIECES = 4  # less is computed about as soon as it is looked for
MAX_NOTES = 256  # under way; further ones are dropped


class Placements:
    """The index, as one router uses it. Nothing here raises, or takes longer than ``budget_s``."""

    def __init__(self, url: str, *, budget_s: float = BUDGET_S) -> None:
        self._shards = RedisClient(url, budget_s=budget_s)
        self._index = SmallValueStore(self._shards, PLACEMENT_PREFIX, ttl_s=TTL_S)
        self._notes: set[asyncio.Task[bool]] = set()

    async def start(self) -> None:
        """Look at the server; one that comes later is found then."""
        await self._shards.start()

    async def find(self, tenant: str, prompt: Sequence[int]) -> dict[str, int]:
        """By verifier, how many tokens of a prompt it has probably computed. One round trip."""
        keys = _indexed(tenant, prompt)
        found = zip(await self._index.find(list(keys)), keys.values(), strict=True)
        return {bytes(address).decode(errors="replace"): tokens for address, tokens in found if address}

    def note(self, tenant: str, prompt: Sequence[int], address: str) -> None:
        """A verifier has taken a prompt. Nobody waits for the index to know."""
        entries = dict.fromkeys(_indexed(tenant, prompt), (address.encode(),))
        if entries and len(self._notes) < MAX_NOTES:
            note = asyncio.create_task(self._index.keep(entries))
            self._notes.add(note)
            note.add_done_callback(self._notes.discard)

    async def aclose(self) -> None:
        """After what is being noted."""
        await asyncio.gather(*self._notes)
        await self._shards.close()


def _indexed(tenant: str, prompt: Sequence[int]) -> dict[bytes, int]:
    """Keys of the beginnings that the index holds, and their tokens; the shortest first."""
    keys, pieces, chosen = prefix_hashes(tenant, prompt), LEAST_PIECES, {}
    while pieces <= len(keys):
        chosen[keys[pieces - 1]] = pieces * HASH_BLOCK_TOKENS
        pieces += pieces // 2
    return chosen
