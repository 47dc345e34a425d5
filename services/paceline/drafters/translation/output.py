"""Turns the bytes that a draft model generates into target tokens with confidences."""

import math
from bisect import bisect_right
from collections.abc import Mapping
from typing import NamedTuple

from paceline.drafters.translation.spelling import Spelling


class Decision(NamedTuple):
    """A choice by the draft model that one target token depends on."""

    offset: int  # of a byte of that token, in the draft's text
    probability: float
    others: Mapping[int, float]  # the target tokens that other choices would give, with their probabilities


class TargetTokens:
    """One draft as the target would tokenize it. More text can change its last tokens."""

    def __init__(self, target: Spelling) -> None:
        self._target = target
        self._decisions: list[Decision] = []
        self._ends = [0]  # byte offsets: token i spans _ends[i] to _ends[i + 1]
        self._num_final = 0  # tokens that no more text can change
        self.text = b""
        self.tokens: list[int] = []

    @property
    def num_unspelled_bytes(self) -> int:
        """Bytes at the end that no target tokens spell, at least so far."""
        return len(self.text) - self._ends[-1]

    def extend(self, text: bytes, *decisions: Decision) -> int:
        """Append text and its decisions, by offset. Returns how many leading tokens keep their id and confidence."""
        previous = self.tokens
        if not self.num_unspelled_bytes and self._target.always_splits(self.text, text):
            self._num_final = len(previous)
        self.text += text
        self._decisions += decisions
        self.tokens = previous[: self._num_final]
        del self._ends[self._num_final + 1 :]
        for token in self._target.encode_exactly(self.text[self._ends[-1] :]):
            self.tokens.append(token)
            self._ends.append(self._ends[-1] + len(self._target.pieces[token]))
        first_decided = decisions[0].offset if decisions else len(self.text)
        count = min(len(previous), bisect_right(self._ends, first_decided) - 1)
        while previous[:count] != self.tokens[:count]:
            count -= 1
        return count

    def confidence(self, index: int) -> float:
        """Return the draft's probability of a target token, summed over its known spellings in draft tokens."""
        chosen = 1.0
        by_other_choices = 0.0
        for decision in self._decisions:
            if self._ends[index] <= decision.offset < self._ends[index + 1]:
                by_other_choices += chosen * decision.others.get(self.tokens[index], 0.0)
                chosen *= decision.probability
        return min(1.0, max(chosen + by_other_choices, math.ulp(1.0)))
