"""Plain decoding throughput of the whole cluster against transformers and llama.cpp, with the same threads.

The engines take turns while the others idle: prompt by prompt with one session, and batch by batch with 16. Decoding is
greedy, all outputs have the same length, and prefix caching is off. --quick also shortens the prompts, so its figures
are not comparable with a full run's.

transformers runs `generate`, batched and left-padded for 16 sessions, in whichever of bfloat16 and float32 is faster on
this machine. Its continuous batching is printed without a bar. llama.cpp runs the demo model in Q4_1, and serves 16
sessions with 8 or 16 slots, whichever is faster. It is built on first use, as in `native_peers`.

Bars, for 1 and for 16 sessions:
  - bfloat16 over transformers: 2.4 and 2.1 on a processor with bfloat16 dot products, otherwise 2.2 and 2.7.
  - The fastest quantised weights over llama.cpp: 1.1 and 3.5. The other weights are printed without a bar.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial

from paceline.config.common import WEIGHTS
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient, Speculation

from bench.lib import machine, stats
from bench.lib.arguments import NO_PREFIX_CACHING, SampleSize, mixed, parser
from bench.lib.in_process import BFLOAT16, HuggingFace
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.native_peers.llama_cpp.server import LlamaCpp, llama_server

PACELINE = "Paceline"
TRANSFORMERS = "transformers"
LLAMA_CPP = "llama.cpp"
NO_SPECULATION = Speculation(mode="off")
BATCH_SIZE = 16
LLAMA_CPP_BATCH_SLOTS = (8, BATCH_SIZE)
# Each pair of bars is for one session and for a batch.
TRANSFORMERS_BARS_WITH_BF16_DOT = (2.4, 2.1)
TRANSFORMERS_BARS = (2.2, 2.7)
LLAMA_CPP_BARS = (1.1, 3.5)
SINGLE_SESSION_GOAL = 2.6  # over transformers
DTYPE_TRIAL_TOKENS = 16
QUICK_PROMPT_TOKENS = 8
MAX_ATTEMPTS = 4
CONTINUOUS_BATCHING_TIMEOUT_S = 300.0

Prompt = Sequence[int]
RunBatch = Callable[[Sequence[Prompt]], Awaitable[float]]
"""Generates for all prompts concurrently, and returns the tokens/s."""
Rates = dict[str, list[float]]
"""Paired samples of tokens/s, by engine."""


async def paceline_tokens_per_s(client: AsyncClient, prompts: Sequence[Prompt], num_tokens: int) -> float:
    started = time.perf_counter()
    requests = [
        client.generate(prompt, temperature=0.0, max_tokens=num_tokens, ignore_eos=True, speculation=NO_SPECULATION)
        for prompt in prompts
    ]
    responses = await asyncio.gather(*requests)
    return sum(response.usage.completion_tokens for response in responses) / (time.perf_counter() - started)


async def measure_in_turn(label: str, engines: Mapping[str, RunBatch], batches: Sequence[Sequence[Prompt]]) -> Rates:
    rates: Rates = {name: [] for name in engines}
    for run_batch in track(engines.values(), f"{label}, warm-up"):
        await run_batch(batches[0])
    for batch, name in track([(batch, name) for batch in batches for name in engines], label):
        rates[name].append(await engines[name](batch))
    summary = ", ".join(f"{name} {stats.spread(samples)}" for name, samples in rates.items())
    print(f"{label}: tokens/s {summary}", flush=True)
    return rates


class RetrySlowBatches:
    """Repeats a batch whose throughput is below half of the engine's median so far.

    llama.cpp sometimes runs at a fraction of its usual speed, for an unknown reason. That must not favour Paceline.
    """

    def __init__(self, run_batch: RunBatch) -> None:
        self._run_batch = run_batch
        self._rates: list[float] = []

    async def __call__(self, prompts: Sequence[Prompt]) -> float:
        min_rate = statistics.median(self._rates or [0.0]) / 2
        rate = 0.0
        for _ in range(MAX_ATTEMPTS):
            rate = max(rate, await self._run_batch(prompts))
            if rate >= min_rate:
                break
        self._rates.append(rate)
        return rate


class Comparison:
    """Measures each of Paceline's weight formats against the other engines, on the same prompt tokens."""

    def __init__(self, arguments: Namespace, transformers: HuggingFace, servers: Sequence[LlamaCpp]) -> None:
        self.prompts: list[Prompt] = []
        self._arguments = arguments
        self._transformers = transformers
        self._llama_cpp_by_slots = {
            server.slots: RetrySlowBatches(partial(server.speed, num_tokens=arguments.tokens)) for server in servers
        }
        self._single_rates: dict[str, Rates] = {}  # by weight format
        self._batch_rates: dict[str, Rates] = {}

    async def measure(self, weights: str) -> None:
        arguments = self._arguments
        spec = ClusterSpec(
            model=arguments.model,
            drafter_checkpoint="none",
            threads=arguments.threads,
            settings=(NO_PREFIX_CACHING,),
            weights=None if weights == BFLOAT16 else weights,
        )
        async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
            self.prompts = self.prompts or await self._tokenise_prompts(client)
            singles = [[prompt] for prompt in self.prompts[: arguments.prompts]]
            batches = [self.prompts[:BATCH_SIZE]] * arguments.repeats
            paceline = {PACELINE: partial(paceline_tokens_per_s, client, num_tokens=arguments.tokens)}
            engines = paceline | await self._transformers_for(weights, singles[0]) | self._llama_cpp_with((1,))
            self._single_rates[weights] = await measure_in_turn(f"1 session, {weights}", engines, singles)
            engines = paceline | await self._transformers_for(weights, batches[0])
            engines |= self._llama_cpp_with(LLAMA_CPP_BATCH_SLOTS)
            self._batch_rates[weights] = await measure_in_turn(f"{BATCH_SIZE} sessions, {weights}", engines, batches)

    async def _tokenise_prompts(self, client: AsyncClient) -> list[Prompt]:
        prompts: list[Prompt] = []
        for text in mixed(max(BATCH_SIZE, self._arguments.prompts)):
            messages = [{"role": "user", "content": text}]
            response = await client.generate(messages=messages, max_tokens=1, speculation=NO_SPECULATION)
            token_ids = response.started.prompt_token_ids
            prompts.append(token_ids[-QUICK_PROMPT_TOKENS:] if self._arguments.quick else token_ids)
        return prompts

    async def _transformers_for(self, weights: str, trial_batch: Sequence[Prompt]) -> dict[str, RunBatch]:
        """Return transformers in its faster dtype for this batch size. It is not compared with quantised weights."""
        if weights != BFLOAT16:
            return {}
        num_tokens = self._arguments.tokens
        await self._transformers.choose(trial_batch, num_tokens if self._arguments.quick else DTYPE_TRIAL_TOKENS)
        return {TRANSFORMERS: lambda prompts: self._transformers.batched(prompts, num_tokens)}

    def _llama_cpp_with(self, slot_counts: Sequence[int]) -> dict[str, RunBatch]:
        """Return a server for each slot count, or only the fastest once the bfloat16 batches have identified it."""
        engines: dict[str, RunBatch] = {
            f"{LLAMA_CPP} with {slots} slots": run_batch
            for slots, run_batch in self._llama_cpp_by_slots.items()
            if slots in slot_counts
        }
        if len(engines) > 1 and BFLOAT16 in self._batch_rates:
            name = fastest_llama_cpp(self._batch_rates[BFLOAT16])
            return {name: engines[name]}
        return engines

    def check_bars(self) -> bool:
        single = self._single_rates[BFLOAT16]
        batch = self._batch_rates[BFLOAT16]
        single_bar, batch_bar = TRANSFORMERS_BARS_WITH_BF16_DOT if machine.has_bf16_dots() else TRANSFORMERS_BARS
        ratio = stats.ratio(single[PACELINE], single[TRANSFORMERS])
        met = stats.at_least(
            f"1 session, speed relative to transformers generate (goal {SINGLE_SESSION_GOAL:g})", ratio, single_bar
        )
        ratio = stats.ratio(batch[PACELINE], batch[TRANSFORMERS])
        met &= stats.at_least(
            f"{BATCH_SIZE} sessions, speed relative to transformers' batched generate", ratio, batch_bar
        )
        single_bar, batch_bar = LLAMA_CPP_BARS
        met &= check_over_llama_cpp("1 session", self._single_rates, single_bar)
        met &= check_over_llama_cpp(f"{BATCH_SIZE} sessions", self._batch_rates, batch_bar)
        return met


