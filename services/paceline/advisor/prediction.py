"""Turns simulated request durations into gains with intervals, throughput, cost and memory."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from paceline.advisor.advice import CandidatePrediction, Capacity, DrafterOption, Estimate, KindSummary, LoadPrediction
from paceline.advisor.simulation.adaptive import Deployment, ScoredDrafter, simulate
from paceline.advisor.simulation.fixed_length import FixedLengthModel
from paceline.advisor.workload import traffic_weights
from paceline.engine.loader.footprint import Footprint
from paceline.round_simulator.recording import MAX_DRAFT_TOKENS, Exchange

# Standard deviations of the logarithm of a gain.
MEASURED_COST_ERROR = 0.07  # covers what the simulation leaves out; a higher measured timing noise replaces it
ESTIMATED_COST_ERROR = 0.2  # about that of the step times, in `bench gpu_steps`
PROMPT_SPREAD = 0.3  # between prompts; it counts as one observation, so that a few similar prompts do not look certain
_Z = statistics.NormalDist().inv_cdf(0.975)

# A drafter that has yet to be trained. Its τ is 2.2, between the shipped drafter's 1.9 and published ones' 2.6 to 6.
ASSUMED_ACCEPTANCE = 0.55
ASSUMED_COST_SHARE = 0.15  # of a verify step, for two layers and the LM head


def estimate_gain(
    plain_s: Sequence[float], speculative_s: Sequence[float], cost_error: float, weights: Sequence[float] = ()
) -> Estimate:
    """Return the ratio of total times. Its interval covers the choice of prompts (delta method) and the step costs."""
    weights = weights or [1.0] * len(plain_s)
    plain_mean, speculative_mean = statistics.fmean(plain_s, weights), statistics.fmean(speculative_s, weights)
    prompts = zip(weights, plain_s, speculative_s, strict=True)
    squares = sum((weight * (a / plain_mean - b / speculative_mean)) ** 2 for weight, a, b in prompts)
    margin = _Z * math.sqrt((squares + (max(weights) * PROMPT_SPREAD) ** 2) / sum(weights) ** 2 + cost_error**2)
    gain = plain_mean / speculative_mean
    return Estimate(gain, gain * math.exp(-margin), gain * math.exp(margin))


def summarise_kinds(exchanges: Sequence[Exchange]) -> tuple[KindSummary, ...]:
    return tuple(
        KindSummary(
            kind,
            len(indices),
            statistics.fmean(len(exchanges[index].prompt) for index in indices),
            statistics.fmean(len(exchanges[index].output) for index in indices),
        )
        for kind, indices in _indices_by_kind(exchanges).items()
    )


def _indices_by_kind(exchanges: Sequence[Exchange]) -> dict[str, list[int]]:
    indices: dict[str, list[int]] = {}
    for index, exchange in enumerate(exchanges):
        indices.setdefault(exchange.kind, []).append(index)
    return dict(sorted(indices.items()))


@dataclass(frozen=True, slots=True)
class _Baseline:
    streams: int
    durations_s: list[float]
    fixed: FixedLengthModel


class Predictor:
    """Compares drafters with plain decoding at each load."""

    def __init__(
        self,
        deployment: Deployment,
        loads: Sequence[int],
        target_size: Footprint,
        hourly_price: float | None,
        cost_error: float,
    ) -> None:
        self._deployment = deployment
        self._target_size = target_size
        self._hourly_price = 1.0 if hourly_price is None else hourly_price
        self._cost_error = max(cost_error, deployment.target_times.noise)
        self._baselines = {
            streams: _Baseline(streams, simulate(deployment, None, streams), FixedLengthModel(deployment, streams))
            for streams in sorted(set(loads))
        }

    def plain(self) -> tuple[Capacity, ...]:
        return tuple(self._capacity(item.streams, item.durations_s) for item in self._baselines.values())

    def predict(self, candidate: DrafterOption, drafter: ScoredDrafter, size: Footprint) -> CandidatePrediction:
        exchanges, recording = self._deployment.exchanges, drafter.recording
        counts = {
            k: [recording.count_rounds(index, k) for index in range(len(exchanges))]
            for k in range(1, recording.max_draft_tokens + 1)
        }
        cost_error = max(self._cost_error, drafter.times.noise if drafter.times else 0.0)
        gain_of = partial(estimate_gain, cost_error=cost_error)
        overall_gain = partial(gain_of, weights=traffic_weights(exchanges))
        loads = []
        for streams, baseline in self._baselines.items():
            durations_s, fixed_plain_s = simulate(self._deployment, drafter, streams), baseline.fixed.plain()
            by_kind = {
                kind: gain_of([baseline.durations_s[at] for at in indices], [durations_s[at] for at in indices])
                for kind, indices in _indices_by_kind(exchanges).items()
            }
            by_k = {k: overall_gain(fixed_plain_s, baseline.fixed.speculative(drafter, counts[k])) for k in counts}
            gain = overall_gain(baseline.durations_s, durations_s)
            loads.append(LoadPrediction(self._capacity(streams, durations_s, size), gain, by_kind, by_k))
        total = self._deployment.total
        num_tokens = total(len(exchange.output) - 1 for exchange in exchanges)
        lengths = {
            k: max(1.0, num_tokens / max(1, total(item.rounds for item in rounds))) for k, rounds in counts.items()
        }
        return CandidatePrediction(candidate, lengths, tuple(loads))

    def trained_drafter_gain(self, streams: int) -> float:
        fixed, total = self._baselines[streams].fixed, self._deployment.total
        lengths = range(1, MAX_DRAFT_TOKENS)
        return total(fixed.plain()) / min(
            total(fixed.hypothetical(ASSUMED_ACCEPTANCE, ASSUMED_COST_SHARE, k)) for k in lengths
        )

    def _capacity(self, streams: int, durations_s: Sequence[float], *drafter_sizes: Footprint) -> Capacity:
        exchanges, total = self._deployment.exchanges, self._deployment.total
        rate = streams * total(len(exchange.output) for exchange in exchanges) / total(durations_s)  # Little's law
        lengths = [len(exchange.tokens) for exchange in exchanges]
        kv_tokens = max(lengths) + (streams - 1) * statistics.fmean(lengths, traffic_weights(exchanges))
        memory = sum(size.weights + kv_tokens * size.kv_per_token for size in (self._target_size, *drafter_sizes))
        return Capacity(streams, rate, self._hourly_price * 1e6 / (3600 * rate), int(memory))
