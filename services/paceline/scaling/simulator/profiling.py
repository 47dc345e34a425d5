"""Measures the profile of an otherwise idle cluster of one verifier and one draft worker, from a client.

Step times take their shape from the verifier's own cost curve. Its scale is fitted, because the verifier measured it
while other processes were starting. Everything else is fitted to completions with K = 1 and K = ``k`` at several
concurrency levels. The cost of long contexts is not measured.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle, islice, pairwise, product

import numpy as np
from paceline_client import AsyncClient, Speculation, SpeculationMetrics

from paceline.files.prompts import Prompt
from paceline.scaling.planning.settings import Profile
from paceline.speculation.cost import CostCurve
from paceline.types.errors import InvalidRequest

CONCURRENCY_LEVELS = (1, 4, 10)
NUM_PROMPTS = 2 * sum(CONCURRENCY_LEVELS)  # each level runs with two draft lengths


@dataclass(frozen=True, slots=True)
class TimedCompletion:
    round_times: list[float]  # monotonic seconds at which each round arrived
    metrics: SpeculationMetrics
    prompt_tokens: int


async def time_completion(
    client: AsyncClient, prompt: Prompt, tokens: int, speculation: Speculation
) -> TimedCompletion:
    """Generate exactly ``tokens`` tokens greedily."""
    chat = prompt.messages()
    call = client.stream(messages=chat, temperature=0.0, max_tokens=tokens, ignore_eos=True, speculation=speculation)
    async with call as stream:
        round_times = [time.monotonic() async for _ in stream]
        result = await stream.result()
    return TimedCompletion(round_times, result.speculation, result.usage.prompt_tokens)


async def measure(
    client: AsyncClient, prompts: Sequence[Prompt], *, k: int, drafter: str = "", tokens: int = 64
) -> Profile:
    """Raises InvalidRequest unless the cluster has one verifier and one draft worker. Client errors propagate."""
    models = await client.models()
    if (sizes := [(model.verifiers, model.drafts) for model in models]) != [(1, 1)]:
        raise InvalidRequest("--address", expected="a cluster of one verifier and one draft worker", got=sizes)
    remaining = cycle(prompts)
    runs = list(product(CONCURRENCY_LEVELS, (1, k)))
    draft_ms, other_ms, accepted_per_round = [], [], []
    for sessions, run_k in runs:
        speculation = Speculation("fixed", run_k, drafter, continuations=False)
        calls = (time_completion(client, prompt, tokens, speculation) for prompt in islice(remaining, sessions))
        completions = await asyncio.gather(*calls)
        all_stats = [completion.metrics for completion in completions]
        draft_ms.append(statistics.mean(stats.draft_wait_us / stats.rounds for stats in all_stats) / 1e3)
        other_ms.append(1e3 * _median_cycle_s(completions) - draft_ms[-1])
        for stats in all_stats if run_k == k else ():
            accepted_per_round += [*stats.per_round_accepted, *[0] * (stats.rounds - stats.verify_rounds - 1)]
    fixed_ms, position_ms, token_ms = _fit([(1, run_k, run_k * sessions) for sessions, run_k in runs], draft_ms)
    curve = CostCurve(models[0].cost_curve)
    terms = [(1, sessions, 1e3 * curve.seconds(sessions * (1 + run_k))) for sessions, run_k in runs]
    network_ms, session_ms, scale = _fit(terms, other_ms)
    reached = [sum(accepted >= position for accepted in accepted_per_round) for position in range(k + 1)]
    return Profile(
        step_ms=tuple((size, max(0.001, round(1e3 * scale * step_s, 3))) for size, step_s in models[0].cost_curve),
        context_ms=0,
        draft_ms=fixed_ms,
        draft_position_ms=position_ms,
        draft_token_ms=token_ms,
        network_ms=network_ms,
        session_ms=session_ms,
        k=k,
        acceptance=tuple(round(after / max(1, before), 3) for before, after in pairwise(reached)),
    )


def _median_cycle_s(completions: Sequence[TimedCompletion]) -> float:
    """Return the median time between rounds, preferring the period in which all completions were decoding."""
    since = max(completion.round_times[0] for completion in completions)
    until = min(completion.round_times[-1] for completion in completions)
    gaps = [gap for completion in completions for gap in pairwise(completion.round_times)]
    concurrent = [(start, end) for start, end in gaps if start >= since and end <= until]
    return statistics.median(end - start for start, end in concurrent or gaps)


def _fit(rows: Sequence[Sequence[float]], values: Sequence[float]) -> list[float]:
    """Fit coefficients by least squares on relative errors, dropping any term whose coefficient would be negative."""
    terms = np.array(rows) / np.maximum(values, 1e-3)[:, None]
    while (coefficients := np.linalg.lstsq(terms, np.ones(len(terms)))[0]).min() < -1e-9:
        terms[:, coefficients.argmin()] = 0
    return [abs(round(float(coefficient), 3)) for coefficient in coefficients]
