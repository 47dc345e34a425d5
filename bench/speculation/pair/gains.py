"""One stream with default settings over plain decoding, after short and long prompts."""

from __future__ import annotations

from bench.lib import stats
from bench.speculation.pair import ceiling
from bench.speculation.pair.client import PLAIN
from bench.speculation.pair.pairs import Pair, alternating, identical, per_round
from bench.speculation.pair.testbed import SIDES, Testbed
from bench.speculation.pair.workload import lengthened

RETAINED_BAR, FIRST_TOKEN_BAR = 0.85, 1.1


async def short_prompts(bed: Testbed, *, bar: float, kind_bar: float | None = None, temperature: float = 0.0) -> bool:
    """The median gain over all prompts, and within each kind."""
    pairs = [await bed.pair(prompt, temperature) for prompt in bed.prompts]
    early = sum(len(pair.plain.tokens) < bed.max_tokens for pair in pairs)
    print(f"{len(pairs)} prompts x {bed.max_tokens} tokens ({early} ended early), temperature {temperature:g}")
    for side in SIDES:
        answers = [getattr(pair, side) for pair in pairs]
        print(f"{side:10} {stats.spread([each.rate for each in answers])} tokens/s; {per_round(answers)}")
    kinds = {each.kind: [pair for pair in pairs if pair.prompt.kind == each.kind] for each in bed.sample}
    for kind, group in kinds.items():
        gain = stats.spread([pair.gain for pair in group])
        print(f"{kind:10} gain {gain}; {per_round(pair.default for pair in group)}", flush=True)
    met = identical([(pair.plain, pair.default) for pair in pairs])
    if not bed.arguments.no_ceiling:
        costs = await bed.verify_costs()
        print("verify wait by rows, ms: " + ", ".join(f"{rows}: {1e3 * cost:.1f}" for rows, cost in costs.items()))
    bars = [("median gain over plain decoding", pairs, bar)]
    if kind_bar is not None:
        bars += [(f"median gain on {kind}", group, kind_bar) for kind, group in kinds.items()]
    for name, group, least in bars:
        met &= await ceiling.judge(
            bed, name, {pair.prompt: pair.gain for pair in group}, least, temperature=temperature
        )
    return met


async def long_prompts(bed: Testbed) -> bool:
    """The same requests after an article that no cache holds."""
    print(f"{len(bed.small_sample)} prompts x {bed.max_tokens} tokens")
    retained, first_tokens, compared, cached = [], [], [], 0
    for turn, prompt in enumerate(bed.small_sample):
        short = await bed.pair(prompt)
        cold = {side: lengthened(prompt, bed.arguments.long_words) for side in SIDES}
        answers = {
            side: await bed.client.answer(cold[side], way, bed.max_tokens, counters=True)
            for side, way in alternating(turn, SIDES.items())
        }
        pair = Pair(prompt, **answers)
        # The two sides' serial numbers differ, so exactness needs a plain answer to the very same prompt.
        compared.append((await bed.client.answer(cold["default"], PLAIN, bed.max_tokens), pair.default))
        cached += pair.plain.cached_tokens + pair.default.cached_tokens
        retained.append(pair.gain / short.gain)
        first_tokens.append(pair.default.first_token_s / pair.plain.first_token_s)
        print(f"{pair} after {len(pair.default.prompt_tokens)} prompt tokens ({short.gain:.2f}x after a short prompt)")
        print(f"  first token {pair.plain.first_token_s:.2f} -> {pair.default.first_token_s:.2f} s")
        print(f"  {per_round([pair.default])}", flush=True)
    met = stats.at_least("gain after a long prompt over that after a short one", stats.median(retained), RETAINED_BAR)
    met &= stats.at_most("time to first token over plain decoding's", stats.median(first_tokens), FIRST_TOKEN_BAR)
    met &= stats.bars({f"no prompt token from a cache: {cached}": not cached})
    return identical(compared) and met
