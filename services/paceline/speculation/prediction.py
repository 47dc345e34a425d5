"""Aligns a growing output with the output that its client predicted.

An alignment follows the prediction while both agree. After a mismatch it moves to the longest suffix of the output that
occurs in the prediction. Among repeated lines it takes the first one after its **anchor**, the last place that it
followed for some time, because an edit usually continues near there.

A prediction has variants that differ in their line ends. An alignment starts in the one that the client gave, and
changes to another only if that matches a longer suffix.

Tokens are held as the characters of a string, whose search needs no index. A matching token costs one comparison, and
any other about one pass over at most MAX_PREDICTION_TOKENS characters of each variant.
"""

import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from paceline.common.types.params import PREDICTION_SEPARATOR

MAX_SUFFIX_TOKENS = 32  # searched for after a mismatch
ANCHOR_TOKENS = 8  # followed in a row, before a place becomes the anchor
NEAR_TOKENS = 32  # a match of one token counts only this close after the anchor
MIN_RUN_TOKENS = 3  # shorter matches are common between unrelated texts
MIN_SWITCH_TOKENS = 2  # matched in another variant; a single token may be there by chance
MAX_WATCHED_TOKENS = 96  # allows a request six signals
_NUM_CHARACTERS = sys.maxunicode + 1  # larger ids share characters, which can only cause a rejected draft


def _spell(tokens: Iterable[int]) -> str:
    return "".join([chr(token % _NUM_CHARACTERS) for token in tokens])


@dataclass(slots=True)
class Alignment:
    """Invariant: the output ends with the ``match_len`` predicted tokens before ``position``."""

    variants: Sequence[str]
    variant: int = 0  # the index of the one that it follows
    position: int = 0
    match_len: int = 0
    num_followed: int = 0  # tokens since the last mismatch
    anchor: int = 0
    suffix: str = ""  # the end of the output

    @classmethod
    def of(cls, prediction: Sequence[int]) -> Alignment:
        return cls(_spell(prediction).split(chr(PREDICTION_SEPARATOR)))

    def next_span(self, max_tokens: int) -> slice:
        """Return the part of the prediction that is expected next."""
        offset = sum(len(text) + 1 for text in self.variants[: self.variant])
        end = min(self.position + max_tokens, len(self.variants[self.variant]))
        return slice(offset + self.position, offset + end)

    def feed(self, token: int) -> None:
        character = chr(token % _NUM_CHARACTERS)
        self.suffix = self.suffix[1 - MAX_SUFFIX_TOKENS :] + character
        if self.variants[self.variant].startswith(character, self.position):
            self.position += 1
            self.match_len += 1
            self.num_followed += 1
            if self.num_followed >= ANCHOR_TOKENS:
                self.anchor = self.position
        else:
            self._realign()
            self._switch_variant()

    def skip(self) -> None:
        """Continue after output tokens that were not fed."""
        self.position, self.match_len, self.num_followed, self.suffix = self.anchor, 0, 0, ""

    def _switch_variant(self) -> None:
        for index, text in enumerate(self.variants):
            length = max(self.match_len + 1, MIN_SWITCH_TOKENS)
            if index != self.variant and length <= len(self.suffix) and self.suffix[-length:] in text:
                self.anchor = self.anchor * len(text) // max(1, len(self.variants[self.variant]))
                self.variant = index
                self._realign()

    def _realign(self) -> None:
        text, suffix, anchor = self.variants[self.variant], self.suffix, self.anchor
        length, end = 0, anchor + 1
        # A longer suffix occurs only where a shorter one does, so each search continues from the last hit.
        while length < len(suffix) and (start := text.find(suffix[-length - 1 :], max(0, end - length - 1))) >= 0:
            length += 1
            end = start + length
        limit = anchor
        while length < len(suffix) and (start := text.rfind(suffix[-length - 1 :], 0, limit)) >= 0:
            length += 1
            end = limit = start + length
        if length == 0 or (length == 1 and not anchor < end <= anchor + NEAR_TOKENS):
            length, end = 0, anchor
        self.position, self.match_len, self.num_followed = end, length, 0


class PredictionUsage:
    """Counts the predicted tokens that appear in the output, in runs of MIN_RUN_TOKENS or at the start of both.

    No token of either text counts twice. The counts depend only on the two texts, not on who drafted what. They
    add up to the length of the variant that the output followed last.
    """

    def __init__(self, prediction: Sequence[int]) -> None:
        self._alignment = Alignment.of(prediction)
        self._appeared = [bytearray(len(text)) for text in self._alignment.variants]
        self._min_run = min(MIN_RUN_TOKENS, len(self._appeared[0]))
        self._output_len = 0
        self._num_uncounted = 0  # at the end of the output

    def extend(self, tokens: Iterable[int]) -> None:
        alignment = self._alignment
        for token in tokens:
            alignment.feed(token)
            self._output_len += 1
            self._num_uncounted += 1
            if alignment.match_len >= self._min_run or alignment.num_followed == self._output_len:
                count = min(alignment.match_len, self._num_uncounted)
                self._appeared[alignment.variant][alignment.position - count : alignment.position] = b"\1" * count
                self._num_uncounted = 0

    @property
    def accepted(self) -> int:
        return min(sum(appeared.count(1) for appeared in self._appeared), self._num_predicted)

    @property
    def rejected(self) -> int:
        return self._num_predicted - self.accepted

    @property
    def _num_predicted(self) -> int:
        return len(self._appeared[self._alignment.variant])


class PredictionWatch:
    """Tells a request that stopped speculating when its output has reached its prediction.

    Each signal needs twice as long a match as the last. That bounds the loss if drafts still do not pay, as with a
    draft worker that ignores predictions.
    """

    def __init__(self, prediction: Sequence[int]) -> None:
        self._text = _spell(prediction)
        self._match_len = MIN_RUN_TOKENS

    def reached(self, tokens: Sequence[int]) -> bool:
        if self._match_len > min(len(tokens), MAX_WATCHED_TOKENS):
            return False
        if found := _spell(tokens[-self._match_len :]) in self._text:
            self._match_len *= 2
        return found
