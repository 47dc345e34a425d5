"""Compares the hit rate of the cache's eviction policy with an LRU's, by replaying prompts without a model.

The cache holds a quarter of a workload's distinct blocks. The LRU touches each prompt's last block first, so that it
keeps prefixes longest. A block is a hit if it and all blocks before it are cached. Workloads:

- trace, with --trace: JSON lines in Mooncake's format (github.com/kvcache-ai/Mooncake). Only `hash_ids` is read, and
  all blocks have the same size.
- documents: 400 documents with Zipf-distributed popularity, each request followed by a few blocks of its own.
- conversations: 240 concurrent conversations of up to 20 turns, which is an LRU's best case.

Each is replayed alone, and mixed with as many one-off prompts of the same lengths. One-off prompts cannot hit and are
not counted; counting them would halve all rates and differences. The replay takes seconds, so --quick changes nothing.

Bars:
- Alone, the hit rate is at least the LRU's. For conversations it may be 3 points lower: the price of scan resistance.
- With one-off prompts, it is at least 8 points higher.

With --requests, two verifiers also serve a sample of the first workload: with cache tiers and prefix affinity, with
tiers only, and with neither. The TTFT and the share of cached prompt tokens are printed, without a bar. The first
prompts of a trace rarely repeat, so the sample takes the first four prompts with each of the most common prefixes,
among those that fit the context, in their original order. That is more prefixes than the engines' KV caches hold.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from argparse import Namespace
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, islice
from pathlib import Path

from paceline.files.json_records import json_records
from paceline.files.text import open_text
from paceline.local.spec import ClusterSpec
from paceline.prefix_cache.eviction import EvictionPolicy
from paceline.redis_client.local_server import LocalRedisServer
from paceline.router.router import Router
from paceline.types.requests import Committed, Request, SamplingRequest

from bench.lib import stats
from bench.lib.arguments import parser
from bench.lib.harness import OFF, cluster
from bench.lib.progress import progress
from bench.lib.report import benchmark_run

CAPACITY_SHARE = 0.25  # of a workload's distinct blocks, without the one-off prompts
SYNTHETIC_REQUESTS = 4000
SEED = 1
MIN_GAIN_WITH_ONE_OFFS = 8.0  # percentage points over the LRU

# For the sample that a model serves:
MAX_PROMPT_TOKENS = 8192 - 64
KV_CACHE_PROMPTS = 2  # an engine's KV cache holds this many of the longest prompt
PROMPTS_PER_PREFIX = 4
SERVER_BYTES = 2 << 30

Prompt = Sequence[bytes]
"""The keys of a prompt's blocks. Equal keys imply equal preceding blocks."""
Access = Callable[[Prompt], int]
"""Puts a prompt's blocks in a cache, and returns how many leading blocks were already there."""


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--trace", type=Path, metavar="FILE", help="JSON lines of requests with hash_ids")
    options.add_argument("--requests", type=int, default=0, help="prompts to also serve with a model (default: none)")
    options.add_argument("--tokens", type=int, default=48, help="tokens per served block (default: %(default)s)")
    options.add_argument("--together", type=int, default=4, help="concurrent served requests (default: %(default)s)")
    with benchmark_run(options) as arguments:
        workloads = {"documents": (documents(), 0.0), "conversations": (conversations(), -3.0)}
        if arguments.trace:
            workloads = {"trace": (read_trace(arguments.trace), 0.0), **workloads}
        met = [check_workload(name, prompts, min_gain) for name, (prompts, min_gain) in workloads.items()]
        if arguments.requests:
            asyncio.run(serve_sample(next(iter(workloads.values()))[0], arguments))
    return 0 if all(met) or not arguments.check else 1


