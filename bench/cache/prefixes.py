"""Measures the time to first token for a cached prefix, by the cache tier that holds it. No drafts are used.

Parts:
- tiers: each prompt is computed, and then served from the engine's KV pages, from host memory after other prompts have
  evicted those pages, from Redis and from a disk folder. The last two use a newly started verifier.
- killed: two verifiers share a Redis, and the one that serves a request is killed with SIGKILL. The wait for the next
  token is compared with that of two verifiers without a cache, which recompute the whole context.
- slow: Redis and the folder are slowed down until loading a prefix would take twice as long as computing it.

Bars:
- Every output equals the one computed without a cache.
- tiers: host memory takes at most 0.03 of the time of computing, and Redis and the folder at most 0.1.
- killed: the wait with a cache is no longer than the wait without one.
- slow: the first token takes at most 1.1 times as long as without a cache.

Ratios get a confidence interval from five requests on. Short prompts raise them, because fixed costs weigh more.
"""

import asyncio
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import pairwise

import psutil
from paceline.common.redis_client.local_server import LocalRedisServer
from paceline.common.types.requests import Committed, Request, SamplingRequest
from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec
from paceline.router.router import Router

from bench.cache import slow_stores
from bench.cache.slow_stores import TimedOutput
from bench.lib import stats
from bench.lib.arguments import SampleSize, parser
from bench.lib.harness import OFF, connected
from bench.lib.polling import wait_until
from bench.lib.progress import track
from bench.lib.report import benchmark_run

TIER_BARS = {"memory": 0.03, "redis": 0.1, "folder": 0.1}  # maximum TTFT as a share of the uncached one
SLOW_STORE_BAR = 1.1
KV_CACHE_PROMPTS = 1.5  # the engine's KV cache holds one prompt, but not two
SERVER_BYTES = 2 << 30
KILL_AFTER_TOKENS = 16
KILLED_OUTPUT_TOKENS = 96  # long enough that the request is still running when its verifier dies
REQUEST_TIMEOUT_S = 900.0
NO_CACHE = "verifier.cache.memory_bytes=0"


def main() -> int:
    options = parser(__doc__)
    options.add_argument(
        "--tokens", type=int, default=SampleSize(4000, quick=1300), help="tokens per prompt (default: %(default)s)"
    )
    options.add_argument(
        "--requests", type=int, default=SampleSize(5, quick=2), help="prompts per case (default: %(default)s)"
    )
    options.add_argument(
        "--settle",
        type=float,
        default=SampleSize(5.0, quick=2.0),
        help="seconds to wait for queued writes to the stores (default: %(default)s)",
    )
    options.add_argument("--part", choices=PARTS, action="append", help="part to run; repeatable (default: all)")
    with benchmark_run(options) as arguments:
        met = [asyncio.run(PARTS[name](arguments)) for name in arguments.part or PARTS]
    return 0 if all(met) or not arguments.check else 1


def make_prompt(length: int, number: int) -> list[int]:
    """Return token ids that share no prefix with the prompt of any other number."""
    return [1000 + (number * 7919 + position * 31) % 20000 for position in range(length)]


def make_prompts(arguments: Namespace) -> list[list[int]]:
    return [make_prompt(arguments.tokens, number) for number in range(arguments.requests)]


def kv_cache_tokens(arguments: Namespace) -> int:
    return int(round(KV_CACHE_PROMPTS * arguments.tokens) + 64)


@asynccontextmanager
async def start_verifiers(
    arguments: Namespace, count: int, *settings: str
) -> AsyncIterator[tuple[LocalWorkers, Router]]:
    """Start and warm up verifiers whose KV cache holds one prompt at a time."""
    settings = (f"verifier.engine.kv_tokens={kv_cache_tokens(arguments)}", "verifier.cache.write=through", *settings)
    spec = ClusterSpec(model=arguments.model, verifiers=count, drafts=0, threads=arguments.threads, settings=settings)
    async with LocalWorkers(spec) as workers, connected(workers) as router:
        for number in range(count):
            await time_first_token(router, make_prompt(64, arguments.requests + number))
        yield workers, router


def make_request(prompt: Sequence[int], max_tokens: int) -> Request:
    sampling = SamplingRequest(temperature=0.0, max_tokens=max_tokens, ignore_eos=True)
    return Request(tokens=tuple(prompt), sampling=sampling, speculation=OFF, timeout_s=REQUEST_TIMEOUT_S)


async def time_first_token(router: Router, prompt: Sequence[int]) -> TimedOutput:
    """Return the TTFT and the first eight output tokens."""
    started = time.monotonic()
    ttft_s = 0.0
    tokens: list[int] = []
    async for event in router.generate(make_request(prompt, 8)):
        if isinstance(event, Committed):
            ttft_s = ttft_s or time.monotonic() - started
            tokens += event.verdict.tokens
    return TimedOutput(ttft_s, tuple(tokens))


