"""Estimates whether a draft's last target token is only a fragment, which further draft tokens would complete.

The target may have " können" as one token where the draft model needs " k", "ön" and "nen". It has " k" too, so a draft
that stops there looks complete, but is always rejected. Fragments are rare in English and common in other languages,
so each session learns their rate from its own text.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import accumulate
from typing import NamedTuple

from paceline.drafters.translation.translator import Translator

RECENT_TOKENS = 48  # enough to show a text's language
_LONG_BYTES = 4  # longer pieces are fragments about equally often
_PRIOR_RATE = 0.05
_PRIOR_WEIGHT = 2  # in pieces
_MIN_LEARNING_RATE = 0.03  # so that the rates follow a change of language


class _Shape(NamedTuple):
    """What predicts whether an unfamiliar piece of text is a fragment."""

    length: int
    starts_word: bool
    ends_in_letter: bool


class FragmentRates:
    """Counts each piece of text. Pieces of the same shape supply the rate for one that is new."""

    def __init__(self, translator: Translator) -> None:
        self._translator = translator
        self._num_seen: Counter[bytes] = Counter()
        self._num_fragments: Counter[bytes] = Counter()
        self._num_seen_by_shape: Counter[_Shape] = Counter()
        self._rates_by_shape: dict[_Shape, float] = {}

    def observe(self, target_tokens: Iterable[int]) -> None:
        """Learn from tokens that the target has read or written."""
        draft = self._translator.draft
        for whole in map(self._translator.target.piece, target_tokens):
            for start in accumulate(map(draft.piece, draft.encode_exactly(whole))):
                self._count(start, is_fragment=start != whole)

    def probability(self, target_token: int) -> float:
        """Return the probability that a token of the target continues after this one's bytes."""
        piece = self._translator.target.piece(target_token)
        prior = self._rates_by_shape.get(_shape(piece), _PRIOR_RATE)
        return (self._num_fragments[piece] + prior) / (self._num_seen[piece] + 1)

    def _count(self, piece: bytes, *, is_fragment: bool) -> None:
        if not self._num_seen[piece]:
            shape = _shape(piece)
            self._num_seen_by_shape[shape] += 1
            learning_rate = max(_MIN_LEARNING_RATE, 1 / (self._num_seen_by_shape[shape] + _PRIOR_WEIGHT))
            rate = self._rates_by_shape.get(shape, _PRIOR_RATE)
            self._rates_by_shape[shape] = rate + learning_rate * (is_fragment - rate)
        self._num_seen[piece] += 1
        self._num_fragments[piece] += is_fragment


def _shape(piece: bytes) -> _Shape:
    length = min(len(piece.lstrip(b" ")), _LONG_BYTES)
    starts_word = piece.startswith(b" ")
    ends_in_letter = piece[-1:].isalpha() or not piece[-1:].isascii()
    return _Shape(length, starts_word, ends_in_letter)
