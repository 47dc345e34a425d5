"""The full Cluster gains and loses a shard while a verifier keeps its blocks there."""

import asyncio
from collections.abc import Awaitable

import numpy as np
from paceline.cache.prefixes.redis_store import RedisIndex
from paceline.common.redis_client.client import RedisClient

from bench.cache.scale.fill_index import FullIndex, location_of
from bench.cache.scale.fixtures import Fixtures
from bench.cache.scale.load import STEADY_S, start_verifier
from bench.cache.scale.redis_cluster import LocalRedisCluster
from bench.lib import stats

LOOKUP_KEYS = 64
LOOKUP_INTERVAL_S = 0.1
KILL_DELAY_S = 0.5  # so that requests are in flight
MIN_SURVIVING_SHARE = 0.65  # three of four shards remain, less sampling noise and the moment of the failure
MIN_RESHARDED_SHARE = 0.95


class IndexReader:
    """Looks up random entries, as other verifiers would, within the default time budget."""

    def __init__(self, filled: FullIndex, client: RedisClient) -> None:
        self._filled = filled
        self._index = RedisIndex(client)
        self._rng = np.random.default_rng(1)  # not the keys of the index case, whose look-ups saved them from eviction
        self.num_wrong = 0

    async def hit_rate_during(self, work: Awaitable[object]) -> float:
        task = asyncio.ensure_future(work)
        hits: list[bool] = []
        while not task.done():
            keys = self._filled.random_keys(self._rng, LOOKUP_KEYS)
            for key, location in zip(keys, await self._index.find(keys), strict=True):
                hits.append(location is not None)
                self.num_wrong += location not in (None, location_of(key))
            await asyncio.wait([task], timeout=LOOKUP_INTERVAL_S)
        await task
        return sum(hits) / len(hits)


async def measure(fixtures: Fixtures) -> bool:
    filled = await fixtures.index()
    cluster = filled.cluster
    client = RedisClient(cluster.url)
    reader = IndexReader(filled, client)
    async with start_verifier("redis", redis=cluster.url) as verifier:
        expected = await verifier.first_responses()
        blocks_read = []

        async def run_phase(name: str, event: Awaitable[object] | None = None) -> float:
            phase = asyncio.create_task(verifier.run_phase(name, expected, event))
            hit_rate = await reader.hit_rate_during(phase)
            print(f"  index entries found: {hit_rate:.1%}")
            blocks_read.append(phase.result().blocks["read"])
            return hit_rate

        try:
            await client.start()
            initial = await run_phase("three shards")
            await run_phase("while a fourth is added", cluster.add_shard())
            print(f"  keys on the new shard: {await cluster.nodes[-1].send('DBSIZE'):,}")
            resharded = await run_phase("four shards")
            surviving = await run_phase("one is killed", kill_seed(cluster))
            await run_phase("it restarts empty", restart_seed(cluster))
        finally:
            await client.close()
    met = [
        verifier.check_responses(),
        stats.at_most("wrong index entries", reader.num_wrong, 0),
        stats.at_least("blocks served from Redis in the worst phase", min(blocks_read), 1),
        stats.at_least("entries found with the new shard / before", resharded / initial, MIN_RESHARDED_SHARE),
        stats.at_least("entries found without one of four shards / before", surviving / initial, MIN_SURVIVING_SHARE),
        stats.at_least("blocks written to the restarted shard", await cluster.nodes[0].send("DBSIZE"), 1),
    ]
    return all(met)


async def kill_seed(cluster: LocalRedisCluster) -> None:
    """Kill the node that the clients' URL names, and wait for longer than the others need to declare it failed."""
    await asyncio.sleep(KILL_DELAY_S)
    await cluster.nodes[0].kill()
    await asyncio.sleep(STEADY_S)


async def restart_seed(cluster: LocalRedisCluster) -> None:
    await cluster.nodes[0].server.launch()
    await cluster.wait_until_agreed()
    await asyncio.sleep(STEADY_S)
