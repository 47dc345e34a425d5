"""A Redis index of where routers have sent prompts, so that each prefers the verifier that has the prefix cached.

An entry maps a prefix hash (``placement.affinity``, within a cache scope) to the last verifier's address. Only a few
prefixes of a prompt are indexed, each 1.5 times as long as the one before. Entries are hints: they count only for
verifiers that this router knows, and a slow or unreachable index gives none.
"""

import asyncio
from collections.abc import Sequence

from paceline.common.redis_client.client import RedisClient
from paceline.common.redis_client.keyspace import PLACEMENT_PREFIX, Keyspace
from paceline.common.types.workers import CacheTier
from paceline.router.placement.affinity import HASH_BLOCK_TOKENS, prefix_hashes

BUDGET_S = 0.05
TTL_S = 3600.0
MIN_PREFIX_BLOCKS = 4  # a shorter prefix is prefilled about as fast as it is looked up
MAX_PENDING_WRITES = 256  # further writes are dropped


class AffinityIndex:
    """No method raises or takes longer than ``budget_s``."""

    def __init__(self, url: str, *, budget_s: float = BUDGET_S) -> None:
        self._redis = RedisClient(url, budget_s=budget_s, purpose="affinity")
        self._store = Keyspace(self._redis, PLACEMENT_PREFIX, ttl_s=TTL_S)
        self._writes: set[asyncio.Task[bool]] = set()

    async def start(self) -> None:
        """Connect to Redis. A server that is down now is found later."""
        await self._redis.start()

    def state(self) -> CacheTier:
        return self._redis.state()

    async def lookup(self, cache_scope: str, prompt: Sequence[int]) -> dict[str, int]:
        """Return the probable number of cached prompt tokens by verifier address, in one round trip."""
        prefixes = _indexed_prefixes(cache_scope, prompt)
        found = zip(await self._store.find(list(prefixes)), prefixes.values(), strict=True)
        return {bytes(address).decode(errors="replace"): num_tokens for address, num_tokens in found if address}

    def record(self, cache_scope: str, prompt: Sequence[int], address: str) -> None:
        """Record in the background that a verifier received this prompt."""
        entries = dict.fromkeys(_indexed_prefixes(cache_scope, prompt), (address.encode(),))
        if entries and len(self._writes) < MAX_PENDING_WRITES:
            write = asyncio.create_task(self._store.put(entries))
            self._writes.add(write)
            write.add_done_callback(self._writes.discard)

    async def aclose(self) -> None:
        await asyncio.gather(*self._writes)
        await self._redis.close()


def _indexed_prefixes(cache_scope: str, prompt: Sequence[int]) -> dict[bytes, int]:
    """Map the hash of each indexed prefix to its length in tokens, shortest first."""
    hashes = prefix_hashes(cache_scope, tuple(prompt))
    prefixes = {}
    num_blocks = MIN_PREFIX_BLOCKS
    while num_blocks <= len(hashes):
        prefixes[hashes[num_blocks - 1]] = num_blocks * HASH_BLOCK_TOKENS
        num_blocks += num_blocks // 2
    return prefixes
