"""64 streams decode while, every second, one prompt is stored in Redis and another is loaded.

A cluster without tiers gets the same requests. Every step takes 8 ms, so its prefills cost it no time on the device.
Loading would therefore never pay, and is forced: verifiers price a prefill by their start-up's steps, which are slow.
"""

import asyncio
import random
from argparse import Namespace
from collections import deque
from pathlib import Path

from bench.lib import stats
from bench.vllm_engine import pace, servers
from bench.vllm_engine.pace import Server
from bench.vllm_engine.shared_cache.clusters import NO_TIERS, NUM_STREAMS, Clusters, full_redis, together
from bench.vllm_engine.timed_device import TOKENS, StepTimes

KV_KIB = 8
STREAM_KV_TOKENS = 65536  # room for the streams and a few other prompts
MOVED_TOKENS = 4096  # stored every second, and as many loaded
REDIS_BYTES = 2 * 10**9
MIN_SHARE = 0.95

Prompt = list[int]


class Traffic:
    """Has one cluster store new prompts, and load old ones that its engine has evicted."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.num_repeated = 0  # tokens of old prompts
        self.num_cached = 0  # of those
        self._random = random.Random(0)  # noqa: S311
        self._old: deque[Prompt] = deque()

    async def store(self) -> None:
        self._old.append(prompt := self._new_prompt(MOVED_TOKENS))
        for _ in range(2):  # the default policy stores only what tends to be used again
            await servers.time_first_token(self.server.url, prompt)

    async def tokens_per_s(self, max_tokens: int) -> float:
        prompts = [self._new_prompt(pace.PROMPT_TOKENS) for _ in range(NUM_STREAMS)]
        sampling = asyncio.create_task(
            servers.take_sample(self.server.url, prompts, stream=True, max_tokens=max_tokens)
        )
        async with asyncio.TaskGroup() as group:
            while not sampling.done():
                group.create_task(self.store())
                group.create_task(self._load())
                await asyncio.wait([sampling], timeout=1.0)
        return sampling.result().tokens_per_s

    async def _load(self) -> None:
        first_token = await servers.time_first_token(self.server.url, self._old.popleft())
        self.num_cached += first_token.cached_tokens
        self.num_repeated += MOVED_TOKENS

    def _new_prompt(self, length: int) -> Prompt:
        return self._random.choices(TOKENS, k=length)


async def measure(arguments: Namespace, folder: Path) -> bool:
    clusters = Clusters(arguments, folder, KV_KIB, STREAM_KV_TOKENS)
    async with (
        full_redis(REDIS_BYTES) as redis,
        together(
            clusters.start("tiers", [redis, clusters.small_memory], StepTimes.SLOW),
            clusters.start("no-tiers", [NO_TIERS], StepTimes.SLOW),
        ) as (with_tiers, without),
    ):
        sides = {"with tiers": Traffic(with_tiers), "without tiers": Traffic(without)}
        for side in sides.values():
            side.server.panel.step_times = StepTimes.FIXED
            for _ in range(STREAM_KV_TOKENS // MOVED_TOKENS + 2):
                await side.store()
                await asyncio.sleep(0.2)
            await side.tokens_per_s(pace.WARM_UP_TOKENS)
        rates: dict[str, list[float]] = {name: [] for name in sides}
        for turn in range(arguments.pairs):
            for name in stats.alternating(turn, sides):
                rates[name].append(await sides[name].tokens_per_s(arguments.max_tokens))
                await asyncio.sleep(2.0)  # for the writes of the streams' own blocks
    for name, side in sides.items():
        loaded = side.num_cached / side.num_repeated
        print(f"decoding, {name}: tokens/s {stats.spread(rates[name])}; {loaded:.0%} of the old prompts were cached")
    loads = sides["with tiers"].num_cached > 0.9 * sides["with tiers"].num_repeated
    share = stats.ratio(rates["with tiers"], rates["without tiers"])
    met = stats.goal_at_least(
        f"decoding, {KV_KIB} KiB per token, share of the throughput without tiers", share, MIN_SHARE
    )
    return stats.bars({f"decoding, {KV_KIB} KiB per token, nine tenths of the old prompts were loaded": loads}) and met
