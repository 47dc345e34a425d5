"""Compares the throughput of ``auto`` with that of the best fixed K, at a given number of streams."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Sequence
from itertools import cycle, islice

from bench.lib import stats
from bench.lib.stats import alternating
from bench.speculation.pair.client import DEFAULT, decode_rate, fixed
from bench.speculation.pair.pairs import check_identical, log_progress
from bench.speculation.pair.testbed import Testbed

BAR = 0.95


async def compare_with_fixed_k(
    bed: Testbed, *, num_streams: int, ks: Sequence[int], quick_k: int, num_batches: int
) -> bool:
    """Decode every batch of prompts with every setting. One K is chosen for all batches, as an operator would.

    K = 0 is always tried. With ``--quick``, ``quick_k`` replaces ``ks``.
    """
    num_batches = bed.arguments.batches or num_batches
    if bed.arguments.quick:
        ks = [quick_k]
    settings = [(f"K = {k}", fixed(k)) for k in (0, *ks)]
    settings.insert(len(settings) // 2, ("auto", DEFAULT))  # close in time to every fixed K
    rates: dict[str, list[float]] = {name: [] for name, _ in settings}
    prompts = cycle(bed.prompts)
    compared = []
    for turn in range(num_batches):
        batch = list(islice(prompts, num_streams))
        log_progress(f"{turn + 1}/{num_batches} filling the target's and the draft model's prefix caches")
        await asyncio.gather(*(bed.client.complete(prompt, fixed(1), 2) for prompt in batch))
        responses = {}
        for name, speculation in alternating(turn, settings):
            requests = (bed.client.complete(prompt, speculation, bed.short_tokens, ignore_eos=True) for prompt in batch)
            responses[name] = await asyncio.gather(*requests)
            rates[name].append(decode_rate(responses[name]))
            log_progress(f"{turn + 1}/{num_batches} {name}: {rates[name][-1]:.1f} tokens/s")
        plain = responses.pop("K = 0")
        compared += [pair for others in responses.values() for pair in zip(plain, others, strict=True)]
    print(f"{num_batches} batches x {num_streams} streams x {bed.short_tokens} tokens, prompts cached; total tokens/s")
    for name in sorted(rates):
        print(f"{name:6} {stats.spread(rates[name])}")
    auto = rates.pop("auto")
    means = {name: statistics.geometric_mean(batch_rates) for name, batch_rates in rates.items()}
    best = max(means, key=means.__getitem__)
    if best == f"K = {max(ks)}":
        print("the best K is the largest tried; a larger one may be faster")
    has_interval = num_batches >= stats.MIN_REPEATS
    ratio = stats.ratio(auto, rates[best]) if has_interval else statistics.geometric_mean(auto) / means[best]
    met = stats.at_least(f"{num_streams} streams, auto relative to the best fixed K ({best})", ratio, BAR)
    return check_identical(compared) and met
