"""The time to the first token after a long prompt that is in no prefix cache."""

from bisect import bisect_left
from dataclasses import replace
from itertools import cycle, islice

from bench.lib import stats
from bench.lib.stats import alternating
from bench.speculation.pair.auto.draft_replay import load_codec
from bench.speculation.pair.auto.testbed import AutoTestbed
from bench.speculation.pair.client import PLAIN
from bench.speculation.pair.pairs import check_identical, round_summary
from bench.speculation.pair.testbed import SIDES
from bench.speculation.pair.workload import background, with_background

BAR = 1.05
_COMPARED_TOKENS = 16


async def first_token(bed: AutoTestbed) -> bool:
    num_tokens = bed.arguments.prompt_tokens
    codec = load_codec(bed.arguments.model)
    num_words = bisect_left(
        range(num_tokens), num_tokens, key=lambda words: len(codec.encode(background(words), special=False))
    )
    # The default side asks for a whole answer, because a draft model need not prefill for a short one.
    lengths = {"plain": 1, "default": bed.max_tokens}
    ratios = []
    compared = []
    uncached = []
    for turn, prompt in enumerate(islice(cycle(bed.prompts), bed.arguments.first_token_pairs)):
        prompts = {side: with_background(prompt, num_words) for side in SIDES}
        responses = {
            side: await bed.client.complete(prompts[side], speculation, lengths[side], counters=True)
            for side, speculation in alternating(turn, SIDES.items())
        }
        plain, default = responses["plain"], responses["default"]
        ratios.append(default.ttft_s / plain.ttft_s)
        uncached += [plain.num_uncached_tokens, default.num_uncached_tokens]
        print(
            f"{prompt.kind}, {default.num_uncached_tokens} uncached prompt tokens: first token after "
            f"{plain.ttft_s:.2f} -> {default.ttft_s:.2f} s, {ratios[-1]:.3f}x; {round_summary([default])}",
            flush=True,
        )
        # The sides' prompts differ in their serial numbers, so comparing tokens takes another plain response.
        reference = await bed.client.complete(prompts["default"], PLAIN, min(_COMPARED_TOKENS, bed.max_tokens))
        compared.append((reference, replace(default, tokens=default.tokens[:_COMPARED_TOKENS])))
    met = stats.goal_at_most("time to first token as a multiple of plain decoding's", stats.median(ratios), BAR)
    met &= stats.bars({f"uncached prompt tokens at least {num_tokens}: {min(uncached)}": min(uncached) >= num_tokens})
    return check_identical(compared) and met
