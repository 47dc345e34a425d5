"""Decode, prefill and batch speed of quantised targets, and the gain from drafting with a 4-bit copy."""

from __future__ import annotations

import asyncio
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Sequence
from itertools import cycle, islice

from bench.lib import stats
from bench.serving.llama import LlamaCpp
from bench.speculation.pair import llama_cpp
from bench.speculation.pair.client import DEFAULT, PLAIN, Response, Speculation
from bench.speculation.pair.gguf_files import converted
from bench.speculation.pair.pairs import alternating, check_identical, log_progress, round_summary
from bench.speculation.pair.testbed import Testbed, start_testbed
from bench.speculation.pair.workload import WARM_UP, Prompt, with_background

NUM_STREAMS = 16
_PREFILL_WORDS = 400


def _with(arguments: Namespace, **changes: object) -> Namespace:
    return Namespace(**vars(arguments) | changes)


async def self_drafting(arguments: Namespace) -> bool:
    async with start_testbed("bf16", _with(arguments, draft_model="self")) as bed:
        pairs = [await bed.pair(prompt) for prompt in bed.prompts]
    plain, drafted = [pair.plain.rate for pair in pairs], [pair.default.rate for pair in pairs]
    print(f"{len(pairs)} prompts x {bed.max_tokens} tokens: {stats.spread(plain)} -> {stats.spread(drafted)} tokens/s")
    print(round_summary(pair.default for pair in pairs))
    identical = check_identical([(pair.plain, pair.default) for pair in pairs])
    return stats.at_least("speedup over plain decoding", stats.ratio(drafted, plain), 1.4) and identical


async def compare_with_llama_cpp(arguments: Namespace, *, quantisation: str) -> bool:
    if not llama_cpp.require_installed():
        return False
    target = await asyncio.to_thread(converted, arguments.model, quantisation)
    draft = await asyncio.to_thread(converted, arguments.draft_model, "Q8_0")
    async with start_testbed("gguf", _with(arguments, model=target)) as bed:
        print(f"{quantisation}; {bed.cluster.cpu_allocation}; llama.cpp is timed by itself, without HTTP")
        ids = {prompt: (await bed.client.complete(prompt, PLAIN, 1)).prompt_tokens for prompt in bed.prompts}
        best = await llama_cpp.screen(bed, target, draft, [ids[prompt] for prompt in bed.few_prompts])
        async with llama_cpp.server(bed, target, None) as plain, llama_cpp.server(bed, target, best) as drafting:
            met = await _decode(bed, ids, plain, drafting)
            print(f"  llama.cpp's best setting: {llama_cpp.label(best)}")
            met.append(await _prefill(bed, plain))
        async with llama_cpp.server(bed, target, None, slots=NUM_STREAMS) as batching:
            met.append(await _streams(bed, batching))
    return all(met)


async def _decode(bed: Testbed, ids: dict[Prompt, list[int]], plain: LlamaCpp, drafting: LlamaCpp) -> list[bool]:
    rates: dict[str, list[float]] = defaultdict(list)
    responses: dict[str, list[Response]] = defaultdict(list)
    sides: dict[str, Speculation | LlamaCpp] = {
        "plain": PLAIN,
        "llama.cpp, plain": plain,
        "llama.cpp, best": drafting,
        "default": DEFAULT,
    }
    for turn, prompt in enumerate(bed.prompts):
        for name, side in alternating(turn, sides.items()):
            if isinstance(side, LlamaCpp):
                rates[name].append((await side.complete(ids[prompt], bed.max_tokens)).rate)
            else:
                responses[name].append(await bed.client.complete(prompt, side, bed.max_tokens, counters=True))
                rates[name].append(responses[name][-1].rate)
        log_progress(f"{prompt.kind}: {', '.join(f'{name} {values[-1]:.1f}' for name, values in rates.items())}")
    print(f"decoding, {len(bed.prompts)} prompts x {bed.max_tokens} tokens")
    for name, values in rates.items():
        rounds = f"; {round_summary(responses[name])}" if name in responses else ""
        print(f"  {name}: {stats.spread(values)} tokens/s{rounds}")
    # The screening is short, so llama.cpp gets the better of its two settings.
    best = max((rates["llama.cpp, plain"], rates["llama.cpp, best"]), key=sum)
    return [
        check_identical(list(zip(responses["plain"], responses["default"], strict=True))),
        stats.at_least("plain decoding over llama.cpp's", stats.ratio(rates["plain"], rates["llama.cpp, plain"]), 1),
        stats.at_least("default settings over llama.cpp's best", stats.ratio(rates["default"], best), 1.5),
        stats.at_least("default settings over plain decoding", stats.ratio(rates["default"], rates["plain"]), 1.1),
    ]


async def _prefill(bed: Testbed, server: LlamaCpp) -> bool:
    ours, theirs = [], []
    for _ in range(stats.MIN_REPEATS):
        prompt = with_background(WARM_UP, _PREFILL_WORDS // (8 if bed.arguments.quick else 1))
        response = await bed.client.complete(prompt, PLAIN, 1)
        num_tokens = len(response.prompt_tokens)
        ours.append((num_tokens - response.cached_tokens) / response.ttft_s)
        theirs.append(num_tokens / (await server.complete(response.prompt_tokens, 1)).prefill_s)
    print(f"prefill of {num_tokens} tokens: {stats.spread(ours)}, llama.cpp {stats.spread(theirs)} tokens/s")
    return stats.at_least("prefill over llama.cpp's", stats.ratio(ours, theirs), 1)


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
    return stats.at_least(f"{NUM_STREAMS} streams over llama.cpp", stats.ratio(ours, theirs), 2)
