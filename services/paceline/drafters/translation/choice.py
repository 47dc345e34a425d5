"""Chooses a draft model's next token by the target token that it would lead to.

A draft token either starts a target token or lengthens the last one, as a line break does after a full stop. Draft
tokens that lead to the same target token pool their probability, and get the noise with which the target samples it.
"""

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paceline.drafters.interface import DraftSession
from paceline.drafters.translation.output import Decision, TargetTokens
from paceline.drafters.translation.translator import UNTRANSLATABLE, Translator
from paceline.engine.interface import MAX_RUNNERS_UP, RUNNERS_UP
from paceline.engine.sampling.noise import target_exponentials

Logits = NDArray[np.float32]

SHORTLIST = 1 + MAX_RUNNERS_UP
_NEGLIGIBLE = 4.0  # in logits below the best
_NEGLIGIBLE_SHARE = 0.03  # of another probability
_MAX_TEMPERATURE = 10.0  # keeps powers of the noise finite
_REOPENING_ODDS = 0.05  # factor on a token that the target would have merged with the one that it has committed


# A draft token, the text that it adds, that text's first target token, and an unnormalised probability. Every step
# makes a dozen, so they are plain tuples.
Option = tuple[int, bytes, int, float]


class Choice(NamedTuple):
    token: int  # of the draft model
    text: bytes
    decisions: tuple[Decision, ...]


def likeliest_options(translator: Translator, logits: Logits) -> list[Option]:
    """Return the likeliest tokens, best first."""
    (plausible,) = (logits > logits.max() - _NEGLIGIBLE).nonzero()
    return as_options(translator, _ranked(logits, plausible))


def as_options(translator: Translator, ranked: Iterable[tuple[int, float]]) -> list[Option]:
    """Convert draft tokens with their weights, leaving out impossible ones."""
    pieces = translator.output_pieces
    first = translator.first_target_tokens
    return [(token, pieces[token], first[token], weight) for token, weight in ranked if weight and token < len(pieces)]


def healing_options(translator: Translator, logits: Logits, remainder: bytes) -> list[Option]:
    """Like ``likeliest_options``, among tokens that agree with committed bytes. One within them adds no text."""
    within = translator.draft.encode_prefix(remainder)[:1]
    tokens = [*within, *translator.completions.get(remainder, ())]
    options = []
    for token, weight in _ranked(logits, np.array(tokens, dtype=np.intp)):
        text = translator.draft.pieces[token][len(remainder) :]
        first = translator.target.encode_exactly(text) or [UNTRANSLATABLE]
        options.append((token, text, first[0], weight))
    return options


def _ranked(logits: Logits, tokens: NDArray[np.intp]) -> list[tuple[int, float]]:
    if len(tokens) > SHORTLIST:
        tokens = tokens[logits[tokens].argpartition(-SHORTLIST)[-SHORTLIST:]]
    ranked = sorted(zip(logits[tokens].tolist(), tokens.tolist(), strict=True), reverse=True)
    if not ranked:
        return []
    best, _ = ranked[0]
    return [(token, math.exp(logit - best)) for logit, token in ranked if logit - best > -_NEGLIGIBLE]


class Chooser:
    """Makes the choices of one draft, which follows the session's first ``base_len`` tokens."""

    def __init__(self, translator: Translator, session: DraftSession, base_len: int) -> None:
        self._target = translator.target
        self._session = session
        self._last_committed = session.tokens[base_len - 1]
        self._position = base_len - session.prompt_len
        # Rejection mode needs drafts that do not depend on the target's noise, so there the likeliest token is drafted.
        self._shares_noise = not (session.sampling.greedy or session.sampling.rejects)

    def choose(self, options: Iterable[Option], output: TargetTokens) -> Choice:
        """Choose among at least one option, given best first."""
        last = output.tokens[-1] if output.tokens else self._last_committed
        last_piece = self._target.piece(last)
        ids = self._target.ids
        starting: dict[int, float] = {}  # weights by target token
        lengthening: dict[int, float] = {}
        best: dict[tuple[bool, int], tuple[int, bytes]] = {}  # for each of those, by whether it lengthens
        for token, text, first, weight in options:
            merged = ids.get(last_piece + text) if text else None
            if merged is not None and output.tokens:
                lengthening[merged] = lengthening.get(merged, 0.0) + weight
                best.setdefault((True, merged), (token, text))
            else:
                odds = 1.0 if merged is None else _REOPENING_ODDS
                starting[first] = starting.get(first, 0.0) + odds * weight
                best.setdefault((False, first), (token, text))

        # First decide whether the last target token grows, and only then which token follows it.
        offset = len(output.text)
        unchanged = sum(starting.values())
        decisions: tuple[Decision, ...] = ()
        if lengthening and sum(lengthening.values()) > _NEGLIGIBLE_SHARE * unchanged:
            winner, decision = _decide({**lengthening, last: unchanged}, offset - 1)
            decisions = (decision,)
            if winner != last:
                return Choice(*best[True, winner], decisions)
        if self._shares_noise and len(starting) > 1:
            self._add_noise(starting, self._position + len(output.tokens))
        winner, decision = _decide(starting, offset)
        return Choice(*best[False, winner], (*decisions, decision))

    def _add_noise(self, weights: dict[int, float], position: int) -> None:
        """Apply the target's noise, in units of logits as ``sampling.alternatives`` does.

        The target probably truncates the same tokens, and then their noise cannot help them.
        """
        sampling = self._session.sampling
        ranked = sorted(weights, key=weights.__getitem__, reverse=True)[: sampling.top_k or None]
        temperature = min(sampling.temperature, _MAX_TEMPERATURE)
        best = weights[ranked[0]]
        tempered = [(weights[token] / best) ** (1 / temperature) for token in ranked]
        remaining = sampling.top_p * sum(tempered)  # the mass that top-p still admits
        min_p = max(sampling.min_p, _NEGLIGIBLE_SHARE)
        kept = []
        for token, weight in zip(ranked, tempered, strict=True):
            if remaining <= 0 or weight < min_p:
                break
            if token != UNTRANSLATABLE:
                kept.append(token)
            remaining -= weight
        if len(kept) > 1:
            noise = target_exponentials(sampling.seed, self._session.choice, position, kept)
            for token, exponential in zip(kept, noise, strict=True):
                weights[token] /= exponential**temperature


def _decide(weights: Mapping[int, float], offset: int) -> tuple[int, Decision]:
    winner, *runners_up = sorted(weights, key=weights.__getitem__, reverse=True)[: 1 + RUNNERS_UP]
    total = sum(weights.values())
    others = {token: weights[token] / total for token in runners_up if token != UNTRANSLATABLE}
    return winner, Decision(offset, weights[winner] / total, others)
