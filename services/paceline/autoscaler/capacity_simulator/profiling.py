"""Measures the profile of an otherwise idle cluster of one verifier and one draft worker, from a client.

Step times take their shape from the verifier's own cost curve. Its scale is fitted, because the verifier measured it
while other processes were starting. Everything else is fitted to completions with K = 1 and K = ``k`` at several
concurrency levels. The cost of long contexts is not measured, nor is drafting that overlaps with verification.
"""

import asyncio
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle, islice, pairwise, product

import numpy as np
from paceline_client import AsyncClient, Speculation, SpeculationMetrics

from paceline.autoscaler.planning.settings import Profile
from paceline.common.files.prompts import Prompt
from paceline.common.types.errors import InvalidRequest
from paceline.speculation.cost import CostCurve

CONCURRENCY_LEVELS = (1, 4, 10)
NUM_PROMPTS = 2 * sum(CONCURRENCY_LEVELS)  # each level runs with two draft lengths


@dataclass(frozen=True, slots=True)
class TimedCompletion:
    round_times: list[float]  # monotonic seconds at which each round arrived
    metrics: SpeculationMetrics
    prompt_tokens: int


@dataclass(frozen=True, slots=True)
class RoundTiming:
    sessions: int
    k: int
    round_ms: float
    draft_wait_ms: float  # part of round_ms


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
    timings, accepted_per_round = [], []
    for sessions, run_k in product(CONCURRENCY_LEVELS, (1, k)):
        speculation = Speculation("fixed", run_k, drafter, continuations=False)
        calls = (time_completion(client, prompt, tokens, speculation) for prompt in islice(remaining, sessions))
        completions = await asyncio.gather(*calls)
        all_stats = [completion.metrics for completion in completions]
        wait_ms = statistics.mean(stats.draft_wait_us / stats.rounds for stats in all_stats) / 1e3
        timings.append(RoundTiming(sessions, run_k, 1e3 * _median_cycle_s(completions), wait_ms))
        for stats in all_stats if run_k == k else ():
            accepted_per_round += [*stats.per_round_accepted, *[0] * (stats.rounds - stats.verify_rounds - 1)]
    return fit_profile(timings, models[0].cost_curve, accepted_per_round, k)


def fit_profile(
    timings: Sequence[RoundTiming], cost_curve: Sequence[tuple[int, float]], accepted_per_round: Sequence[int], k: int
) -> Profile:
    # Errors count relative to the whole round. Relative to itself, a very short wait would outweigh all the others.
    round_ms = [run.round_ms for run in timings]
    draft_terms = [(1, run.k, run.k * run.sessions) for run in timings]
    fixed_ms, position_ms, token_ms = _fit(draft_terms, [run.draft_wait_ms for run in timings], round_ms)
    curve = CostCurve(cost_curve)
    terms = [(1, run.sessions, 1e3 * curve.seconds(run.sessions * (1 + run.k))) for run in timings]
    network_ms, session_ms, scale = _fit(terms, [run.round_ms - run.draft_wait_ms for run in timings], round_ms)
    reached = [sum(accepted >= position for accepted in accepted_per_round) for position in range(k + 1)]
    return Profile(
        step_ms=tuple((size, max(0.001, round(1e3 * scale * step_s, 3))) for size, step_s in cost_curve),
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


def _fit(rows: Sequence[Sequence[float]], values: Sequence[float], scales: Sequence[float]) -> list[float]:
    """Fit by least squares on errors relative to ``scales``, dropping any term whose coefficient would be negative."""
    weights = 1 / np.maximum(scales, 1e-3)
    terms = np.array(rows) * weights[:, None]
    while (coefficients := np.linalg.lstsq(terms, np.array(values) * weights)[0]).min() < -1e-9:
        terms[:, coefficients.argmin()] = 0
    return [abs(round(float(coefficient), 3)) for coefficient in coefficients]
