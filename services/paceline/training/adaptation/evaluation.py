"""Estimates a draft model's accepted length on recorded answers, and fits its temperature.

One forward pass gives the draft's prediction at every position. As in serving, it chooses with the noise that the
target sampled with, and a target token is accepted if all draft tokens that spell it are right.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.drafters.translation.choice import SHORTLIST
from paceline.engine.loader.adapter import DRAFT_TOKENS
from paceline.sampling.noise import target_exponentials
from paceline.training.adaptation.examples import Example
from paceline.training.adaptation.model import AdaptedModel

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
        verdicts: dict[int, bool] = {}
        for token, expected, span in zip(chosen, example.answer, example.spans, strict=True):
            for index in range(span.first, span.last + 1):
                verdicts[index] = verdicts.get(index, True) and token == expected
        return [verdicts.get(index, False) for index in range(example.num_target_tokens)]


@torch.no_grad()
def predict(model: AdaptedModel, example: Example) -> Prediction:
    logits = model.logits(example.prompt, example.answer)
    top = logits.topk(min(SHORTLIST, logits.shape[1]))
    tokens, values = top.indices.cpu(), top.values.cpu()
    source, first = example.source, example.first_target_tokens
    exponentials = torch.ones(tokens.shape, dtype=torch.float64)
    for row, (span, candidates) in enumerate(zip(example.spans, tokens.tolist(), strict=True)):
        if source.temperature and span.is_aligned:
            ids = candidates if first is None else [_target_token(first, token) for token in candidates]
            exponentials[row] = torch.tensor(target_exponentials(source.seed, source.choice, span.first, ids))
    return Prediction(example, tokens, values - values[:, :1], -exponentials.log().float())


def _target_token(first_target_tokens: Sequence[int], token: int) -> int:
    """A token that the target lacks is wrong with any noise, so it gets that of token 0."""
    return max(0, first_target_tokens[token]) if token < len(first_target_tokens) else 0


def accepted_length(predictions: Iterable[Prediction], temperature: float) -> float:
    """Return the tokens committed per round of DRAFT_TOKENS drafts, or 0 without predictions."""
    num_tokens = num_rounds = 0
    for prediction in predictions:
        accepted = prediction.accepted(temperature)
        position = 0
        while position < len(accepted):
            position += 1 + [*accepted[position : position + DRAFT_TOKENS], False].index(False)
            num_rounds += 1
        num_tokens += len(accepted)
    return num_tokens / max(1, num_rounds)


def measure(model: AdaptedModel, examples: Iterable[Example]) -> float:
    """Return the model's accepted length at its own temperature."""
    return accepted_length((predict(model, example) for example in examples), model.temperature)


def fit_temperature(predictions: Sequence[Prediction]) -> float:
    """Among the temperatures at which about the most tokens are accepted, return the closest to 1.

    The optimum is flat, and a draft that is sharpened needlessly loses its confidences, which decide its length.
    """
    counts = {value: sum(sum(item.accepted(value)) for item in predictions) for value in _TEMPERATURES}
    enough = (1 - _TOLERANCE) * max(counts.values())
    return min((value for value, count in counts.items() if count >= enough), key=lambda value: abs(value - 1))
