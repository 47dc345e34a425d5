"""Measures the growth of a verifier's memory, and the time saved by a shared prefix, through a whole cluster.

Memory: sequential requests with distinct prompts and short outputs. The verifier's resident set after the last one is
compared with that after the first --early requests.

Shared prefix: the time to first token of prompts that start with the same 512 words, interleaved with prompts of the
same length that share nothing.

Bar: the resident set grows by at most 2 %.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time

import psutil
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient, Speculation

from bench.lib import stats
from bench.lib.arguments import SampleSize, parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run

OFF = Speculation(mode="off")
MAX_GROWTH = 0.02
PREFIX_WORDS = 512
KV_TOKENS = 8192  # small, so that pages are evicted and the KV cache does not dwarf a leak
COMMON_WORDS = """
the and for with that this from have they will one all would there their what out about who get which when make can like
time just him know take people into year your good some could them see other than then now look only come its over think
also back after use two how our work first well way even new want because any these give day
"""
WORDS = COMMON_WORDS.split()


def random_words(seed: str, count: int) -> str:
    """Return ``count`` common words. Nearly every one is a single token."""
    rng = random.Random(seed)  # noqa: S311  # reproducible prompts
    return " ".join(rng.choice(WORDS) for _ in range(count))


async def time_first_token(client: AsyncClient, text: str) -> tuple[float, tuple[int, ...]]:
    """Return the TTFT in seconds and the prompt's tokens."""
    started = time.perf_counter()
    async with client.stream(text, max_tokens=1, temperature=0.0, speculation=OFF) as stream:
        async for _ in stream:
            break
        ttft_s = time.perf_counter() - started
        result = await stream.result()
    return ttft_s, tuple(result.started.prompt_token_ids)


async def check_growth(cluster: LocalCluster, client: AsyncClient, arguments: argparse.Namespace) -> bool:
    pid = cluster.processes["verifier-0"].pid
    assert pid is not None
    verifier = psutil.Process(pid)
    rss_bytes = {}
    for number in track(range(1, arguments.requests + 1), "requests"):
        prompt = f"{number} {random_words(str(number), 4 + number % 20)}"
        await client.generate(prompt, max_tokens=arguments.tokens, ignore_eos=True, seed=number, speculation=OFF)
        if number in (arguments.early, arguments.requests):
            rss_bytes[number] = verifier.memory_info().rss
            print(f"verifier's resident set after {number} requests: {rss_bytes[number] / 2**20:.1f} MiB", flush=True)
    growth = rss_bytes[arguments.requests] / rss_bytes[arguments.early] - 1
    return stats.at_most("relative growth of the resident set", growth, MAX_GROWTH)


async def measure_shared_prefix(client: AsyncClient, num_pairs: int) -> None:
    prefix = random_words("common", PREFIX_WORDS)
    await time_first_token(client, f"{prefix} {random_words('warm-up', 8)}")  # fills the prefix cache
    shared_s, distinct_s, prompts = [], [], []
    for number in track(range(num_pairs), "prompt pairs"):
        suffix = random_words(f"end {number}", 8)
        ttft_s, prompt = await time_first_token(client, f"{prefix} {suffix}")
        shared_s.append(ttft_s)
        prompts.append(prompt)
        ttft_s, _ = await time_first_token(client, f"{random_words(f'own {number}', PREFIX_WORDS)} {suffix}")
        distinct_s.append(ttft_s)
    num_shared = min(_common_prefix_len(prompts[0], prompt) for prompt in prompts[1:])
    print(
        f"TTFT for prompts of {min(map(len, prompts))} to {max(map(len, prompts))} tokens: "
        f"{stats.millis(shared_s)} ms with {num_shared} shared tokens, {stats.millis(distinct_s)} ms with none; "
        f"ratio {stats.ratio(distinct_s, shared_s)}"
    )


def _common_prefix_len(first: tuple[int, ...], second: tuple[int, ...]) -> int:
    pairs = zip(first, second, strict=False)
    return next((index for index, (a, b) in enumerate(pairs) if a != b), min(len(first), len(second)))


async def measure(arguments: argparse.Namespace) -> bool:
    settings = (f"verifier.engine.kv_tokens={KV_TOKENS}",)
    spec = ClusterSpec(
        drafts=0, model=arguments.model, drafter_checkpoint="none", threads=arguments.threads, settings=settings
    )
    async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
        met = await check_growth(cluster, client, arguments)
        await measure_shared_prefix(client, arguments.pairs)
    return met


def main() -> int:
    options = parser(__doc__)
    options.add_argument(
        "--requests", type=int, default=SampleSize(2000, quick=400), help="sequential requests (default: %(default)s)"
    )
    options.add_argument(
        "--early",
        type=int,
        default=SampleSize(200, quick=100),
        help="requests before the first memory reading (default: %(default)s)",
    )
    options.add_argument("--tokens", type=int, default=3, help="output tokens per request (default: %(default)s)")
    options.add_argument(
        "--pairs",
        type=int,
        default=SampleSize(8, quick=5),
        help="pairs of prompts with and without a shared prefix, at least 5 (default: %(default)s)",
    )
    with benchmark_run(options) as arguments:
        if not 0 < arguments.early < arguments.requests or arguments.pairs < stats.MIN_REPEATS:
            options.error(f"expected 0 < --early < --requests and --pairs {stats.MIN_REPEATS} or more")
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
