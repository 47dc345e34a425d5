"""The profile of a running cluster, as a client can measure it: one verifier and one draft worker with nothing to do.

Steps have the shape of the verifier's own curve, which it measured while others started beside it. All else is fitted
to answers with K of 1 and of ``k``, alone and several at once. What long contexts add is not measured.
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

from paceline.rounds.cost import CostCurve
from paceline.scaling.planning.settings import Profile
from paceline.types.errors import InvalidRequest

TOGETHER = (1, 4, 10)  # answers


@dataclass(frozen=True, slots=True)
class TimedAnswer:
    """When each of its rounds came, in seconds, and what they were."""

    moments: list[float]
    metrics: SpeculationMetrics
    prompt_tokens: int


async def timed_answer(client: AsyncClient, prompt: str, tokens: int, speculation: Speculation) -> TimedAnswer:
    """Greedy, and of exactly so many tokens."""
    chat = [{"role": "user", "content": prompt}]
    asked = client.stream(messages=chat, temperature=0.0, max_tokens=tokens, ignore_eos=True, speculation=speculation)
    async with asked as stream:
        moments = [time.monotonic() async for _ in stream]
        whole = await stream.result()
    return TimedAnswer(moments, whole.speculation, whole.usage.prompt_tokens)


async def measure(
    client: AsyncClient, prompts: Sequence[str], *, k: int, drafter: str = "", tokens: int = 64
) -> Profile:
    """Raises InvalidRequest unless the cluster has one verifier and one draft worker, and what the client does."""
    models = await client.models()
    if (sizes := [(each.verifiers, each.drafts) for each in models]) != [(1, 1)]:
        raise InvalidRequest("--address", expected="a cluster of one verifier and one draft worker", got=sizes)
    curve, texts, runs = CostCurve(models[0].cost_curve), cycle(prompts), list(product(TOGETHER, (1, k)))
    drafts_ms, rest_ms, rounds = [], [], []
    for sessions, asked in runs:
        wanted = Speculation("fixed", asked, drafter, continuations=False)
        answers = await asyncio.gather(
            *(timed_answer(client, text, tokens, wanted) for text in islice(texts, sessions))
        )
        since, until = max(each.moments[0] for each in answers), min(each.moments[-1] for each in answers)
        gaps = [(a, b) for each in answers for a, b in pairwise(each.moments)]
        cycle_s = statistics.median(b - a for a, b in [(a, b) for a, b in gaps if a >= since and b <= until] or gaps)
        drafts_ms.append(statistics.mean(each.metrics.draft_wait_us / each.metrics.rounds for each in answers) / 1e3)
        rest_ms.append(1e3 * cycle_s - drafts_ms[-1])
        for each in answers if asked == k else ():
            rounds += [*each.metrics.per_round_accepted, *[0] * (each.metrics.rounds - each.metrics.verify_rounds - 1)]
    fixed, position, token = _fit([(1, asked, asked * sessions) for sessions, asked in runs], drafts_ms)
    steps = [(1, sessions, 1e3 * curve.seconds(sessions * (1 + asked))) for sessions, asked in runs]
    network, session, slower = _fit(steps, rest_ms)
    reached = [sum(accepted >= place for accepted in rounds) for place in range(k + 1)]
    return Profile(
        step_ms=tuple((rows, max(0.001, round(1e3 * slower * seconds, 3))) for rows, seconds in models[0].cost_curve),
        context_ms=0, draft_ms=fixed, draft_position_ms=position, draft_token_ms=token, network_ms=network,
        session_ms=session, k=k, acceptance=tuple(round(b / max(1, a), 3) for a, b in pairwise(reached)),
    )  # fmt: skip


def _fit(rows: Sequence[Sequence[float]], values: Sequence[float]) -> list[float]:
    """Least squares of relative errors; a term that would be negative is left out."""
    terms = np.array(rows) / np.maximum(values, 1e-3)[:, None]
    while (found := np.linalg.lstsq(terms, np.ones(len(terms)))[0]).min() < -1e-9:
        terms[:, found.argmin()] = 0
    return [abs(round(float(each), 3)) for each in found]
