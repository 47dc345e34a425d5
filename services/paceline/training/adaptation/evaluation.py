"""Estimates a draft model's accepted length on recorded answers, and fits its temperature.

One forward pass gives the draft's prediction at every position. As in serving, it chooses with the noise that the
target sampled with, and a target token is accepted if all draft tokens that spell it are right.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import takewhile

import torch
from torch import Tensor

from paceline.drafters.translation.choice import SHORTLIST
from paceline.engine.loader.checkpoint.adapter import DRAFT_TOKENS
from paceline.engine.sampling.noise import target_exponentials
from paceline.training.adaptation.examples import Example
from paceline.training.adaptation.model import AdaptedModel
from paceline.training.adaptation.scores import Score

_TEMPERATURES = (0.5, 0.6, 0.7, 0.8, 0.9, 1.0, 1.1, 1.25, 1.4, 1.6, 2.0)
_TOLERANCE = 0.003
_MIN_ODDS = 0.03  # against the best token; below it the target probably truncates, so noise cannot help


@dataclass(frozen=True, slots=True)
class Prediction:
    """The draft model's likeliest tokens for one answer. All tensors are [answer, candidates]."""

    example: Example
    tokens: Tensor
    gaps: Tensor  # logits, minus the highest
    gumbel: Tensor

    def accepted(self, temperature: float) -> list[bool]:
        """Return for each target token whether it would be drafted after the ones before it."""
        example = self.example
        scores = self.gaps / temperature
        if example.source.temperature:
            scores = scores / example.source.temperature
            scores = torch.where(scores.exp() >= _MIN_ODDS, scores + self.gumbel, -torch.inf)
        chosen = self.tokens.gather(1, scores.argmax(1, keepdim=True)).flatten().tolist()

        # The tokenizers differ, so several draft tokens may spell one target token, and the reverse.
        verdicts: dict[int, bool] = {}
        for token, expected, span in zip(chosen, example.answer, example.spans, strict=True):
            for index in range(span.first, span.last + 1):
                verdicts[index] = verdicts.get(index, True) and token == expected
        return [verdicts.get(index, False) for index in range(example.num_target_tokens)]


@torch.no_grad()
def predict(model: AdaptedModel, example: Example) -> Prediction:
    logits = model.logits(example.prompt, example.answer)
    top = logits.topk(min(SHORTLIST, logits.shape[1]))
    tokens = top.indices.cpu()
    values = top.values.cpu()
    gaps = values - values[:, :1]
    return Prediction(example, tokens, gaps, _target_noise(example, tokens))


def _target_noise(example: Example, tokens: Tensor) -> Tensor:
    """Return the Gumbel noise of each candidate. It is zero where the target was greedy or in the middle of a token."""
    source = example.source
    first = example.first_target_tokens
    exponentials = torch.ones(tokens.shape, dtype=torch.float64)
    for row, (span, candidates) in enumerate(zip(example.spans, tokens.tolist(), strict=True)):
        if source.temperature and span.is_aligned:
            ids = candidates if first is None else [_target_token(first, token) for token in candidates]
            exponentials[row] = torch.tensor(target_exponentials(source.seed, source.choice, span.first, ids))
    return -exponentials.log().float()


def _target_token(first_target_tokens: Sequence[int], token: int) -> int:
    """A token that the target lacks is wrong with any noise, so it gets that of token 0."""
    return max(0, first_target_tokens[token]) if token < len(first_target_tokens) else 0


def score(predictions: Iterable[Prediction], temperature: Callable[[Example], float]) -> Score:
    """Count the rounds of DRAFT_TOKENS drafts that the answers take."""
    num_tokens = 0
    rounds: Counter[str] = Counter()
    for prediction in predictions:
        accepted = prediction.accepted(temperature(prediction.example))
        position = 0
        while position < len(accepted):
            drafted = accepted[position : position + DRAFT_TOKENS]
            num_accepted = len(list(takewhile(bool, drafted)))
            position += num_accepted + 1  # the target adds a token of its own
            rounds[prediction.example.source.conversation] += 1
        num_tokens += len(accepted)
    return Score(num_tokens, rounds)


def measure(model: AdaptedModel, examples: Iterable[Example]) -> Score:
    """Score the model at its own temperature."""
    return score((predict(model, example) for example in examples), lambda _: model.temperature)


class TemperatureFit:
    """Among the temperatures at which about the most tokens are accepted, finds the closest to 1.

    The optimum is flat, and a draft that is sharpened needlessly loses its confidences, which decide its length.
    """

    def __init__(self, predictions: Sequence[Prediction]) -> None:
        self._counts = {
            prediction.example: [sum(prediction.accepted(value)) for value in _TEMPERATURES]
            for prediction in predictions
        }

    @property
    def best(self) -> float:
        return self._fit(list(self._counts))

    def without(self, scored: Example) -> float:
        """Return the temperature to score an answer at. One fitted to that answer would count noise as a gain."""
        source = scored.source
        unrelated = [
            example
            for example in self._counts
            if example.source.conversation != source.conversation and example.source.prompt != source.prompt
        ]
        return self._fit(unrelated)

    def _fit(self, examples: Sequence[Example]) -> float:
        totals = {}
        for index, temperature in enumerate(_TEMPERATURES):
            totals[temperature] = sum(self._counts[example][index] for example in examples)
        enough = (1 - _TOLERANCE) * max(totals.values())
        near_best = [temperature for temperature, total in totals.items() if total >= enough]
        return min(near_best, key=lambda temperature: abs(temperature - 1))
