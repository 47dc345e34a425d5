"""Chooses a draft model's next token by the target token that it would lead to.

A draft token either starts a target token or lengthens the last one, as a line break does after a full stop. Draft
tokens that lead to the same target token pool their probability, and get the noise with which the target samples it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paceline.drafters.interface import DraftSession
from paceline.drafters.translation.output import Decision, TargetTokens
from paceline.drafters.translation.translator import UNTRANSLATABLE, Translator
from paceline.engine.interface import MAX_RUNNERS_UP
from paceline.sampling.noise import target_exponential

Logits = NDArray[np.float32]

SHORTLIST = 1 + MAX_RUNNERS_UP
_NEGLIGIBLE = 4.0  # in logits below the best
_NEGLIGIBLE_SHARE = 0.03  # of another probability
_REOPENING_ODDS = 0.05  # factor on a token that the target would have merged with the one that it has committed


class Option(NamedTuple):
    token: int  # of the draft model
    text: bytes  # what it adds to the target's text
    target_token: int  # the first one of that text
    weight: float  # unnormalised probability


class Choice(NamedTuple):
    option: Option
    decisions: tuple[Decision, ...] = ()


def likeliest_options(translator: Translator, logits: Logits) -> list[Option]:
    """Return the likeliest tokens, best first."""
    return as_options(translator, _ranked(logits, (logits > logits.max() - _NEGLIGIBLE).nonzero()[0]))


def as_options(translator: Translator, ranked: Iterable[tuple[int, float]]) -> list[Option]:
    """Convert draft tokens with their weights, leaving out impossible ones."""
    pieces, first = translator.output_pieces, translator.first_target_tokens
    return [
        Option(token, pieces[token], first[token], weight) for token, weight in ranked if weight and token < len(pieces)
    ]


def healing_options(translator: Translator, logits: Logits, remainder: bytes) -> list[Option]:
    """Like ``likeliest_options``, among tokens that agree with committed bytes. One within them adds no text."""
    tokens = [*translator.draft.encode_prefix(remainder)[:1], *translator.completions.get(remainder, ())]
    options = []
    for token, weight in _ranked(logits, np.array(tokens, dtype=np.intp)):
        text = translator.draft.pieces[token][len(remainder) :]
        first = translator.target.encode_exactly(text) or [UNTRANSLATABLE]
        options.append(Option(token, text, first[0], weight))
    return options


def _ranked(logits: Logits, tokens: NDArray[np.intp]) -> list[tuple[int, float]]:
    if len(tokens) > SHORTLIST:
        tokens = tokens[logits[tokens].argpartition(-SHORTLIST)[-SHORTLIST:]]
    ranked = sorted(zip(logits[tokens].tolist(), tokens.tolist(), strict=True), reverse=True)
    return [(token, math.exp(gap)) for logit, token in ranked if (gap := logit - ranked[0][0]) > -_NEGLIGIBLE]


class Chooser:
    """Makes the choices of one draft, which follows the session's first ``base_len`` tokens."""

    def __init__(self, translator: Translator, session: DraftSession, base_len: int) -> None:
        self._target = translator.target
        self._session = session
        self._last_committed = session.tokens[base_len - 1]
        self._position = base_len - session.prompt_len

    def choose(self, options: Iterable[Option], output: TargetTokens) -> Choice:
        """Choose among at least one option, given best first."""
        last = output.tokens[-1] if output.tokens else self._last_committed
        last_piece, ids = self._target.piece(last), self._target.ids
        starting, lengthening = _Pool(), _Pool()
        for option in options:
            merged = ids.get(last_piece + option.text) if option.text else None
            if merged is not None and output.tokens:
                lengthening.add(merged, option, option.weight)
            else:
                starting.add(option.target_token, option, option.weight * (1.0 if merged is None else _REOPENING_ODDS))
        offset, position = len(output.text), self._position + len(output.tokens)
        decisions: tuple[Decision, ...] = ()
        unchanged = sum(starting.weights.values())
        if sum(lengthening.weights.values()) > _NEGLIGIBLE_SHARE * unchanged:
            winner, decision = _decide({**lengthening.weights, last: unchanged}, offset - 1)
            decisions = (decision,)
            if winner != last:
                return Choice(lengthening.best[winner], decisions)
        winner, decision = _decide(self._with_noise(starting.weights, position), offset)
        return Choice(starting.best[winner], (*decisions, decision))

    def _with_noise(self, weights: dict[int, float], position: int) -> dict[int, float]:
        """Apply the target's noise, in units of logits as ``sampling.alternatives`` does.

        Rejection mode needs drafts that do not depend on that noise, so there the likeliest token is drafted.
        """
        sampling = self._session.sampling
        if sampling.greedy or sampling.rejects or len(weights) == 1:
            return weights
        best = max(weights.values())
        tempered = {token: (weight / best) ** (1 / sampling.temperature) for token, weight in weights.items()}
        remaining = sampling.top_p * sum(tempered.values())
        min_p = max(sampling.min_p, _NEGLIGIBLE_SHARE)
        scores = {}
        for rank, token in enumerate(sorted(weights, key=weights.__getitem__, reverse=True)):
            # The target probably truncates the same tokens, and then their noise cannot help them.
            is_truncated = remaining <= 0 or 0 < sampling.top_k <= rank or tempered[token] < min_p
            gumbel = 0.0
            if token != UNTRANSLATABLE and not is_truncated:
                gumbel = -math.log(target_exponential(sampling.seed, self._session.choice, position, token))
            remaining -= tempered[token]
            scores[token] = math.log(weights[token]) + sampling.temperature * gumbel
        top = max(scores.values())
        return {token: math.exp(score - top) for token, score in scores.items()}


class _Pool:
    """The total weight and the first option of each target token."""

    def __init__(self) -> None:
        self.weights: dict[int, float] = {}
        self.best: dict[int, Option] = {}

    def add(self, token: int, option: Option, weight: float) -> None:
        self.weights[token] = self.weights.get(token, 0.0) + weight
        self.best.setdefault(token, option)


def _decide(weights: Mapping[int, float], offset: int) -> tuple[int, Decision]:
    winner, total = max(weights, key=weights.__getitem__), sum(weights.values())
    others = {token: weight / total for token, weight in weights.items() if token not in (winner, UNTRANSLATABLE)}
    return winner, Decision(offset, weights[winner] / total, others)
