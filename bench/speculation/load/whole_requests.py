"""Bursts of whole requests with uncached prompts: default settings paired with plain decoding."""

from __future__ import annotations

import asyncio
import statistics
from argparse import Namespace
from collections.abc import Mapping, Sequence
from itertools import cycle, islice, zip_longest
from pathlib import Path
from typing import Any

from paceline.local.cluster import ClusterSpec

from bench.lib import machine, stats
from bench.lib.arguments import NO_PREFIX_CACHING
from bench.lib.stats import alternating
from bench.speculation.load.curves import DEFAULT, PLAIN, mean_ratio, samples_by_load
from bench.speculation.pair import workload
from bench.speculation.pair.client import Response
from bench.speculation.pair.pairs import log_progress
from bench.speculation.pair.testbed import SIDES, start_cluster

BAR = 0.97
_WARM_UP_TOKENS = 12

BurstPair = Mapping[str, Sequence[Response]]  # by side


def report_name(arguments: Namespace) -> str:
    words = f"{Path(arguments.model).name} {arguments.weights or ''}".strip()
    return f"load_{machine.slug(words).replace('-', '_')}"


async def measure(arguments: Namespace) -> bool:
    # Both sides get the same prompts, so the target must not cache them. The draft model sees each only once.
    settings = (NO_PREFIX_CACHING, *arguments.set)
    spec = ClusterSpec(
        model=arguments.model, draft_model=arguments.draft_model, weights=arguments.weights, settings=settings
    )
    prompts = cycle(workload.load(arguments.prompts, arguments.per_kind, thinking=False))
    pairs: list[BurstPair] = []
    met = []
    async with start_cluster(spec) as (cluster, client):
        print(f"{cluster.cpu_allocation}; up to {arguments.max_tokens} output tokens per request")
        for speculation in SIDES.values():
            await client.complete(workload.WARM_UP, speculation, _WARM_UP_TOKENS)
        for num_streams, num_pairs in samples_by_load(arguments):
            for _ in range(num_pairs):
                batch = [workload.with_background(one, arguments.background) for one in islice(prompts, num_streams)]
                pair = {}
                for side, speculation in alternating(len(pairs), SIDES.items()):
                    requests = (client.complete(prompt, speculation, arguments.max_tokens) for prompt in batch)
                    before = _work((await client.status())["stats"])
                    pair[side] = await asyncio.gather(*requests)
                    after = _work((await client.status())["stats"])
                    work = ", ".join(f"{after[name] - before[name]} {name}" for name in after)
                    log_progress(f"{num_streams} streams, {side}: {_duration_s(pair[side]):.2f} s, {work}")
                pairs.append(pair)
            met.append(judge_speed(pairs[-num_pairs:]))
        counters = (await client.status())["stats"]["rounds"]
    print(f"draft tokens accepted: {counters['accepted_tokens']}; draft deadlines missed: {counters['missed_drafts']}")
    return all([*met, judge_tokens(pairs)])


def _work(status: Mapping[str, Any]) -> dict[str, int]:
    """Return totals that, unlike durations, do not drift with the machine's speed."""
    rounds, links = status["rounds"], {worker["side"]: worker["link"] for worker in status["workers"]}
    return {
        "verdict messages": links["verifier"]["messages_received"],
        "decode rows": rounds["rounds"] + rounds["verified_tokens"],
        "draft messages": links["draft"]["messages_sent"],
    }


def judge_speed(pairs: Sequence[BurstPair]) -> bool:
    """Judge bursts of one size by the time from sending the first request to receiving the last token."""
    name = f"{len(pairs[0][PLAIN])} streams"
    durations_s = {side: [_duration_s(pair[side]) for pair in pairs] for side in SIDES}
    for side in SIDES:
        responses = [response for pair in pairs for response in pair[side]]
        prompt_len = statistics.fmean(len(response.prompt_tokens) for response in responses)
        print(
            f"{name}, {side}: {len(pairs)} bursts of {stats.spread(durations_s[side])} s; first token after "
            f"{stats.spread([response.ttft_s for response in responses])} s; {prompt_len:.0f} tokens per prompt"
        )
    speedup = mean_ratio(durations_s[PLAIN], durations_s[DEFAULT])
    return stats.at_least(f"{name}, speed relative to plain decoding", speedup, BAR)


def judge_tokens(pairs: Sequence[BurstPair]) -> bool:
    answers = [both for pair in pairs for both in zip(pair[PLAIN], pair[DEFAULT], strict=True)]
    differs = [one != other for plain, default in answers for one, other in zip_longest(plain.tokens, default.tokens)]
    num_cached = sum(response.cached_tokens for both in answers for response in both)
    return stats.bars(
        {
            f"tokens that differ from plain decoding: {sum(differs)} of {len(differs)}": not any(differs),
            f"prompt tokens served from a cache: {num_cached}": not num_cached,
        }
    )


def _duration_s(burst: Sequence[Response]) -> float:
    return max(response.arrivals[-1] for response in burst) - min(response.sent_at for response in burst)
