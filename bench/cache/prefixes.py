"""How soon an answer goes on whose beginning was computed before, by where that is kept.

The demo model and prompts of 4,000 tokens, without drafts. Every answer must be the same, however it came to be.

- ``tiers``: each prompt is computed, then read from the engine's own pages, from host memory after others took these,
  from Redis, and from a folder, the last two by a verifier that has just started. The bars: Redis and folder take at
  most 0.1 of the time that computing takes, host memory at most 0.03.
- ``killed``: of two verifiers that share a Redis, the one that answers is killed with SIGKILL; how long until the next
  token, beside two that keep nothing and so compute all of it again.
- ``slow``: see ``slow_stores``. The bar: where reading would take twice as long as computing, the first token takes at
  most 1.1 of computing.

There are bars from five requests on; on a slow machine ``--tokens 500 --requests 1 --part killed`` tells something
within two minutes.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise
from typing import NamedTuple

import psutil
from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec
from paceline.redis_client.local_server import LocalRedisServer
from paceline.router.router import Router
from paceline.types.requests import Committed, Request, SamplingRequest

from bench.cache import slow_stores
from bench.lib import stats
from bench.lib.arguments import parser
from bench.lib.harness import OFF, connected
from bench.lib.report import benchmark_run
from tests.waiting import until

BARS = {"memory": 0.03, "redis": 0.1, "folder": 0.1}
KV_SHARE = 1.5  # of a prompt: there is room for one, and not for two
SERVER_BYTES = 2 << 30
KILLED_AFTER, ANSWER_TOKENS = 16, 96  # it must not have come to its end before it is killed
LIMIT_S = 900.0
NOTHING_KEPT = "verifier.cache.memory_bytes=0"


class Answer(NamedTuple):
    """Seconds that were waited for, and tokens."""

    seconds: float
    tokens: tuple[int, ...]


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--tokens", type=int, default=4000, help="of the prompts (default: %(default)s)")
    options.add_argument("--requests", type=int, default=stats.MIN_REPEATS, help="prompts (default: %(default)s)")
    options.add_argument("--settle", type=float, default=5.0, help="seconds for writing (default: %(default)s)")
    options.add_argument("--part", choices=PARTS, action="append", help="by default all")
    with benchmark_run(options) as arguments:
        met = [asyncio.run(PARTS[name](arguments)) for name in arguments.part or PARTS]
    return 0 if all(met) or not arguments.check else 1


def prompt_of(length: int, number: int) -> list[int]:
    """Token ids that no other number's prompt begins with."""
    return [1000 + (number * 7919 + place * 31) % 20000 for place in range(length)]


@asynccontextmanager
async def started(arguments: Namespace, verifiers: int, *settings: str) -> AsyncIterator[tuple[LocalWorkers, Router]]:
    """New verifiers, whose KV state holds one prompt at a time, and which are warm."""
    held = round(KV_SHARE * arguments.tokens) + 64
    given = (f"verifier.engine.kv_tokens={held}", "verifier.cache.write=through", *settings)
    spec = ClusterSpec(model=arguments.model, verifiers=verifiers, drafts=0, threads=arguments.threads, settings=given)
    async with LocalWorkers(spec) as workers, connected(workers) as router:
        for number in range(verifiers):
            await ask(router, prompt_of(64, arguments.requests + number))
        yield workers, router


def request_of(prompt: Sequence[int], max_tokens: int) -> Request:
    sampling = SamplingRequest(temperature=0.0, max_tokens=max_tokens, ignore_eos=True)
    return Request(tokens=tuple(prompt), sampling=sampling, speculation=OFF, timeout_s=LIMIT_S)


async def ask(router: Router, prompt: Sequence[int]) -> Answer:
    """How long until the first token, and the first eight."""
    began, first_s, tokens = time.monotonic(), 0.0, list[int]()
    async for event in router.generate(request_of(prompt, 8)):
        if isinstance(event, Committed):
            first_s = first_s or time.monotonic() - began
            tokens += event.verdict.tokens
    return Answer(first_s, tuple(tokens))


# From every tier ------------------------------------------------------------------------------------------------------


