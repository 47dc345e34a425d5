"""What a full house does: more chats than the KV state holds, and long prompts beside answers under way.

**Chats without max_tokens.** 200 at once on verifiers whose KV state holds a fixed number of them at the length they
turn out to have: all of them, eight, and barely the longest. None may be lost or say a token differently, and with room
for eight they must be done nearly as fast as when they are offered eight at a time. The engine is a table with steps of
a fixed time, so what is computed again costs what it would.

**Long prompts beside answers** (the demo model). While eight answers are under way, prompts of 4,000 tokens arrive, one
after the other. The gaps between tokens are then to be three times what they are alone (``verifier.target_itl_ms``);
99 of 100 tokens must come within twice that.

**Equal prompts that arrive together** (the demo model). Computed in equal parts, all eight would have their first token
when the last one has it now; the mean must be at most 0.7 of that.

**Clients that leave.** 5,000 requests, three of ten cancelled on the way, of a KV state that is too small for them: no
page, session, task or descriptor is left over.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import time
from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import httpx
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient, Generation, Speculation

from bench.lib.arguments import NO_PREFIX_CACHING, parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from tests.e2e.test_leaks import leave_nothing_behind

TABLE = "fake:step_ms=5,row_ms=0.7,eos=0.01"
PLAIN = Speculation(mode="off")
HELD = 8
THROUGHPUT_BAR, GAP_BAR, FIRST_BAR = 0.9, 2.0, 0.7
TARGET = 3.0  # times the step of the answers alone
LONG_PROMPT, LONG_PROMPTS = 4000, 3
EQUAL_PROMPT = 800
ALONE_S = 10.0
PATIENCE_S = 1800.0


@dataclass(frozen=True, slots=True)
class Chats:
    """What became of them all."""

    answers: Sequence[Generation]
    seconds: float
    first_s: Sequence[float]  # from asking to the first token
    verifier: Mapping[str, Any]  # as the router's status has it

    @property
    def speed(self) -> float:
        return sum(answer.usage.completion_tokens for answer in self.answers) / self.seconds

    @property
    def lengths(self) -> list[int]:
        return [answer.usage.prompt_tokens + answer.usage.completion_tokens for answer in self.answers]


async def chats(cluster: LocalCluster, count: int, at_once: int, label: str) -> Chats:
    """Ask for so many answers, none with a limit of its own. Raises whatever one of them ends with."""
    places, first_s = asyncio.Semaphore(at_once), [0.0] * count

    async def chat(client: AsyncClient, number: int) -> Generation:
        async with places:
            asked = time.monotonic()
            messages = [{"role": "user", "content": f"{number}: what does a full house do?"}]
            async with client.stream(messages=messages, seed=number, speculation=PLAIN, timeout=PATIENCE_S) as stream:
                async for _ in stream:
                    first_s[number] = first_s[number] or time.monotonic() - asked
                done()
                return await stream.result()

    before = await verifier_of(cluster)
    with progress(label, count) as done:
        async with AsyncClient(cluster.grpc_address) as client:
            started = time.monotonic()
            answers = await asyncio.gather(*(chat(client, number) for number in range(count)))
            seconds = time.monotonic() - started
    after = await verifier_of(cluster)
    counted = {name: after[name] - before[name] for name in ("preemptions", "recomputed_tokens")}
    out = Chats(answers, seconds, first_s, counted)
    waits = statistics.quantiles(first_s, n=20)
    print(
        f"{label}: {out.speed:.0f} tokens/s, {counted['preemptions']} preemptions, {counted['recomputed_tokens']} of "
        f"{sum(out.lengths)} tokens computed again; first token after {statistics.median(first_s):.2g} s, 95 % within "
        f"{waits[-1]:.2g} s",
        flush=True,
    )
    return out


async def verifier_of(cluster: LocalCluster) -> Mapping[str, Any]:
    """The only verifier, as the router sees it."""
    async with httpx.AsyncClient(base_url=cluster.http_url, timeout=10) as http:
        status = (await http.get("/internal/status")).json()
    (found,) = [worker for worker in status["stats"]["workers"] if worker["side"] == "verifier"]
    return found  # type: ignore[no-any-return]


def house(model: str, threads: int, *settings: str) -> LocalCluster:
    """A cluster without drafts."""
    return LocalCluster(ClusterSpec(model=model, drafts=0, threads=threads, settings=settings))


async def full_house(count: int, threads: int) -> bool:
    """More chats than fit."""
    async with house(TABLE, threads) as cluster:
        never = await chats(cluster, count, count, f"{count} chats, KV for all")
    mean, longest = statistics.fmean(never.lengths), max(never.lengths)
    print(f"a chat has {mean:.0f} tokens, the longest {longest}")
    async with house(TABLE, threads, f"verifier.engine.kv_tokens={round(HELD * mean)}") as cluster:
        paced = await chats(cluster, count, HELD, f"the same {HELD} at a time, KV for {HELD}")
        sometimes = await chats(cluster, count, count, f"all at once, KV for {HELD}")
    async with house(TABLE, threads, f"verifier.engine.kv_tokens={longest + 32}") as cluster:
        often = await chats(cluster, count, count, f"all at once, KV for {(longest + 32) / mean:.1f}")
    said = [answer.token_ids for answer in never.answers]
    differing = sum(
        one != answer.token_ids
        for other in (paced, sometimes, often)
        for one, answer in zip(said, other.answers, strict=True)
    )
    print(f"bar: chats lost or that differ: {differing} of {3 * count} {'MISSED' if differing else 'met'}")
    faster = sometimes.speed / paced.speed
    met = faster >= THROUGHPUT_BAR
    word = "met" if met else "MISSED"
    print(f"bar: throughput over that of {HELD} at a time at least {THROUGHPUT_BAR}: {faster:.2f} {word}", flush=True)
    return met and not differing


async def gaps(client: AsyncClient, seed: int, stop: asyncio.Event) -> list[tuple[float, float]]:
    """When tokens of an endless answer came, and how long after the one before, in seconds, until told to stop."""
    seen: list[tuple[float, float]] = []
    stream = client.stream(
        f"Tell me about the number {seed}.", seed=seed, max_tokens=4096, ignore_eos=True, speculation=PLAIN
    )
    async with stream:
        last = 0.0
        async for _ in stream:
            now = time.monotonic()
            if last:
                seen.append((now, now - last))
            last = now
            if stop.is_set():
                break
    return seen


def prompt_of(length: int, number: int) -> list[int]:
    """Token ids that no other number's prompt begins with."""
    return [1000 + (number * 7919 + place * 31) % 20000 for place in range(length)]