def check_outputs(outputs: dict[str, list[TimedOutput]], reference: str) -> bool:
    """Print each case's waiting times, and check that its tokens equal those of the case ``reference``."""
    num_different = 0
    for name, case in outputs.items():
        print(f"{name}: next token after {stats.millis([output.wait_s for output in case])} ms", flush=True)
        pairs = zip(case, outputs[reference], strict=True)
        num_different += sum(output.tokens != expected.tokens for output, expected in pairs)
    return stats.bars({f"no output differs from the {reference} one: {num_different}": not num_different})


def check_wait(outputs: dict[str, list[TimedOutput]], name: str, reference: str, bar: float) -> bool:
    """Check the ratio of two cases' waiting times. With too few requests for an interval, use their sums."""
    wait_s = [output.wait_s for output in outputs[name]]
    reference_s = [output.wait_s for output in outputs[reference]]
    ratio = stats.ratio(wait_s, reference_s) if len(wait_s) >= stats.MIN_REPEATS else sum(wait_s) / sum(reference_s)
    return stats.goal_at_most(f"{name} / {reference}", ratio, bar)


async def check_tiers(arguments: Namespace) -> bool:
    prompts = make_prompts(arguments)
    outputs: dict[str, list[TimedOutput]] = {"computed": [], "engine": []}
    with tempfile.TemporaryDirectory() as folder:
        async with await LocalRedisServer.start(max_bytes=SERVER_BYTES) as server:
            stores = {"redis": f"verifier.cache.redis={server.url}", "folder": f"verifier.cache.folder={folder}"}
            async with start_verifiers(arguments, 1, *stores.values()) as (_, router):
                for prompt in track(prompts, "tiers: prompts computed"):
                    outputs["computed"].append(await time_first_token(router, prompt))
                    outputs["engine"].append(await time_first_token(router, prompt))
                outputs["memory"] = [await time_first_token(router, prompt) for prompt in prompts]
                await asyncio.sleep(arguments.settle)
            for name, setting in track(stores.items(), "tiers: stores read"):
                async with start_verifiers(arguments, 1, setting) as (_, router):
                    outputs[name] = [await time_first_token(router, prompt) for prompt in prompts]
    met = check_outputs(outputs, "computed")
    for name, bar in TIER_BARS.items():
        met &= check_wait(outputs, name, "computed", bar)
    return met


async def check_killed(arguments: Namespace) -> bool:
    outputs: dict[str, list[TimedOutput]] = {}
    async with await LocalRedisServer.start(max_bytes=SERVER_BYTES) as server:
        for name, setting in {"recomputed": NO_CACHE, "cached": f"verifier.cache.redis={server.url}"}.items():
            async with start_verifiers(arguments, 2, setting) as (workers, router):
                prompts = track(make_prompts(arguments), f"killed: requests, {name}")
                outputs[name] = [await time_failover(workers, router, prompt) for prompt in prompts]
    return check_outputs(outputs, "recomputed") & check_wait(outputs, "cached", "recomputed", 1.0)


async def time_failover(workers: LocalWorkers, router: Router, prompt: Sequence[int]) -> TimedOutput:
    """Kill the verifier that is serving a request. Return the longest gap between tokens from then on."""
    await wait_until(lambda: router.models()[0].verifiers == 2, "both verifiers to be ready")
    cpu_before = cpu_seconds(workers)
    times: list[float] = []  # of the kill and of every later round
    tokens: list[int] = []
    async for event in router.generate(make_request(prompt, KILLED_OUTPUT_TOKENS)):
        if not isinstance(event, Committed):
            continue
        tokens += event.verdict.tokens
        if times:
            times.append(time.monotonic())
        elif len(tokens) >= KILL_AFTER_TOKENS:
            cpu_after = cpu_seconds(workers)
            await workers.kill(max(cpu_after, key=lambda name: cpu_after[name] - cpu_before[name]))
            times.append(time.monotonic())
    return TimedOutput(max(later - earlier for earlier, later in pairwise(times)), tuple(tokens))


def cpu_seconds(workers: LocalWorkers) -> dict[str, float]:
    """Return each verifier's CPU time, which shows which of them computed a prompt."""
    pids = {name: info.pid for name, info in workers.processes.items() if info.pid is not None}
    return {name: sum(psutil.Process(pid).cpu_times()[:2]) for name, pid in pids.items()}


async def check_slow_stores(arguments: Namespace) -> bool:
    with tempfile.TemporaryDirectory() as folder:
        async with await LocalRedisServer.start(max_bytes=SERVER_BYTES) as server:
            outputs = await slow_stores.measure(
                make_prompts(arguments),
                arguments.model,
                threads=arguments.threads,
                kv_tokens=kv_cache_tokens(arguments),
                url=server.url,
                folder=folder,
            )
    met = check_outputs(outputs, "computed")
    for name in outputs:
        if name != "computed":
            met &= check_wait(outputs, name, "computed", SLOW_STORE_BAR)
    return met


PARTS = {"tiers": check_tiers, "killed": check_killed, "slow": check_slow_stores}


if __name__ == "__main__":
    sys.exit(main())
