"""Predicts the cost of fixed draft lengths in closed form, for a batch that always has the same number of requests.

Each function returns the machine time that each exchange takes: its prefill, and its share of each of its rounds.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from paceline.engine.kv_cache.sizes import PAGE
from paceline.evaluation.advisor.recording import Exchange, Recording, RoundCounts
from paceline.evaluation.advisor.step_times import Overheads, StepTimes
from paceline.evaluation.advisor.workload import traffic_weights


@dataclass(frozen=True, slots=True)
class Deployment:
    """A target and its traffic on one machine, which any drafter shares."""

    exchanges: Sequence[Exchange]
    target_times: StepTimes
    overheads: Overheads

    def total(self, values: Iterable[float]) -> float:
        """Estimate a sum over the whole traffic from one value for each exchange."""
        return sum(weight * value for weight, value in zip(traffic_weights(self.exchanges), values, strict=True))


@dataclass(frozen=True, slots=True)
class ScoredDrafter:
    recording: Recording
    times: StepTimes | None = None  # None for n-gram lookups, which take no time to speak of
    window_tokens: int = 0  # of a draft model


class FixedLengthModel:
    def __init__(self, deployment: Deployment, num_streams: int) -> None:
        self._deployment = deployment
        self._num_streams = num_streams
        self._prefill_tokens = _uncached_prompt_tokens(deployment.exchanges)

    def plain(self) -> list[float]:
        return self._machine_seconds([len(item.output) - 1 for item in self._deployment.exchanges], 0.0, None)

    def speculative(self, drafter: ScoredDrafter, counts: Sequence[RoundCounts]) -> list[float]:
        streams, times = self._num_streams, drafter.times or StepTimes()
        total = self._deployment.total
        num_rounds = max(1, total(count.rounds for count in counts))
        mean_drafted = total(count.drafted_tokens for count in counts) / num_rounds
        if drafter.recording.is_autoregressive:
            draft_s = mean_drafted * times.seconds(streams, streams)
        else:
            num_features = total(len(item.output) for item in self._deployment.exchanges) / num_rounds
            draft_s = times.seconds(streams, streams, streams * num_features)
        seconds = self._machine_seconds([count.rounds for count in counts], mean_drafted, draft_s)
        prefills = _uncached_prompt_tokens(
            [item.windowed(drafter.window_tokens) for item in self._deployment.exchanges]
        )
        return [own + times.seconds(0, 1, tokens) for own, tokens in zip(seconds, prefills, strict=True)]

    def hypothetical(self, acceptance: float, cost_share: float, num_draft_tokens: int) -> list[float]:
        """For a block drafter with a constant acceptance rate, whose pass costs a share of the verify step."""
        streams, deployment = self._num_streams, self._deployment
        tokens_per_round = sum(acceptance**position for position in range(num_draft_tokens + 1))
        draft_s = cost_share * deployment.target_times.seconds(streams * (1 + num_draft_tokens), streams)
        rounds = [(len(item.output) - 1) / tokens_per_round for item in deployment.exchanges]
        return self._machine_seconds(rounds, num_draft_tokens, draft_s)

    def _machine_seconds(self, rounds: Sequence[float], mean_drafted: float, draft_s: float | None) -> list[float]:
        """``draft_s`` is None if rounds request no drafts."""
        streams, target = self._num_streams, self._deployment.target_times
        rows = streams * (1 + mean_drafted)
        verify_s = target.seconds(rows, streams)
        total = self._deployment.total
        tokens_per_round = total(len(item.output) - 1 for item in self._deployment.exchanges) / max(1, total(rounds))
        round_s = verify_s + self._deployment.overheads.of_round(streams, streams * tokens_per_round, draft_s)
        # A prefill shares its steps with the other requests' rounds, if there are any.
        other_rows = rows * (streams - 1) / streams
        others_s = target.seconds(other_rows, streams - 1) if streams > 1 else 0.0
        return [
            count * round_s / streams + target.seconds(other_rows + 1, streams, tokens - 1) - others_s
            for count, tokens in zip(rounds, self._prefill_tokens, strict=True)
        ]


def _uncached_prompt_tokens(exchanges: Sequence[Exchange]) -> list[int]:
    """Count the tokens of each prompt, less the whole pages at its start that an earlier prompt has too."""
    seen: set[int] = set()
    counts = []
    for exchange in exchanges:
        prompt, prefix, num_cached = exchange.prompt, 0, 0
        for end in range(PAGE, len(prompt), PAGE):
            prefix = hash((prefix, prompt[end - PAGE : end]))
            num_cached = end if prefix in seen else num_cached
            seen.add(prefix)
        counts.append(len(prompt) - num_cached)
    return counts