async def beside_long_prompts(cluster: LocalCluster) -> bool:
    """Gaps between tokens of eight answers, alone and while long prompts are computed."""
    async with AsyncClient(cluster.grpc_address) as client:
        stop = asyncio.Event()
        running = [asyncio.create_task(gaps(client, seed, stop)) for seed in range(HELD)]
        await asyncio.sleep(2 * ALONE_S)
        arrived = time.monotonic()
        for number in range(LONG_PROMPTS):
            await client.generate(prompt_of(LONG_PROMPT, number), max_tokens=1, speculation=PLAIN)
        took = time.monotonic() - arrived
        stop.set()
        seen = [each for answer in await asyncio.gather(*running) for each in answer]
    alone = statistics.median(gap for at, gap in seen if arrived - ALONE_S < at < arrived)
    beside = [gap for at, gap in seen if at > arrived]
    slowest = statistics.quantiles(beside, n=100)[-1]
    ratio = slowest / (TARGET * alone)
    print(
        f"{HELD} answers: a token every {1e3 * alone:.0f} ms alone; while {LONG_PROMPTS} prompts of {LONG_PROMPT} "
        f"tokens are computed, in {took / LONG_PROMPTS:.1f} s each, every {1e3 * statistics.median(beside):.0f} ms, "
        f"99 % within {1e3 * slowest:.0f} ms"
    )
    met = ratio <= GAP_BAR
    print(f"bar: 99 % of gaps over the target at most {GAP_BAR}: {ratio:.2f} {'met' if met else 'MISSED'}", flush=True)
    return met


async def equal_prompts(cluster: LocalCluster) -> bool:
    """First tokens of eight equal prompts that arrive together."""

    async def first(client: AsyncClient, number: int) -> float:
        asked = time.monotonic()
        await client.generate(prompt_of(EQUAL_PROMPT, 100 + number), max_tokens=1, speculation=PLAIN)
        return time.monotonic() - asked

    async with AsyncClient(cluster.grpc_address) as client:
        took = await asyncio.gather(*(first(client, number) for number in range(HELD)))
    ratio = statistics.fmean(took) / max(took)
    met = ratio <= FIRST_BAR
    print(f"{HELD} prompts of {EQUAL_PROMPT} tokens together: first tokens after {min(took):.1f} to {max(took):.1f} s")
    print(f"bar: their mean over the last at most {FIRST_BAR}: {ratio:.2f} {'met' if met else 'MISSED'}", flush=True)
    return met


async def measure(arguments: Namespace) -> bool:
    met = await full_house(arguments.chats, arguments.threads)
    async with house(arguments.model, arguments.threads, NO_PREFIX_CACHING) as cluster:
        met &= await beside_long_prompts(cluster)
        met &= await equal_prompts(cluster)
    print(await leave_nothing_behind(arguments.requests), flush=True)
    return met


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--chats", type=int, default=200, help="at once (default: %(default)s)")
    options.add_argument("--requests", type=int, default=5000, help="of clients that leave (default: %(default)s)")
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
