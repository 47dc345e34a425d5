"""Clusters that share one Redis reuse each other's KV blocks only if they run the same model."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.redis_store import RedisBlockStore
from paceline.cache.prefixes.tiers import TieredCache, WritePolicy
from paceline.common.redis_client.keyspace import RECORD_PREFIX
from paceline.engine.fake.engine import FakeOptions

from tests.support.redis_servers import redis_client, redis_server, run_command
from tests.support.waiting import until
from tests.unit.verifier.test_verifier_prefixes import BLOCK, PROMPT, node
from tests.unit.verifier.verifier_kit import opening

pytestmark = pytest.mark.e2e

BLOCKS = len(PROMPT) // BLOCK


@asynccontextmanager
async def tiers_on(url: str) -> AsyncIterator[TieredCache]:
    """Build one verifier's cache tiers over a shared Redis."""
    async with redis_client(url) as shards:
        yield TieredCache(MemoryTier(1 << 20), {"redis": RedisBlockStore(shards)}, write=WritePolicy.THROUGH)


async def test_only_verifiers_of_one_model_read_each_others_blocks() -> None:
    source = opening(tokens=PROMPT, tenant="a")
    models = (FakeOptions(), FakeOptions(seed=1), FakeOptions())
    async with redis_server() as server, redis_client(server.url) as asking:

        async def kept(count: int) -> None:
            async def are_there() -> bool:
                names = await run_command(asking, "KEYS", f"{RECORD_PREFIX.decode()}*")
                return isinstance(names, list) and len(names) == count

            await until(are_there, f"{count} blocks in Redis")

        found = []
        for model, count in zip(models, (BLOCKS, 2 * BLOCKS, 2 * BLOCKS), strict=True):
            async with tiers_on(server.url) as tiers:
                with node(tiers, model=model) as member:
                    found.append((await member.first_round(source))[0])
                    await kept(count)
    assert found == [0, 0, BLOCKS * BLOCK]