def fastest_llama_cpp(rates: Rates) -> str:
    return max((name for name in rates if name.startswith(LLAMA_CPP)), key=lambda name: statistics.median(rates[name]))


def check_over_llama_cpp(label: str, rates_by_weights: Mapping[str, Rates], min_ratio: float) -> bool:
    """Print each weight format over llama.cpp's fastest setting, and apply the bar to the best quantised format."""
    ratios = {}
    for weights, rates in rates_by_weights.items():
        fastest = fastest_llama_cpp(rates)
        ratios[weights] = stats.ratio(rates[PACELINE], rates[fastest])
        print(f"{label}, {weights} relative to {fastest}: {ratios[weights]}")
    best = max((weights for weights in ratios if weights != BFLOAT16), key=lambda weights: ratios[weights].value)
    return stats.at_least(f"{label}, {best} relative to llama.cpp's Q4_1", ratios[best], min_ratio)


def describe_continuous_batching(prompts: Sequence[Prompt], arguments: Namespace, dtype: str) -> str:
    """Run transformers' continuous batching, and return its throughput or the reason why it failed."""
    request = {
        "model": arguments.model,
        "dtype": dtype,
        "threads": arguments.threads,
        "prompts": [list(prompt) for prompt in prompts],
        "num_tokens": arguments.tokens,
    }
    print("running transformers' continuous batching", file=sys.stderr, flush=True)
    try:
        process = subprocess.run(
            [sys.executable, "-m", "bench.serving.hf_continuous"],
            input=json.dumps(request),
            capture_output=True,
            text=True,
            timeout=CONTINUOUS_BATCHING_TIMEOUT_S,
            check=True,
        )
    except subprocess.TimeoutExpired:
        return f"timed out after {CONTINUOUS_BATCHING_TIMEOUT_S:.0f} s"
    except subprocess.CalledProcessError as error:
        return f"failed: {error.stderr.strip().splitlines()[-1:]}"
    result = json.loads(process.stdout.splitlines()[-1])
    return f"{result['num_tokens'] / result['duration_s']:.3g} tokens/s"