def check_workload(name: str, prompts: list[Prompt], min_gain_alone: float) -> bool:
    """Replay a workload without and with one-off prompts. Gains are percentage points over the LRU's hit rate."""
    num_distinct = len({key for prompt in prompts for key in prompt})
    capacity = int(CAPACITY_SHARE * num_distinct)
    num_blocks = sum(map(len, prompts))
    print(f"{name}: {len(prompts)} prompts, {num_blocks} blocks, {num_distinct} distinct, capacity {capacity}")
    met = True
    for case, requests, min_gain in (
        ("alone", [(prompt, True) for prompt in prompts], min_gain_alone),
        ("with one-off prompts", with_one_offs(prompts), MIN_GAIN_WITH_ONE_OFFS),
    ):
        started = time.process_time()
        policy_rate = hit_rate(policy_cache(EvictionPolicy(capacity)), requests)
        block_cpu_s = (time.process_time() - started) / sum(len(prompt) for prompt, _ in requests)
        lru_rate = hit_rate(lru_cache(capacity), requests)
        print(f"  {case}: hits {policy_rate:.1f} %, LRU {lru_rate:.1f} %, {block_cpu_s * 1e6:.1f} us of CPU per block")
        met &= stats.at_least(f"{name} {case}, points over the LRU", policy_rate - lru_rate, min_gain)
    return met


def hit_rate(access: Access, requests: Iterable[tuple[Prompt, bool]]) -> float:
    """Return the percentage of blocks that hit. Each request is a prompt and whether it is counted."""
    num_hits = num_blocks = 0
    for prompt, counted in requests:
        prompt_hits = access(prompt)
        if counted:
            num_hits += prompt_hits
            num_blocks += len(prompt)
    return 100 * num_hits / num_blocks


def cached_prefix_len(cache: EvictionPolicy | OrderedDict[bytes, None], prompt: Prompt) -> int:
    return next((index for index, key in enumerate(prompt) if key not in cache), len(prompt))


def policy_cache(policy: EvictionPolicy) -> Access:
    """Drive the policy as an engine does: use the cached prefix, and offer the remaining blocks for admission."""

    def access(prompt: Prompt) -> int:
        num_hits = cached_prefix_len(policy, prompt)
        policy.use(prompt[:num_hits])
        for index in range(num_hits, len(prompt)):
            policy.admit(prompt[index], 1, prompt[index - 1] if index else None)
        return num_hits

    return access


def lru_cache(capacity: int) -> Access:
    cache: OrderedDict[bytes, None] = OrderedDict()

    def access(prompt: Prompt) -> int:
        num_hits = cached_prefix_len(cache, prompt)
        for key in reversed(prompt):
            cache[key] = None
            cache.move_to_end(key)
        while len(cache) > capacity:
            cache.popitem(last=False)
        return num_hits

    return access


def with_one_offs(prompts: list[Prompt]) -> list[tuple[Prompt, bool]]:
    """Randomly interleave the prompts with as many unique, uncounted prompts of the same lengths."""
    rng = random.Random(SEED)  # noqa: S311  # reproducible workload
    one_offs = [
        [b"once %d %d" % (number, index) for index in range(len(prompt))] for number, prompt in enumerate(prompts)
    ]
    rng.shuffle(one_offs)
    order = [True, False] * len(prompts)
    rng.shuffle(order)
    remaining_prompts = iter(prompts)
    remaining_one_offs = iter(one_offs)
    return [(next(remaining_prompts if counted else remaining_one_offs), counted) for counted in order]


# Serving a sample with a model ----------------------------------------------------------------------------------------


async def serve_sample(prompts: list[Prompt], arguments: Namespace) -> None:
    """Serve the sample on each cluster configuration, and print the TTFT."""
    fitting = [prompt for prompt in prompts if len(prompt) * arguments.tokens <= MAX_PROMPT_TOKENS]
    sample = [to_tokens(prompt, arguments.tokens) for prompt in sample_shared_prefixes(fitting, arguments.requests)]
    longest = max(map(len, sample))
    num_tokens = sum(map(len, sample))
    print(f"sample: {len(sample)} prompts, {arguments.tokens} tokens per block, {num_tokens} tokens, longest {longest}")
    kv_setting = f"verifier.engine.kv_tokens={KV_CACHE_PROMPTS * (longest + 64)}"
    for name, tiers, affinity in (
        ("neither", False, False),
        ("tiers", True, False),
        ("affinity and tiers", True, True),
    ):
        async with await LocalRedisServer.start(max_bytes=SERVER_BYTES) as server:
            cache_setting = f"verifier.cache.redis={server.url}" if tiers else "verifier.cache.memory_bytes=0"
            settings = (kv_setting, cache_setting)
            spec = ClusterSpec(
                model=arguments.model, verifiers=2, drafts=0, threads=arguments.threads, settings=settings
            )
            async with cluster(spec, affinity=affinity) as router:
                ttft_s, num_cached = zip(*await time_first_tokens(router, sample, arguments.together), strict=True)
        print(
            f"  {name}: TTFT {stats.millis(ttft_s)} ms, mean {1e3 * sum(ttft_s) / len(sample):.0f}; "
            f"{100 * sum(num_cached) / num_tokens:.0f} % of prompt tokens cached",
            flush=True,
        )


