"""Preemption under KV cache pressure, chunked prefill beside running requests, and leaks.

Preemption. 200 concurrent chats without max_tokens run on a KV cache that holds all of them, eight of mean length, or
barely the longest. The fake engine's steps take a fixed time per row, so recomputation has a realistic cost.
Bars: no chat is lost or changes a token; with a cache for eight, throughput is at least 0.9 of that of a client that
sends eight at a time.

Chunked prefill (real model). Prompts of 4,000 tokens arrive one after another while eight requests decode. The default
verifier.target_itl_ms is three times the inter-token latency (ITL) without prefill.
Bar: the p99 ITL is at most twice that target.

Prefill order (real model). Eight prompts of equal length arrive together. If they were prefilled in equal parts, each
would wait as long as the last does.
Bar: the mean time to first token (TTFT) is at most 0.7 of the longest.

Leaks. 5,000 requests run on a KV cache that is too small for them, and 30 % are marked for cancellation. The run fails
if a KV page, session, task or file descriptor leaks.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import time
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import httpx
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient, Generation, Speculation

from bench.lib import stats
from bench.lib.arguments import NO_PREFIX_CACHING, SampleSize, parser
from bench.lib.leaks import check_for_leaks
from bench.lib.progress import progress, track
from bench.lib.report import benchmark_run

FAKE_MODEL = "fake:step_ms=5,row_ms=0.7,eos=0.01"
NO_SPECULATION = Speculation(mode="off")
BATCH_SIZE = 8
CHAT_TIMEOUT_S = 1800.0
TARGET_ITL_FACTOR = 3.0
LONG_PROMPT_TOKENS = 4000
NUM_LONG_PROMPTS = 3
QUICK_NUM_LONG_PROMPTS = 1
BASELINE_S = 10.0  # of decoding without prefill, after a warm-up of the same length
QUICK_BASELINE_S = 2.0
EQUAL_PROMPT_TOKENS = 800
MIN_THROUGHPUT_RATIO = 0.9
MAX_ITL_RATIO = 2.0
MAX_TTFT_RATIO = 0.7


@dataclass(frozen=True, slots=True)
class Chats:
    responses: Sequence[Generation]
    duration_s: float

    @property
    def tokens_per_s(self) -> float:
        return sum(response.usage.completion_tokens for response in self.responses) / self.duration_s

    @property
    def lengths(self) -> list[int]:
        return [response.usage.prompt_tokens + response.usage.completion_tokens for response in self.responses]


def cluster_without_drafts(model: str, threads: int, *settings: str) -> LocalCluster:
    return LocalCluster(ClusterSpec(model=model, drafts=0, threads=threads, settings=settings))


async def verifier_status(cluster: LocalCluster) -> Any:
    async with httpx.AsyncClient(base_url=cluster.http_url, timeout=10, trust_env=False) as http:
        status = (await http.get("/internal/status")).json()
    (verifier,) = [worker for worker in status["stats"]["workers"] if worker["side"] == "verifier"]
    return verifier


async def run_chats(cluster: LocalCluster, num_chats: int, concurrency: int, label: str) -> Chats:
    """Run chats without ``max_tokens`` and print a summary. A chat that fails raises its error."""
    slots = asyncio.Semaphore(concurrency)
    ttft_s: dict[int, float] = {}

    async def chat(client: AsyncClient, index: int) -> Generation:
        async with slots:
            sent = time.monotonic()
            messages = [{"role": "user", "content": f"{index}: what does a full house do?"}]
            stream = client.stream(messages=messages, seed=index, speculation=NO_SPECULATION, timeout=CHAT_TIMEOUT_S)
            async with stream:
                async for _ in stream:
                    ttft_s.setdefault(index, time.monotonic() - sent)
                step()
                return await stream.result()

    before = await verifier_status(cluster)
    with progress(label, num_chats) as step:
        async with AsyncClient(cluster.grpc_address) as client:
            started = time.monotonic()
            responses = await asyncio.gather(*(chat(client, index) for index in range(num_chats)))
            chats = Chats(responses, time.monotonic() - started)
    after = await verifier_status(cluster)
    p95_s = statistics.quantiles(ttft_s.values(), n=20)[-1]
    print(
        f"{label}: {chats.tokens_per_s:.0f} tokens/s, {after['preemptions'] - before['preemptions']} preemptions, "
        f"{after['recomputed_tokens'] - before['recomputed_tokens']} of {sum(chats.lengths)} tokens recomputed; TTFT "
        f"median {statistics.median(ttft_s.values()):.1f} s, p95 {p95_s:.1f} s",
        flush=True,
    )
    return chats


async def measure_preemption(num_chats: int, threads: int) -> bool:
    async with cluster_without_drafts(FAKE_MODEL, threads) as cluster:
        reference = await run_chats(cluster, num_chats, num_chats, f"{num_chats} chats at once, KV cache for all")
    mean_tokens = statistics.fmean(reference.lengths)
    print(f"chat length: mean {mean_tokens:.0f} tokens, maximum {max(reference.lengths)}")
    kv_tokens = round(BATCH_SIZE * mean_tokens)
    async with cluster_without_drafts(FAKE_MODEL, threads, f"verifier.engine.kv_tokens={kv_tokens}") as cluster:
        paced = await run_chats(cluster, num_chats, BATCH_SIZE, f"{BATCH_SIZE} at a time, KV cache for {BATCH_SIZE}")
        unpaced = await run_chats(cluster, num_chats, num_chats, f"all at once, KV cache for {BATCH_SIZE}")
    kv_tokens = max(reference.lengths) + 32
    async with cluster_without_drafts(FAKE_MODEL, threads, f"verifier.engine.kv_tokens={kv_tokens}") as cluster:
        label = f"all at once, KV cache for {kv_tokens / mean_tokens:.1f}"
        tightest = await run_chats(cluster, num_chats, num_chats, label)
    num_changed = sum(
        response.token_ids != expected.token_ids
        for chats in (paced, unpaced, tightest)
        for response, expected in zip(chats.responses, reference.responses, strict=True)
    )
    met = stats.bars({f"chats lost or changed: {num_changed} of {3 * num_chats}": not num_changed})
    ratio = unpaced.tokens_per_s / paced.tokens_per_s
    return stats.at_least(f"throughput, all at once / {BATCH_SIZE} at a time", ratio, MIN_THROUGHPUT_RATIO) and met


async def decode_until(stop: asyncio.Event, client: AsyncClient, seed: int) -> list[tuple[float, float]]:
    """Stream one long response, and return the arrival time and the ITL of each token after the first."""
    samples = []
    stream = client.stream(
        f"Tell me about the number {seed}.", seed=seed, max_tokens=4096, ignore_eos=True, speculation=NO_SPECULATION
    )
    async with stream:
        previous = 0.0
        async for _ in stream:
            now = time.monotonic()
            if previous:
                samples.append((now, now - previous))
            previous = now
            if stop.is_set():
                break
    return samples


def distinct_prompt(num_tokens: int, index: int) -> list[int]:
    """Return token ids that share no prefix with those of another ``index``."""
    return [1000 + (index * 7919 + position * 31) % 20000 for position in range(num_tokens)]


async def measure_chunked_prefill(cluster: LocalCluster, num_prompts: int, baseline_s: float) -> bool:
    async with AsyncClient(cluster.grpc_address) as client:
        stop = asyncio.Event()
        decoding = [asyncio.create_task(decode_until(stop, client, seed)) for seed in range(BATCH_SIZE)]
        for _ in track(("warm-up", "baseline"), "phases without prefill"):
            await asyncio.sleep(baseline_s)
        prefill_started = time.monotonic()
        for index in track(range(num_prompts), "long prompts"):
            await client.generate(distinct_prompt(LONG_PROMPT_TOKENS, index), max_tokens=1, speculation=NO_SPECULATION)
        prefill_s = (time.monotonic() - prefill_started) / num_prompts
        stop.set()
        samples = [sample for request in await asyncio.gather(*decoding) for sample in request]
    baseline_itl_s = statistics.median(itl for at, itl in samples if 0 < prefill_started - at < baseline_s)
    itls_s = [itl for at, itl in samples if at > prefill_started]
    p99_s = statistics.quantiles(itls_s, n=100)[-1]
    print(
        f"ITL of {BATCH_SIZE} running requests: median {1e3 * baseline_itl_s:.0f} ms without prefill; "
        f"median {1e3 * statistics.median(itls_s):.0f} ms and p99 {1e3 * p99_s:.0f} ms during the prefill of "
        f"{num_prompts} × {LONG_PROMPT_TOKENS} tokens ({prefill_s:.1f} s per prompt)"
    )
    return stats.at_most("p99 ITL / target ITL", p99_s / (TARGET_ITL_FACTOR * baseline_itl_s), MAX_ITL_RATIO)


async def measure_prefill_order(cluster: LocalCluster) -> bool:
    async def measure_ttft_s(client: AsyncClient, index: int) -> float:
        sent = time.monotonic()
        prompt = distinct_prompt(EQUAL_PROMPT_TOKENS, 100 + index)
        await client.generate(prompt, max_tokens=1, speculation=NO_SPECULATION)
        return time.monotonic() - sent

    async with AsyncClient(cluster.grpc_address) as client:
        ttft_s = await asyncio.gather(*(measure_ttft_s(client, index) for index in range(BATCH_SIZE)))
    print(f"{BATCH_SIZE} prompts of {EQUAL_PROMPT_TOKENS} tokens: TTFT {min(ttft_s):.1f} to {max(ttft_s):.1f} s")
    return stats.at_most("mean TTFT / longest TTFT", statistics.fmean(ttft_s) / max(ttft_s), MAX_TTFT_RATIO)


async def measure(arguments: Namespace) -> bool:
    met = await measure_preemption(arguments.chats, arguments.threads)
    num_long_prompts = QUICK_NUM_LONG_PROMPTS if arguments.quick else NUM_LONG_PROMPTS
    baseline_s = QUICK_BASELINE_S if arguments.quick else BASELINE_S
    async with cluster_without_drafts(arguments.model, arguments.threads, NO_PREFIX_CACHING) as cluster:
        met &= await measure_chunked_prefill(cluster, num_long_prompts, baseline_s)
        met &= await measure_prefill_order(cluster)
    print(await check_for_leaks(arguments.requests), flush=True)
    return met


def main() -> int:
    options = parser(__doc__)
    options.add_argument(
        "--chats", type=int, default=SampleSize(200, quick=24), help="concurrent chats (default: %(default)s)"
    )
    options.add_argument(
        "--requests",
        type=int,
        default=SampleSize(5000, quick=200),
        help="requests of the leak check (default: %(default)s)",
    )
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
