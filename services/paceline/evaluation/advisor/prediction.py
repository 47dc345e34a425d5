"""Turns predicted machine times into gains with intervals, throughput, cost and memory."""

import math
import statistics
from collections.abc import Sequence

from paceline.engine.loader.footprint import Footprint
from paceline.evaluation.advisor.advice import (
    CandidatePrediction,
    Capacity,
    DrafterOption,
    Estimate,
    KindSummary,
    LoadPrediction,
)
from paceline.evaluation.advisor.recording import MAX_DRAFT_TOKENS, Exchange, RoundCounts
from paceline.evaluation.advisor.round_model import Deployment, FixedLengthModel, ScoredDrafter
from paceline.evaluation.advisor.workload import traffic_weights

# Standard deviations of the logarithm of a gain.
MEASURED_COST_ERROR = 0.07  # covers what the model leaves out; a higher measured timing noise replaces it
ESTIMATED_COST_ERROR = 0.2  # about that of the step times, in `bench gpu_steps`
PROMPT_SPREAD = 0.3  # between prompts; it counts as one observation, so that a few similar prompts do not look certain
_Z = statistics.NormalDist().inv_cdf(0.975)

# A drafter that has yet to be trained. Its τ is 2.2, between the shipped drafter's 1.9 and published ones' 2.6 to 6.
ASSUMED_ACCEPTANCE = 0.55
ASSUMED_COST_SHARE = 0.15  # of a verify step, for two layers and the LM head

_CountsByLength = dict[int, list[RoundCounts]]  # for each draft length, the rounds of each exchange


def estimate_gain(
    plain_s: Sequence[float], speculative_s: Sequence[float], cost_error: float, weights: Sequence[float] = ()
) -> Estimate:
    """Return the ratio of total times. Its interval covers the choice of prompts (delta method) and the step costs."""
    weights = weights or [1.0] * len(plain_s)
    plain_mean = statistics.fmean(plain_s, weights)
    speculative_mean = statistics.fmean(speculative_s, weights)
    gain = plain_mean / speculative_mean

    # A prompt adds to the variance if it takes different shares of the two sides' time.
    squares = 0.0
    for weight, plain, speculative in zip(weights, plain_s, speculative_s, strict=True):
        deviation = plain / plain_mean - speculative / speculative_mean
        squares += (weight * deviation) ** 2
    squares += (max(weights) * PROMPT_SPREAD) ** 2
    prompt_variance = squares / sum(weights) ** 2

    margin = _Z * math.sqrt(prompt_variance + cost_error**2)  # of the gain's logarithm
    return Estimate(gain, gain * math.exp(-margin), gain * math.exp(margin))


def summarise_kinds(exchanges: Sequence[Exchange]) -> tuple[KindSummary, ...]:
    summaries = []
    for kind, indices in _indices_by_kind(exchanges).items():
        prompt_tokens = statistics.fmean(len(exchanges[index].prompt) for index in indices)
        output_tokens = statistics.fmean(len(exchanges[index].output) for index in indices)
        summaries.append(KindSummary(kind, len(indices), prompt_tokens, output_tokens))
    return tuple(summaries)


def _indices_by_kind(exchanges: Sequence[Exchange]) -> dict[str, list[int]]:
    indices: dict[str, list[int]] = {}
    for index, exchange in enumerate(exchanges):
        indices.setdefault(exchange.kind, []).append(index)
    return dict(sorted(indices.items()))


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
        self._models = {streams: FixedLengthModel(deployment, streams) for streams in sorted(set(loads))}

    def plain(self) -> tuple[Capacity, ...]:
        return tuple(self._capacity(streams, model.plain()) for streams, model in self._models.items())

    def predict(self, candidate: DrafterOption, drafter: ScoredDrafter, size: Footprint) -> CandidatePrediction:
        counts = self._round_counts(drafter)
        loads = [self._predict_load(streams, drafter, size, counts) for streams in self._models]
        return CandidatePrediction(candidate, self._accepted_lengths(counts), tuple(loads))

    def trained_drafter_gain(self, streams: int) -> float:
        """Return the gain of a drafter that has yet to be trained, at its best draft length."""
        fixed = self._models[streams]
        total = self._deployment.total
        fastest_s = min(
            total(fixed.hypothetical(ASSUMED_ACCEPTANCE, ASSUMED_COST_SHARE, k)) for k in range(1, MAX_DRAFT_TOKENS)
        )
        return total(fixed.plain()) / fastest_s

    def _round_counts(self, drafter: ScoredDrafter) -> _CountsByLength:
        recording = drafter.recording
        indices = range(len(self._deployment.exchanges))
        lengths = range(1, recording.max_draft_tokens + 1)
        return {k: [recording.count_rounds(index, k) for index in indices] for k in lengths}

    def _accepted_lengths(self, counts: _CountsByLength) -> dict[int, float]:
        total = self._deployment.total
        # The prefill yields each answer's first token.
        num_tokens = total(len(exchange.output) - 1 for exchange in self._deployment.exchanges)
        lengths = {}
        for k, by_exchange in counts.items():
            num_rounds = max(1, total(count.rounds for count in by_exchange))
            lengths[k] = max(1.0, num_tokens / num_rounds)
        return lengths

    def _predict_load(
        self, streams: int, drafter: ScoredDrafter, size: Footprint, counts: _CountsByLength
    ) -> LoadPrediction:
        exchanges, model = self._deployment.exchanges, self._models[streams]
        weights = traffic_weights(exchanges)
        cost_error = max(self._cost_error, drafter.times.noise if drafter.times else 0.0)
        plain_s = model.plain()
        fixed_s = {k: model.speculative(drafter, by_exchange) for k, by_exchange in counts.items()}
        by_length = {k: estimate_gain(plain_s, seconds, cost_error, weights) for k, seconds in fixed_s.items()}

        # The adaptive length does about as well as the best fixed one, and stops drafting where all of them lose.
        adaptive_s = min(plain_s, *fixed_s.values(), key=self._deployment.total)
        by_kind = {
            kind: estimate_gain([plain_s[at] for at in indices], [adaptive_s[at] for at in indices], cost_error)
            for kind, indices in _indices_by_kind(exchanges).items()
        }
        gain = estimate_gain(plain_s, adaptive_s, cost_error, weights)
        return LoadPrediction(self._capacity(streams, adaptive_s, size), gain, by_kind, by_length)

    def _capacity(self, streams: int, machine_s: Sequence[float], *drafter_sizes: Footprint) -> Capacity:
        exchanges = self._deployment.exchanges
        total = self._deployment.total
        tokens_per_s = total(len(exchange.output) for exchange in exchanges) / total(machine_s)
        price_per_million = self._hourly_price * 1e6 / (3600 * tokens_per_s)

        # The longest request must fit beside typical ones.
        lengths = [len(exchange.tokens) for exchange in exchanges]
        mean_length = statistics.fmean(lengths, traffic_weights(exchanges))
        kv_tokens = max(lengths) + (streams - 1) * mean_length
        sizes = (self._target_size, *drafter_sizes)
        memory_bytes = sum(size.weights + kv_tokens * size.kv_per_token for size in sizes)
        return Capacity(streams, tokens_per_s, price_per_million, int(memory_bytes))