async def measure(arguments: Namespace) -> bool:
    transformers = await HuggingFace.start(arguments.model, arguments.threads)
    gguf = arguments.gguf or await asyncio.to_thread(converted, arguments.model, "Q4_1")
    async with AsyncExitStack() as stack:
        servers = [
            await stack.enter_async_context(llama_server(gguf, threads=arguments.threads, slots=slots))
            for slots in (1, *LLAMA_CPP_BATCH_SLOTS)
        ]
        comparison = Comparison(arguments, transformers, servers)
        for weights in (BFLOAT16, *WEIGHTS):
            await comparison.measure(weights)
    result = describe_continuous_batching(comparison.prompts[:BATCH_SIZE], arguments, transformers.dtype)
    print(f"transformers' continuous batching, {BATCH_SIZE} sessions: {result}")
    return comparison.check_bars()


def main() -> int:
    options = parser(__doc__)
    options.add_argument(
        "--prompts", type=int, default=SampleSize(12, quick=5), help="prompts with one session (default: %(default)s)"
    )
    options.add_argument(
        "--tokens", type=int, default=SampleSize(64, quick=8), help="output tokens per request (default: %(default)s)"
    )
    options.add_argument("--repeats", type=int, default=5, help="batches of 16 sessions (default: %(default)s)")
    options.add_argument("--gguf", metavar="FILE", help="model for llama.cpp (default: convert it to Q4_1)")
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
