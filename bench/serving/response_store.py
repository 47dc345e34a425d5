"""Measures what storing responses costs a router with default settings, in about ten minutes.

The model is fake and takes no time, so the router is the bottleneck. Batches of 64 streams run with and without
`store`, in turns. Then 100,000 responses of up to 16 KB are stored, which is several times what the store holds.
"""

import asyncio
import random
import sys
import time
from typing import Any

import aiohttp
from paceline.config.router import ResponseStoreConfig

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.checkout import RunningCluster, paceline_up
from bench.lib.machine import ROOT
from bench.lib.report import benchmark_run

NUM_STREAMS = 64
NUM_PAIRS = 40
NUM_STORED = 100_000
NUM_WARM_UP = 10_000  # fills the router's other tables
STREAM = {"input": "Tell me a story. " * 50, "stream": True, "max_output_tokens": 256, "ignore_eos": True}


async def _post(http: aiohttp.ClientSession, body: dict[str, Any]) -> None:
    async with http.post("/v1/responses", json=body, raise_for_status=True) as response:
        if b'"store":true' not in await response.read() and body["store"]:
            raise RuntimeError("a response was not stored")


async def _speed(http: aiohttp.ClientSession) -> bool:
    seconds: dict[str, list[float]] = {"with": [], "without": []}
    for turn in range(NUM_PAIRS):
        for side in stats.alternating(turn, tuple(seconds)):
            started = time.perf_counter()
            await asyncio.gather(*(_post(http, STREAM | {"store": side == "with"}) for _ in range(NUM_STREAMS)))
            seconds[side].append(time.perf_counter() - started)
    return stats.goal_at_least(
        "speed of 64 streams, against none stored", stats.ratio(seconds["without"], seconds["with"]), 0.97
    )


async def _fill(http: aiohttp.ClientSession, count: int, *, store: bool) -> None:
    rng = random.Random(0)  # noqa: S311
    sizes = (rng.randrange(1 << rng.randrange(8, 15)) for _ in range(count))

    async def send() -> None:
        for size in sizes:  # the metadata is stored like a prompt, but needs no prefill
            await _post(http, {"input": "Hi", "max_output_tokens": 1, "metadata": {"a": "x" * size}, "store": store})

    await asyncio.gather(*(send() for _ in range(NUM_STREAMS)))


async def _measure(cluster: RunningCluster) -> bool:
    async with aiohttp.ClientSession(cluster.addresses["http"]) as http:
        router = cluster.router_replica()
        await _fill(http, NUM_WARM_UP, store=False)
        before = router.memory_info().rss
        is_fast = await _speed(http)
        await _fill(http, NUM_STORED, store=True)
        share = (router.memory_info().rss - before) / ResponseStoreConfig().memory_bytes
    return stats.at_most("growth of the router's memory, as a share of the store's limit", share, 1) and is_fast


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments, paceline_up(ROOT, ["fake:"], subcommand="serve") as cluster:
        met = asyncio.run(_measure(cluster))
    return int(arguments.check and not met)


if __name__ == "__main__":
    sys.exit(main())
