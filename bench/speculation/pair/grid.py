"""``auto`` over the best fixed K of the draft model, by number of streams."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Sequence
from itertools import cycle, islice

from bench.lib import stats
from bench.speculation.pair.client import DEFAULT, decode_rate, fixed
from bench.speculation.pair.pairs import alternating, identical, progress
from bench.speculation.pair.testbed import Testbed

BAR = 0.95


async def over_fixed(bed: Testbed, *, streams: int, ks: Sequence[int], batches: int) -> bool:
    """Every setting decodes every batch of prompts. One K is chosen for all batches, as an operator would."""
    batches, tokens = bed.arguments.batches or batches, bed.short_tokens
    settings = [(f"K = {k}", fixed(k)) for k in (0, *ks)]
    settings.insert(len(settings) // 2, ("auto", DEFAULT))  # close in time to every rival
    rates: dict[str, list[float]] = {name: [] for name, _ in settings}
    prompts, compared = cycle(bed.prompts), []
    for turn in range(batches):
        batch = list(islice(prompts, streams))
        await asyncio.gather(*(bed.client.answer(prompt, fixed(1), 2) for prompt in batch))  # fills both prefix caches
        answers = {}
        for name, way in alternating(turn, settings):
            requests = (bed.client.answer(prompt, way, tokens, ignore_eos=True) for prompt in batch)
            answers[name] = await asyncio.gather(*requests)
            rates[name].append(decode_rate(answers[name]))
            progress(f"{turn + 1}/{batches} {name}: {rates[name][-1]:.1f} tokens/s")
        plain = answers.pop("K = 0")
        compared += [both for others in answers.values() for both in zip(plain, others, strict=True)]
    print(f"{batches} batches x {streams} streams x {tokens} tokens, prompts cached; total tokens/s")
    for name in sorted(rates):
        print(f"{name:6} {stats.spread(rates[name])}")
    auto = rates.pop("auto")
    means = {name: statistics.geometric_mean(each) for name, each in rates.items()}
    best = max(means, key=means.__getitem__)
    if best == f"K = {max(ks)}":
        print("the best K is the largest tried; a larger one may be faster")
    enough = batches >= stats.MIN_REPEATS
    ratio = stats.ratio(auto, rates[best]) if enough else statistics.geometric_mean(auto) / means[best]
    met = stats.at_least(f"{streams} streams, auto over the best fixed K ({best})", ratio, BAR)
    return identical(compared) and met
