"""Tokenises a long text in overlapping windows, because the library takes up to 500 bytes for each token of one call.

Only a window's edges can differ from the tokens of the whole text. Two windows are therefore joined in the middle of
their overlap, where both must have the same tokens and words. Words are tokenised independently, so a join between two
is exact. With BPE so is one within a word, since a sequence is its text's encoding if each pair of neighbours is.
"""

import re
from bisect import bisect_left
from collections.abc import Sequence
from typing import Any

from tokenizers import Tokenizer
from tokenizers.models import BPE

from paceline.common.types.errors import InvalidRequest

WINDOW_CHARACTERS = 32_768
PASSES = ((WINDOW_CHARACTERS, 1024), (262_144, 65_536))  # a window's size and overlap; the second is seldom needed
UNMERGED_CHARACTER = "\x01"  # vocabularies do not join it to the text that follows
_WHITESPACE = re.compile(r"[^\S\x1c-\x1f]*")  # as tokenizers define it
_LOOKAHEAD_CHARACTERS = 32


class _Window:
    """The tokens of a text from ``start`` to ``end``, and a few more. Positions are those of the whole text."""

    def __init__(self, tokenizer: Tokenizer, text: str, start: int, end: int, blank_until: int = 0) -> None:
        """``blank_until`` is the previous window's, so that a long run of whitespace is scanned once."""
        blank = _WHITESPACE.match(text, max(end, blank_until))
        self.end, self.blank_until = end, blank.end() if blank else end
        lead = UNMERGED_CHARACTER if start else ""  # takes the space that some tokenizers put before a text
        # How whitespace is divided depends on its last line break and on what follows it, however far away they are.
        skipped = text[end : self.blank_until]
        ahead = "\n" if "\n" in skipped or "\r" in skipped else skipped[:1]
        piece = lead + text[start:end] + ahead + text[self.blank_until : self.blank_until + _LOOKAHEAD_CHARACTERS]
        self._encoding: Any = tokenizer.encode(piece, add_special_tokens=False)
        self._origin = start - len(lead)
        self._length = len(piece)
        self.ids: list[int] = self._encoding.ids

    def position(self, index: int) -> int:
        return self._origin + int(self._encoding.token_to_chars(index)[0] if index < len(self.ids) else self._length)

    def index(self, position: int) -> int:
        """Return the first token that starts at or after a position."""
        return bisect_left(range(len(self.ids)), position, key=self.position)

    def starts_word(self, index: int) -> bool:
        return not index or bool(self._encoding.token_to_word(index) != self._encoding.token_to_word(index - 1))

    def covers_word(self, position: int) -> bool:
        """Whether the tokens reach the end of the word there. Dropping an unknown character shifts their positions."""
        word = self._encoding.token_to_word(self.index(position))
        after = self._encoding.word_to_tokens(word)[1]
        return self._origin + int(self._encoding.word_to_chars(word)[1]) == self.position(after)

    def between(self, start: int, end: int) -> list[tuple[int, int, bool]]:
        indices = range(self.index(start), self.index(end))
        return [(self.ids[index], self.position(index), self.starts_word(index)) for index in indices]

    def boundary(self, start: int, end: int) -> int:
        """Return where a word starts, or else a token, so that the next window divides a long run in the same way."""
        tokens = self.between(start, end)
        return max(tokens, key=lambda token: token[2])[1] if tokens else start


def encode_in_windows(
    tokenizer: Tokenizer, text: str, max_tokens: int, passes: Sequence[tuple[int, int]] = PASSES
) -> list[int]:
    """Return a text's tokens, without adding special ones. It may stop once there are more than ``max_tokens``.

    Raises InvalidRequest if even the largest windows cannot be joined exactly.
    """
    for size, overlap in passes:
        if (tokens := _encode(tokenizer, text, max_tokens, size, overlap)) is not None:
            return tokens
    problem = "it has a run of similar characters that is too long for this model's tokenizer"
    raise InvalidRequest("prompt", problem=problem, hint="shorten the run, or divide it with spaces")


def _encode(tokenizer: Tokenizer, text: str, max_tokens: int, size: int, overlap: int) -> list[int] | None:
    """Return None if a join was not exact. It still counts to the end, since that may show the text to be too long."""
    tokens: list[int] = []
    window, first, is_exact = _Window(tokenizer, text, 0, size), 0, True
    quarter = overlap // 4
    while window.end < len(text):
        start = window.boundary(window.end - overlap, window.end - 3 * quarter)
        following = _Window(tokenizer, text, start, start + size, window.blank_until)
        middle = window.end - 2 * quarter
        shared = window.between(middle, middle + quarter)
        agree = bool(shared) and shared == following.between(middle, middle + quarter)
        is_exact &= agree
        if is_exact and not any(starts_word for *_, starts_word in shared):
            is_exact = isinstance(tokenizer.model, BPE) and window.covers_word(middle) and following.covers_word(middle)
        join = middle if agree else start
        tokens += window.ids[first : window.index(join)]
        if len(tokens) > max_tokens:
            return tokens
        window, first = following, following.index(join)
    return tokens + window.ids[first:] if is_exact else None
