"""Plain decoding and prefill beside llama.cpp, on 4-bit files with the shapes of recent models and random weights.

Both servers get the same whole, uncached requests in turn: a short prompt with a long answer, and a long prompt with an
answer of one token.

Bars: each is at least 1.1 times as fast as llama.cpp. An idle verifier takes at most 1.1 times the file plus 800 MB.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from argparse import Namespace
from collections.abc import Awaitable, Callable, Sequence

import httpx

from bench.engine.families.random_files import random_file
from bench.engine.families.shapes import MODELS
from bench.lib import stats
from bench.lib.arguments import NO_PREFIX_CACHING, base_parser
from bench.lib.checkout import paceline_up
from bench.lib.idle_memory import resident_bytes
from bench.lib.machine import ROOT
from bench.lib.report import benchmark_run
from bench.native_peers.llama_cpp.programs import LLAMA_CPP
from bench.native_peers.llama_cpp.server import llama_server
from bench.native_peers.peer import RESPONSE_TIMEOUT_S

Complete = Callable[[Sequence[int], int], Awaitable[None]]  # takes a prompt and the number of tokens to generate

CASES = {"decoding": (2, 32), "prefill": (128, 1)}  # prompt and output tokens
MIN_SPEEDUP = 1.1
_TOKEN_IDS = range(1000, 200_000)


async def _compare(model: str, servers: Sequence[Complete], repeats: int) -> bool:
    rng, met = random.Random(0), True  # noqa: S311
    for complete in servers:
        await complete(rng.sample(_TOKEN_IDS, 64), 2)  # pages in the weights
    for case, (prompt_tokens, output_tokens) in CASES.items():
        ours, theirs = rates = [[0.0] * repeats for _ in servers]
        for turn in range(repeats):
            prompt = rng.sample(_TOKEN_IDS, prompt_tokens)
            for own_rates, complete in stats.alternating(turn, zip(rates, servers, strict=True)):
                started = time.perf_counter()
                await complete(prompt, output_tokens)
                own_rates[turn] = max(prompt_tokens, output_tokens) / (time.perf_counter() - started)
        print(f"{model}, {case}, tokens/s: Paceline {stats.spread(ours)}, llama.cpp {stats.spread(theirs)}")
        met &= stats.at_least(f"{model}, {case}, speed relative to llama.cpp", stats.ratio(ours, theirs), MIN_SPEEDUP)
    return met


async def _measure(model: str, arguments: Namespace) -> bool:
    file = random_file(model)
    options = ["--model", str(file), "--draft-model=none", f"--threads={arguments.threads}", "--set", NO_PREFIX_CACHING]
    with paceline_up(ROOT, options) as cluster:
        async with (
            llama_server(str(file), threads=arguments.threads) as peer,
            httpx.AsyncClient(base_url=cluster.addresses["http"], timeout=RESPONSE_TIMEOUT_S) as http,
        ):

            async def ours(prompt: Sequence[int], num_tokens: int) -> None:
                plain = {"temperature": 0, "ignore_eos": True, "speculation": {"mode": "off"}}
                body = {"model": model, "prompt": prompt, "max_tokens": num_tokens, **plain}
                usage = (await http.post("/v1/completions", json=body)).raise_for_status().json()["usage"]
                assert usage["completion_tokens"] == num_tokens, usage

            async def theirs(prompt: Sequence[int], num_tokens: int) -> None:
                completion = await peer.complete(prompt, num_tokens, ignore_eos=True)
                assert len(completion.tokens) == num_tokens, completion

            met = await _compare(model, (ours, theirs), arguments.repeats)
        idle_mb, file_mb = resident_bytes(cluster.service_processes()["verifier"]) / 1e6, file.stat().st_size / 1e6
    print(f"{model}: file {file_mb:.0f} MB, idle verifier {idle_mb:.0f} MB")
    return stats.at_most(f"{model}, idle memory relative to its limit", idle_mb / (1.1 * file_mb + 800), 1) and met


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS), help="(default: all)")
    options.add_argument("--threads", type=int, default=2, help="CPU threads per engine (default: 2)")
    options.add_argument("--repeats", type=int, default=5, help="of each case (default: 5)")
    with benchmark_run(options) as arguments:
        print(f"llama.cpp: {LLAMA_CPP.origin()}")
        met = [asyncio.run(_measure(model, arguments)) for model in arguments.models]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
