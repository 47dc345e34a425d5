"""Batch speed of quantised targets, and the gain from drafting with a 4-bit copy."""

import asyncio
import time
from argparse import Namespace
from collections.abc import Sequence
from itertools import cycle, islice

from bench.lib import stats
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.native_peers.llama_cpp.server import LlamaCpp, llama_server
from bench.speculation.pair.client import DEFAULT, Response
from bench.speculation.pair.pairs import check_identical, round_summary
from bench.speculation.pair.testbed import Testbed, start_testbed
from bench.speculation.pair.workload import with_background

NUM_STREAMS = 16


def _with(arguments: Namespace, **changes: object) -> Namespace:
    return Namespace(**vars(arguments) | changes)


async def self_drafting(arguments: Namespace) -> bool:
    async with start_testbed("bf16", _with(arguments, draft_model="self")) as bed:
        pairs = [await bed.pair(prompt) for prompt in bed.prompts]
    plain, drafted = [pair.plain.rate for pair in pairs], [pair.default.rate for pair in pairs]
    print(f"{len(pairs)} prompts x {bed.max_tokens} tokens: {stats.spread(plain)} -> {stats.spread(drafted)} tokens/s")
    print(round_summary(pair.default for pair in pairs))
    identical = check_identical([(pair.plain, pair.default) for pair in pairs])
    return stats.goal_at_least("speedup over plain decoding", stats.ratio(drafted, plain), 1.4) and identical


async def compare_with_llama_cpp(arguments: Namespace, *, quantisation: str) -> bool:
    target = await asyncio.to_thread(converted, arguments.model, quantisation)
    async with start_testbed("gguf", _with(arguments, model=target)) as bed:
        print(f"{quantisation}; {bed.cluster.cpu_allocation}")
        async with llama_server(target, threads=bed.engine_config("verifier")["threads"], slots=NUM_STREAMS) as server:
            return await _streams(bed, server)


async def _streams(bed: Testbed, server: LlamaCpp) -> bool:
    """Both sides prefill every prompt, which llama.cpp's time includes and ours therefore does too."""
    ours, theirs = [], []
    prompts = cycle(bed.prompts)
    for _ in range(stats.MIN_REPEATS):
        batch = [with_background(prompt, 0) for prompt in islice(prompts, NUM_STREAMS)]
        started = time.perf_counter()
        responses: Sequence[Response] = await asyncio.gather(
            *(bed.client.complete(prompt, DEFAULT, bed.short_tokens, ignore_eos=True) for prompt in batch)
        )
        ours.append(sum(len(response.tokens) for response in responses) / (time.perf_counter() - started))
        assert not any(response.cached_tokens for response in responses)
        theirs.append(await server.speed([response.prompt_tokens for response in responses], bed.short_tokens))
    rates = f"{stats.spread(ours)}, llama.cpp {stats.spread(theirs)} tokens/s"
    print(f"{NUM_STREAMS} streams x {bed.short_tokens} tokens, prefill included: {rates}")
    return stats.goal_at_least(f"{NUM_STREAMS} streams relative to llama.cpp", stats.ratio(ours, theirs), 2)
