"""The single-stream speedup of default settings over plain decoding, after short and long prompts."""

from __future__ import annotations

from bench.lib import stats
from bench.lib.stats import alternating
from bench.speculation.pair import ceiling
from bench.speculation.pair.client import PLAIN
from bench.speculation.pair.pairs import (
    Pair,
    by_kind,
    check_identical,
    log_progress,
    print_kinds,
    print_rates,
    round_summary,
)
from bench.speculation.pair.testbed import SIDES, Testbed
from bench.speculation.pair.workload import with_background

RETAINED_SPEEDUP_BAR = 0.85
TTFT_BAR = 1.1


async def short_prompts(bed: Testbed, *, bar: float, kind_bar: float | None = None, temperature: float = 0.0) -> bool:
    """Judge the median speedup over all prompts against ``bar``, and that of each kind against ``kind_bar``."""
    pairs = [await bed.pair(prompt, temperature) for prompt in bed.prompts]
    num_short = sum(len(pair.plain.tokens) < bed.max_tokens for pair in pairs)
    print(f"{len(pairs)} prompts x {bed.max_tokens} tokens ({num_short} ended early), temperature {temperature:g}")
    print_rates(pairs)
    print_kinds(pairs)
    met = check_identical([(pair.plain, pair.default) for pair in pairs])
    if not bed.arguments.no_ceiling:
        ceiling.print_costs(await bed.verify_costs())
    bars = [("median speedup over plain decoding", pairs, bar)]
    if kind_bar is not None:
        bars += [(f"median speedup on {kind}", group, kind_bar) for kind, group in by_kind(pairs).items()]
    for name, group, minimum in bars:
        speedups = {pair.prompt: pair.speedup for pair in group}
        met &= await ceiling.judge(bed, name, speedups, minimum, temperature=temperature)
    return met


async def long_prompts(bed: Testbed) -> bool:
    """Repeat short requests after an article that is in no prefix cache, and compare speedups and TTFT."""
    print(f"{len(bed.few_prompts)} prompts x {bed.max_tokens} tokens")
    retained = []
    ttft_ratios = []
    compared = []
    num_cached_tokens = 0
    for turn, prompt in enumerate(bed.few_prompts):
        short = await bed.pair(prompt)
        uncached = {side: with_background(prompt, bed.arguments.long_words) for side in SIDES}
        responses = {}
        for side, speculation in alternating(turn, SIDES.items()):
            log_progress(f"{prompt.kind}: long prompt, {side}")
            responses[side] = await bed.client.complete(uncached[side], speculation, bed.max_tokens, counters=True)
        pair = Pair(prompt, **responses)
        # The two sides' serial numbers differ, so the token comparison needs a plain response to the same prompt.
        compared.append((await bed.client.complete(uncached["default"], PLAIN, bed.max_tokens), pair.default))
        num_cached_tokens += pair.plain.cached_tokens + pair.default.cached_tokens
        retained.append(pair.speedup / short.speedup)
        ttft_ratios.append(pair.default.ttft_s / pair.plain.ttft_s)
        num_prompt_tokens = len(pair.default.prompt_tokens)
        print(f"{pair} after {num_prompt_tokens} prompt tokens ({short.speedup:.2f}x after a short prompt)")
        print(f"  TTFT {pair.plain.ttft_s:.2f} -> {pair.default.ttft_s:.2f} s")
        print(f"  {round_summary([pair.default])}", flush=True)
    met = stats.at_least("long-prompt speedup / short-prompt speedup", stats.median(retained), RETAINED_SPEEDUP_BAR)
    met &= stats.at_most("time to first token / plain decoding's", stats.median(ttft_ratios), TTFT_BAR)
    met &= stats.bars({f"no prompt token from a prefix cache: {num_cached_tokens}": not num_cached_tokens})
    return check_identical(compared) and met