async def time_first_tokens(
    router: Router, prompts: Sequence[Sequence[int]], concurrency: int
) -> list[tuple[float, int]]:
    """Return each prompt's TTFT in seconds and its number of cached tokens."""
    slots = asyncio.Semaphore(concurrency)
    sampling = SamplingRequest(temperature=0.0, max_tokens=2, ignore_eos=True)

    async def serve(prompt: Sequence[int], step: Callable[[], None]) -> tuple[float, int]:
        async with slots:
            started = time.monotonic()
            ttft_s = 0.0
            num_cached = 0
            async for event in router.generate(Request(tokens=tuple(prompt), sampling=sampling, speculation=OFF)):
                if isinstance(event, Committed):
                    ttft_s = ttft_s or time.monotonic() - started
                    num_cached += event.verdict.cached
            step()
            return ttft_s, num_cached

    with progress("prompts", len(prompts)) as step:
        return list(await asyncio.gather(*(serve(prompt, step) for prompt in prompts)))


def sample_shared_prefixes(prompts: Sequence[Prompt], max_prompts: int) -> list[Prompt]:
    """Return the first prompts with each of the most common two-block prefixes, in their original order."""
    prefixes = Counter(tuple(prompt[:2]) for prompt in prompts)
    num_prefixes = -(-max_prompts // PROMPTS_PER_PREFIX)
    quotas = {prefix: PROMPTS_PER_PREFIX for prefix, _ in prefixes.most_common(num_prefixes)}
    sample = []
    for prompt in prompts:
        if quotas.get(prefix := tuple(prompt[:2])):
            quotas[prefix] -= 1
            sample.append(prompt)
    return sample[:max_prompts]


def to_tokens(prompt: Prompt, block_tokens: int) -> list[int]:
    """Expand each block into token ids that depend only on its key."""
    tokens = []
    for key in prompt:
        rng = random.Random(key)  # noqa: S311  # reproducible workload
        tokens += rng.choices(range(1000, 21000), k=block_tokens)
    return tokens


# Workloads ------------------------------------------------------------------------------------------------------------


def read_trace(path: Path) -> list[Prompt]:
    with open_text(path, "--trace") as file:
        return [[b"%d" % block for block in record["hash_ids"]] for _, record in json_records(file)]


def documents() -> list[Prompt]:
    """Return questions of up to 6 blocks about documents of 4 to 40 blocks."""
    rng = random.Random(SEED)  # noqa: S311  # reproducible workload
    ids = count()
    texts = [new_blocks(ids, rng.randint(4, 40)) for _ in range(400)]
    weights = [1 / rank for rank in range(1, len(texts) + 1)]
    return [text + new_blocks(ids, rng.randint(0, 6)) for text in rng.choices(texts, weights, k=SYNTHETIC_REQUESTS)]


def conversations() -> list[Prompt]:
    """Return turns of conversations that start with one of 5 system prompts and grow by 1 to 6 blocks per turn."""
    rng = random.Random(SEED)  # noqa: S311  # reproducible workload
    ids = count()
    system_prompts = [new_blocks(ids, 4) for _ in range(5)]
    histories: list[Prompt] = [[]] * 240
    turns_left = [0] * len(histories)
    prompts = []
    for _ in range(SYNTHETIC_REQUESTS):
        index = rng.randrange(len(histories))
        if not turns_left[index]:
            histories[index] = rng.choice(system_prompts)
            turns_left[index] = rng.randint(1, 20)
        histories[index] = [*histories[index], *new_blocks(ids, rng.randint(1, 6))]
        turns_left[index] -= 1
        prompts.append(histories[index])
    return prompts


def new_blocks(ids: Iterator[int], length: int) -> list[bytes]:
    return [b"%d" % block for block in islice(ids, length)]


if __name__ == "__main__":
    sys.exit(main())
