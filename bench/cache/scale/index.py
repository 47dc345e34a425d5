"""Look-ups and evicting writes of the shared index in a Redis Cluster."""

from contextlib import AsyncExitStack

import numpy as np
from paceline.cache.prefixes.plan import INDEX_ENTRY_BYTES
from paceline.cache.prefixes.redis_store import RedisIndex
from paceline.common.redis_client.client import RedisClient

from bench.cache.scale.fill_index import FIRST_NUMBER, FullIndex, fill_index, location_of
from bench.cache.scale.fixtures import Fixtures
from bench.cache.scale.keys import make_keys
from bench.cache.scale.redis_cluster import MAX_BYTES
from bench.cache.scale.timing import SIZE_RATIO, Timings, compare, in_turns
from bench.lib import stats
from bench.lib.polling import TIMEOUT_S

REPEATS = 200
NUM_KEYS = 256
LOOKUP = f"index look-up of {NUM_KEYS} blocks"
WRITE = f"index write of {NUM_KEYS} entries at maxmemory"


class IndexProbe(Timings):
    """Times operations on one index, and checks their results."""

    def __init__(self, filled: FullIndex) -> None:
        super().__init__()
        self.filled = filled
        self.client = RedisClient(filled.cluster.url, budget_s=TIMEOUT_S)  # a slow call is timed, not cut short
        self.num_wrong = 0
        self._index = RedisIndex(self.client)
        self._next_number = FIRST_NUMBER + filled.num_entries
        self._rng = np.random.default_rng(0)

    async def look_up(self) -> None:
        keys = self.filled.random_keys(self._rng, NUM_KEYS)
        with self.measure(LOOKUP):
            found = await self._index.find(keys)
        self.num_wrong += sum(location != location_of(key) for key, location in zip(keys, found, strict=True))

    async def write(self) -> None:
        entries = {key: location_of(key) for key in make_keys(range(self._next_number, self._next_number + NUM_KEYS))}
        self._next_number += NUM_KEYS
        with self.measure(WRITE):
            await self._index.publish(entries)

    @property
    def num_errors(self) -> int:
        counts = self.client.counts
        return self.num_wrong + counts.failed + counts.refused + counts.skipped


async def measure(fixtures: Fixtures) -> bool:
    async with AsyncExitStack() as stack:
        full = IndexProbe(await fixtures.index())
        tenth = IndexProbe(await fill_index(stack, full.filled.num_entries // SIZE_RATIO))
        used_bytes = []
        for name, probe in (("full size", full), ("a tenth", tenth)):
            stack.push_async_callback(probe.client.close)
            await probe.client.start()
            used_bytes.append(await probe.filled.cluster.total("used_memory"))
            print(f"{name}: {probe.filled.num_entries:,} entries in {used_bytes[-1] / 1e9:.2f} GB of Redis memory")
        for probe in in_turns(full, tenth, REPEATS):
            await probe.look_up()
        for node in (*full.filled.cluster.nodes, *tenth.filled.cluster.nodes):
            await node.send("CONFIG", "SET", "maxmemory", (await node.send("INFO"))["used_memory"])
            stack.push_async_callback(node.send, "CONFIG", "SET", "maxmemory", MAX_BYTES)
        for probe in in_turns(full, tenth, REPEATS):
            await probe.write()
        num_evicted = min([await probe.filled.cluster.total("evicted_keys") for probe in (full, tenth)])
    entry_bytes = (used_bytes[0] - used_bytes[1]) / (full.filled.num_entries - tenth.filled.num_entries)
    met = [
        compare(LOOKUP, full, tenth),
        compare(WRITE, full, tenth),
        stats.at_least("entries evicted per entry written", num_evicted / (REPEATS * NUM_KEYS), 0.5),
        stats.at_most("Redis bytes per additional entry", entry_bytes, INDEX_ENTRY_BYTES),
        stats.at_most("entries missing, wrong or refused", full.num_errors + tenth.num_errors, 0),
    ]
    return all(met)