async def tiers(arguments: Namespace) -> bool:
    """The first part."""
    prompts = [prompt_of(arguments.tokens, number) for number in range(arguments.requests)]
    seen: dict[str, list[Answer]] = {"computed": [], "engine": []}
    with tempfile.TemporaryDirectory() as folder:
        async with await LocalRedisServer.start(max_bytes=SERVER_BYTES) as server:
            kept = {"redis": f"verifier.cache.redis={server.url}", "folder": f"verifier.cache.folder={folder}"}
            async with started(arguments, 1, *kept.values()) as (_, router):
                for prompt in prompts:
                    seen["computed"].append(await ask(router, prompt))
                    seen["engine"].append(await ask(router, prompt))
                seen["memory"] = [await ask(router, prompt) for prompt in prompts]
                await asyncio.sleep(arguments.settle)  # what waits is written
            for name, setting in kept.items():
                async with started(arguments, 1, setting) as (_, router):
                    seen[name] = [await ask(router, prompt) for prompt in prompts]
    met = same(seen)
    for name, bar in BARS.items():
        met &= compared(f"{name} over computed", seen[name], seen["computed"], bar)
    return met


def same(seen: dict[str, list[Answer]]) -> bool:
    """Print what was waited for, and whether all answers are those of the first kind."""
    first, met = next(iter(seen.values())), True
    for name, answers in seen.items():
        print(f"{name}: next token after {stats.millis([each.seconds for each in answers])} ms", flush=True)
        differing = sum(one.tokens != other.tokens for one, other in zip(answers, first, strict=True))
        if differing:
            print(f"bar: answers that differ from computed ones: {differing} MISSED")
            met = False
    return met


def compared(name: str, ours: Sequence[Answer], theirs: Sequence[Answer], bar: float) -> bool:
    """Whether a bar is met; with few answers the estimate has no interval."""
    pairs = [each.seconds for each in ours], [each.seconds for each in theirs]
    if len(ours) >= stats.MIN_REPEATS:
        return stats.at_most(name, stats.ratio(*pairs), bar)
    return stats.at_most(name, sum(pairs[0]) / sum(pairs[1]) if ours else None, bar)


# Killed in the middle -------------------------------------------------------------------------------------------------


async def killed(arguments: Namespace) -> bool:
    """The second part."""
    seen: dict[str, list[Answer]] = {}
    async with await LocalRedisServer.start(max_bytes=SERVER_BYTES) as server:
        for name, setting in {"recomputed": NOTHING_KEPT, "cached": f"verifier.cache.redis={server.url}"}.items():
            async with started(arguments, 2, setting) as (workers, router):
                seen[name] = []
                for number in range(arguments.requests):
                    await both_up(router)
                    seen[name].append(await interrupted(workers, router, prompt_of(arguments.tokens, number)))
    met = same(seen)
    return met & compared("killed: cached over recomputed", seen["cached"], seen["recomputed"], 1.0)


async def interrupted(workers: LocalWorkers, router: Router, prompt: Sequence[int]) -> Answer:
    """Kill whoever answers, in the middle of it; the longest wait from then on, and all tokens."""
    before, times, tokens = spent(workers), list[float](), list[int]()
    async for event in router.generate(request_of(prompt, ANSWER_TOKENS)):
        if not isinstance(event, Committed):
            continue
        tokens += event.verdict.tokens
        if times:
            times.append(time.monotonic())
        elif len(tokens) >= KILLED_AFTER:
            after = spent(workers)
            await workers.kill(max(after, key=lambda name: after[name] - before[name]))
            times.append(time.monotonic())
    return Answer(max(later - earlier for earlier, later in pairwise(times)), tuple(tokens))


def spent(workers: LocalWorkers) -> dict[str, float]:
    """CPU seconds of each verifier, which tell who computed a prompt."""
    up = {name: info.pid for name, info in workers.processes.items() if info.pid is not None}
    return {name: sum(psutil.Process(pid).cpu_times()[:2]) for name, pid in up.items()}


async def both_up(router: Router) -> None:
    """Wait for the one that was killed."""
    await until(lambda: router.models()[0].verifiers == 2, "both verifiers to be up")


# Slow stores ----------------------------------------------------------------------------------------------------------


async def slow(arguments: Namespace) -> bool:
    """The third part."""
    prompts = [prompt_of(arguments.tokens, number) for number in range(arguments.requests)]
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(await LocalRedisServer.start(max_bytes=SERVER_BYTES))
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        kv_tokens = round(KV_SHARE * arguments.tokens) + 64
        seen = await slow_stores.measured(
            prompts, arguments.model, threads=arguments.threads, kv_tokens=kv_tokens, url=server.url, folder=folder
        )
    found = {name: [Answer(*each) for each in answers] for name, answers in seen.items()}
    met = same(found)
    for name in list(found)[1:]:
        met &= compared(f"{name} over computed", found[name], found["computed"], 1.1)
    return met


PARTS = {"tiers": tiers, "killed": killed, "slow": slow}


if __name__ == "__main__":
    sys.exit(main())
